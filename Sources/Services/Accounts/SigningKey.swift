import Glibc
import Identity
public import Machine
public import Options
public import Storage

/// The key that signs tokens: the operator's `JWT_SECRET`, or one made at the first start and kept
/// in `--dir`, so that tokens outlive a restart.
///
/// A damaged file stops the start. Otherwise every user's token would become invalid without a
/// message.
public enum SigningKey {
    public static let file = StoredSecret(
        name: "jwt-key", signature: Array("NTLJWT1\n".utf8), bytes: 32)

    public static func load(
        configured: Options.Secret?, directory: String
    ) throws(SystemError) -> [UInt8] {
        guard let configured else { return try loadOrCreate(in: directory) }
        let key = Array(configured.exposed.utf8)
        guard key.count >= Token.keyBytesMin else {
            throw SystemError(
                "JWT_SECRET", EINVAL,
                hint: "a key for HS256 needs at least \(Token.keyBytesMin) bytes (RFC 7518 "
                    + "section 3.2): take the output of `openssl rand -hex 32`")
        }
        return key
    }

    private static func loadOrCreate(in directory: String) throws(SystemError) -> [UInt8] {
        guard case .secret(let key) = try file.loadOrCreate(in: directory) else {
            throw SystemError(
                "read \(directory)/\(file.name)", EBADMSG,
                hint: "the signing key is damaged: restore the file from a copy, or delete it, "
                    + "after which everybody has to log in again")
        }
        return key
    }
}
