import Glibc
import Safety

/// A position between two elements of a list. A scan of a long list can pause there and resume
/// later, if the list has not changed.
public struct ListCursor: BitwiseCopyable, Sendable {
    /// The byte offset from the first element.
    public var offset: Int
    /// The number of elements before this position.
    public var index: Int

    public init(offset: Int, index: Int) {
        self.offset = offset
        self.index = index
    }
}

/// Iterates over a list, a limited number of elements at a time.
extension ListEncoding {
    public var start: ListCursor { ListCursor(offset: 0, index: 0) }
    public var end: ListCursor { ListCursor(offset: used, index: count) }

    /// A cursor at the end of the list that is nearer to `index`.
    public func cursorAtNearerEnd(to index: Int) -> ListCursor { index <= count / 2 ? start : end }

    /// Moves a cursor at most `steps` elements towards an index. Returns true if it has arrived.
    @unsafe public func moveCursor(_ cursor: inout ListCursor, to index: Int, steps: Int) -> Bool {
        invariant(index >= 0 && index <= count, "an index outside of its list")
        var offset = cursor.offset
        if cursor.index <= index {
            let moved = min(steps, index - cursor.index)
            for _ in 0..<moved { offset = unsafe element(at: offset).next }
            cursor.index += moved
        } else {
            let moved = min(steps, cursor.index - index)
            for _ in 0..<moved { offset = unsafe self.offset(before: offset) }
            cursor.index -= moved
        }
        cursor.offset = offset
        return cursor.index == index
    }

    /// Looks for an element that is equal to `wanted`, from the cursor on, and returns its byte
    /// range; the cursor is then past it. nil: there is none up to the end of the list, or `steps`
    /// is 0.
    public func findElement(
        _ wanted: UnsafeRawBufferPointer, from cursor: inout ListCursor, isForward: Bool,
        steps: inout Int
    ) -> Range<Int>? {
        guard let value = unsafe value.baseAddress else { return nil }
        let bytes = unsafe value + front
        var offset = cursor.offset
        var left = steps
        var match: Range<Int>? = nil
        if isForward {
            while left > 0, offset < used {
                left -= 1
                var length = Int(unsafe bytes.load(fromByteOffset: offset, as: UInt8.self))
                if length >= 128 { length = unsafe element(at: offset).bytes.count }
                let head = Self.lengthBytes(length)
                let next = offset + length + 2 * head
                let isSame =
                    unsafe length == wanted.count
                    && isEqual(bytes + offset + head, wanted)
                if isSame {
                    match = offset..<next
                    offset = next
                    break
                }
                offset = next
            }
            cursor.index += steps - left
        } else {
            while left > 0, offset > 0 {
                left -= 1
                let start = unsafe self.offset(before: offset)
                let isSame = unsafe isEqual(element(at: start).bytes, wanted)
                let element = start..<offset
                offset = start
                if isSame {
                    match = element
                    break
                }
            }
            cursor.index -= steps - left
        }
        cursor.offset = offset
        steps = left
        return match
    }

    @inline(__always)
    private func isEqual(_ bytes: UnsafeRawPointer, _ wanted: UnsafeRawBufferPointer) -> Bool {
        guard let start = wanted.baseAddress, wanted.count > 0 else { return true }
        return unsafe memcmp(bytes, start, wanted.count) == 0
    }

    private func isEqual(
        _ bytes: UnsafeRawBufferPointer, _ wanted: UnsafeRawBufferPointer
    ) -> Bool {
        guard bytes.count == wanted.count else { return false }
        guard let start = bytes.baseAddress else { return true }
        return unsafe isEqual(start, wanted)
    }
}
