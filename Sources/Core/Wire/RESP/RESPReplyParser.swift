import Safety

/// An incremental parser of RESP2 and RESP3 replies. Feed it the received bytes, then call
/// `nextReply` until it needs more.
///
/// It resumes where it stopped, so a reply of a million values in a thousand pieces is read once.
/// Its memory is bounded: a reply that exceeds `bulkBytesMax`, `valuesMax` or `nestingMax` is a
/// violation.
public struct RESPReplyParser: Sendable {
    public enum Step: Equatable, Sendable {
        case needMore
        case reply(RESPValue)
        /// The peer violated the protocol. The string describes how.
        case violation(String)
    }

    public static let lineBytesMax = 64 * 1024
    public var bulkBytesMax = 512 << 20
    public var valuesMax = 64 << 20
    public var nestingMax = 128

    private var unread: [UInt8] = []
    private var at = 0
    private var open: [Aggregate] = []
    private var values = 0
    private var failure: String? = nil
    /// The search for the end of the current line has reached this offset.
    private var scanned = 0

    private enum Kind { case array, map, set, push, attribute }

    private struct Aggregate: Sendable {
        var kind: Kind
        /// Values still to come, keys of a map counted.
        var left: Int
        var values: [RESPValue] = []
        /// The pairs of a complete attribute that waits for the value it describes.
        var attributes: [(RESPValue, RESPValue)]? = nil
    }

    public init() {}

    public mutating func feed(_ bytes: UnsafeRawBufferPointer) {
        if at > 0, at == unread.count || at > 64 * 1024 {
            unread.removeFirst(at)
            scanned = max(0, scanned - at)
            at = 0
        }
        unsafe unread.append(contentsOf: bytes)
    }

    public mutating func feed(_ bytes: [UInt8]) {
        unsafe bytes.withUnsafeBytes { unsafe feed($0) }
    }

    /// The next reply; after a violation there are no more.
    public mutating func nextReply() -> Step {
        if let failure { return .violation(failure) }
        while true {
            switch parsePart() {
            case .needMore: return .needMore
            case .violation(let message):
                failure = message
                return .violation(message)
            case .opened: continue
            case .value(let value):
                if let whole = addToOpenAggregate(value) {
                    values = 0
                    return .reply(whole)
                }
            }
        }
    }

    // MARK: Single values and aggregate headers

    private enum Part {
        case needMore
        case opened
        case value(RESPValue)
        case violation(String)
    }

    private mutating func parsePart() -> Part {
        guard let end = findLineEnd() else {
            return unread.count - at > Self.lineBytesMax
                ? .violation("a line of a reply is longer than 64 KiB") : .needMore
        }
        guard end > at else { return .violation("a reply begins with an empty line") }
        values += 1
        guard values <= valuesMax else { return .violation("a reply has too many values") }
        let typeByte = unread[at]
        let text = Array(unread[(at + 1)..<end])
        let after = end + 2
        switch typeByte {
        case UInt8(ascii: "+"): return consume(.simple(text), upTo: after)
        case UInt8(ascii: "-"): return consume(.error(text), upTo: after)
        case UInt8(ascii: ":"):
            guard let number = parseInteger(text) else {
                return .violation("not a number: " + quotedExcerpt(of: text))
            }
            return consume(.integer(number), upTo: after)
        case UInt8(ascii: "_"): return consume(.null, upTo: after)
        case UInt8(ascii: "#"):
            switch text {
            case [UInt8(ascii: "t")]: return consume(.boolean(true), upTo: after)
            case [UInt8(ascii: "f")]: return consume(.boolean(false), upTo: after)
            default: return .violation("not a boolean: " + quotedExcerpt(of: text))
            }
        case UInt8(ascii: ","):
            guard let number = parseDouble(text) else {
                return .violation("not a double: " + quotedExcerpt(of: text))
            }
            return consume(.double(number, text: text), upTo: after)
        case UInt8(ascii: "("): return consume(.bigNumber(text), upTo: after)
        case UInt8(ascii: "$"), UInt8(ascii: "!"), UInt8(ascii: "="):
            return parseBulk(typeByte: typeByte, lengthText: text, after: after)
        case UInt8(ascii: "*"): return openAggregate(.array, countText: text, after: after)
        case UInt8(ascii: "%"): return openAggregate(.map, countText: text, after: after)
        case UInt8(ascii: "~"): return openAggregate(.set, countText: text, after: after)
        case UInt8(ascii: ">"): return openAggregate(.push, countText: text, after: after)
        case UInt8(ascii: "|"): return openAggregate(.attribute, countText: text, after: after)
        default: return .violation("a reply begins with " + quotedExcerpt(of: [typeByte]))
        }
    }

    private mutating func consume(_ value: RESPValue, upTo after: Int) -> Part {
        at = after
        scanned = after
        return .value(value)
    }

    private mutating func parseBulk(typeByte: UInt8, lengthText text: [UInt8], after: Int) -> Part {
        guard let length = parseInteger(text), length >= -1, length <= Int64(bulkBytesMax) else {
            return .violation("not a length: " + quotedExcerpt(of: text))
        }
        if length < 0 { return consume(.null, upTo: after) }
        let end = after + Int(length)
        guard end + 2 <= unread.count else {
            values -= 1
            return .needMore
        }
        guard unread[end] == 0x0D, unread[end + 1] == 0x0A else {
            return .violation("a string is longer than its length")
        }
        let bytes = Array(unread[after..<end])
        switch typeByte {
        case UInt8(ascii: "!"): return consume(.error(bytes), upTo: end + 2)
        case UInt8(ascii: "="):
            guard bytes.count >= 4, bytes[3] == UInt8(ascii: ":") else {
                return .violation("text without its kind")
            }
            return consume(.verbatim(kind: Array(bytes[..<3]), Array(bytes[4...])), upTo: end + 2)
        default: return consume(.bulk(bytes), upTo: end + 2)
        }
    }

    private mutating func openAggregate(_ kind: Kind, countText text: [UInt8], after: Int) -> Part {
        guard let count = parseInteger(text), count >= -1, count <= Int64(valuesMax) else {
            return .violation("not a count: " + quotedExcerpt(of: text))
        }
        if count < 0 { return consume(.null, upTo: after) }
        guard open.count < nestingMax else { return .violation("a reply is nested too deeply") }
        at = after
        scanned = after
        let isMap = kind == .map || kind == .attribute
        let left = Int(count) * (isMap ? 2 : 1)
        if left == 0, kind != .attribute { return .value(makeAggregate(kind, values: [])) }
        var aggregate = Aggregate(kind: kind, left: left)
        if left == 0 {
            aggregate.attributes = []
            aggregate.left = 1
        }
        open.append(aggregate)
        return .opened
    }

    /// Adds a value to the open aggregate. Returns the reply if this value completes it.
    private mutating func addToOpenAggregate(_ value: RESPValue) -> RESPValue? {
        var value = value
        while let last = open.indices.last {
            open[last].values.append(value)
            open[last].left -= 1
            if open[last].left > 0 { return nil }
            if open[last].kind == .attribute {
                guard let attributes = open[last].attributes else {
                    open[last].attributes = pairs(from: open[last].values)
                    open[last].values = []
                    open[last].left = 1
                    return nil
                }
                value = .attribute(attributes, of: open[last].values[0])
            } else {
                value = makeAggregate(open[last].kind, values: open[last].values)
            }
            open.removeLast()
        }
        return value
    }

    private func makeAggregate(_ kind: Kind, values: [RESPValue]) -> RESPValue {
        switch kind {
        case .array, .attribute: .array(values)
        case .map: .map(pairs(from: values))
        case .set: .set(values)
        case .push: .push(values)
        }
    }

    private func pairs(from values: [RESPValue]) -> [(RESPValue, RESPValue)] {
        stride(from: 0, to: values.count - 1, by: 2).map { (values[$0], values[$0 + 1]) }
    }

    // MARK: Lines

    /// Where the line that begins at `at` ends, at its carriage return.
    private mutating func findLineEnd() -> Int? {
        var offset = max(at, scanned)
        while offset + 1 < unread.count {
            if unread[offset] == 0x0D, unread[offset + 1] == 0x0A { return offset }
            offset += 1
        }
        scanned = offset
        return nil
    }

    private func parseInteger(_ text: [UInt8]) -> Int64? {
        RESPNumber.parseInteger(text.bytes)
    }

    private func parseDouble(_ text: [UInt8]) -> Double? {
        if text == Array("nan".utf8) { return .nan }
        return RESPNumber.parseDouble(text.bytes)
    }

    private func quotedExcerpt(of text: [UInt8]) -> String {
        "'" + String(decoding: text.prefix(64), as: UTF8.self) + "'"
    }
}
