/// Cuts the output of another node into whole replies, and decodes none of them. It trusts its
/// input: a line that begins with an unknown byte counts as one value.
public struct ReplySplitter {
    private var bytes: [UInt8] = []
    /// Where the next reply begins, and where its next value does.
    private var start = 0
    private var at = 0
    private var valuesLeft = 1
    private var substitute: [UInt8]?

    public init() {}

    public var byteCount: Int { bytes.count }

    /// How much has arrived of a reply that is not whole. A push and a dropped reply count as 0.
    public var partialCount: Int {
        substitute != nil || bytes[start...].first == UInt8(ascii: ">") ? 0 : bytes.count - start
    }

    /// Keeps no more of the reply that has arrived in part. `reply` comes out in its place.
    public mutating func dropPartialReply(replacingWith reply: [UInt8]) {
        let dropped = min(at, bytes.count)
        bytes = Array(bytes[dropped...])
        start = 0
        at -= dropped
        substitute = reply
    }

    public mutating func feed(_ more: [UInt8]) {
        if let substitute { dropPartialReply(replacingWith: substitute) }
        bytes.removeFirst(start)
        at -= start
        start = 0
        bytes += more
    }

    public mutating func nextReply() -> [UInt8]? {
        while valuesLeft > 0 {
            guard at < bytes.count, let end = bytes[at...].firstIndex(of: 0x0A) else { return nil }
            var next = end + 1
            switch bytes[at] {
            case UInt8(ascii: "$"), UInt8(ascii: "="), UInt8(ascii: "!"):
                if let length = parseLength(before: end) { next += length + 2 }
            case UInt8(ascii: "*"), UInt8(ascii: "~"), UInt8(ascii: ">"):
                valuesLeft += parseLength(before: end) ?? 0
            case UInt8(ascii: "%"): valuesLeft += 2 * (parseLength(before: end) ?? 0)
            case UInt8(ascii: "|"): valuesLeft += 2 * (parseLength(before: end) ?? 0) + 1
            default: break
            }
            at = next
            valuesLeft -= 1
        }
        guard at <= bytes.count else { return nil }
        let isAll = start == 0 && at == bytes.count
        let reply = substitute.take() ?? (isAll ? bytes : Array(bytes[start..<at]))
        start = at
        valuesLeft = 1
        if at == bytes.count {
            bytes = []
            start = 0
            at = 0
        }
        return reply
    }

    /// The number in the current line; nil for a null.
    private func parseLength(before end: Int) -> Int? {
        var length = 0
        for digit in bytes[at..<end].dropFirst().dropLast() {
            guard digit &- 0x30 < 10, length < 1 << 40 else { return nil }
            length = 10 * length + Int(digit - 0x30)
        }
        return length
    }
}
