package import Accounts
import Identity
import Keyspace
import Machine
import Storage
import Synchronization

/// Stores the end of the admin's logins after a change of `ADMIN_PASSWORD`, as a logout does.
/// No client could repeat it, so it tries until the node stops. The next start then goes on.
package struct AdminRevocation: Sendable {
    private static let readyPollMs: UInt64 = 20
    private static let retryMs: UInt64 = 5000

    package let password: AdminPassword

    package init(password: AdminPassword) {
        self.password = password
    }

    package func persist(on shard: inout Shard) {
        guard shard.nodeState.stage.load(ordering: .relaxed) == .serving else { return }
        // A member catches up first, so that it does not overwrite a later revocation.
        guard !shard.isLoading, shard.nodeState.problemCheck.notReadyError == nil else {
            return shard.after(ms: Self.readyPollMs) { persist(on: &$0) }
        }
        let end = password.revocation
        let lifetimeMs = Int64(EndedLogins.End.allKeptS) * 1000
        shard.storeRevocation(key: Array(end.identifier.text.utf8), usesReserve: true) {
            .put(end.encoded, expiry: .at($0.turn.wallMs + lifetimeMs))
        } then: { shard, failure in
            if failure == nil { return }
            shard.log.warn(
                "the end of the admin's logins is not stored yet",
                ("hint", "the node tries again; needletail status says what is wrong"))
            shard.after(ms: Self.retryMs) { persist(on: &$0) }
        }
    }
}
