public import Storage
public import Keyspace

/// The identity of a stream or a WebSocket, and when it expires.
public struct Credential: BitwiseCopyable, Sendable {
    public var asker: Asker
    /// In milliseconds since 1970.
    public var endsAtMs: Int64
    /// The lower half of the login's identifier, which is random.
    public var login: UInt64

    @inlinable
    public init(asker: Asker = .nobody, endsAtMs: Int64 = .max, login: UInt64 = 0) {
        self.asker = asker
        self.endsAtMs = endsAtMs
        self.login = login
    }

    /// How long before the credential expires the client is asked to renew it.
    public static let noticeMs: Int64 = 30_000

    /// The current identity; `.nobody` once the token has expired.
    @inlinable public func asker(atMs nowMs: Int64) -> Asker { nowMs < endsAtMs ? asker : .nobody }

    public func isEnded(by ends: EarlyEnds, _ owners: OwnerNumbers) -> Bool {
        asker.isSignedIn
            && ends.revoke(
                login: login, of: owners.identifier(of: asker.principal.rawValue),
                opensTopics: asker.rights.contains(.opensTopics), isPrivileged: asker.isPrivileged)
    }
}
