public import Keyspace
public import Pools

extension Tenant {
    /// For work that no anonymous client can cause, or whose address is not known here.
    @inlinable
    public init(_ caller: Caller) { self.init(caller, network: 0) }

    /// Who pays for a caller's work. `network` is needed only if the caller has not signed in.
    @inlinable
    public init(_ caller: Caller, network: @autoclosure () -> UInt64) {
        if caller.hasNoUserLimits {
            self = .backend
        } else if caller.isSignedIn {
            self = .user(caller.principal.rawValue)
        } else {
            self = .address(network())
        }
    }
}
