public import Keyspace
public import Pools

extension Payer {
    /// For work that no anonymous client can cause, or whose address is not known here.
    @inlinable
    public init(_ asker: Asker) { self.init(asker, network: 0) }

    /// Who pays for a caller's work. `network` is needed only if the caller has not signed in.
    @inlinable
    public init(_ asker: Asker, network: @autoclosure () -> UInt64) {
        if asker.hasNoUserLimits {
            self = .backend
        } else if asker.isSignedIn {
            self = .user(asker.principal.rawValue)
        } else {
            self = .address(network())
        }
    }
}
