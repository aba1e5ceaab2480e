import Safety

/// Reads commands as Redis clients send them: an array of bulk strings, or a line of words.
///
/// The parser is plain data. It records its progress as offsets from the command's first byte.
/// Nearly all commands arrive whole and are read in one pass. If a command arrives in pieces, the
/// connection buffers them and the parser resumes where it stopped. So even a command of a million
/// arguments is read only once.
public struct RESPRequestParser: BitwiseCopyable {
    public enum Step {
        /// At least `bytes` more bytes are needed; never 0.
        case needMore(bytes: Int)
        /// A complete command of this length. Its arguments are in the list. An empty line or empty
        /// array has no arguments and gets no reply.
        case command(bytes: Int)
        /// The connection closes after this error is sent.
        case violation(RESPViolation)
    }

    /// The offset at which parsing resumes.
    private var at = 0
    /// The number of arguments still to read; -1 until the array's header line has arrived.
    private var left = -1
    /// The length of the current argument; -1 until its length line has arrived.
    private var bulk = -1

    public init() {}

    /// Continues to parse the command at the start of `bytes`. The list is emptied when a command
    /// begins and complete when it ends.
    public mutating func parse(
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArguments
    ) -> Step {
        if left < 0 {
            arguments.removeAll()
            guard bytes.first == UInt8(ascii: "*"),
                let (count, next) = RESPLength.short(bytes, at: 1), count > 0,
                count <= limits.argumentsMax
            else { return beginUnusual(bytes, limits, into: &arguments) }
            at = next
            left = count
            readShortArguments(bytes, limits, into: &arguments)
            if left == 0 { return .command(bytes: at) }
        }
        return readArguments(bytes, limits, into: &arguments)
    }

    /// Begins a command that does not start with the header of a short array.
    @inline(never)
    private mutating func beginUnusual(
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArguments
    ) -> Step {
        guard bytes.count > 0 else { return .needMore(bytes: 1) }
        if bytes[0] != UInt8(ascii: "*") {
            return line(bytes, limits, into: &arguments)
        }
        switch RESPRequestParser.lineEnd(bytes, from: 1) {
        case .missing(let isTooLong):
            return isTooLong ? .violation(.longArrayLine) : .needMore(bytes: 1)
        case .at(let end):
            guard
                let count = RESPNumber.integer(bytes.extracting(1..<end)),
                count <= 1024 * 1024
            else { return .violation(.arrayLength) }
            if count > limits.argumentsMax {
                return .violation(limits.isStrangers ? .strangersArray : .arrayLength)
            }
            at = end + 2
            guard count > 0 else { return .command(bytes: at) }
            left = Int(count)
            return readArguments(bytes, limits, into: &arguments)
        }
    }

    /// Reads arguments as long as they are short, complete and within the limits.
    @inline(always)
    private mutating func readShortArguments(
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArguments
    ) {
        var at = at
        var left = left
        while left > 0, at < bytes.count, bytes[at] == UInt8(ascii: "$"),
            let (length, next) = RESPLength.short(bytes, at: at &+ 1),
            length <= limits.bulkBytesMax, next &+ length <= limits.requestBytesMax,
            next &+ length &+ 2 <= bytes.count
        {
            arguments.append(next, length)
            at = next &+ length &+ 2
            left &-= 1
        }
        self.at = at
        self.left = left
    }

    @inline(never)
    private mutating func readArguments(
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArguments
    ) -> Step {
        while left > 0 {
            if bulk < 0 {
                readShortArguments(bytes, limits, into: &arguments)
                if left == 0 { break }
                guard at < bytes.count else { return .needMore(bytes: 1) }
                let first = bytes[at]
                guard first == UInt8(ascii: "$") else { return .violation(.notABulk(first)) }
                switch RESPRequestParser.lineEnd(bytes, from: at + 1) {
                case .missing(let isTooLong):
                    return isTooLong ? .violation(.longBulkLine) : .needMore(bytes: 1)
                case .at(let end):
                    guard
                        let length = RESPNumber.integer(bytes.extracting(at + 1..<end)),
                        length >= 0, length <= 512 << 20
                    else { return .violation(.bulkLength) }
                    if length > limits.bulkBytesMax || Int(length) + end > limits.requestBytesMax {
                        return .violation(limits.isStrangers ? .strangersBulk : .bulkLength)
                    }
                    at = end + 2
                    bulk = Int(length)
                }
            }
            let end = at + bulk + 2
            guard end <= bytes.count else { return .needMore(bytes: end - bytes.count) }
            // Like Redis, skips the two closing bytes without checking them.
            arguments.append(at, bulk)
            at = end
            bulk = -1
            left -= 1
        }
        return .command(bytes: at)
    }

    // MARK: Lines

    private enum LineEnd {
        case at(Int)
        case missing(isTooLong: Bool)
    }

    /// Finds the end of a length line: a carriage return with at least one byte after it.
    @inline(__always)
    private static func lineEnd(_ bytes: RawSpan, from start: Int) -> LineEnd {
        var end = start
        // A length has few digits, so only invalid input reaches the bound.
        let bound = min(bytes.count, start + RESPLimits.lineBytesMax)
        while end < bound, bytes[end] != 0x0D { end += 1 }
        if end + 1 < bytes.count, end < bound { return .at(end) }
        return .missing(isTooLong: bytes.count - start >= RESPLimits.lineBytesMax)
    }

    /// Parses an inline command. An empty line between commands is skipped on every port.
    private mutating func line(
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArguments
    ) -> Step {
        var end = 0
        let bound = min(bytes.count, RESPLimits.lineBytesMax + 1)
        while end < bound, bytes[end] != 0x0A { end += 1 }
        let isBlank = bytes[0] == 0x0A || bytes[0] == 0x0D
        guard limits.allowsInline || isBlank else {
            return .violation(.notAnArray(bytes[0]))
        }
        guard end < bound else {
            return end > RESPLimits.lineBytesMax
                ? .violation(.longLine) : .needMore(bytes: 1)
        }
        var text = bytes.extracting(..<end)
        if end > 0, bytes[end - 1] == 0x0D {
            text = bytes.extracting(..<(end - 1))
        }
        guard text.count == 0 || limits.allowsInline else {
            return .violation(.notAnArray(bytes[0]))
        }
        guard RESPLine.split(text, into: &arguments) else {
            return .violation(.unbalancedQuotes)
        }
        return .command(bytes: end + 1)
    }
}

/// A protocol error that ends the connection.
public enum RESPViolation: Equatable, Sendable {
    case arrayLength, bulkLength
    case strangersArray, strangersBulk
    case longArrayLine, longBulkLine, longLine
    case unbalancedQuotes
    case notABulk(UInt8)
    case notAnArray(UInt8)

    /// The whole reply.
    public func write(into out: inout RESPWriter) {
        out.begin(error: "ERR Protocol error: ")
        switch self {
        case .arrayLength: out.add("invalid multibulk length")
        case .bulkLength: out.add("invalid bulk length")
        case .strangersArray: out.add("unauthenticated multibulk length")
        case .strangersBulk: out.add("unauthenticated bulk length")
        case .longArrayLine: out.add("too big mbulk count string")
        case .longBulkLine: out.add("too big bulk count string")
        case .longLine: out.add("too big inline request")
        case .unbalancedQuotes: out.add("unbalanced quotes in request")
        case .notABulk(let byte):
            out.add("expected '$', got '")
            out.addPrintable(byte)
            out.add("'")
        case .notAnArray(let byte):
            out.add("expected '*', got '")
            out.addPrintable(byte)
            out.add("'")
        }
        out.endLine()
    }
}

/// The arguments of one command, as ranges from the command's first byte. Words that had to be
/// unquoted are stored in the list's own buffer instead.
///
/// The list is reused for every command, so it does not allocate in steady state.
///
/// It is safe because it owns its memory, and checks each index.
@safe
public struct RESPArguments: ~Copyable {
    private var ranges: UnsafeMutablePointer<ByteRange>
    private var capacity = 16
    public private(set) var count = 0
    /// Words of a line, unquoted.
    private var words: UnsafeMutableRawPointer? = nil
    private var wordsCount = 0
    private var wordsCapacity = 0

    public init() { unsafe ranges = .allocate(capacity: capacity) }

    deinit {
        unsafe ranges.deallocate()
        unsafe words?.deallocate()
    }

    @inline(__always)
    public mutating func removeAll() {
        count = 0
        wordsCount = 0
    }

    @inline(__always)
    public mutating func append(_ start: Int, _ length: Int) {
        if _slowPath(count == capacity) { grow() }
        unsafe ranges[count] = ByteRange(
            start: UInt32(truncatingIfNeeded: start), count: UInt32(truncatingIfNeeded: length))
        count &+= 1
    }

    /// An argument, when the command's first byte is at `base`.
    @inlinable @inline(__always)
    public func bytes(_ number: Int, of base: UnsafeRawPointer) -> UnsafeRawBufferPointer {
        let range = range(number)
        let start = unsafe wordsBase ?? base
        return unsafe UnsafeRawBufferPointer(
            start: start + Int(range.start), count: Int(range.count))
    }

    /// All arguments, when the command's first byte is at `base`. Valid until the list changes.
    @inline(__always) @_lifetime(immortal)
    public func words(of base: UnsafeRawPointer) -> RESPWords {
        unsafe RESPWords(ranges, wordsBase ?? base, count: count)
    }

    @usableFromInline
    func range(_ number: Int) -> ByteRange {
        checkIndex(number, count: count)
        return unsafe ranges[number]
    }

    /// Non-nil if the arguments come from an inline command.
    @usableFromInline
    var wordsBase: UnsafeRawPointer? {
        wordsCount > 0 ? unsafe UnsafeRawPointer(words) : nil
    }

    /// Reserves room for the words of a line, plus one byte so that the buffer is never empty.
    mutating func beginWords(_ bytes: Int) {
        if bytes + 1 > wordsCapacity {
            unsafe words?.deallocate()
            wordsCapacity = max(bytes + 1, 256)
            unsafe words = .allocate(byteCount: wordsCapacity, alignment: 8)
        }
        wordsCount = bytes + 1
    }

    mutating func setWordByte(_ byte: UInt8, at place: Int) {
        checkIndex(place, count: wordsCount)
        unsafe words!.storeBytes(of: byte, toByteOffset: place, as: UInt8.self)
    }

    @inline(never)
    private mutating func grow() {
        let larger = UnsafeMutablePointer<ByteRange>.allocate(capacity: capacity * 2)
        unsafe larger.update(from: ranges, count: count)
        unsafe ranges.deallocate()
        unsafe ranges = larger
        capacity *= 2
    }
}
