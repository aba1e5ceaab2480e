import Glibc
import Safety

/// Appends replies to a growable, reusable buffer.
///
/// RESP2 clients get RESP3 types as Redis sends them: a map as a flat array, a set as an array, a
/// double as text, and null as a null string or a null array.
///
/// The writer counts the memory of long output itself, so no command has to. If it is refused
/// memory, it is *full*: it ignores all writes until `dropReply`.
///
/// It is safe because it owns its buffer, reserves space before each write, and checks each offset.
@safe
public struct RESPWriter: ~Copyable {
    /// 2 or 3: what the client asked for with HELLO.
    public var version: UInt8 = 2
    private var base: UnsafeMutablePointer<UInt8>
    private var capacity: Int
    /// The capacity, or -1 while the writer is full.
    private var limit: Int
    private let budget: Budget?
    /// The writer becomes full if its output would pass this length, or its budget is used up.
    /// 0: it never does, and its memory is counted even beyond the budget.
    public var countMax = 0
    /// Whether it was `countMax` that last made the writer full.
    public private(set) var isTooLong = false
    public private(set) var count = 0
    /// Long values that the replies include by reference.
    public private(set) var inserts: [Insert] = []
    /// Where the first error since `takeError` begins.
    private var errorStart: Int?
    /// True only without inserts and errors, so that the usual reply needs one check for both.
    public private(set) var isPlain = true
    /// The most memory kept for later replies. After a longer reply the excess is freed.
    /// Only the excess is counted.
    public static var keptBytesMax: Int { 256 * 1024 }

    /// Counts more bytes, or fewer if the number is negative. False: the budget is used up, and
    /// `isNeeded` is false.
    public typealias Budget = (_ bytes: Int, _ isNeeded: Bool) -> Bool

    /// A value to send after the first `at` written bytes. It is opaque to the writer.
    public struct Insert {
        public fileprivate(set) var at: Int
        public let value: AnyObject
        public let range: Range<Int>
    }

    public init(capacity: Int = 16 * 1024, budget: Budget? = nil) {
        invariant(capacity >= 0, "a writer has a negative capacity")
        self.capacity = min(capacity, Self.keptBytesMax)
        limit = self.capacity
        self.budget = budget
        unsafe base = .allocate(capacity: self.capacity)
    }

    deinit {
        if capacity > Self.keptBytesMax { _ = budget?(Self.keptBytesMax - capacity, true) }
        unsafe base.deallocate()
    }

    public var isFull: Bool { limit < 0 }

    /// The memory that the budget has counted.
    public var countedBytes: Int { max(0, capacity - Self.keptBytesMax) }

    /// The written bytes. Valid until the next write.
    public var written: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: base, count: count)
    }

    @inline(__always)
    public mutating func removeAll() {
        count = 0
        if !isPlain { forgetInsertsAndError() }
        if capacity > RESPWriter.keptBytesMax { shrink() }
    }

    /// Forgets everything after the first `count` bytes.
    @inline(__always)
    public mutating func rewind(to count: Int) {
        invariant(count >= 0 && count <= self.count, "a writer rewound forwards")
        self.count = count
        if !isPlain { forgetInsertsAndError(after: count) }
        if capacity > Self.keptBytesMax, count < capacity / 4 { shrink() }
    }

    @inline(never)
    private mutating func forgetInsertsAndError(after end: Int = -1) {
        inserts.removeAll { $0.at > end }
        if inserts.isEmpty { inserts = [] }
        if let start = errorStart, start >= end { errorStart = nil }
        isPlain = inserts.isEmpty && errorStart == nil
    }

    /// The first bytes of the first error that was written since the last call, and not dropped.
    public mutating func takeError(bytesMax: Int) -> [UInt8]? {
        guard let start = errorStart else { return nil }
        errorStart = nil
        isPlain = inserts.isEmpty
        return unsafe Array(written.dropFirst(start).prefix(bytesMax))
    }

    /// Forgets the reply that began at `start`. A full writer takes writes again.
    public mutating func dropReply(from start: Int) {
        limit = capacity
        rewind(to: start)
    }

    /// Hands over all written bytes without a copy. The caller counts and frees them. The writer
    /// keeps the first `kept` bytes, and returns the inserts after them.
    public mutating func takeBuffer(keeping kept: Int) -> (UnsafeRawBufferPointer, [Insert]) {
        let fitted = unsafe realloc(base, count) ?? UnsafeMutableRawPointer(base)
        let all = unsafe UnsafeRawBufferPointer(start: fitted, count: count)
        let before = countedBytes
        capacity = max(kept, Self.keptBytesMax)
        limit = capacity
        unsafe base = .allocate(capacity: capacity)
        unsafe memcpy(base, fitted, kept)
        _ = budget?(countedBytes - before, true)
        return unsafe (all, takeInserts(after: kept))
    }

    /// Appends a value by reference. Part of the same reply must be written first, so that `rewind`
    /// can tell which reply the value belongs to.
    public mutating func insertReference(to value: AnyObject, range: Range<Int>) {
        if isFull { return }
        inserts.append(Insert(at: count, value: value, range: range))
        isPlain = false
    }

    /// Rewinds to `count` bytes and returns the inserts that this removes.
    public mutating func takeInserts(after count: Int) -> [Insert] {
        let taken = inserts.filter { $0.at > count }
        rewind(to: count)
        return taken
    }

    /// Removes a range of bytes that were already written.
    public mutating func remove(from start: Int, to end: Int) {
        invariant(0 <= start && start <= end && end <= count, "a writer has not so many bytes")
        unsafe memmove(base + start, base + end, count - end)
        count -= end - start
        guard !inserts.isEmpty else { return }
        inserts.removeAll { $0.at > start && $0.at <= end }
        for index in inserts.indices where inserts[index].at > end {
            inserts[index].at -= end - start
        }
    }

    // MARK: Replies

    /// `+text`
    @inline(__always)
    public mutating func writeSimpleString(_ text: StaticString) {
        let size = text.utf8CodeUnitCount
        guard let destination = unsafe reserve(size + 3) else { return }
        unsafe destination[0] = UInt8(ascii: "+")
        unsafe memcpy(destination + 1, text.utf8Start, size)
        unsafe destination[size + 1] = 0x0D
        unsafe destination[size + 2] = 0x0A
    }

    @inline(__always)
    public mutating func writeOK() { writeSimpleString("OK") }

    /// `-text`; it begins with a word in capitals that says what kind of error it is.
    public mutating func writeError(_ text: StaticString) {
        beginError(text)
        endLine()
    }

    /// Begins an error that is written in parts. `endLine` ends it.
    public mutating func beginError(_ text: StaticString) {
        markErrorStart()
        writeRaw(byte: UInt8(ascii: "-"))
        writeRaw(text)
    }

    /// Adds a complete reply, which may be an error.
    @inline(__always)
    public mutating func writeEncodedReply(_ reply: RawSpan) {
        if reply.first == UInt8(ascii: "-") { markErrorStart() }
        writeRaw(reply)
    }

    /// Adds a complete error, with its `-` and the end of its line.
    public mutating func writeEncodedError(_ error: String) {
        markErrorStart()
        writeRaw(error)
    }

    @inline(never)
    private mutating func markErrorStart() {
        if errorStart == nil { errorStart = count }
        isPlain = false
    }

    public mutating func writeRaw(_ text: StaticString) {
        let size = text.utf8CodeUnitCount
        guard let destination = unsafe reserve(size) else { return }
        unsafe memcpy(destination, text.utf8Start, size)
    }

    public mutating func writeRaw(_ bytes: RawSpan) {
        guard let start = unsafe bytes.unsafeBuffer.baseAddress,
            let destination = unsafe reserve(bytes.count)
        else { return }
        unsafe memcpy(destination, start, bytes.count)
    }

    public mutating func writeRaw(_ text: String) {
        text.withBytes { writeRaw($0) }
    }

    public mutating func writeRaw(_ bytes: [UInt8]) { writeRaw(bytes.bytes) }

    public mutating func writeRaw(byte: UInt8) {
        if let destination = unsafe reserve(1) { unsafe destination[0] = byte }
    }

    /// Adds a byte from a client to the line. CR, LF and NUL are replaced by a space.
    public mutating func writePrintable(_ byte: UInt8) {
        writeRaw(byte: byte == 0x0D || byte == 0x0A || byte == 0 ? 0x20 : byte)
    }

    public mutating func writePrintable(_ bytes: RawSpan) {
        for index in 0..<bytes.count { writePrintable(bytes[index]) }
    }

    public mutating func writeRaw(decimal number: Int64) {
        if number < 0 { writeRaw(byte: UInt8(ascii: "-")) }
        let before = count
        guard let destination = unsafe reserve(Self.headBytesMax) else { return }
        var writer = unsafe ByteWriter(destination, capacity: Self.headBytesMax)
        writer.write(decimal: number.magnitude)
        count = before + writer.count
    }

    @inline(__always)
    public mutating func endLine() {
        guard let destination = unsafe reserve(2) else { return }
        unsafe destination[0] = 0x0D
        unsafe destination[1] = 0x0A
    }

    /// `:number`
    @inline(__always)
    public mutating func writeInteger(_ number: Int64) { writeHead(UInt8(ascii: ":"), number) }

    @inline(__always)
    public mutating func writeInteger(_ number: Int) { writeInteger(Int64(number)) }

    public mutating func writeBoolean(_ value: Bool) { writeInteger(value ? 1 : 0) }

    /// `$length`, the bytes.
    @inline(__always)
    public mutating func writeBulk(_ bytes: RawSpan) {
        let size = bytes.count
        let before = count
        guard let headStart = unsafe reserve(size + 2 + Self.headBytesMax) else { return }
        let head = unsafe Self.encodeHead(UInt8(ascii: "$"), UInt64(size), to: headStart)
        let destination = unsafe headStart + head
        if let start = unsafe bytes.unsafeBuffer.baseAddress {
            unsafe memcpy(destination, start, size)
        }
        unsafe destination[size] = 0x0D
        unsafe destination[size + 1] = 0x0A
        count = before + head + size + 2
    }

    public mutating func writeBulk(_ text: StaticString) {
        writeBulk(text.bytes)
    }

    public mutating func writeBulk(_ text: String) {
        text.withBytes { writeBulk($0) }
    }

    public mutating func writeBulk(_ bytes: [UInt8]) { writeBulk(bytes.bytes) }

    /// For stored bytes, which no span lends.
    @inline(__always)
    public mutating func writeBulk(_ stored: UnsafeRawBufferPointer) {
        unsafe writeBulk(stored.bytes)
    }

    /// A whole number as a string.
    public mutating func writeBulk(decimal number: Int64) {
        let digits = ByteWriter.decimalDigitCount(of: number.magnitude) + (number < 0 ? 1 : 0)
        writeHead(UInt8(ascii: "$"), Int64(digits))
        writeRaw(decimal: number)
        endLine()
    }

    /// The head of a bulk string. Write exactly `size` bytes next, with `appendUninitialized`.
    public mutating func beginBulk(_ size: Int) { writeHead(UInt8(ascii: "$"), Int64(size)) }

    /// Appends `size` bytes, which the caller must fill at once. Nil: the writer is full.
    @unsafe
    public mutating func appendUninitialized(_ size: Int) -> UnsafeMutableRawBufferPointer? {
        guard let destination = unsafe reserve(size) else { return nil }
        return unsafe UnsafeMutableRawBufferPointer(start: destination, count: size)
    }

    /// Writes a null: `_` in RESP3, a null bulk string in RESP2.
    @inline(__always)
    public mutating func writeNull() { writeRaw(version == 3 ? "_\r\n" : "$-1\r\n") }

    /// Writes a null: `_` in RESP3, a null array in RESP2.
    public mutating func writeNullArray() { writeRaw(version == 3 ? "_\r\n" : "*-1\r\n") }

    public mutating func beginArray(_ count: Int) { writeHead(UInt8(ascii: "*"), Int64(count)) }

    public mutating func beginMap(_ pairs: Int) {
        if version == 3 {
            writeHead(UInt8(ascii: "%"), Int64(pairs))
        } else {
            beginArray(pairs * 2)
        }
    }

    public mutating func beginSet(_ count: Int) {
        if version == 3 { writeHead(UInt8(ascii: "~"), Int64(count)) } else { beginArray(count) }
    }

    public mutating func beginPush(_ count: Int) {
        if version == 3 { writeHead(UInt8(ascii: ">"), Int64(count)) } else { beginArray(count) }
    }

    public mutating func writeDouble(_ value: Double) {
        let version = version
        RESPNumber.withText(of: value) { text in
            if version == 3 {
                writeRaw(byte: UInt8(ascii: ","))
                writeRaw(text)
                endLine()
            } else {
                writeBulk(text)
            }
        }
    }

    /// A verbatim string. `kind` is `txt` or `mkd`.
    public mutating func writeVerbatim(_ kind: StaticString, _ text: String) {
        guard version == 3 else { return writeBulk(text) }
        writeHead(UInt8(ascii: "="), Int64(text.utf8.count + 4))
        writeRaw(kind)
        writeRaw(byte: UInt8(ascii: ":"))
        writeRaw(text)
        endLine()
    }

    // MARK: Headers inserted after their content

    /// Inserts the header of an array of `count` values at `start`.
    public mutating func insertArrayHead(_ count: Int, at start: Int) {
        let before = self.count
        beginArray(count)
        moveTail(from: before, to: start)
    }

    /// Inserts the header of a set of `count` values at `start`.
    public mutating func insertSetHead(_ count: Int, at start: Int) {
        let before = self.count
        beginSet(count)
        moveTail(from: before, to: start)
    }

    /// Inserts the header of a SCAN reply at `start`.
    public mutating func insertScanHead(cursor: UInt64, count: Int, at start: Int) {
        let before = self.count
        beginArray(2)
        let digits = ByteWriter.decimalDigitCount(of: cursor)
        writeHead(UInt8(ascii: "$"), Int64(digits))
        guard let destination = unsafe reserve(digits) else { return }
        var writer = unsafe ByteWriter(destination, capacity: digits)
        writer.write(decimal: cursor)
        endLine()
        beginArray(count)
        moveTail(from: before, to: start)
    }

    /// Drops the reply that began at offset `start`, and writes an error instead.
    public mutating func replaceReply(from start: Int, withError text: StaticString) {
        rewind(to: start)
        writeError(text)
    }

    /// Moves the last few bytes, from offset `before` on, to offset `start`.
    public mutating func moveTail(from before: Int, to start: Int) {
        let size = count - before
        guard before > start, size <= 128 else { return }
        invariant(start >= 0 && size >= 0, "a writer has not so many bytes")
        for index in inserts.indices where inserts[index].at > start { inserts[index].at += size }
        unsafe withUnsafeTemporaryAllocation(byteCount: 128, alignment: 1) { kept in
            unsafe memcpy(kept.baseAddress.unsafelyUnwrapped, base + before, size)
            unsafe memmove(base + start + size, base + start, before - start)
            unsafe memcpy(base + start, kept.baseAddress.unsafelyUnwrapped, size)
        }
    }

    // MARK: Capacity

    @inline(__always)
    private mutating func writeHead(_ typeByte: UInt8, _ number: Int64) {
        if number >= 0, number < 10 {
            guard let destination = unsafe reserve(4) else { return }
            unsafe destination[0] = typeByte
            unsafe destination[1] = 0x30 &+ UInt8(truncatingIfNeeded: number)
            unsafe destination[2] = 0x0D
            unsafe destination[3] = 0x0A
            return
        }
        guard number >= 0 else {
            writeRaw(byte: typeByte)
            writeRaw(decimal: number)
            return endLine()
        }
        let before = count
        guard let destination = unsafe reserve(Self.headBytesMax) else { return }
        count = unsafe before + Self.encodeHead(typeByte, UInt64(number), to: destination)
    }

    /// Space for the type byte, the digits and CRLF, plus the extra bytes that are stored together
    /// with the last digit.
    private static let headBytesMax = 32

    /// Writes a header and returns its length.
    @inline(__always)
    private static func encodeHead(
        _ typeByte: UInt8, _ number: UInt64, to destination: UnsafeMutablePointer<UInt8>
    ) -> Int {
        var writer = unsafe ByteWriter(destination, capacity: headBytesMax)
        writer.write(byte: typeByte)
        writer.write(decimal: number)
        writer.write(byte: 0x0D)
        writer.write(byte: 0x0A)
        return writer.count
    }

    /// Nil: the writer is full.
    @inline(__always)
    private mutating func reserve(_ size: Int) -> UnsafeMutablePointer<UInt8>? {
        if size > limit &- count, !grow(by: size) { return nil }
        let destination = unsafe base + count
        count += size
        return unsafe destination
    }

    @inline(never)
    private mutating func grow(by size: Int) -> Bool {
        if isFull { return false }
        // Spare capacity is counted too, so a large buffer grows in small steps.
        let step = capacity < Self.keptBytesMax ? capacity : capacity / 8
        let newCapacity = max(capacity + step, count + size)
        let more = max(0, newCapacity - Self.keptBytesMax) - countedBytes
        isTooLong = countMax > 0 && count + size > countMax
        guard !isTooLong, more == 0 || budget?(more, countMax == 0) != false else {
            limit = -1
            return false
        }
        resize(to: newCapacity)
        return true
    }

    @inline(never)
    private mutating func shrink() {
        let before = countedBytes
        resize(to: max(count, Self.keptBytesMax))
        _ = budget?(countedBytes - before, true)
    }

    private mutating func resize(to newCapacity: Int) {
        // For a long reply, `realloc` remaps the pages instead of copying them.
        guard let resized = unsafe realloc(base, newCapacity) else {
            fatalError("no memory for a reply of \(newCapacity) bytes")
        }
        unsafe base = resized.assumingMemoryBound(to: UInt8.self)
        capacity = newCapacity
        if !isFull { limit = newCapacity }
    }
}
