import Glibc

/// How full the file system of a directory is, as `df` shows it.
struct DiskUsage {
    let usedBytes: UInt
    /// Without the blocks that only root may use.
    let freeBytes: UInt

    /// Nil if the file system does not tell.
    init?(of directory: String) {
        var disk = statvfs()
        guard unsafe statvfs(directory, &disk) == 0, disk.f_blocks > 0 else { return nil }
        usedBytes = (disk.f_blocks &- disk.f_bfree) &* disk.f_frsize
        freeBytes = disk.f_bavail &* disk.f_frsize
    }
}
