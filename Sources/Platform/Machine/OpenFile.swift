import CMachine

/// Detects whether an open file has been deleted.
public enum OpenFile {
    /// Whether the file still has a link. Also false if the kernel does not report it.
    ///
    /// It avoids fstat(2), which reads the file's timestamps. After such a read, the next write
    /// updates them. On ext4 every sync then also writes the inode: 250 us instead of 175.
    public static func isLinked(_ fd: Int32) -> Bool { machine_has_name(fd) == 1 }
}
