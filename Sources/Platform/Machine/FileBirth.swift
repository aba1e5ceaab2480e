import CMachine

/// Tells a file from every copy of it. A rename or a change of its owner keeps the text. nil: the
/// file is not there.
public func fileBirth(_ path: String) -> String? {
    var inode: UInt64 = 0
    var birthNs: Int64 = 0
    return unsafe nt_file_birth(path, &inode, &birthNs) == 0 ? "\(inode) \(birthNs)" : nil
}
