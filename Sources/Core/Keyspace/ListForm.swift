import Safety

/// The encoding of a list in its record's value: contiguous elements in one block, with spare room
/// at both ends.
///
/// ```
/// count u32 · front u32 · used u32 · … room … · elements · … room …
/// element:  length (7 bits a byte, lowest first) · bytes · length again, to be read backwards
/// ```
///
/// While there is room, a push or a pop touches only that end, so its cost does not depend on the
/// list's length. When one end runs out of room, the elements move to the middle if the other end
/// has a quarter of their size free. Otherwise the list is rewritten with 50% spare room (100% for
/// a long list). So a push takes amortized constant time, at both ends and for queues too. An
/// element in the middle is found by walking from the nearer end, as in Redis. Apart from spare
/// room, the overhead is two bytes per element and twelve per list.
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe
public struct ListForm {
    public static let headBytes = 12
    /// The spare room of a short list, in bytes.
    private static let roomMin = 16
    /// The most bytes that a list takes beyond twice the size of its elements.
    public static let roomBytesMin = headBytes + roomMin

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
        let form = unsafe ListForm(value)
        guard form.count > 0, form.front >= headBytes, form.front + form.used <= value.count
        else { return false }
        var place = 0
        var seen = 0
        while place < form.used {
            guard let bytes = unsafe form.size(at: place) else { return false }
            place += bytes
            seen += 1
        }
        return place == form.used && seen == form.count
    }

    // MARK: Reading. Places count bytes from the first element on.

    /// The element at an offset, and the offset of the next element.
    @inline(__always)
    public func element(at place: Int) -> (bytes: UnsafeRawBufferPointer, next: Int) {
        invariant(place >= 0 && place < used, "an element outside of its list")
        var at = front + place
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
    public func copy(_ places: Range<Int>, to target: UnsafeMutableRawBufferPointer) {
        let from = front + places.lowerBound
        unsafe target.copyMemory(
            from: UnsafeRawBufferPointer(rebasing: value[from..<(from + places.count)]))
    }

    /// Appends the elements between two offsets to `elements`.
    @unsafe public func append(_ places: Range<Int>, to elements: inout [UInt8]) {
        let from = front + places.lowerBound
        unsafe elements.append(contentsOf: value[from..<(from + places.count)])
    }

    /// The start offset of the element that ends at `end`.
    @inline(__always)
    @unsafe public func place(before end: Int) -> Int {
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
    @unsafe public func place(of index: Int) -> Int {
        var cursor = nearerEnd(to: index)
        _ = unsafe move(&cursor, to: index, steps: .max)
        return cursor.place
    }

    /// The encoded size of the element at `place`, or nil if it overruns the list.
    @unsafe private func size(at place: Int) -> Int? {
        var length = 0
        var shift = 0
        var at = place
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
        guard at - place == lengthBytes, place + total <= used else { return nil }
        // The length is repeated after the element, in reverse byte order.
        for byte in 0..<lengthBytes {
            let last = front + place + total - 1
            guard unsafe value[last - byte] == value[front + place + byte] else { return nil }
        }
        return total
    }

    /// The number of elements between two offsets, or nil if the offsets are not element
    /// boundaries.
    @unsafe func elements(between places: Range<Int>) -> Int? {
        var place = places.lowerBound
        var seen = 0
        while place < places.upperBound {
            guard let bytes = unsafe size(at: place) else { return nil }
            place += bytes
            seen += 1
        }
        return place == places.upperBound ? seen : nil
    }

    /// Whether a splice from outside is valid for this list: it is in range, consists of whole
    /// elements, and does not empty the list.
    @unsafe func fits(_ splice: ListSplice) -> Bool {
        let inserted = unsafe splice.inserted
        let spare = Keyspace.valueBytesMax / 2 - used
        guard front >= Self.headBytes, unsafe front + used <= value.count else { return false }
        guard splice.place >= 0, splice.removed >= 0, splice.place <= used,
            splice.removed <= used - splice.place, inserted.count <= spare,
            let gone = unsafe elements(between: splice.place..<(splice.place + splice.removed)),
            let come = unsafe ListForm(elements: inserted).elements(between: 0..<inserted.count)
        else { return false }
        return come - gone == splice.countChange && count + splice.countChange > 0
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
        for place in 0..<bytes {
            let more: UInt8 = place + 1 < bytes ? 128 : 0
            let part = UInt8(rest & 127) | more
            unsafe target[start + place] = part
            rest >>= 7
        }
        unsafe UnsafeMutableRawBufferPointer(rebasing: target[(start + bytes)...])
            .copyMemory(from: element)
        rest = length
        for place in 0..<bytes {
            let more: UInt8 = place + 1 < bytes ? 128 : 0
            unsafe target[start + 2 * bytes + length - 1 - place] = UInt8(rest & 127) | more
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

    /// The spare room that a list of this size gets when it is rewritten.
    static func spare(_ used: Int) -> Int {
        if used < 64 { return roomMin }
        return used < longFrom ? used / 2 : used
    }

    /// From this size on, a list gets 100% spare room. Untouched room costs only address space, and
    /// the list is copied half as often.
    private static let longFrom = 64 << 10
}
