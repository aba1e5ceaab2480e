import Accounts
import Identity
import Keyspace

/// Whose share pays for client memory: a user's, or the address's if the client has not logged in.
struct Holder {
    /// Identifies the holder in `FairShares`.
    let number: UInt64

    /// Nil for the admin and for a local Redis client without AUTH: they need no share.
    init?(_ asker: Asker, at address: @autoclosure () -> IPAddress) {
        if asker.mayAdminister || asker.rights.contains(.writesAsNobody) { return nil }
        // No client has an address that begins with 0xFF: those are for multicast.
        number =
            asker.isSignedIn ? 0xFF << 56 | UInt64(asker.principal.rawValue) : address().network
    }
}
