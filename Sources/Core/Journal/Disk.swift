/// An open file of a `Disk`: a descriptor, or whatever number a simulated disk gives out.
public struct DiskFile: Hashable, Sendable, BitwiseCopyable {
    public var number: Int32

    public init(_ number: Int32) { self.number = number }
}

/// A failed disk call: the operation, the path and errno.
public struct DiskFailure: Error, Hashable, Sendable, CustomStringConvertible {
    public enum Call: String, Sendable {
        case list, open, create, close, size, read, write, allocate, truncate, sync, rename, remove
        case makeDirectory = "make directory", syncDirectory = "sync directory"
    }

    public var call: Call
    /// Relative to the node's directory; empty where only an open file is known.
    public var path: String
    public var errno: Int32

    public init(_ call: Call, _ path: String, errno: Int32) {
        self.call = call
        self.path = path
        self.errno = errno
    }

    /// The disk is full, or a quota is used up.
    public var isOutOfSpace: Bool { OutOfSpace.matches(errno: errno) }

    public var description: String {
        "cannot \(call.rawValue) \(path.isEmpty ? "a file of the journal" : path) (errno \(errno))"
    }
}

/// The file system operations that the journal needs, confined to one node's directory.
///
/// Paths are relative to that directory; `""` is the directory itself. The node's implementation
/// makes system calls. Tests use an in-memory one that loses writes, tears them and fails. All
/// calls may come from several threads at once, for different files.
///
/// An implementation must guarantee this: after `sync` a file's bytes and size survive a power cut;
/// after `syncDirectory` its entries do; a rename shows either the old file or the new one. Nothing
/// else is relied on.
public protocol Disk: Sendable {
    /// The names in a directory, in any order. Empty if the directory does not exist.
    func list(_ directory: String) throws(DiskFailure) -> [String]
    /// Opens a file for reading, or for reading and writing.
    func open(_ path: String, forWriting: Bool) throws(DiskFailure) -> DiskFile
    /// Creates an empty file, open for reading and writing. The file must not exist yet.
    func create(_ path: String) throws(DiskFailure) -> DiskFile
    func close(_ file: DiskFile)
    func size(_ file: DiskFile) throws(DiskFailure) -> Int
    /// Reads until the buffer is full or the file ends, and returns the number of bytes read.
    func read(
        _ file: DiskFile, at offset: Int, into buffer: UnsafeMutableRawBufferPointer
    ) throws(DiskFailure) -> Int
    /// Writes all of the bytes, continuing after short writes.
    func write(
        _ file: DiskFile, at offset: Int, _ bytes: UnsafeRawBufferPointer
    ) throws(DiskFailure)
    /// Extends the file with zeros to at least this length, and reserves the disk space.
    func allocate(_ file: DiskFile, bytes: Int) throws(DiskFailure)
    /// Makes the file exactly this long.
    func truncate(_ file: DiskFile, bytes: Int) throws(DiskFailure)
    /// Makes the file's bytes and size durable.
    func sync(_ file: DiskFile) throws(DiskFailure)
    func rename(_ path: String, to other: String) throws(DiskFailure)
    func remove(_ path: String) throws(DiskFailure)
    /// Creates a directory unless it exists.
    func makeDirectory(_ path: String) throws(DiskFailure)
    /// Makes the directory's entries durable.
    func syncDirectory(_ path: String) throws(DiskFailure)
}

extension Disk {
    /// Replaces a file atomically: writes a temporary file, syncs it and renames it.
    func replace(_ path: String, with bytes: [UInt8]) throws(DiskFailure) {
        let temporary = path + FileNames.temporarySuffix
        if try list("").contains(temporary) { try remove(temporary) }
        let file = try create(temporary)
        do throws(DiskFailure) {
            try write(file, bytes)
            try sync(file)
        } catch {
            close(file)
            throw error
        }
        close(file)
        try rename(temporary, to: path)
        try syncDirectory("")
    }

    /// Writes an array.
    public func write(_ file: DiskFile, _ bytes: [UInt8], at offset: Int = 0) throws(DiskFailure) {
        var failure: DiskFailure?
        unsafe bytes.withUnsafeBytes { raw in
            do throws(DiskFailure) { unsafe try write(file, at: offset, raw) } catch {
                failure = error
            }
        }
        if let failure { throw failure }
    }

    /// A small file's bytes; nil when it is longer than `bytesMax`.
    public func contents(_ path: String, bytesMax: Int) throws(DiskFailure) -> [UInt8]? {
        let file = try open(path, forWriting: false)
        defer { close(file) }
        let count = try size(file)
        guard count <= bytesMax else { return nil }
        return try bytes(file, at: 0, count: count)
    }

    /// Reads up to `count` bytes of a file, or fewer at its end.
    func bytes(_ file: DiskFile, at offset: Int, count: Int) throws(DiskFailure) -> [UInt8] {
        var failure: DiskFailure?
        let bytes = unsafe [UInt8](unsafeUninitializedCapacity: count) { buffer, filled in
            do throws(DiskFailure) {
                filled = unsafe try read(
                    file, at: offset, into: UnsafeMutableRawBufferPointer(buffer))
            } catch { failure = error }
        }
        if let failure { throw failure }
        return bytes
    }
}
