import Cluster
import Keyspace
import RedisCommands
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// Whether WAIT can confirm a connection's writes that read first.
enum LeaderWrites {
    case none, unconfirmed
    /// The other members may have gone on without them.
    case overtaken
    /// WAIT has reported that. The connection's next write starts afresh.
    case reported
}

/// Commands in a cluster. Every write waits until this node is the leader (see `WriteLease`), so it
/// sees all writes that any node has acknowledged to a Redis client. WAIT waits for other members.
enum ClusterCommands {
    /// The longest timeout of WAIT. A WAIT occupies a reply slot even after its client has
    /// disconnected.
    private static var waitMsMax: Int64 { 60_000 }

    /// Whether a command's writes depend on the data that it reads.
    static func readsFirst(_ facts: CommandMetadata, _ words: RESPArguments) -> Bool {
        switch facts.command {
        case .set:
            return (3..<words.count).contains {
                let word = words[$0]
                return word.equalsOption("nx") || word.equalsOption("xx")
                    || word.equalsOption("get")
                    || word.equalsOption("keepttl")
            }
        // PFCOUNT stores the count in the value.
        case .pfcount: return true
        default:
            return facts.flags.intersection([.write, .plainWrite]) == .write
                || facts.command.mayWriteByScript
        }
    }

    /// Called for each command of a node in a cluster, before it is queued or carried out.
    static func takeInCluster(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        if shard.store.mapView != nil || shard[.sessions][session].isGuest,
            let verdict = SpreadCommands.takeSpread(connection, session, facts, words, on: &shard)
        {
            return verdict
        }
        let isQueued = shard[.sessions][session].queue != nil
        let readsFirst =
            isQueued
            ? facts.command == .exec && shard[.sessions][session].queue?.writes == true
            : Self.readsFirst(facts, words)
        let writes = readsFirst || (!isQueued && facts.flags.contains(.write))
        if writes, let block = shard.peers.leaseWaiters.block, block.refusesAll {
            return refuseWrite(session, block, on: &shard)
        }
        if readsFirst, shard.mustWaitForLogRulesChange(in: shard[.sessions][session].context.table)
        {
            shard.pauseForLogRulesChange(connection) { _, _ in }
            return .waits
        }
        if let hooks = StrongCommands.takeStrong(connection, session, facts, words, on: &shard) {
            return hooks
        }
        if facts.command == .wait, !isQueued, !shard[.sessions][session].isSubscribed {
            return waitForReceipts(connection, session, facts, words, on: &shard)
        }
        // After WATCH the client reads, and a stale value would only make its EXEC fail.
        guard writes || (facts.command == .watch && !isQueued) else { return .proceed }
        let leases =
            shard.store.mapView == nil
            ? NeededLeases() : Self.leases(of: facts, words, sentBy: session, on: &shard)
        switch shard.requestLeases(leases, isBlindWrite: !readsFirst) {
        case (.granted, _):
            if writes {
                if shard[.sessions][session].hasWaited {
                    shard[.sessions][session].writtenGroups = []
                }
                shard[.sessions][session].hasWaited = false
                shard[.sessions][session].writtenGroups.formUnion(leases.groups)
            }
            if writes, shard[.sessions][session].leaderWrites != .overtaken {
                let isOpen = readsFirst || shard[.sessions][session].leaderWrites == .unconfirmed
                shard[.sessions][session].leaderWrites = isOpen ? .unconfirmed : .none
            }
            return .proceed
        case (.refused(let block), _):
            return writes ? refuseWrite(session, block, on: &shard) : .proceed
        case (.waits, let group):
            shard.pauseForCluster(connection, until: .lease(group: group))
            return .waits
        }
    }

    private static func leases(
        of facts: CommandMetadata, _ words: RESPArguments, sentBy session: RESPSessionID,
        on shard: inout Shard
    ) -> NeededLeases {
        guard var queue = shard[.sessions][session].queue else {
            return Self.leases(
                of: facts, words, in: shard[.sessions][session].context.table, on: &shard)
        }
        Multi.assignContexts(&queue, session, on: &shard)
        return Self.leases(of: queue, on: &shard)
    }

    private static func refuseWrite(
        _ session: RESPSessionID, _ block: WriteBlock, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        if shard[.sessions][session].queue != nil { shard[.sessions][session].discardTransaction() }
        Shard.reportWriteRefusal(block)
        let code =
            switch block {
            case .diskFull, .noJournal: "MISCONF"
            case .starting: "LOADING"
            default: "CLUSTERDOWN"
            }
        let reply = block == .moved ? Shard.notHereReply : "-\(code) \(block.message)\r\n"
        shard[.redis].out.writeEncodedError(reply)
        return .isAnswered
    }

    /// See `WriteLease.Output.overtaken`. nil stands for the common lease.
    static func withholdConfirmations(of groups: GroupSet?, on shard: inout Shard) {
        for number in shard[.redis].sessionConnections {
            guard let session = shard.transport.connection(number).resp,
                shard[.sessions][session].leaderWrites == .unconfirmed,
                groups?.intersection(shard[.sessions][session].writtenGroups).isEmpty != true
            else { continue }
            shard[.sessions][session].leaderWrites = .overtaken
        }
    }

    /// Keeps this node the cluster's write leader until the transaction ends, if it writes.
    static func pinLease(for transaction: RESPTransaction, on shard: inout Shard) {
        guard shard.store.isInCluster, transaction.writes else { return }
        transaction.leaseRound = shard.peers.groupWaiters.beginTransaction()
    }

    @inline(never)
    static func unpinLease(for transaction: RESPTransaction, on shard: inout Shard) {
        shard.peers.groupWaiters.endTransaction(of: transaction.leaseRound)
    }

    /// Whether a long command that writes has been in progress since this time. Such a write needs
    /// this node to stay the write leader.
    static func hasLongWrite(since timeMs: UInt64, on shard: inout Shard) -> Bool {
        shard[.redis].longCommands.contains {
            $0.head.facts.flags.contains(.write) && $0.sinceMs <= timeMs
        }
    }

    /// The most pending WAIT commands. They outlive their connections, so the connection limit does
    /// not bound them.
    private static var waitsMax: Int { 4096 }

    private static func waitForReceipts(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        // The command itself reports bad arguments.
        guard let count = RESPNumber.parseInteger(words[1]),
            let timeoutMs = RESPNumber.parseInteger(words[2]), timeoutMs >= 0,
            !shard[.redis].mutes, !shard[.redis].mustSend
        else { return .proceed }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return .isAnswered }
        // The connection's earlier writes may still be on their way to other shards.
        guard connection.pendingCount == 0, shard.replySlots.hasFreeSlots(.request) else {
            return .waits
        }
        guard let slot = shard.replySlots.reserve(for: .clusterRequest),
            shard.receiptWaitCount < waitsMax
        else {
            return StrongCommands.refuseCommand(TransactionJournal.busy, on: &shard)
        }
        InfoCommand.countCommand(facts, on: &shard)
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let index = connection.number
        let id = shard[.sessions][session].id
        shard.afterReplicaAcks(
            count: Int(count), of: shard[.sessions][session].writtenGroups,
            timeoutMs: timeoutMs == 0 ? waitMsMax : min(timeoutMs, waitMsMax)
        ) { shard, receipts in
            let confirmed = confirmedCount(
                receipts, of: Int(count), connection: index, session: id, on: &shard)
            Blocking.answerWaiting(ticket, ":\(confirmed)\r\n", on: &shard)
        }
        return .isAnswered
    }

    private static func confirmedCount(
        _ receipts: Receipts, of wanted: Int, connection: UInt32, session id: UInt64,
        on shard: inout Shard
    ) -> Int {
        guard
            let session = Sessions.session(
                of: shard.transport.connection(connection), withClientID: id, on: shard)
        else { return 0 }
        shard[.sessions][session].hasWaited = receipts.count >= min(max(1, wanted), receipts.others)
        let countMax = shard[.sessions][session].passing?.receiptsMax.take() ?? .max
        switch shard[.sessions][session].leaderWrites {
        case .overtaken, .reported:
            shard[.sessions][session].leaderWrites = .reported
            return 0
        case .none, .unconfirmed:
            if receipts.isMajority { shard[.sessions][session].leaderWrites = .none }
            return min(receipts.count, countMax)
        }
    }

    @inline(never)
    static func leases(
        of facts: CommandMetadata, _ words: RESPArguments, in table: TableNumber,
        on shard: inout Shard
    ) -> NeededLeases {
        guard shard.store.isSpread(table) else { return NeededLeases() }
        var groups: GroupSet = []
        for place in facts.keyIndices(in: words) {
            groups.insert(group: shard.store.group(of: words[place], in: table))
        }
        return NeededLeases(groups: groups, needsCommon: groups.isEmpty)
    }

    /// The entries must have their contexts.
    static func leases(of queue: CommandQueue, on shard: inout Shard) -> NeededLeases {
        guard shard.store.mapView != nil else { return NeededLeases() }
        var all = NeededLeases(needsCommon: false)
        for (number, entry) in queue.entries.enumerated() {
            let facts = entry.facts
            guard facts.flags.contains(.write) || facts.command.mayWriteByScript else { continue }
            let one = queue.withWords(number) {
                leases(of: facts, $0, in: entry.context.table, on: &shard)
            }
            all.groups.formUnion(one.groups)
            all.needsCommon = all.needsCommon || one.needsCommon
        }
        return all
    }
}
