import Glibc
public import Machine

/// Random bytes made at a node's first start and kept in its directory, in a file that only its
/// user may read.
///
/// The file begins with eight bytes that name its format. It is created by a rename after a sync,
/// so it is either complete or missing. Anything else is damage.
public struct KeptSecret: Sendable {
    public let name: String
    let signature: [UInt8]
    let bytes: Int

    public init(name: String, signature: [UInt8], bytes: Int) {
        self.name = name
        self.signature = signature
        self.bytes = bytes
    }

    public enum Found {
        case secret([UInt8])
        case damaged
    }

    /// Reads the file in `directory`, or makes it if there is none.
    public func open(_ directory: String) throws(SystemError) -> Found {
        let path = directory + "/" + name
        let fd = unsafe Glibc.open(path, O_RDONLY | O_CLOEXEC | O_NOFOLLOW)
        if fd < 0 {
            guard errno == ENOENT else {
                throw SystemError("open \(path)", errno, hint: "give the file back to this user")
            }
            return .secret(try make(directory))
        }
        defer { close(fd) }
        // One byte more than a valid file has, to detect a file that is too long.
        var content = [UInt8](repeating: 0, count: signature.count + bytes + 1)
        let count = unsafe content.withUnsafeMutableBytes {
            unsafe read(fd, $0.baseAddress, $0.count)
        }
        guard count >= 0 else {
            throw SystemError("read \(path)", errno, hint: "check the disk")
        }
        let secret = Array(content[signature.count...].prefix(bytes))
        guard count == signature.count + bytes, content.starts(with: signature),
            secret.contains(where: { $0 != 0 })
        else { return .damaged }
        return .secret(secret)
    }

    /// Makes a new secret and replaces the old one, if any. Only the process that holds the
    /// directory's lock gets here, so no other process uses the temporary file.
    func make(_ directory: String) throws(SystemError) -> [UInt8] {
        let path = directory + "/" + name
        let secret = Randomness.bytes(bytes)
        let content = signature + secret
        let temporary = path + ".new"
        let hint = "give --dir a directory that this user may write to, with space on its disk"
        _ = unsafe unlink(temporary)
        let fd = unsafe Glibc.open(
            temporary, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC | O_NOFOLLOW, 0o600)
        guard fd >= 0 else { throw SystemError("create \(temporary)", errno, hint: hint) }
        let written = unsafe content.withUnsafeBytes { unsafe write(fd, $0.baseAddress, $0.count) }
        let failure = written == content.count ? (fsync(fd) == 0 ? 0 : errno) : errno
        close(fd)
        guard written == content.count, failure == 0 else {
            _ = unsafe unlink(temporary)
            throw SystemError("write \(temporary)", failure == 0 ? ENOSPC : failure, hint: hint)
        }
        guard unsafe rename(temporary, path) == 0 else {
            throw SystemError("rename \(temporary)", errno, hint: hint)
        }
        let folder = unsafe Glibc.open(directory, O_RDONLY | O_DIRECTORY | O_CLOEXEC)
        guard folder >= 0 else { throw SystemError("open \(directory)", errno, hint: hint) }
        defer { close(folder) }
        guard fsync(folder) == 0 else {
            throw SystemError("sync \(directory)", errno, hint: "check the disk")
        }
        return secret
    }
}
