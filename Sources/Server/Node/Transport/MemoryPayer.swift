import Accounts
import Identity
import Keyspace

/// Whose share pays for client memory: a user's, or the address's if the client has not logged in.
struct MemoryPayer {
    /// Identifies the payer in `FairShares`.
    let number: UInt64

    init?(_ asker: Asker, at address: @autoclosure () -> IPAddress) {
        self.init(asker, network: address().network)
    }

    /// Nil for the admin, a backend and a local Redis client without AUTH: they need no share.
    init?(_ asker: Asker, network: @autoclosure () -> UInt64) {
        if asker.hasNoUserLimits { return nil }
        number = asker.isSignedIn ? asker.principal.shareNumber : network()
    }
}
