internal import Glibc

/// Small files, read and written whole.
enum FileBytes {
    static func read(_ path: String) -> [UInt8]? {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { return nil }
        defer { close(fd) }
        var bytes: [UInt8] = []
        var room = [UInt8](repeating: 0, count: 16_384)
        while true {
            let count = unsafe Glibc.read(fd, &room, room.count)
            if count < 0, errno == EINTR { continue }
            guard count > 0 else { return count == 0 ? bytes : nil }
            bytes += room.prefix(count)
        }
    }

    /// Writes a file that only its owner can read. Uses a temporary file and a rename, so readers
    /// never see partial contents. Returns errno on failure.
    static func write(_ bytes: [UInt8], to path: String) -> Int32? {
        let other = path + ".new"
        let fd = unsafe open(other, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0o600)
        guard fd >= 0 else { return errno }
        let count = unsafe Glibc.write(fd, bytes, bytes.count)
        let code = count == bytes.count ? 0 : (count < 0 ? errno : ENOSPC)
        close(fd)
        guard code == 0 else { return code }
        return unsafe rename(other, path) == 0 ? nil : errno
    }

    static func sync(_ path: String) -> Bool {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { return false }
        defer { close(fd) }
        return fsync(fd) == 0
    }

    /// Removes a folder and all of its contents.
    static func removeAll(below path: String) {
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
