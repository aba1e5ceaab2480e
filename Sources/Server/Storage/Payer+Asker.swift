public import Keyspace
public import Pools

extension Payer {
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
