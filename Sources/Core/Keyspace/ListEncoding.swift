import Safety

/// The encoding of a list in its record's value: contiguous elements in one block, with spare
/// capacity at both ends.
///
/// ```
/// count u32 · front u32 · used u32 · … spare … · elements · … spare …
/// element:  length (7 bits a byte, lowest first) · bytes · length again, to be read backwards
/// ```
///
/// While an end has spare capacity, a push or a pop touches only that end, so its cost does not
/// depend on the list's length. When one end is full, the elements move to the middle if the other
/// end has a quarter of their size free. Otherwise the list is rewritten with 50% spare capacity
/// (100% for a long list). So a push takes amortized constant time, at both ends and for queues
/// too. An element in the middle is found by walking from the nearer end, as in Redis. Apart from
/// spare capacity, the overhead is two bytes per element and twelve per list.
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe
public struct ListEncoding {
    public static let headBytes = 12
    /// The spare capacity of a short list, in bytes.
    private static let spareBytesMin = 16
    /// The most bytes that a list takes beyond twice the size of its elements.
    public static let overheadBytesMax = headBytes + spareBytesMin

    let value: UnsafeRawBufferPointer
    public let count: Int
    /// Where the elements begin in the value.
    let front: Int
    /// The bytes of all elements.
    public let used: Int

    /// A view of a list's value.
    @inline(__always)
    public init(_ value: UnsafeRawBufferPointer) {
        unsafe self.value = value
        guard value.count >= Self.headBytes else {
            count = 0
            front = Self.headBytes
            used = 0
            return
        }
        count = unsafe Int(value.loadUnaligned(fromByteOffset: 0, as: UInt32.self))
        front = unsafe Int(value.loadUnaligned(fromByteOffset: 4, as: UInt32.self))
        used = unsafe Int(value.loadUnaligned(fromByteOffset: 8, as: UInt32.self))
    }

    /// Whether a value that came from outside is a well-formed list.
    public static func isValid(_ value: UnsafeRawBufferPointer) -> Bool {
        guard value.count >= headBytes else { return false }
        let form = unsafe ListEncoding(value)
        guard form.count > 0, form.front >= headBytes, form.front + form.used <= value.count
        else { return false }
        var offset = 0
        var seen = 0
        while offset < form.used {
            guard let bytes = unsafe form.elementSize(at: offset) else { return false }
            offset += bytes
            seen += 1
        }
        return offset == form.used && seen == form.count
    }

    // MARK: Reading. Offsets count bytes from the first element on.

    /// The element at an offset, and the offset of the next element.
    @inline(__always)
    public func element(at offset: Int) -> (bytes: UnsafeRawBufferPointer, next: Int) {
        invariant(offset >= 0 && offset < used, "an element outside of its list")
        var at = front + offset
        var length = 0
        var shift = 0
        while true {
            let byte = unsafe Int(value[at])
            at += 1
            length |= (byte & 127) << shift
            if byte < 128 { break }
            shift += 7
        }
        let bytes = unsafe UnsafeRawBufferPointer(rebasing: value[at..<(at + length)])
        return unsafe (bytes, at + length + Self.lengthBytes(length) - front)
    }

    /// Copies the elements between two offsets.
    public func copy(_ offsets: Range<Int>, to target: UnsafeMutableRawBufferPointer) {
        let from = front + offsets.lowerBound
        unsafe target.copyMemory(
            from: UnsafeRawBufferPointer(rebasing: value[from..<(from + offsets.count)]))
    }

    /// Appends the elements between two offsets to `elements`.
    @unsafe public func append(_ offsets: Range<Int>, to elements: inout [UInt8]) {
        let from = front + offsets.lowerBound
        unsafe elements.append(contentsOf: value[from..<(from + offsets.count)])
    }

    /// The start offset of the element that ends at `end`.
    @inline(__always)
    @unsafe public func offset(before end: Int) -> Int {
        invariant(end > 0 && end <= used, "an element outside of its list")
        var at = front + end - 1
        var length = 0
        var shift = 0
        while true {
            let byte = unsafe Int(value[at])
            length |= (byte & 127) << shift
            if byte < 128 { break }
            shift += 7
            at -= 1
        }
        return end - length - 2 * Self.lengthBytes(length)
    }

    /// The offset of the element with a zero-based index. For `count`, the end of the list.
    @unsafe public func offset(ofIndex index: Int) -> Int {
        var cursor = cursorAtNearerEnd(to: index)
        _ = unsafe moveCursor(&cursor, to: index, steps: .max)
        return cursor.offset
    }

    /// The encoded size of the element at `offset`, or nil if it overruns the list.
    @unsafe private func elementSize(at offset: Int) -> Int? {
        var length = 0
        var shift = 0
        var at = offset
        while true {
            guard at < used, shift < 32 else { return nil }
            let byte = unsafe Int(value[front + at])
            at += 1
            length |= (byte & 127) << shift
            if byte < 128 { break }
            shift += 7
        }
        let lengthBytes = Self.lengthBytes(length)
        let total = length + 2 * lengthBytes
        guard at - offset == lengthBytes, offset + total <= used else { return nil }
        // The length is repeated after the element, in reverse byte order.
        for byte in 0..<lengthBytes {
            let last = front + offset + total - 1
            guard unsafe value[last - byte] == value[front + offset + byte] else { return nil }
        }
        return total
    }

    /// The number of elements between two offsets, or nil if the offsets are not element
    /// boundaries.
    @unsafe func elementCount(between offsets: Range<Int>) -> Int? {
        var offset = offsets.lowerBound
        var seen = 0
        while offset < offsets.upperBound {
            guard let bytes = unsafe elementSize(at: offset) else { return nil }
            offset += bytes
            seen += 1
        }
        return offset == offsets.upperBound ? seen : nil
    }

    /// Whether a splice from outside is valid for this list: it is in range, consists of whole
    /// elements, and does not empty the list.
    @unsafe func canApply(_ splice: ListSplice) -> Bool {
        let inserted = unsafe splice.inserted
        let spare = Keyspace.valueBytesMax / 2 - used
        guard front >= Self.headBytes, unsafe front + used <= value.count else { return false }
        guard splice.offset >= 0, splice.removed >= 0, splice.offset <= used,
            splice.removed <= used - splice.offset, inserted.count <= spare,
            let removedCount = unsafe elementCount(
                between: splice.offset..<(splice.offset + splice.removed)),
            let insertedCount = unsafe ListEncoding(elements: inserted).elementCount(
                between: 0..<inserted.count)
        else { return false }
        return insertedCount - removedCount == splice.countChange && count + splice.countChange > 0
    }

    /// A view of bare elements, without a list header.
    public init(elements: UnsafeRawBufferPointer) {
        unsafe value = elements
        count = 0
        front = 0
        used = elements.count
    }

    // MARK: Writing

    @inline(__always)
    static func lengthBytes(_ length: Int) -> Int {
        if length < 128 { return 1 }
        return (70 - UInt64(length).leadingZeroBitCount) / 7
    }

    /// The encoded size of an element of this length.
    @inlinable
    public static func elementBytes(_ length: Int) -> Int { length + 2 * _lengthBytes(length) }

    @usableFromInline
    static func _lengthBytes(_ length: Int) -> Int { lengthBytes(length) }

    /// Writes an element and returns its encoded size. The caller must ensure that it fits.
    @discardableResult
    public static func write(
        _ element: UnsafeRawBufferPointer, to target: UnsafeMutableRawBufferPointer, at start: Int
    ) -> Int {
        let length = element.count
        let bytes = lengthBytes(length)
        var rest = length
        for offset in 0..<bytes {
            let more: UInt8 = offset + 1 < bytes ? 128 : 0
            let part = UInt8(rest & 127) | more
            unsafe target[start + offset] = part
            rest >>= 7
        }
        unsafe UnsafeMutableRawBufferPointer(rebasing: target[(start + bytes)...])
            .copyMemory(from: element)
        rest = length
        for offset in 0..<bytes {
            let more: UInt8 = offset + 1 < bytes ? 128 : 0
            unsafe target[start + 2 * bytes + length - 1 - offset] = UInt8(rest & 127) | more
            rest >>= 7
        }
        return length + 2 * bytes
    }

    /// Writes a list's head.
    public static func writeHead(
        count: Int, front: Int, used: Int, to target: UnsafeMutableRawPointer
    ) {
        unsafe target.storeBytes(of: UInt32(count), as: UInt32.self)
        unsafe target.storeBytes(of: UInt32(front), toByteOffset: 4, as: UInt32.self)
        unsafe target.storeBytes(of: UInt32(used), toByteOffset: 8, as: UInt32.self)
    }

    /// The spare capacity that a list of this size gets when it is rewritten.
    static func spareBytes(forUsed used: Int) -> Int {
        if used < 64 { return spareBytesMin }
        return used < longThreshold ? used / 2 : used
    }

    /// From this size on, a list gets 100% spare capacity. Untouched memory costs only address
    /// space, and the list is copied half as often.
    private static let longThreshold = 64 << 10
}
