import Safety

/// Reads commands as Redis clients send them: an array of bulk strings, or an inline command.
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
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArgumentRanges
    ) -> Step {
        if left < 0 {
            arguments.removeAll()
            guard bytes.first == UInt8(ascii: "*"),
                let (count, next) = RESPLength.parseShort(bytes, at: 1), count > 0,
                count <= limits.argumentsMax
            else { return parseSlowPath(bytes, limits, into: &arguments) }
            at = next
            left = count
            readShortArguments(bytes, limits, into: &arguments)
            if left == 0 { return .command(bytes: at) }
        }
        return readArguments(bytes, limits, into: &arguments)
    }

    /// Begins a command that does not start with the header of a short array.
    @inline(never)
    private mutating func parseSlowPath(
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArgumentRanges
    ) -> Step {
        guard bytes.count > 0 else { return .needMore(bytes: 1) }
        if bytes[0] != UInt8(ascii: "*") {
            return parseInlineCommand(bytes, limits, into: &arguments)
        }
        switch RESPRequestParser.findLineEnd(bytes, from: 1) {
        case .missing(let isTooLong):
            return isTooLong ? .violation(.longArrayLine) : .needMore(bytes: 1)
        case .at(let end):
            guard
                let count = RESPNumber.parseInteger(bytes.extracting(1..<end)),
                count <= 1024 * 1024
            else { return .violation(.arrayLength) }
            if count > limits.argumentsMax {
                return .violation(
                    limits.isUnauthenticated ? .unauthenticatedArrayLength : .arrayLength)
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
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArgumentRanges
    ) {
        var at = at
        var left = left
        while left > 0, at < bytes.count, bytes[at] == UInt8(ascii: "$"),
            let (length, next) = RESPLength.parseShort(bytes, at: at &+ 1),
            length <= limits.bulkBytesMax, next &+ length <= limits.requestBytesMax,
            next &+ length &+ 2 <= bytes.count
        {
            arguments.append(start: next, length: length)
            at = next &+ length &+ 2
            left &-= 1
        }
        self.at = at
        self.left = left
    }

    @inline(never)
    private mutating func readArguments(
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArgumentRanges
    ) -> Step {
        while left > 0 {
            if bulk < 0 {
                readShortArguments(bytes, limits, into: &arguments)
                if left == 0 { break }
                guard at < bytes.count else { return .needMore(bytes: 1) }
                let first = bytes[at]
                guard first == UInt8(ascii: "$") else { return .violation(.notABulk(first)) }
                switch RESPRequestParser.findLineEnd(bytes, from: at + 1) {
                case .missing(let isTooLong):
                    return isTooLong ? .violation(.longBulkLine) : .needMore(bytes: 1)
                case .at(let end):
                    guard
                        let length = RESPNumber.parseInteger(bytes.extracting(at + 1..<end)),
                        length >= 0, length <= 512 << 20
                    else { return .violation(.bulkLength) }
                    if length > limits.bulkBytesMax || Int(length) + end > limits.requestBytesMax {
                        return .violation(
                            limits.isUnauthenticated ? .unauthenticatedBulkLength : .bulkLength)
                    }
                    at = end + 2
                    bulk = Int(length)
                }
            }
            let end = at + bulk + 2
            guard end <= bytes.count else { return .needMore(bytes: end - bytes.count) }
            // Like Redis, skips the two closing bytes without checking them.
            arguments.append(start: at, length: bulk)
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
    private static func findLineEnd(_ bytes: RawSpan, from start: Int) -> LineEnd {
        var end = start
        // A length has few digits, so only invalid input reaches the bound.
        let bound = min(bytes.count, start + RESPLimits.lineBytesMax)
        while end < bound, bytes[end] != 0x0D { end += 1 }
        if end + 1 < bytes.count, end < bound { return .at(end) }
        return .missing(isTooLong: bytes.count - start >= RESPLimits.lineBytesMax)
    }

    /// Parses an inline command. An empty line between commands is skipped on every port.
    private mutating func parseInlineCommand(
        _ bytes: RawSpan, _ limits: RESPLimits, into arguments: inout RESPArgumentRanges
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
        guard RESPInlineCommand.split(text, into: &arguments) else {
            return .violation(.unbalancedQuotes)
        }
        return .command(bytes: end + 1)
    }
}

/// A protocol error that ends the connection.
public enum RESPViolation: Equatable, Sendable {
    case arrayLength, bulkLength
    case unauthenticatedArrayLength, unauthenticatedBulkLength
    case longArrayLine, longBulkLine, longLine
    case unbalancedQuotes
    case notABulk(UInt8)
    case notAnArray(UInt8)

    /// The whole reply.
    public func write(into out: inout RESPWriter) {
        out.beginError("ERR Protocol error: ")
        switch self {
        case .arrayLength: out.writeRaw("invalid multibulk length")
        case .bulkLength: out.writeRaw("invalid bulk length")
        case .unauthenticatedArrayLength: out.writeRaw("unauthenticated multibulk length")
        case .unauthenticatedBulkLength: out.writeRaw("unauthenticated bulk length")
        case .longArrayLine: out.writeRaw("too big mbulk count string")
        case .longBulkLine: out.writeRaw("too big bulk count string")
        case .longLine: out.writeRaw("too big inline request")
        case .unbalancedQuotes: out.writeRaw("unbalanced quotes in request")
        case .notABulk(let byte):
            out.writeRaw("expected '$', got '")
            out.writePrintable(byte)
            out.writeRaw("'")
        case .notAnArray(let byte):
            out.writeRaw("expected '*', got '")
            out.writePrintable(byte)
            out.writeRaw("'")
        }
        out.endLine()
    }
}

/// The arguments of one command, as ranges from the command's first byte. Arguments that had to be
/// unquoted are stored in the list's own buffer instead.
///
/// The list is reused for every command, so it does not allocate in steady state.
///
/// It is safe because it owns its memory, and checks each index.
@safe
public struct RESPArgumentRanges: ~Copyable {
    private var ranges: UnsafeMutablePointer<ByteRange>
    private var capacity = 16
    public private(set) var count = 0
    /// The arguments of an inline command, unquoted.
    private var inlineBytes: UnsafeMutableRawPointer? = nil
    private var inlineCount = 0
    private var inlineCapacity = 0

    public init() { unsafe ranges = .allocate(capacity: capacity) }

    deinit {
        unsafe ranges.deallocate()
        unsafe inlineBytes?.deallocate()
    }

    @inline(__always)
    public mutating func removeAll() {
        count = 0
        inlineCount = 0
    }

    @inline(__always)
    public mutating func append(start: Int, length: Int) {
        if _slowPath(count == capacity) { grow() }
        unsafe ranges[count] = ByteRange(
            start: UInt32(truncatingIfNeeded: start), count: UInt32(truncatingIfNeeded: length))
        count &+= 1
    }

    /// An argument, when the command's first byte is at `base`.
    @inlinable @inline(__always)
    public func bytes(at index: Int, base: UnsafeRawPointer) -> UnsafeRawBufferPointer {
        let range = range(at: index)
        let start = unsafe inlineBase ?? base
        return unsafe UnsafeRawBufferPointer(
            start: start + Int(range.start), count: Int(range.count))
    }

    /// All arguments, when the command's first byte is at `base`. Valid until the list changes.
    @inline(__always) @_lifetime(immortal)
    public func arguments(base: UnsafeRawPointer) -> RESPArguments {
        unsafe RESPArguments(ranges, inlineBase ?? base, count: count)
    }

    @usableFromInline
    func range(at index: Int) -> ByteRange {
        checkIndex(index, count: count)
        return unsafe ranges[index]
    }

    /// Non-nil if the arguments come from an inline command.
    @usableFromInline
    var inlineBase: UnsafeRawPointer? {
        inlineCount > 0 ? unsafe UnsafeRawPointer(inlineBytes) : nil
    }

    /// Reserves space for the arguments of an inline command, plus one byte so that the buffer is
    /// never empty.
    mutating func reserveInlineBytes(_ bytes: Int) {
        if bytes + 1 > inlineCapacity {
            unsafe inlineBytes?.deallocate()
            inlineCapacity = max(bytes + 1, 256)
            unsafe inlineBytes = .allocate(byteCount: inlineCapacity, alignment: 8)
        }
        inlineCount = bytes + 1
    }

    mutating func setInlineByte(_ byte: UInt8, at offset: Int) {
        checkIndex(offset, count: inlineCount)
        unsafe inlineBytes!.storeBytes(of: byte, toByteOffset: offset, as: UInt8.self)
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
