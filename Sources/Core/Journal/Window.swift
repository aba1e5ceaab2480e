/// A buffered reader for reading a file from front to back.
///
/// The buffer grows to the largest single read, which never exceeds the file's size. So a corrupt
/// length cannot cause an allocation larger than the file.
@safe
struct Window: ~Copyable {
    private let disk: any Disk
    private let file: DiskFile
    let size: Int
    private var buffer: UnsafeMutableRawPointer
    private var capacity = Window.bytes
    private var start = 0
    private var count = 0

    static let bytes = 1 << 20

    static func open(_ disk: any Disk, _ path: String) throws(JournalFailure) -> Window {
        do throws(DiskFailure) {
            let file = try disk.open(path, forWriting: false)
            do throws(DiskFailure) { return Window(disk, file, size: try disk.size(file)) } catch {
                disk.close(file)
                throw error
            }
        } catch { throw .disk(error) }
    }

    private init(_ disk: any Disk, _ file: DiskFile, size: Int) {
        self.disk = disk
        self.file = file
        self.size = size
        unsafe buffer = .allocate(byteCount: Window.bytes, alignment: 16)
    }

    deinit {
        unsafe buffer.deallocate()
        disk.close(file)
    }

    /// Returns the bytes at an offset, valid until the next call; nil if the file is too short.
    @inline(__always)
    mutating func bytes(
        _ offset: Int, _ wanted: Int
    ) throws(JournalFailure) -> UnsafeRawPointer? {
        if offset < start || offset + wanted > start + count {
            guard wanted <= size - offset, try fill(offset, wanted) else { return nil }
        }
        return unsafe UnsafeRawPointer(buffer) + (offset - start)
    }

    @inline(never)
    private mutating func fill(_ offset: Int, _ wanted: Int) throws(JournalFailure) -> Bool {
        if wanted > capacity {
            unsafe buffer.deallocate()
            capacity = wanted
            unsafe buffer = .allocate(byteCount: capacity, alignment: 16)
        } else if capacity > Window.bytes, wanted <= Window.bytes {
            unsafe buffer.deallocate()
            capacity = Window.bytes
            unsafe buffer = .allocate(byteCount: capacity, alignment: 16)
        }
        start = offset
        count = 0
        let room = unsafe UnsafeMutableRawBufferPointer(
            start: buffer, count: min(capacity, size - offset))
        do throws(DiskFailure) { count = unsafe try disk.read(file, at: offset, into: room) } catch
        {
            throw .disk(error)
        }
        return count >= wanted
    }
}
