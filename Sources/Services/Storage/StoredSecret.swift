import Glibc
public import Machine

/// Random bytes made at a node's first start and kept in its directory, in a file that only its
/// user may read.
///
/// The file begins with eight bytes that name its format. It is created by a rename after a sync,
/// so it is either complete or missing. Anything else is damage.
public struct StoredSecret: Sendable {
    public let name: String
    let signature: [UInt8]
    let bytes: Int

    public init(name: String, signature: [UInt8], bytes: Int) {
        self.name = name
        self.signature = signature
        self.bytes = bytes
    }

    public enum LoadResult {
        case secret([UInt8])
        case damaged
    }

    /// Reads the file in `directory`, or makes it if there is none.
    public func loadOrCreate(in directory: String) throws(SystemError) -> LoadResult {
        let content: [UInt8]
        do throws(SystemError) {
            content = try FileBytes.read(
                directory + "/" + name, bytesMax: signature.count + bytes + 1, followsLink: false)
        } catch {
            guard error.code == ENOENT else { throw error }
            return .secret(try create(in: directory))
        }
        let secret = Array(content.dropFirst(signature.count))
        guard secret.count == bytes, content.starts(with: signature),
            secret.contains(where: { $0 != 0 })
        else { return .damaged }
        return .secret(secret)
    }

    /// Makes a new secret and replaces the old one, if any. Only the process that holds the
    /// directory's lock gets here, so no other process uses the temporary file.
    func create(in directory: String) throws(SystemError) -> [UInt8] {
        let secret = Randomness.bytes(bytes)
        try FileBytes.replace(
            directory + "/" + name, with: signature + secret,
            hint: "give --dir a directory that this user may write to, with space on its disk")
        return secret
    }
}
