import Glibc
public import Safety

// An option decides the size of these reservations, so a refusal is an error of the start.

extension Pages {
    public init(byteCount: Int) throws(SystemError) {
        guard let pages = Pages(mapping: byteCount) else {
            throw SystemError(
                "mmap \((max(byteCount, 1) + 4095) & ~4095) bytes", errno,
                hint: "lower --max-connections or give the process more memory")
        }
        self = pages
    }
}

extension PagedArray where Element: ~Copyable {
    public init(count: Int) throws(SystemError) where Element: Zeroable {
        self.init(count: count, in: try Pages(byteCount: count * MemoryLayout<Element>.stride))
    }

    public init(count: Int, _ make: (Int) -> Element) throws(SystemError) {
        self.init(
            count: count, in: try Pages(byteCount: count * MemoryLayout<Element>.stride), make)
    }
}

extension ImmortalArray where Element: ~Copyable {
    /// Zero bytes must be a valid `Element`.
    @unsafe public init(zeroes count: Int) throws(SystemError) {
        unsafe self.init(
            count: count, in: try Pages(byteCount: count * MemoryLayout<Element>.stride))
    }
}
