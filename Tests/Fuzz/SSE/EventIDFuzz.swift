@testable import Wire

/// Ids of events: whatever a client sends back is read or refused; what is read is written again to
/// the same positions. And the flattening of text to one line.
@_cdecl("LLVMFuzzerTestOneInput")
func fuzzTarget(_ start: UnsafePointer<UInt8>, _ count: Int) -> CInt {
    let bytes = Array(UnsafeBufferPointer(start: start, count: count))
    if let parsed = bytes.withUnsafeBytes({ EventID.parse($0.bytes) }) {
        demand(!parsed.positions.isEmpty, "an id without a position")
        let buffer = UnsafeMutablePointer<UInt8>.allocate(
            capacity: EventID.bytesMax(positions: parsed.positions.count))
        defer { buffer.deallocate() }
        var writer = ByteWriter(
            buffer, capacity: EventID.bytesMax(positions: parsed.positions.count))
        EventID.write(origin: parsed.origin, into: &writer)
        for (index, position) in parsed.positions.enumerated() {
            EventID.writePosition(
                shard: position.shard, seq: position.seq, isFirst: index == 0, into: &writer)
        }
        let again = UnsafeRawBufferPointer(writer.written)
        demand(EventID.parse(again.bytes) == parsed, "another id when written again")
    }
    let flat = [UInt8](capacity: bytes.count) { writer in
        for byte in bytes { writer.write(byte: byte) }
        EventStream.replaceLineBreaks(in: &writer, from: 0)
    }
    demand(flat == bytes.map { $0 == 10 || $0 == 13 ? 32 : $0 }, "not one line")
    return 0
}

func demand(_ holds: Bool, _ what: String) {
    if !holds { fatalError(what) }
}
