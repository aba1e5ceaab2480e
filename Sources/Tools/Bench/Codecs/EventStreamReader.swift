import Safety

/// Parses one stream of Server-Sent Events, however its bytes are split. It follows the HTML
/// standard and shares no code with the server's codec, so that it detects the server's mistakes.
///
/// An event that arrives in one piece is parsed in place. A split event is collected in a buffer
/// that its step takes along.
struct EventStreamReader {
    /// Twice the largest value that is ever written. A longer event is a violation.
    static let eventBytesMax = 128 << 20

    struct Step {
        enum Kind {
            case needMore
            /// An event with data, to be dispatched.
            case event
            /// A comment, an id or a retry time without data.
            case idle
            case violation
        }

        var kind: Kind
        var consumed: Int
        /// The event, if it was split or has several `data` lines. The ranges below are of these
        /// bytes then, and otherwise of the input.
        var assembled: [UInt8]? = nil
        /// Several `data` lines are joined by line feeds.
        var data = 0..<0
        var name = 0..<0
        /// The id to resume from after this event, if the event has one.
        var id: Range<Int>? = nil
        /// How long to wait before reconnecting, if the event specifies it.
        var retryMs: UInt32? = nil
        var hasComment = false
    }

    private var buffered: [UInt8] = []
    /// The offset of the first incomplete line in the buffered bytes.
    private var lineStart = 0
    /// The last input ended with CR, so a leading LF in the next input is part of that line ending.
    private var endedInReturn = false

    var isBetweenEvents: Bool { buffered.isEmpty && !endedInReturn }

    /// Reads up to the end of one event.
    mutating func parse(_ bytes: RawSpan) -> Step {
        guard !bytes.isEmpty else { return Step(kind: .needMore, consumed: 0) }
        let start = endedInReturn && bytes[0] == 0x0A ? 1 : 0
        endedInReturn = false
        if buffered.isEmpty {
            lineStart = start
            if let end = findEventEnd(in: bytes) {
                return Self.parseEvent(bytes.extracting(first: end), consumed: end)
            }
            lineStart -= start
            return buffer(bytes, from: start)
        }
        let before = buffered.count
        var step = buffer(bytes, from: 0)
        let joined = buffered
        guard step.kind == .needMore, let end = findEventEnd(in: joined.bytes) else { return step }
        buffered = []
        step = Self.parseEvent(joined.bytes.extracting(first: end), consumed: end - before)
        if step.assembled == nil { step.assembled = joined }
        return step
    }

    private mutating func buffer(_ bytes: RawSpan, from start: Int) -> Step {
        guard buffered.count + bytes.count - start <= Self.eventBytesMax else {
            return Step(kind: .violation, consumed: 0)
        }
        buffered.append(bytes: bytes.extracting(droppingFirst: start))
        return Step(kind: .needMore, consumed: bytes.count)
    }

    /// Returns the end of the event, after its first empty line. Remembers how far it has scanned.
    private mutating func findEventEnd(in bytes: RawSpan) -> Int? {
        while lineStart < bytes.count {
            guard let end = Self.findLineEnd(in: bytes, from: lineStart) else { return nil }
            let isEmpty = end == lineStart
            var next = end + 1
            if bytes[end] == 0x0D {
                if next < bytes.count {
                    if bytes[next] == 0x0A { next += 1 }
                } else if isEmpty {
                    endedInReturn = true
                } else {
                    // A line feed may still follow. More bytes are needed in either case.
                    return nil
                }
            }
            lineStart = next
            if isEmpty { return next }
        }
        return nil
    }

    /// The offset of the line feed or carriage return that ends the line.
    private static func findLineEnd(in bytes: RawSpan, from start: Int) -> Int? {
        let feed = bytes.search(for: 0x0A, from: start)
        return bytes.extracting(first: feed ?? bytes.count).search(for: 0x0D, from: start) ?? feed
    }

    private static func parseEvent(_ bytes: RawSpan, consumed: Int) -> Step {
        var step = Step(kind: .idle, consumed: consumed)
        var next = 0
        while let end = findLineEnd(in: bytes, from: next) {
            let start = next
            next = end + 1
            if next < bytes.count, bytes[end] == 0x0D, bytes[next] == 0x0A { next += 1 }
            guard end > start else { continue }
            let line = bytes.extracting(start..<end)
            if line[0] == 0x3A {
                step.hasComment = true
            } else if let offset = valueOffset(in: line, ofField: "data") {
                addData(start + offset..<end, of: bytes, to: &step)
            } else if let offset = valueOffset(in: line, ofField: "event") {
                step.name = start + offset..<end
            } else if let offset = valueOffset(in: line, ofField: "id") {
                step.id = start + offset..<end
            } else if let offset = valueOffset(in: line, ofField: "retry") {
                step.retryMs = parseDigits(line.extracting(droppingFirst: offset))
            }
        }
        return step
    }

    /// Several lines are joined after a copy of the event, so that the other ranges stay true.
    private static func addData(_ line: Range<Int>, of event: RawSpan, to step: inout Step) {
        guard step.kind == .event else {
            step.kind = .event
            step.data = line
            return
        }
        var text = step.assembled.take() ?? [UInt8](event) + [UInt8](event.extracting(step.data))
        text.append(0x0A)
        text.append(bytes: event.extracting(line))
        step.data = event.count..<text.count
        step.assembled = text
    }

    /// A retry time is digits and nothing else; others are ignored.
    private static func parseDigits(_ text: RawSpan) -> UInt32? {
        guard text.count > 0, text.count <= 9 else { return nil }
        var value: UInt32 = 0
        for index in 0..<text.count {
            let byte = text[index]
            guard byte >= 0x30, byte <= 0x39 else { return nil }
            value = value * 10 + UInt32(byte - 0x30)
        }
        return value
    }

    /// The offset of the field's value in the line; nil if the line is not the field `name`.
    private static func valueOffset(in line: RawSpan, ofField name: StaticString) -> Int? {
        let nameCount = name.utf8CodeUnitCount
        guard line.begins(with: name) else {
            return nil
        }
        if line.count == nameCount { return line.count }
        guard line[nameCount] == 0x3A else { return nil }
        let hasSpace = line.count > nameCount + 1 && line[nameCount + 1] == 0x20
        return nameCount + (hasSpace ? 2 : 1)
    }
}
