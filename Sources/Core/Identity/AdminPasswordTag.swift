import Safety

/// Tells one `ADMIN_PASSWORD` from another. The id of each login of the admin contains it.
///
/// The salt comes from the signing key. So all nodes of a cluster compute the same tag, and nobody
/// can test a guess without that key. See docs/internals/decisions/0005-openssl-for-identity.md.
public struct AdminPasswordTag: Equatable, Sendable {
    /// 4 MiB, an eighth of a user's hash, because every start pays for it.
    public static let cost = PasswordHash.Cost(logN: 12, r: 8, p: 1)!

    /// Stands for the signing key. Tags of different keys can't be compared.
    public let key: UInt32
    public let password: UInt32

    public init(key: UInt32, password: UInt32) {
        self.key = key
        self.password = password
    }

    /// Hashes the password; blocks.
    public init(
        of secret: borrowing Secret, signingKey: [UInt8], cost: PasswordHash.Cost
    ) throws(PasswordHash.Failure) {
        let purpose: StaticString = "the salt of ADMIN_PASSWORD"
        var salt: [UInt8] = []
        HMACKey(signingKey.bytes).mac(of: purpose.bytes).append(to: &salt)
        salt.removeLast(salt.count - PasswordHash.saltBytes)
        let hash = try PasswordHash.derive(secret, salt: salt.bytes, cost: cost)
        self.init(key: hash.tag, password: hash.prefix)
    }

    public func hasSameKeyButOtherPassword(as other: AdminPasswordTag) -> Bool {
        key == other.key && password != other.password
    }
}
