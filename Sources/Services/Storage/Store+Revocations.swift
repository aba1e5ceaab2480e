public import Keyspace

/// What one shard knows of credentials: the topics that they name, and which were revoked.
@usableFromInline struct ShardCredentials: ~Copyable {
    var grants: GrantCopies
    @usableFromInline let history: RevocationHistory
    /// The number of the last revocation that is in effect on this shard.
    @usableFromInline var revocationCount = 0
    /// The caller who was last found valid. A command that looks at several keys gets one verdict,
    /// although another shard may record a revocation meanwhile.
    var lastValid = Caller.nobody
}

/// The one place that decides whether a credential has been revoked since it was checked.
/// `Access` asks for each read and write, so no protocol or feature has to.
extension Store {
    @inlinable public var revocationHistory: RevocationHistory { credentials.history }

    @inlinable @inline(__always)
    public var hasNewRevocations: Bool { credentials.history.count != credentials.revocationCount }

    /// A shard calls this before it takes input that may have been sent after a revocation's reply.
    public mutating func applyNewRevocations() {
        credentials.revocationCount = credentials.history.count
        credentials.lastValid = .nobody
    }

    /// It takes one comparison, unless the node has had a revocation since the caller was checked.
    @inlinable @inline(__always)
    public mutating func isRevoked(_ caller: Caller) -> Bool {
        caller.checkedAt < credentials.revocationCount && isRevokedByHistory(caller)
    }

    @inline(never)
    @usableFromInline mutating func isRevokedByHistory(_ caller: Caller) -> Bool {
        if caller == credentials.lastValid { return false }
        // Nobody can tell whose a forgotten number was, so any revocation ends it.
        guard owners.keep(caller.principal) else { return true }
        let user = owners.identifier(of: caller.principal.rawValue)
        if credentials.history.covers(caller, of: user) { return true }
        credentials.lastValid = caller
        return false
    }

    /// The same caller, whose next checks are cheap again; nil if it is revoked. For a connection
    /// that makes many of them.
    public mutating func recheck(_ caller: Caller) -> Caller? {
        if isRevoked(caller) { return nil }
        return caller.with(checkedAt: max(caller.checkedAt, credentials.revocationCount))
    }
}
