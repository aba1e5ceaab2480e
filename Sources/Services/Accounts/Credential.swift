public import Storage
public import Keyspace

/// The identity of a stream or a WebSocket, and when it expires.
public struct Credential: BitwiseCopyable, Sendable {
    /// Not public, so that nobody uses its rights without the time.
    @usableFromInline var caller: Caller
    /// In milliseconds since 1970.
    public var endsAtMs: Int64

    @inlinable
    public init(caller: Caller = .nobody, endsAtMs: Int64 = .max) {
        self.caller = caller
        self.endsAtMs = endsAtMs
    }

    /// How long before the credential expires the client is asked to renew it.
    public static let noticeMs: Int64 = 30_000

    /// The current identity; `.nobody` once the token has expired.
    @inlinable public func caller(atMs nowMs: Int64) -> Caller {
        nowMs < endsAtMs ? caller : .nobody
    }

    /// Who has signed in, even if the token has expired since. It gives no rights.
    @inlinable public var principal: Principal { caller.principal }
    @inlinable public var hasSignedIn: Bool { caller.isSignedIn }

    /// Gives a local client access to records without an owner.
    public mutating func addLocalRights() { caller = caller.adding(.ownerless) }

    /// Takes a new token. Local rights stay: they were checked when the connection opened.
    public mutating func renew(with next: Credential) {
        let isLocal = caller.rights.contains(.ownerless) && !caller.isAdmin
        self = next
        if isLocal { addLocalRights() }
    }

    public func isRevoked(in store: inout Store) -> Bool { store.isRevoked(caller) }

    /// Whether it has expired, or was revoked.
    public func hasEnded(in store: inout Store) -> Bool {
        store.wallMs >= endsAtMs || store.isRevoked(caller)
    }
}
