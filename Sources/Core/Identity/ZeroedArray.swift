internal import Glibc
import Safety

/// A fixed number of integers that begin as zero. Unlike an array's, its pages become resident only
/// when they are written.
///
/// It is safe because it owns its memory, and checks each index.
@safe struct ZeroedArray<Element: FixedWidthInteger & BitwiseCopyable>: ~Copyable {
    private let start: UnsafeMutablePointer<Element>
    private let count: Int

    init(count: Int) {
        guard let memory = unsafe calloc(count, MemoryLayout<Element>.stride) else {
            invariantBroken("no memory for \(count) numbers")
        }
        unsafe start = memory.bindMemory(to: Element.self, capacity: count)
        self.count = count
    }

    deinit { unsafe free(start) }

    subscript(index: Int) -> Element {
        @inline(__always) get {
            checkIndex(index, count: count)
            return unsafe start[index]
        }
        @inline(__always) set {
            checkIndex(index, count: count)
            unsafe start[index] = newValue
        }
    }
}
