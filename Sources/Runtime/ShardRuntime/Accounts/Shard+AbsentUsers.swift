import Accounts
import Cluster
import Identity
import Keyspace
import Machine
import Pools
import Replication
import Safety
package import Storage
import Synchronization

/// Runs the rounds in which the node forgets the users who have left. `OwnerNumbers` has the rule.
extension Shard {
    /// How many entries of `OwnerNumbers` one turn examines.
    private static var entriesPerTurn: Int { 1024 }

    /// An erased user must go even if no new user comes.
    private static var roundEveryMs: UInt64 { 3_600_000 }

    /// A draining node begins no round, and leaves a running one unfinished.
    fileprivate var isServing: Bool { nodeState.stage.load(ordering: .relaxed) == .serving }

    /// The user counts as connected until the connection has another's request, or closes.
    package mutating func keepUser(_ user: RecordOwner, for connection: Connection) {
        if user.isNamed {
            transport.charges.didReceiveRequest(on: connection, fromUser: user.rawValue)
        }
    }

    /// All shards choose the same moment, so that one round serves them all.
    mutating func scheduleTimedRound() {
        accounts.roundDueMs = (turn.nowMs / Self.roundEveryMs + 1) * Self.roundEveryMs
    }

    /// The next measurement of the keyspace schedules another, if names are left.
    @inline(never)
    mutating func requestTimedRound() {
        accounts.roundDueMs = nil
        store.invalidateMetrics()
        store.owners.requestRound()
    }

    @inline(never)
    mutating func beginForgettingUsers() {
        guard !isLoading, isServing, store.owners.beginRound() else { return }
        runOnAllShards(KeepPresentUsers(), for: nil) { shard, work in
            guard shard.isServing else { return }
            let names = DeleteUnusedNames(otherMembers: shard.otherMembers)
            shard.runOnAllShards(names, for: nil) { shard, _ in
                shard.forgetAbsentUsers(from: 0, work: work.reduce(0, +))
            }
        }
    }

    private var otherMembers: Set<Origin> {
        guard store.isInCluster else { return [] }
        let members = peers.exchange.view.withLock { $0?.nodes.map(\.origin) }
        return Set(members ?? Array(1...Origin.max)).subtracting([store.pendingChanges.origin])
    }

    private mutating func forgetAbsentUsers(from slot: Int, work: Int) {
        guard isServing else { return }
        var cursor: Int? = slot
        let unstored = store.owners.forgetAbsentUsers(
            from: &cursor, count: Self.entriesPerTurn, quota: store.limits.quota)
        for user in unstored { storeOwnerName(id: user.id, name: user.name) }
        guard let cursor else { return store.owners.endRound(work: work) }
        runLater(onShard: shardIndex) { $0.forgetAbsentUsers(from: cursor, work: work) }
    }

    /// Another member has deleted a user's name. It can't know who is connected here, or which
    /// records this node has under a map. The member that stores the name again deletes it later.
    mutating func restoreOwnerNameIfNeeded(of id: Identifier) {
        guard let name = store.owners.nameToRestore(of: id) else { return }
        runLater(onShard: shardIndex) { $0.storeOwnerName(id: id, name: name) }
    }

    fileprivate mutating func keepUsers(of connection: Connection) {
        let session = commandServer?.session(of: connection, in: states)
        let credentials = [
            session?.credential, handler(of: connection)?.credential,
            requestServer.credential(of: connection, on: &self),
            connection.subscriber.map { streamServer.summary(of: $0, in: states).credential },
        ]
        for case let credential? in credentials { store.owners.keep(credential.principal) }
        let requestUser = transport.charges[connection].requestUser
        store.owners.keep(RecordOwner(rawValue: requestUser))
        let tenants = [
            tenant(of: connection), session?.tenants.subscriptions, session?.tenants.watchedKeys,
        ]
        for tenant in tenants {
            if let user = tenant?.principal { store.owners.keep(RecordOwner(rawValue: user)) }
        }
    }

    /// The holders that are neither connections nor records.
    fileprivate mutating func keepUsersOfOtherHolders() {
        for flow in peers.flows.open.values { store.owners.keep(flow.user) }
        for user in accounts.usage.users(on: shardIndex) {
            store.owners.keep(RecordOwner(rawValue: user))
        }
        store.keepOwnersOfRecentChanges()
        store.keepUsersOfAllowances()
        // The templates of replies point to a user's name, which must not outlast a round.
        requestServer.dateDidChange(on: &self)
    }
}

/// Keeps every user whose number a shard holds. Its result is how much it has examined.
///
/// A record that is written behind the walk is not missed: the journal looks up its owner.
private struct KeepPresentUsers: ShardJob {
    private static let connectionsPerStep = 256

    private var connections: Range<UInt32>?
    private var recordCursor: UInt64 = 0

    mutating func step(on shard: inout Shard) -> JobStep<Int> {
        guard shard.isServing else { return .done(0) }
        guard shard.store.hasJournal else { return .waits }
        let all = shard.transport.connectionNumbers
        guard let left = connections else {
            shard.keepUsersOfOtherHolders()
            connections = all
            return .more
        }
        guard left.isEmpty else {
            for number in left.prefix(Self.connectionsPerStep) where all.contains(number) {
                let connection = shard.transport.connection(number)
                if connection.state == .open { shard.keepUsers(of: connection) }
            }
            connections = left.dropFirst(Self.connectionsPerStep)
            return .more
        }
        if shard.store.keepOwnersOfRecords(&recordCursor) { return .more }
        return .done(all.count + shard.store.keyspace.count + shard.store.keyspace.tombstoneEntries)
    }
}

/// Deletes a shard's records of the names of absent users.
private struct DeleteUnusedNames: ShardJob {
    let otherMembers: Set<Origin>
    var walk = PrefixWalk(ReservedTable.owners)

    mutating func step(on shard: inout Shard) -> JobStep<Bool> {
        guard shard.isServing, !walk.isAtEnd else { return .done(true) }
        shard.store.deleteNamesOfAbsentUsers(&walk, otherMembers: otherMembers)
        return .more
    }
}
