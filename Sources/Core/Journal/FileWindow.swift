/// A buffered reader for reading a file from front to back.
///
/// The buffer grows to the largest single read, which never exceeds the file's size. So a corrupt
/// length cannot cause an allocation larger than the file.
struct FileWindow: ~Copyable {
    private let disk: any Disk
    private let file: DiskFile
    let size: Int
    private var buffer: Scratch = Scratch(FileWindow.bytes)
    private var start = 0
    private var count = 0

    static let bytes = 1 << 20

    static func open(_ disk: any Disk, _ path: String) throws(JournalFailure) -> FileWindow {
        do throws(DiskFailure) {
            let file = try disk.open(path, forWriting: false)
            do throws(DiskFailure) {
                return FileWindow(disk, file, size: try disk.size(file))
            } catch {
                disk.close(file)
                throw error
            }
        } catch { throw .disk(error) }
    }

    private init(_ disk: any Disk, _ file: DiskFile, size: Int) {
        self.disk = disk
        self.file = file
        self.size = size
    }

    deinit {
        disk.close(file)
    }

    /// Makes sure that the buffer has these bytes of the file. False: the file is too short.
    @inline(__always)
    mutating func load(at offset: Int, count wanted: Int) throws(JournalFailure) -> Bool {
        if offset >= start, offset + wanted <= start + count { return true }
        guard wanted <= size - offset else { return false }
        return try refill(at: offset, count: wanted)
    }

    /// Bytes that `load` has just made sure of.
    @inline(__always) @_lifetime(borrow self)
    borrowing func bytes(at offset: Int, count wanted: Int) -> RawSpan {
        buffer.bytes(count).slice(at: offset - start, count: wanted)
    }

    @inline(never)
    private mutating func refill(at offset: Int, count wanted: Int) throws(JournalFailure) -> Bool {
        if wanted > buffer.capacity { buffer.resize(to: wanted) }
        if wanted <= FileWindow.bytes { buffer.shrink(to: FileWindow.bytes) }
        start = offset
        count = 0
        let destination = unsafe UnsafeMutableRawBufferPointer(
            start: buffer.base, count: min(buffer.capacity, size - offset))
        do throws(DiskFailure) {
            count = unsafe try disk.read(file, at: offset, into: destination)
        } catch {
            throw .disk(error)
        }
        return count >= wanted
    }
}
