/// The newest `iat` of each user whose token was ahead of this node's clock. A revocation must reach
/// that far, or it would miss a token that is in use.
public struct FutureIssueTimes {
    /// A full table takes 400 kB. An application whose clock is a minute ahead fills it with current
    /// entries only if it signs for more than 30 new users a second.
    static let usersMax = 4096
    /// The memory of an entry, in a table that has just grown.
    private static let entryBytes = 96

    private var entries: [Identifier: UInt64] = [:]
    /// The newest time that was dropped from `entries`. It counts for every user, so a full table
    /// makes a revocation end more tokens, never fewer. Normally the clock has long passed it.
    private var droppedS: UInt64 = 0

    public init() {}

    public var bytes: Int { entries.count * Self.entryBytes }

    public func newestS(of user: Identifier) -> UInt64 { max(droppedS, entries[user] ?? 0) }

    public mutating func record(_ issuedAtS: UInt64, of user: Identifier) {
        guard issuedAtS > newestS(of: user) else { return }
        entries[user] = issuedAtS
        guard entries.count >= Self.usersMax else { return }
        let medianS = entries.values.sorted()[Self.usersMax / 2]
        entries = entries.filter { $0.value > medianS }
        droppedS = medianS
    }
}
