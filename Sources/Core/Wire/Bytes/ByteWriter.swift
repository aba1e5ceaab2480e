public import Safety

/// Appends bytes to memory that the caller owns and has reserved.
///
/// The caller knows the maximum length of its reply, so running out of space is our own bug and
/// stops the process. If the length depends on a peer, the caller checks `hasCapacity` first.
///
/// It is safe because each write checks its bounds, only unsafe code can make a writer, and code that
/// is lent one can't keep it. A function that returns a writer must be `@unsafe`.
@safe
public struct ByteWriter: ~Escapable, BitwiseCopyable {
    @usableFromInline let base: UnsafeMutablePointer<UInt8>
    public let capacity: Int
    @usableFromInline var used: Int

    /// Writes from `base` on. The memory has to outlive the writer.
    @inlinable @inline(__always)
    @_lifetime(immortal)
    public init(_ base: UnsafeMutablePointer<UInt8>, capacity: Int, count: Int = 0) {
        unsafe self.base = base
        self.capacity = capacity
        self.used = count
    }

    @inlinable @inline(__always) @_lifetime(immortal)
    public init(over buffer: UnsafeMutableRawBufferPointer) {
        // An empty buffer may have no address. It is never written, so any address serves.
        let start = unsafe buffer.baseAddress ?? UnsafeMutableRawPointer(bitPattern: 1)!
        unsafe base = start.assumingMemoryBound(to: UInt8.self)
        capacity = buffer.count
        used = 0
    }

    /// Lends `body` a writer with temporary memory.
    @inlinable
    public static func withScratch<Result>(capacity: Int, _ body: (inout ByteWriter) -> Result)
        -> Result
    {
        unsafe withUnsafeTemporaryAllocation(byteCount: capacity, alignment: 8) { buffer in
            var writer = unsafe ByteWriter(over: buffer)
            return body(&writer)
        }
    }

    @inlinable public var count: Int { used }
    @inlinable public var remaining: Int { capacity &- used }

    @inlinable @inline(__always)
    public func hasCapacity(_ bytes: Int) -> Bool { bytes <= capacity &- used }

    /// The bytes written so far.
    public var written: UnsafeBufferPointer<UInt8> {
        unsafe UnsafeBufferPointer(start: base, count: count)
    }

    /// The bytes written from `start` on. They change if the writer is rewound and writes again.
    @inlinable @inline(__always) @_lifetime(copy self)
    public func bytes(from start: Int = 0) -> RawSpan {
        checkIndex(start, count: used &+ 1)
        return unsafe RawSpan(unsafeBuffer: .init(start: base + start, count: used &- start))
    }

    /// Forgets everything after the first `count` bytes.
    @inlinable
    public mutating func rewind(to count: Int) {
        invariant(count >= 0 && count <= used, "a writer rewound forwards")
        used = count
    }

    @inlinable @inline(__always)
    public mutating func write(_ text: StaticString) {
        let size = text.utf8CodeUnitCount
        unsafe UnsafeMutableRawPointer(appendUninitialized(size)).copyMemory(
            from: text.utf8Start, byteCount: size)
    }

    @inlinable @inline(__always)
    public mutating func write(_ bytes: RawSpan) {
        let size = bytes.byteCount
        let target = unsafe appendUninitialized(size)
        unsafe bytes.withUnsafeBytes { source in
            guard let start = source.baseAddress else { return }
            unsafe UnsafeMutableRawPointer(target).copyMemory(from: start, byteCount: size)
        }
    }

    @inlinable @inline(__always)
    public mutating func write(_ bytes: UnsafeRawBufferPointer) {
        let target = unsafe appendUninitialized(bytes.count)
        guard let start = bytes.baseAddress else { return }
        unsafe UnsafeMutableRawPointer(target).copyMemory(from: start, byteCount: bytes.count)
    }

    @inlinable @inline(__always)
    public mutating func write(byte: UInt8) {
        unsafe appendUninitialized(1).pointee = byte
    }

    /// The bytes of an integer, the lowest first.
    @inlinable @inline(__always)
    public mutating func write<Value: FixedWidthInteger & BitwiseCopyable>(integer: Value) {
        unsafe UnsafeMutableRawPointer(appendUninitialized(MemoryLayout<Value>.size)).storeBytes(
            of: integer, as: Value.self)
    }

    @inlinable @inline(__always)
    public mutating func writeLineEnd() {
        let target = unsafe appendUninitialized(2)
        unsafe target[0] = 0x0D
        unsafe target[1] = 0x0A
    }

    /// The number in decimal, without leading zeros.
    @inlinable @inline(__always)
    public mutating func write(decimal value: UInt64) {
        if value < 10 { return write(byte: 0x30 | UInt8(truncatingIfNeeded: value)) }
        if value < 10_000 { return writeUpToFourDigits(UInt32(truncatingIfNeeded: value)) }
        writeLongDecimal(value)
    }

    /// Most numbers are short, because they count bytes or parts.
    @inlinable @inline(__always)
    mutating func writeUpToFourDigits(_ value: UInt32) {
        let digits = DigitText.packFourDigits(value)
        let zeros = digits.trailingZeroBitCount &>> 3
        var text = (digits | 0x3030_3030) &>> UInt32(truncatingIfNeeded: zeros &* 8)
        let count = 4 &- zeros
        if hasCapacity(4) {
            let target = unsafe appendUninitialized(count)
            return unsafe UnsafeMutableRawPointer(target).storeBytes(of: text, as: UInt32.self)
        }
        for _ in 0..<count {
            write(byte: UInt8(truncatingIfNeeded: text))
            text &>>= 8
        }
    }

    @inlinable
    mutating func writeLongDecimal(_ value: UInt64) {
        if value < 100_000_000 { return writeUpToEightDigits(UInt32(truncatingIfNeeded: value)) }
        let upper = value / 100_000_000
        if upper < 100_000_000 {
            writeUpToEightDigits(UInt32(truncatingIfNeeded: upper))
        } else {
            writeUpToEightDigits(UInt32(truncatingIfNeeded: upper / 100_000_000))
            writeEightDigits(UInt32(truncatingIfNeeded: upper % 100_000_000))
        }
        writeEightDigits(UInt32(truncatingIfNeeded: value &- upper &* 100_000_000))
    }

    /// A number of at most sixteen digits, with leading zeros.
    @inlinable @inline(__always)
    public mutating func writeSixteenDigits(_ value: UInt64) {
        writeEightDigits(UInt32(value / 100_000_000))
        writeEightDigits(UInt32(truncatingIfNeeded: value % 100_000_000))
    }

    @inlinable @inline(__always)
    mutating func writeEightDigits(_ value: UInt32) {
        let digits = DigitText.packEightDigits(value) | 0x3030_3030_3030_3030
        unsafe UnsafeMutableRawPointer(appendUninitialized(8)).storeBytes(
            of: digits, as: UInt64.self)
    }

    @inlinable @inline(__always)
    mutating func writeUpToEightDigits(_ value: UInt32) {
        let digits = DigitText.packEightDigits(value)
        let zeros = min(digits.trailingZeroBitCount &>> 3, 7)
        var text = (digits | 0x3030_3030_3030_3030) &>> UInt64(zeros &* 8)
        let count = 8 &- zeros
        if hasCapacity(8) {
            // The next write overwrites the extra bytes after the number.
            let target = unsafe appendUninitialized(count)
            return unsafe UnsafeMutableRawPointer(target).storeBytes(of: text, as: UInt64.self)
        }
        for _ in 0..<count {
            write(byte: UInt8(truncatingIfNeeded: text))
            text &>>= 8
        }
    }

    @inlinable @inline(__always)
    public mutating func write(decimal value: Int) {
        if value < 0 { write(byte: 0x2D) }
        write(decimal: UInt64(value.magnitude))
    }

    /// The number in lower-case hexadecimal, without leading zeros.
    @inlinable @inline(__always)
    public mutating func write(hex value: UInt64) {
        if value < 16 { return write(byte: Self.hexDigit(UInt8(truncatingIfNeeded: value))) }
        writeHex(value, digits: (67 &- value.leadingZeroBitCount) &>> 2)
    }

    @inlinable @inline(__always)
    static func hexDigit(_ nibble: UInt8) -> UInt8 { nibble &+ (nibble < 10 ? 0x30 : 0x57) }

    /// The last `digits` hexadecimal digits of the number, leading zeros included.
    @inlinable @inline(__always)
    public mutating func writeHex(_ value: UInt64, digits: Int) {
        if digits == 16 { return writeHex16(value) }
        let target = unsafe appendUninitialized(digits)
        var rest = value
        var index = digits
        while index > 0 {
            index &-= 1
            unsafe target[index] = Self.hexDigit(UInt8(truncatingIfNeeded: rest & 15))
            rest &>>= 4
        }
    }

    /// All sixteen digits of the number.
    @inlinable @inline(__always)
    public mutating func writeHex16(_ value: UInt64) {
        writeEightHexDigits(UInt32(truncatingIfNeeded: value &>> 32))
        writeEightHexDigits(UInt32(truncatingIfNeeded: value))
    }

    @inlinable @inline(__always)
    mutating func writeEightHexDigits(_ value: UInt32) {
        let text = DigitText.packEightHexDigits(value)
        unsafe UnsafeMutableRawPointer(appendUninitialized(8)).storeBytes(of: text, as: UInt64.self)
    }

    /// Counts `size` more bytes as written and returns their address. The caller fills them.
    @unsafe @inlinable @inline(__always)
    public mutating func appendUninitialized(_ size: Int) -> UnsafeMutablePointer<UInt8> {
        invariant(size >= 0 && size <= capacity &- used, "a reply longer than its reserved room")
        let target = unsafe base + used
        used &+= size
        return unsafe target
    }

    /// How many digits `write(decimal:)` writes.
    @inlinable @inline(__always)
    public static func decimalDigitCount(of value: UInt64) -> Int {
        // Fast path for timestamps: milliseconds since 1970 have 13 digits from 2001 to 2286.
        if value &- 1_000_000_000_000 < 9_000_000_000_000 { return 13 }
        if value < 10 { return 1 }
        if value < 100 { return 2 }
        if value < 1000 { return 3 }
        if value < 10_000 { return 4 }
        var digits = 5
        var rest = value / 100_000
        while rest > 0 {
            digits &+= 1
            rest /= 10
        }
        return digits
    }
}

extension [UInt8] {
    /// The bytes that `write` writes, which are at most `capacity`.
    @inlinable
    public init(capacity: Int, writing write: (inout ByteWriter) -> Void) {
        unsafe self.init(unsafeUninitializedCapacity: capacity) { buffer, count in
            var writer = unsafe ByteWriter(over: UnsafeMutableRawBufferPointer(buffer))
            write(&writer)
            invariant(writer.count <= buffer.count, "a writer was replaced")
            count = writer.count
        }
    }
}
