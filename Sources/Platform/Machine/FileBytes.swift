import Glibc

/// Small files, read and written whole. The calls block.
public enum FileBytes {
    /// Reads to the end, or until it has at least `bytesMax`.
    public static func read(
        _ path: String, bytesMax: Int = .max, followsLink: Bool = true,
        hint: String = "make this user the owner of the file"
    ) throws(SystemError) -> [UInt8] {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC | (followsLink ? 0 : O_NOFOLLOW))
        guard fd >= 0 else { throw SystemError("open \(path)", errno, hint: hint) }
        defer { close(fd) }
        var bytes: [UInt8] = []
        var buffer = [UInt8](repeating: 0, count: 16_384)
        while bytes.count < bytesMax {
            let count = unsafe Glibc.read(fd, &buffer, buffer.count)
            if count < 0, errno == EINTR { continue }
            guard count >= 0 else {
                throw SystemError("read \(path)", errno, hint: "check the disk")
            }
            if count == 0 { break }
            bytes += buffer.prefix(count)
        }
        return bytes
    }

    public static func exists(_ path: String) -> Bool { unsafe access(path, F_OK) == 0 }

    /// The start of a file as text, which is enough for those of the kernel.
    public static func readText(_ path: String) -> String? {
        (try? read(path, bytesMax: 64 << 10)).map { String(decoding: $0, as: UTF8.self) }
    }

    /// Writes all bytes. False: `errno` says why not.
    @discardableResult
    public static func write(_ bytes: [UInt8], to fd: Int32) -> Bool {
        var rest = bytes[...]
        while !rest.isEmpty {
            let count = unsafe rest.withUnsafeBytes {
                unsafe Glibc.write(fd, $0.baseAddress, $0.count)
            }
            if count < 0, errno == EINTR { continue }
            guard count > 0 else { return false }
            rest = rest.dropFirst(count)
        }
        return true
    }

    /// Writes a file, by default a private one. It is renamed from `path.new`, so readers never
    /// see a part of it. With `syncs` it is on the disk when this returns.
    public static func replace(
        _ path: String, with bytes: [UInt8], mode: UInt32 = 0o600, syncs: Bool = true,
        hint: String = "free space on the disk"
    ) throws(SystemError) {
        let temporary = path + ".new"
        unsafe unlink(temporary)
        let fd = unsafe open(temporary, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, mode)
        guard fd >= 0 else { throw SystemError("create \(temporary)", errno, hint: hint) }
        defer { close(fd) }
        guard write(bytes, to: fd), !syncs || fsync(fd) == 0 else {
            let code = errno
            unsafe unlink(temporary)
            throw SystemError("write \(temporary)", code, hint: hint)
        }
        guard unsafe rename(temporary, path) == 0 else {
            throw SystemError("rename \(temporary)", errno, hint: hint)
        }
        if syncs { try syncFolder(of: path) }
    }

    /// Makes the name of a file durable.
    public static func syncFolder(of path: String) throws(SystemError) {
        let folder = AtomicFile.folder(of: path)
        let fd = unsafe open(folder, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        guard fd >= 0 else { throw SystemError("open \(folder)", errno) }
        defer { close(fd) }
        guard fsync(fd) == 0 else {
            throw SystemError("sync \(folder)", errno, hint: "check the disk")
        }
    }

    /// Removes a folder and all of its contents.
    public static func removeAll(below path: String) {
        if let folder = unsafe opendir(path) {
            while let entry = unsafe readdir(folder) {
                let name = unsafe withUnsafePointer(to: &entry.pointee.d_name) {
                    unsafe String(cString: UnsafeRawPointer($0).assumingMemoryBound(to: CChar.self))
                }
                if name == "." || name == ".." { continue }
                let inner = "\(path)/\(name)"
                if unsafe Int(entry.pointee.d_type) == DT_DIR {
                    removeAll(below: inner)
                } else {
                    _ = unsafe unlink(inner)
                }
            }
            unsafe closedir(folder)
        }
        _ = unsafe remove(path)
    }
}
