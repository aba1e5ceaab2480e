import CMachine

/// Returns a text that distinguishes a file from every copy of it: its inode and creation time. A
/// rename or a change of owner keeps the text. nil: the file does not exist.
public func fileIdentity(at path: String) -> String? {
    var inode: UInt64 = 0
    var birthNs: Int64 = 0
    return unsafe nt_file_birth(path, &inode, &birthNs) == 0 ? "\(inode) \(birthNs)" : nil
}
