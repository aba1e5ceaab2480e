import Accounts
import Cluster
import Identity
public import Keyspace
import Machine
import Replication
import Safety
import Storage
import Synchronization

/// Who has sent a request, and which guards were in effect when it was authenticated.
public struct Author: Sendable {
    let caller: Caller
    let guardStamp: Stamp
}

/// Puts the guards of the strong log into effect on all shards, before any shard merges a later
/// record. See `GuardOrder`.
extension Shard {
    /// The error for a request that `mayBeRevoked`.
    public static var revokedMeanwhile: StaticString {
        "A token or key of this user was revoked meanwhile, so nothing was changed: try again"
    }

    /// Call in the step that has authenticated the caller.
    public mutating func author(of caller: Caller) -> Author {
        Author(caller: caller, guardStamp: peers.guardStamp)
    }

    /// Whether the cluster has ended a credential of the author's user that its node still accepted.
    public mutating func mayBeRevoked(_ author: Author) -> Bool {
        guard store.isInCluster, author.caller.isSignedIn else { return false }
        let user = store.owners.identifier(of: author.caller.principal.rawValue)
        return nodeState.revokedUsers.withLock { $0.mayBeRevoked(user, after: author.guardStamp) }
    }

    /// False: not all of them are merged yet.
    mutating func mergeGuards(_ entries: [Entry], at stamp: Stamp, until endNs: UInt64) -> Bool {
        // The merge forgets whose a deleted API key was.
        if peers.mergedCount == 0 {
            for entry in entries where entry.isTombstone {
                if let name = store.recordName(of: entry) {
                    recordRevocation(ifAPIKey: name, at: stamp)
                }
            }
        }
        guard mergeRemoteEntries(entries, until: endNs) else { return false }
        let ends = entries.compactMap { endedLogins(in: $0) }
        recordRevocations(of: ends.compactMap(\.revokedUser), at: stamp)
        sendArrivedAccountsToService()
        putGuardsIntoEffect(signedOut: Set(ends.compactMap(\.userOfAllLogins)))
        return true
    }

    /// Call once for each batch of guards, when this shard has changed their records.
    mutating func putGuardsIntoEffect(signedOut: Set<Identifier>) {
        // No crash may leave a later entry on the disk without these guards. One journal keeps its
        // order by itself. And shard 0 has accounts and hooks to take in, by earlier steps.
        whenCommitted(needsSync: peers.exchange.shardCount > 1) { shard, _ in
            shard.runLater(onShard: 0) { $0.applyGuardsOnAllShards(signedOut: signedOut) }
        }
    }

    private mutating func applyGuardsOnAllShards(signedOut: Set<Identifier>) {
        let step = SingleStep { shard in
            shard.applyNewGuards()
            shard.closeProxiedSessions(of: signedOut)
        }
        runOnAllShards(step, for: nil) { shard, _ in shard.peers.exchange.didApplyGuardBatch() }
    }

    /// A revocation closes sessions when this node first has it, which may be before it is agreed.
    /// Until then, `mayBeRevoked` lets a node that is behind open new ones.
    private mutating func closeProxiedSessions(of users: Set<Identifier>) {
        guard !users.isEmpty else { return }
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            guard connection.state == .open, let flow = transport.flow(of: connection),
                users.contains(store.owners.identifier(of: flow.user.rawValue))
            else { continue }
            close(connection)
        }
    }

    /// False: later messages must wait, because a guard is not in effect yet.
    mutating func passFence(_ number: UInt64, at stamp: Stamp) -> Bool {
        guard peers.exchange.appliedGuardBatches.load(ordering: .acquiring) >= number else {
            // The message `guardsApplied` ends this pause.
            peers.retryMs = .max
            return false
        }
        peers.guardStamp = max(peers.guardStamp, stamp)
        return true
    }

    private mutating func recordRevocations(of users: [Identifier], at stamp: Stamp) {
        nodeState.revokedUsers.withLock { revoked in
            for user in users { revoked.recordRevocation(of: user, at: stamp) }
        }
    }

    /// Call before the record is deleted.
    mutating func recordRevocation(ifAPIKey name: RecordName, at stamp: Stamp) {
        guard name.table == ReservedTable.apiKeys, let id = Identifier(name.key.bytes),
            let owner = accounts.keyRing.key(id)?.user
        else { return }
        recordRevocations(of: [owner], at: stamp)
    }

    /// A ban and a new password end the user's logins by a revocation of their own.
    private mutating func endedLogins(in entry: Entry) -> EndedLogins.End? {
        guard let name = store.recordName(of: entry), name.table == ReservedTable.logins,
            let id = Identifier(name.key.bytes), let value = store.value(of: name)
        else { return nil }
        return EndedLogins.End(id, encoded: value.bytes)
    }
}

extension EndedLogins.End {
    fileprivate var revokedUser: Identifier? {
        switch self {
        case .one(let login): login.user
        case .all(let user, _): user
        case .application(let revocation): revocation.user
        case .renewed: nil
        }
    }

    /// Only this kind ends a session of Redis, which has no token.
    fileprivate var userOfAllLogins: Identifier? {
        if case .all(let user, _) = self { user } else { nil }
    }
}
