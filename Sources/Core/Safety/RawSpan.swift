public import Glibc

// A `RawSpan` is how bytes are lent to a call: the compiler checks that it does not outlive them.
// Swift 6.3 gives it no safe way to read a byte, so these members do. Each checks its bounds. Unlike
// a slice of an array, a part of a span counts its indices from 0.

extension RawSpan {
    @inlinable @inline(always) public var count: Int { byteCount }
    @inlinable public var first: UInt8? { isEmpty ? nil : self[0] }
    @inlinable public var last: UInt8? { isEmpty ? nil : self[count - 1] }

    @inlinable @inline(always)
    public subscript(index: Int) -> UInt8 {
        checkIndex(index, count: count)
        return unsafe unsafeLoadUnaligned(fromUncheckedByteOffset: index, as: UInt8.self)
    }

    /// The little-endian integer at `offset`, which need not be aligned.
    @inlinable @inline(always)
    public func integer<Value: FixedWidthInteger & BitwiseCopyable>(
        at offset: Int, as: Value.Type = Value.self
    ) -> Value {
        unsafe unsafeLoadUnaligned(fromByteOffset: offset, as: Value.self)
    }

    /// The same bytes, for code that must keep their address. Nothing checks how long it does.
    @inlinable @inline(always)
    public var unsafeBuffer: UnsafeRawBufferPointer { unsafe withUnsafeBytes { unsafe $0 } }

    /// Lends bytes that no Swift value owns. They must not change or be freed while the span is used.
    @inlinable @inline(always) @_lifetime(immortal)
    public init(unsafeBuffer buffer: UnsafeRawBufferPointer) {
        let span = unsafe RawSpan(_unsafeBytes: buffer)
        self = unsafe _overrideLifetime(span, copying: ())
    }
}

// MARK: Searching

extension RawSpan {
    @inlinable
    public func firstIndex(from start: Int = 0, where matches: (UInt8) -> Bool) -> Int? {
        for index in start..<count where matches(self[index]) { return index }
        return nil
    }

    @inlinable
    public func firstIndex(of byte: UInt8, from start: Int = 0) -> Int? {
        let rest = unsafe extracting(start...).unsafeBuffer
        guard let base = rest.baseAddress, let found = unsafe memchr(base, Int32(byte), rest.count)
        else { return nil }
        return unsafe start + (UnsafeRawPointer(found) - base)
    }

    @inlinable
    public func contains(_ byte: UInt8) -> Bool { firstIndex(of: byte) != nil }

    @inlinable
    public func contains(where matches: (UInt8) -> Bool) -> Bool {
        firstIndex(where: matches) != nil
    }

    @inlinable
    public func allSatisfy(_ matches: (UInt8) -> Bool) -> Bool { !contains { !matches($0) } }
}

// MARK: Comparing

extension RawSpan {
    /// Negative if these bytes sort before `other`, 0 if they are equal, and positive otherwise.
    @inlinable @inline(__always)
    public func compare(_ other: RawSpan) -> Int {
        let shared = min(count, other.count)
        guard shared > 0 else { return count - other.count }
        let order = unsafe memcmp(
            unsafeBuffer.baseAddress!, other.unsafeBuffer.baseAddress!, shared)
        return order != 0 ? Int(order) : count - other.count
    }

    /// Not for secrets: the time depends on the bytes.
    @inlinable @inline(__always)
    public func equals(_ other: RawSpan) -> Bool { count == other.count && compare(other) == 0 }

    @inlinable
    public func begins(with prefix: RawSpan) -> Bool {
        extracting(first: prefix.count).equals(prefix)
    }

    /// Whether these bytes are exactly `text`.
    @inlinable @inline(__always)
    public func equals(_ text: StaticString) -> Bool {
        byteCount == text.utf8CodeUnitCount && begins(with: text)
    }

    /// Whether these bytes are `text` when the case of ASCII letters is disregarded.
    /// `text` itself has to be in lower case.
    @inlinable @inline(__always)
    public func equalsIgnoringCase(_ text: StaticString) -> Bool {
        let count = text.utf8CodeUnitCount
        guard byteCount == count else { return false }
        for index in 0..<count {
            let mine = self[index]
            let lower = mine &- 0x41 < 26 ? mine | 0x20 : mine
            if unsafe lower != text.utf8Start[index] { return false }
        }
        return true
    }

    /// Whether these bytes begin with `text`.
    @inlinable @inline(__always)
    public func begins(with text: StaticString) -> Bool {
        let count = text.utf8CodeUnitCount
        guard byteCount >= count else { return false }
        // For a literal, the compiler makes this one or two comparisons of integers.
        return unsafe count == 0 || memcmp(unsafeBuffer.baseAddress!, text.utf8Start, count) == 0
    }
}

// MARK: Arrays and strings

extension [UInt8] {
    @inlinable
    public init(_ bytes: RawSpan) { unsafe self.init(bytes.unsafeBuffer) }

    @inlinable
    public var bytes: RawSpan {
        @inline(__always) @_lifetime(borrow self) borrowing get { unsafe span.bytes }
    }

    @inlinable
    public mutating func append(bytes: RawSpan) { unsafe append(contentsOf: bytes.unsafeBuffer) }
}

extension String {
    /// Bytes that are not UTF-8 become U+FFFD.
    public init(decoding bytes: RawSpan) {
        unsafe self.init(decoding: bytes.unsafeBuffer, as: UTF8.self)
    }

    /// Lends the UTF-8 to `body`.
    @inlinable
    public func withBytes<Result>(_ body: (RawSpan) -> Result) -> Result {
        var text = self
        return text.withUTF8 { body(unsafe RawSpan(unsafeBuffer: UnsafeRawBufferPointer($0))) }
    }
}

extension StaticString {
    @inlinable
    public var bytes: RawSpan {
        @inline(__always) @_lifetime(immortal) get {
            unsafe RawSpan(unsafeBuffer: .init(start: utf8Start, count: utf8CodeUnitCount))
        }
    }
}
