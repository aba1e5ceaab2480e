public import Machine

/// The secret seed for hashing keys, the same at every start of a node.
///
/// A snapshot holds the records in the order of their hashes. With the same seed they come back in
/// that order, and a start fills the index from its beginning to its end. With another seed, each
/// record would cost a wait for memory. Nothing else depends on the seed, so a lost or damaged one
/// is replaced.
public enum KeyspaceSeed {
    public static let file = StoredSecret(
        name: "hash-seed", signature: Array("NTLSEED1".utf8), bytes: 8)

    public static func loadOrCreate(in directory: String) throws(SystemError) -> UInt64 {
        let bytes: [UInt8]
        switch try file.loadOrCreate(in: directory) {
        case .secret(let kept): bytes = kept
        case .damaged: bytes = try file.create(in: directory)
        }
        return bytes.reduce(0) { $0 << 8 | UInt64($1) }
    }
}
