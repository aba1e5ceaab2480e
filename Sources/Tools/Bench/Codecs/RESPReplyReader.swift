import Safety

/// Parses the RESP2 and RESP3 replies of one connection, however the bytes are split. Finds where
/// each reply ends and whether it is an error, and skips the values.
struct RESPReplyReader {
    /// Lines are lengths, numbers and one-line texts; Redis' longest are below 1 KiB.
    static let lineBytesMax = 4096

    /// The start of a split line.
    private var buffered: [UInt8] = []
    /// Bytes of a bulk string and its line end that are still to come.
    private var bulkRemaining = 0
    /// Values still to come until the reply is whole.
    private var valuesRemaining = 1
    /// The next value is the first of its reply. An attribute precedes its value and does not count
    /// as one.
    private var isFirst = true
    /// Whether the reply that just ended was an error.
    private(set) var isError = false
    /// Whether that reply was nil, as for a key that does not exist.
    private(set) var isNil = false

    var isBetweenReplies: Bool { isFirst && buffered.isEmpty && bulkRemaining == 0 }

    /// Continues parsing.
    mutating func parse(_ bytes: RawSpan) -> ReplyStep {
        var used = 0
        while used < bytes.count {
            if bulkRemaining > 0 {
                let piece = min(bulkRemaining, bytes.count - used)
                bulkRemaining -= piece
                used += piece
                if bulkRemaining > 0 { break }
                if finishValue() { return ReplyStep(kind: .reply, consumed: used) }
                continue
            }
            let rest = bytes.extracting(droppingFirst: used)
            // Most lines are so short that a loop is faster than a call to memchr.
            let end =
                rest.extracting(first: 16).firstIndex(of: 0x0A) ?? rest.search(for: 0x0A, from: 16)
            let line = rest.extracting(first: end.map { $0 + 1 } ?? rest.count)
            used += line.count
            let verdict = end != nil && buffered.isEmpty ? parseLine(line) : bufferPartialLine(line)
            switch verdict {
            case .incomplete: break
            case .ended: return ReplyStep(kind: .reply, consumed: used)
            case .invalid: return ReplyStep(kind: .violation, consumed: used)
            }
        }
        return ReplyStep(kind: .needMore, consumed: bytes.count)
    }

    private enum Verdict { case incomplete, ended, invalid }

    /// Buffers a part of a split line, and parses the line once it is complete.
    @inline(never)
    private mutating func bufferPartialLine(_ part: RawSpan) -> Verdict {
        guard buffered.count + part.count <= Self.lineBytesMax else { return .invalid }
        buffered.append(bytes: part)
        guard part.last == 0x0A else { return .incomplete }
        let line = buffered
        buffered = []
        return parseLine(line.bytes)
    }

    /// Parses one complete line, including its line ending.
    private mutating func parseLine(_ line: RawSpan) -> Verdict {
        guard line.count >= 3, line[line.count - 2] == 0x0D else { return .invalid }
        let kind = line[0]
        if isFirst {
            isError = false
            isNil = false
        }
        switch kind {
        case UInt8(ascii: "+"), UInt8(ascii: ":"), UInt8(ascii: "#"), UInt8(ascii: ","),
            UInt8(ascii: "("):
            break
        case UInt8(ascii: "_"): if isFirst { isNil = true }
        case UInt8(ascii: "-"): if isFirst { isError = true }
        case UInt8(ascii: "$"), UInt8(ascii: "="), UInt8(ascii: "!"):
            guard let length = Self.parseLength(line) else { return .invalid }
            if isFirst, kind == UInt8(ascii: "!") { isError = true }
            if length >= 0 {
                bulkRemaining = length + 2
                isFirst = false
                return .incomplete
            }
            if isFirst { isNil = true }
        case UInt8(ascii: "*"), UInt8(ascii: "~"), UInt8(ascii: ">"), UInt8(ascii: "%"),
            UInt8(ascii: "|"):
            guard let length = Self.parseLength(line) else { return .invalid }
            if length < 0, isFirst { isNil = true }
            let isMap = kind == UInt8(ascii: "%") || kind == UInt8(ascii: "|")
            valuesRemaining += max(length, 0) * (isMap ? 2 : 1)
            if kind == UInt8(ascii: "|") { valuesRemaining += 1 }
        default: return .invalid
        }
        return finishValue() ? .ended : .incomplete
    }

    /// Counts one finished value. Returns whether the reply is complete.
    private mutating func finishValue() -> Bool {
        valuesRemaining -= 1
        isFirst = valuesRemaining == 0
        if isFirst { valuesRemaining = 1 }
        return isFirst
    }

    private static func parseLength(_ line: RawSpan) -> Int? {
        let end = line.count - 2
        if end == 3, line[1] == 0x2D, line[2] == 0x31 { return -1 }
        // Redis' own bound is 512 MB; ten digits are enough for any length.
        guard end > 1, end <= 11 else { return nil }
        var value = 0
        for index in 1..<end {
            let byte = line[index]
            guard byte >= 0x30, byte <= 0x39 else { return nil }
            value = value * 10 + Int(byte) - 0x30
        }
        return value
    }
}
