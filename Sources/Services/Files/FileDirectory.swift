import Glibc
import Machine
import Safety

/// The bytes on the disk. Every call waits for it, so no shard makes one.
///
/// ```
/// files/<id>                               a version: complete, and never changed
/// uploads/<folder>-<target>-<id>[-<base>]  an upload that is running or broke off
/// uploads/<id>                             a version that is arriving from another node
/// ```
///
/// A file is open only during a call. So slow clients cannot use up the journal's descriptors.
struct FileDirectory: Sendable {
    static let versions = "files"
    static let uploads = "uploads"
    /// Writing to the disk begins after each such part, so that the last sync has little to do.
    private static let flushBytes = 8 << 20

    /// All names start from the open directory, as the journal's do. So the bytes stay with their
    /// records when somebody renames the directory, or puts another in its place.
    let descriptor: Int32
    /// Only for messages.
    let path: String
    let syncs: Bool
    let log: Logger

    static func fileName(of id: VersionID) -> String { "\(versions)/\(id)" }
    static func fileName(arriving id: VersionID) -> String { "\(uploads)/\(id)" }

    static func fileName(of partial: VersionIndex.Partial) -> String {
        let suffix = partial.base.map { "-\($0)" } ?? ""
        return "\(uploads)/\(partial.folder)-\(partial.target)-\(partial.id)\(suffix)"
    }

    /// Makes the folder if it is missing.
    func list(_ folder: String) throws(FileFailure) -> [String] {
        if unsafe mkdirat(descriptor, folder, 0o700) == 0 { try sync(".") }
        let fd = try open(folder, O_RDONLY | O_DIRECTORY)
        guard let stream = unsafe fdopendir(fd) else {
            defer { close(fd) }
            throw logFailure(of: "open", on: folder)
        }
        defer { unsafe closedir(stream) }
        var names: [String] = []
        while let entry = unsafe readdir(stream) {
            let start = unsafe UnsafeRawPointer(entry.pointer(to: \.d_name).unsafelyUnwrapped)
            names.append(unsafe String(cString: start.assumingMemoryBound(to: CChar.self)))
        }
        return names
    }

    func sizeAndChangeTime(of name: String) -> (size: Int, changedMs: UInt64)? {
        var status = stat()
        guard unsafe fstatat(descriptor, name, &status, 0) == 0 else { return nil }
        return (status.st_size, UInt64(clamping: status.st_mtim.tv_sec) * 1000)
    }

    /// Throws unless that many bytes leave the reserve for journals and snapshots: a tenth of the disk,
    /// from 32 MiB to 4 GiB, and a tenth of its inodes, up to 10,000.
    func requireFreeSpace(_ bytes: Int) throws(FileFailure) {
        if bytesAboveReserve < bytes { throw reportDiskProblem(.diskFull) }
    }

    /// How many more bytes files may take. Throws if the reserve is in use.
    func freeBytes() throws(FileFailure) -> Int {
        let bytes = bytesAboveReserve
        guard bytes >= 0 else { throw reportDiskProblem(.diskFull) }
        return bytes
    }

    private func reportDiskProblem(_ failure: FileFailure) -> FileFailure {
        problems.raise(
            .diskRefusesWrites, "A file operation failed on the disk in the last minute.",
            source: -1,
            forMs: Problem.recentMs)
        return failure
    }

    private var bytesAboveReserve: Int {
        var disk = statvfs()
        guard unsafe fstatvfs(descriptor, &disk) == 0, disk.f_blocks > 0 else { return 1 << 60 }
        guard disk.f_favail >= min(disk.f_files / 10, 10_000) else { return -1 }
        let reserve = min(max(Int(clamping: disk.f_blocks * disk.f_frsize) / 10, 32 << 20), 4 << 30)
        return Int(clamping: disk.f_bavail * disk.f_frsize) - reserve
    }

    func write(_ bytes: RawSpan, to name: String, at offset: Int) throws(FileFailure) {
        try requireFreeSpace(bytes.count)
        let fd = try open(name, O_WRONLY)
        defer { close(fd) }
        var done = 0
        while let start = unsafe bytes.unsafeBuffer.baseAddress, done < bytes.count {
            let count = unsafe pwrite(fd, start + done, bytes.count - done, offset + done)
            guard count > 0 else { throw logFailure(of: "write", on: name) }
            done += count
        }
        let part = offset / Self.flushBytes
        if syncs, (offset + done) / Self.flushBytes > part {
            posix_fadvise(fd, part * Self.flushBytes, Self.flushBytes, POSIX_FADV_DONTNEED)
        }
    }

    /// Fills `buffer`, or throws.
    func read(_ name: String, at offset: Int, into buffer: UnsafeMutableRawBufferPointer)
        throws(FileFailure)
    {
        let fd = try open(name, O_RDONLY)
        defer { close(fd) }
        var done = 0
        while let start = buffer.baseAddress, done < buffer.count {
            let count = unsafe pread(fd, start + done, buffer.count - done, offset + done)
            if count == 0 { errno = ENODATA }
            guard count > 0 else { throw logFailure(of: "read", on: name) }
            done += count
        }
    }

    /// Creates an upload's file if it is missing, and its folder if somebody has tidied that away.
    func resize(_ name: String, to size: Int) throws(FileFailure) {
        if sizeAndChangeTime(of: Self.uploads) == nil { _ = try list(Self.uploads) }
        let fd = try open(name, O_WRONLY | O_CREAT)
        defer { close(fd) }
        guard ftruncate(fd, size) == 0 else { throw logFailure(of: "truncate", on: name) }
    }

    /// Makes a version of a complete file. It is on the disk before any record names it.
    func commitFile(_ name: String, as id: VersionID) throws(FileFailure) {
        if syncs { try sync(name) }
        guard unsafe renameat(descriptor, name, descriptor, Self.fileName(of: id)) == 0 else {
            throw logFailure(of: "rename", on: name)
        }
        if syncs { try sync(Self.versions) }
    }

    func remove(_ name: String) {
        if unsafe unlinkat(descriptor, name, 0) != 0, errno != ENOENT {
            _ = logFailure(of: "remove", on: name)
        }
    }

    private func sync(_ name: String) throws(FileFailure) {
        let fd = try open(name, O_RDONLY)
        defer { close(fd) }
        guard fsync(fd) == 0 else { throw logFailure(of: "sync", on: name) }
    }

    private func open(_ name: String, _ flags: Int32) throws(FileFailure) -> Int32 {
        let fd = unsafe openat(descriptor, name, flags | O_CLOEXEC, 0o600)
        guard fd >= 0 else { throw logFailure(of: "open", on: name) }
        return fd
    }

    private func logFailure(of call: String, on name: String) -> FileFailure {
        let code = errno
        log.error("file failed", ("error", "\(SystemError("\(call) \(path)/\(name)", code))"))
        return code == ENOSPC || code == EDQUOT
            ? reportDiskProblem(.diskFull)
            : .unavailable("The node's disk has failed: its output says why")
    }
}
