import Safety

/// Returns the members of an object, or the elements of an array, as ranges of a request's body. It
/// builds no tree, so values are stored and forwarded as they were sent.
///
/// Skipped text is validated too, so one walk to `.end` both checks a document and finds its parts.
/// The nesting limit (``JSONValidator/depthMax``) applies to each value without its envelope. So a
/// value that one request may store is also valid inside another request.
public enum JSONScanner {
    /// Finds the only member called `name` in the JSON object `bytes`.
    ///
    /// A repeated `name` returns `.repeated`. Parsers disagree on which duplicate counts, so one
    /// could check a different value than another uses. Other names are not checked for duplicates.
    public static func findMember(_ name: StaticString, in bytes: RawSpan) -> JSONFound {
        findMember(in: bytes) { $0.isNamed(name, in: bytes) }
    }

    static func findMember(in bytes: RawSpan, where isWanted: (JSONMember) -> Bool) -> JSONFound {
        var members = JSONMembers(bytes)
        var found: Range<Int>?
        var repeated = false
        while true {
            switch members.next() {
            case .member(let member):
                guard isWanted(member) else { continue }
                if found != nil { repeated = true }
                found = member.value
            case .end:
                if repeated { return .repeated }
                guard let found else { return .absent }
                return .found(found)
            case .invalid(let offset, let reason):
                return .invalid(offset: offset, reason: reason)
            }
        }
    }
}

@frozen
public enum JSONFound: Equatable, Sendable {
    /// Where the value is, without the white space around it.
    case found(Range<Int>)
    case absent
    case repeated
    case invalid(offset: Int, reason: JSONFault)
}

/// One member of an object, as ranges of the source text.
@frozen
public struct JSONMember: Equatable, Sendable {
    /// The name as sent, quotes included.
    public let name: Range<Int>
    /// The value as sent, without the white space around it.
    public let value: Range<Int>
    /// Whether the name has escapes and has to be decoded to be read.
    public let nameHasEscapes: Bool

    /// Whether the name, once decoded, is `text`: `"\u0076alue"` is named `value` too.
    @inline(__always)
    public func isNamed(_ text: StaticString, in bytes: RawSpan) -> Bool {
        if nameHasEscapes { return JSONString.decodes(bytes.extracting(name), to: text.bytes) }
        guard name.count == text.utf8CodeUnitCount + 2 else { return false }
        return bytes.extracting(name.lowerBound + 1..<name.upperBound - 1).equals(text)
    }
}

/// The members of an object, in the order they were sent.
public struct JSONMembers: ~Escapable {
    private var cursor: JSONCursor
    private var progress: JSONProgress

    @frozen
    public enum Step: Equatable, Sendable {
        case member(JSONMember)
        case end
        case invalid(offset: Int, reason: JSONFault)
    }

    @_lifetime(copy bytes)
    public init(_ bytes: RawSpan, from position: JSONPosition = JSONPosition()) {
        cursor = JSONCursor(bytes, at: position.at)
        cursor.fault = position.fault
        progress = position.progress
    }

    public var position: JSONPosition { JSONPosition(cursor, progress) }

    /// After `.end` or `.invalid`, further calls return the same result.
    public mutating func next() -> Step {
        switch cursor.advanceToNextItem(&progress, bracket: 0x7B, else: .notAnObject) {
        case .finished: return .end
        case .failed: return .invalid(offset: cursor.at, reason: cursor.fault)
        case .ready: break
        }
        cursor.skipWhitespace()
        guard cursor.byte == 0x22 else {
            _ = cursor.fail(.missingName, at: cursor.at)
            return fail()
        }
        let nameStart = cursor.at
        guard cursor.skipString() else { return fail() }
        let name = nameStart..<cursor.at
        let nameHasEscapes = cursor.sawEscape
        guard cursor.skip(0x3A, else: .missingColon) else { return fail() }
        cursor.skipWhitespace()
        let valueStart = cursor.at
        guard cursor.skipValue(depthMax: JSONValidator.depthMax) else { return fail() }
        return .member(
            JSONMember(
                name: name, value: valueStart..<cursor.at, nameHasEscapes: nameHasEscapes))
    }

    private mutating func fail() -> Step {
        progress = .failed
        return .invalid(offset: cursor.at, reason: cursor.fault)
    }
}

/// The elements of an array, in order.
public struct JSONElements: ~Escapable {
    private var cursor: JSONCursor
    private var progress: JSONProgress

    @frozen
    public enum Step: Equatable, Sendable {
        /// Where the element is, without the white space around it.
        case element(Range<Int>)
        case end
        case invalid(offset: Int, reason: JSONFault)
    }

    @_lifetime(copy bytes)
    public init(_ bytes: RawSpan, from position: JSONPosition = JSONPosition()) {
        cursor = JSONCursor(bytes, at: position.at)
        cursor.fault = position.fault
        progress = position.progress
    }

    public var position: JSONPosition { JSONPosition(cursor, progress) }

    /// After `.end` or `.invalid`, further calls return the same result.
    public mutating func next() -> Step {
        switch cursor.advanceToNextItem(&progress, bracket: 0x5B, else: .notAnArray) {
        case .finished: return .end
        case .failed: return .invalid(offset: cursor.at, reason: cursor.fault)
        case .ready: break
        }
        cursor.skipWhitespace()
        let start = cursor.at
        guard cursor.skipValue(depthMax: JSONValidator.depthMax) else {
            progress = .failed
            return .invalid(offset: cursor.at, reason: cursor.fault)
        }
        return .element(start..<cursor.at)
    }
}

/// Where a walk stands. It can be kept without the text, so that a later call goes on from there.
public struct JSONPosition: Sendable {
    fileprivate var at = 0
    fileprivate var fault = JSONFault.unexpectedEnd
    fileprivate var progress = JSONProgress.start

    public init() {}

    fileprivate init(_ cursor: JSONCursor, _ progress: JSONProgress) {
        at = cursor.at
        fault = cursor.fault
        self.progress = progress
    }
}

/// The progress of an iteration over an array or an object.
private enum JSONProgress { case start, inside, finished, failed }

private enum JSONAdvanceResult { case ready, finished, failed }

extension JSONCursor {
    /// Moves past the opening bracket or the next comma, to the start of the next element or
    /// member. After the last one, moves past the closing bracket to the end of the text.
    @inline(always)
    fileprivate mutating func advanceToNextItem(
        _ progress: inout JSONProgress, bracket: UInt8, else reason: JSONFault
    ) -> JSONAdvanceResult {
        switch progress {
        case .finished: return .finished
        case .failed: return .failed
        case .start:
            guard skip(bracket, else: reason) else {
                progress = .failed
                return .failed
            }
            progress = .inside
            skipWhitespace()
            guard byte == bracket &+ 2 else { return .ready }
        case .inside:
            skipWhitespace()
            if byte == 0x2C {
                at += 1
                return .ready
            }
            guard byte == bracket &+ 2 else {
                _ = fail(.missingComma, at: at)
                progress = .failed
                return .failed
            }
        }
        at += 1
        skipWhitespace()
        guard at == end else {
            _ = fail(.trailingBytes, at: at)
            progress = .failed
            return .failed
        }
        progress = .finished
        return .finished
    }
}
