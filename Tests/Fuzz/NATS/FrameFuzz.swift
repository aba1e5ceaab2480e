@testable import Wire

/// What a server sends: however it is cut, the same frames come out, and all of them lie within the bytes.
@_cdecl("LLVMFuzzerTestOneInput")
func fuzzTarget(_ start: UnsafePointer<UInt8>, _ count: Int) -> CInt {
    let all = UnsafeRawBufferPointer(start: start, count: count)
    var at = 0
    while at < count {
        let rest = UnsafeRawBufferPointer(rebasing: all[at...])
        let parsed = NATSFrame.parse(rest.bytes)
        switch parsed {
        case .violation: return 0
        case .needMore(let wanted):
            demand(wanted > rest.count, "more is needed, and is there")
            return 0
        case .frame(let frame, let byteCount):
            demand(byteCount > 0 && byteCount <= rest.count, "a frame beyond the bytes")
            let whole = UnsafeRawBufferPointer(rebasing: rest[..<byteCount])
            demand(NATSFrame.parse(whole.bytes) == parsed, "another frame without what follows")
            let less = UnsafeRawBufferPointer(rebasing: rest[..<(byteCount - 1)])
            if case .frame = NATSFrame.parse(less.bytes) { demand(false, "whole before its end") }
            if case .message(let message) = frame {
                demand(message.payload.upperBound <= byteCount, "a payload beyond its frame")
                _ = NATSHeaders.status(in: rest.bytes, headers: message.headers)
                _ = NATSHeaders.number(
                    of: "Nats-Sequence", in: rest.bytes, headers: message.headers)
                _ = JetStreamReply.parse(Array(rest[message.payload]))?.lastSequence
            }
            at += byteCount
        }
    }
    return 0
}

func demand(_ holds: Bool, _ what: String) {
    if !holds { fatalError(what) }
}
