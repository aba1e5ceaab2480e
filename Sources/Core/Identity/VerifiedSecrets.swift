import Safety

/// Secrets that a password hash has confirmed in the last minutes, so that the next connections of
/// a pool cost no hash.
///
/// An entry is an HMAC under a random key of this process, over the secret, the name and the stored
/// hash. It says nothing about the secret to a reader of the memory who lacks the key, and once the
/// account has another secret it matches nothing. Only right secrets are kept, so guesses displace
/// nothing. A client that makes thousands of accounts can displace the others, at a hash for each.
struct VerifiedSecrets: ~Copyable {
    /// Counts from the hash that confirmed the secret. Using the entry does not extend it.
    static let lifetimeNs: UInt64 = 300 * 1_000_000_000
    private static let ways = 8

    private struct Entry: BitwiseCopyable {
        var proof = Digest()
        var endsAtNs: UInt64 = 0
    }

    private let key: HMACKey
    private let sets: Int
    /// Empty until the first secret is confirmed: most nodes have no users.
    private var entries: [Entry] = []

    /// Space for `capacity` secrets, 40 bytes each; `random` is 32 random bytes.
    init(capacity: Int, random: RawSpan) {
        key = HMACKey(random)
        sets = max(1, capacity / Self.ways)
    }

    func isVerified(_ secret: Digest, of account: Account, nowNs: UInt64) -> Bool {
        guard !entries.isEmpty else { return false }
        let proof = proof(of: secret, for: account)
        for index in setIndices(of: proof) where entries[index].proof == proof {
            return nowNs < entries[index].endsAtNs
        }
        return false
    }

    mutating func remember(_ secret: Digest, of account: Account, nowNs: UInt64) {
        if entries.isEmpty { entries = Array(repeating: Entry(), count: sets * Self.ways) }
        let proof = proof(of: secret, for: account)
        var chosen = setIndices(of: proof).lowerBound
        for index in setIndices(of: proof) {
            if entries[index].proof == proof {
                chosen = index
                break
            }
            if entries[index].endsAtNs < entries[chosen].endsAtNs { chosen = index }
        }
        entries[chosen] = Entry(proof: proof, endsAtNs: nowNs + Self.lifetimeNs)
    }

    private func proof(of secret: Digest, for account: Account) -> Digest {
        var message = account.password.encoded
        account.name.append(to: &message)
        secret.append(to: &message)
        return key.mac(of: message.bytes)
    }

    private func setIndices(of proof: Digest) -> Range<Int> {
        var word = 0
        for index in 0..<4 { word = word << 8 | Int(proof.bytes[index]) }
        let first = word % sets * Self.ways
        return first..<first + Self.ways
    }
}
