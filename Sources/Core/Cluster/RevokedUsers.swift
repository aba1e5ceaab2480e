public import Keyspace

/// Where in the strong log each user last lost a credential.
///
/// A node that is behind accepts credentials that the cluster has revoked. Its request runs later,
/// or on another node, where only the user is known. So the request says how far its node had read
/// the log. If the user has lost any credential since, the client must send the request again.
public struct RevokedUsers<User: Hashable & Sendable>: Sendable {
    /// A request waits for seconds, so this is enough for thousands of revocations a second.
    static var usersMax: Int { 32_768 }

    private var recent: [User: Stamp] = [:]
    private var older: [User: Stamp] = [:]
    /// Any user may have been revoked up to here.
    private var forgotten = Stamp(rawValue: 0)

    public init() {}

    public mutating func recordRevocation(of user: User, at stamp: Stamp) {
        if recent.count >= Self.usersMax / 2 {
            forgotten = older.values.reduce(forgotten, max)
            older = recent
            recent = [:]
        }
        recent[user] = max(stamp, recent[user] ?? stamp)
    }

    public func mayBeRevoked(_ user: User, after stamp: Stamp) -> Bool {
        max(forgotten, recent[user] ?? stamp, older[user] ?? stamp) > stamp
    }
}
