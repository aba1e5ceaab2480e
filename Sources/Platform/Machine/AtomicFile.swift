import Glibc

/// A private file that gets its name only when it is complete and on the disk. `-` is stdout. It,
/// a device and a pipe are written directly.
public final class AtomicFile {
    private let path: String
    private let fd: Int32
    /// The name just before the last one. The file has it from the start only where the file system
    /// has no unnamed files, and only there does a killed process leave it behind.
    private var temporary: String?
    private var isUnnamed = false
    /// O_TMPFILE, which Glibc does not export.
    private static let unnamed: Int32 = 0o20000000 | O_DIRECTORY

    public init(_ path: String) throws(SystemError) {
        self.path = path == "-" ? "stdout" : path
        var status = stat()
        if path == "-" {
            fd = dup(1)
        } else if unsafe stat(path, &status) == 0,
            status.st_mode & S_IFMT != S_IFREG
                || path.hasPrefix("/dev/") && !path.hasPrefix("/dev/shm/")
        {
            fd = unsafe open(path, O_WRONLY | O_CLOEXEC)
        } else if unsafe lstat(path, &status) == 0, status.st_mode & S_IFMT == S_IFLNK {
            throw SystemError(
                "create \(path)", EEXIST,
                hint: "it is a symbolic link; give the file that it points to, or - for stdout")
        } else {
            let name = "\(path).\(getpid()).partial"
            unsafe unlink(name)
            var file: Int32 = -1
            if unsafe access("/proc/self/fd", F_OK) == 0 {
                file = unsafe open(
                    Self.folder(of: path), Self.unnamed | O_WRONLY | O_CLOEXEC, 0o600)
            }
            isUnnamed = file >= 0
            if file < 0 { file = unsafe open(name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0o600) }
            fd = file
            temporary = name
        }
        guard fd >= 0 else { throw SystemError("create \(path)", errno) }
    }

    public static func folder(of path: String) -> String {
        path.lastIndex(of: "/").map { String(path[...$0]) } ?? "."
    }

    deinit {
        close(fd)
        if let temporary { unsafe unlink(temporary) }
    }

    public func write(_ bytes: [UInt8]) throws(SystemError) {
        guard FileBytes.write(bytes, to: fd) else { throw SystemError("write \(path)", errno) }
    }

    public func commit() throws(SystemError) {
        // A pipe cannot be synced.
        guard fsync(fd) == 0 || errno == EINVAL else { throw SystemError("sync \(path)", errno) }
        guard let name = temporary else { return }
        if isUnnamed,
            unsafe linkat(AT_FDCWD, "/proc/self/fd/\(fd)", AT_FDCWD, name, AT_SYMLINK_FOLLOW) != 0
        {
            throw SystemError("link \(name)", errno)
        }
        guard unsafe rename(name, path) == 0 else { throw SystemError("rename \(name)", errno) }
        temporary = nil
        try FileBytes.syncFolder(of: path)
    }
}
