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
    static func isReadModifyWrite(_ metadata: CommandMetadata, _ arguments: RESPArguments) -> Bool {
        switch metadata.command {
        case .set:
            return (3..<arguments.count).contains {
                let argument = arguments[$0]
                return argument.equalsOption("nx") || argument.equalsOption("xx")
                    || argument.equalsOption("get")
                    || argument.equalsOption("keepttl")
            }
        // PFCOUNT stores the count in the value.
        case .pfcount: return true
        default:
            return metadata.flags.intersection([.write, .plainWrite]) == .write
                || metadata.command.mayWriteByScript
        }
    }

    /// Called for each command of a node in a cluster, before it is queued or carried out.
    static func admitCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        if shard.store.mapView != nil || shard[.redis].sessions[session].isProxied,
            let verdict = SpreadCommands.routeCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        {
            return verdict
        }
        let isQueued = shard[.redis].sessions[session].multi.isOpen
        let isReadModifyWrite =
            isQueued
            ? metadata.command == .exec
                && shard[.redis].sessions[session].multi.queue?.writes == true
            : Self.isReadModifyWrite(metadata, arguments)
        let writes = isReadModifyWrite || (!isQueued && metadata.flags.contains(.write))
        if writes, let block = shard.peers.leaseWaiters.block, block.refusesAll {
            return refuseWrite(session, block, on: &shard)
        }
        if let verdict = StrongCommands.admitCommand(
            connection, session, metadata: metadata, arguments: arguments, on: &shard)
        {
            return verdict
        }
        if metadata.command == .wait, !isQueued, !shard[.redis].sessions[session].isSubscribed {
            return handleWait(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        }
        // After WATCH the client reads, and a stale value would only make its EXEC fail.
        guard writes || (metadata.command == .watch && !isQueued) else { return .proceed }
        let leases =
            shard.store.mapView == nil
            ? NeededLeases()
            : Self.neededLeases(for: metadata, arguments: arguments, sentBy: session, on: &shard)
        switch shard.requestLeases(leases, isBlindWrite: !isReadModifyWrite) {
        case (.granted, _):
            if writes {
                if shard[.redis].sessions[session].hasWaited {
                    shard[.redis].sessions[session].writtenGroups = []
                }
                shard[.redis].sessions[session].hasWaited = false
                shard[.redis].sessions[session].writtenGroups.formUnion(leases.groups)
            }
            if writes, shard[.redis].sessions[session].leaderWrites != .overtaken {
                let isOpen =
                    isReadModifyWrite
                    || shard[.redis].sessions[session].leaderWrites == .unconfirmed
                shard[.redis].sessions[session].leaderWrites = isOpen ? .unconfirmed : .none
            }
            return .proceed
        case (.refused(let block), _):
            return writes ? refuseWrite(session, block, on: &shard) : .proceed
        case (.waits, let group):
            shard.pauseForCluster(connection, until: .lease(group: group))
            return .waits
        }
    }

    private static func neededLeases(
        for metadata: CommandMetadata, arguments: RESPArguments, sentBy session: RESPSessionID,
        on shard: inout Shard
    ) -> NeededLeases {
        guard var queue = shard[.redis].sessions[session].multi.queue else {
            return Self.neededLeases(
                for: metadata, arguments: arguments,
                in: shard[.redis].sessions[session].context.table,
                on: &shard)
        }
        queue.assignContexts(startingWith: shard[.redis].sessions[session].context, on: &shard)
        return Self.neededLeases(for: queue, on: &shard)
    }

    private static func refuseWrite(
        _ session: RESPSessionID, _ block: WriteBlock, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        shard[.redis].sessions[session].multi.discardIfOpen()
        Shard.reportWriteRefusal(block)
        let code =
            switch block {
            case .diskFull, .noJournal: "MISCONF"
            case .starting: "LOADING"
            default: "CLUSTERDOWN"
            }
        let reply = block == .moved ? Shard.notHereReply : "-\(code) \(block.message)\r\n"
        shard[.redis].out.writeEncodedError(reply)
        return .handled
    }

    /// See `WriteLease.Output.overtaken`. nil stands for the common lease.
    static func markWritesOvertaken(of groups: GroupSet?, on shard: inout Shard) {
        for connectionNumber in shard[.redis].sessionConnections {
            guard let session = shard.transport.connection(connectionNumber).resp,
                shard[.redis].sessions[session].leaderWrites == .unconfirmed,
                groups?.intersection(shard[.redis].sessions[session].writtenGroups).isEmpty != true
            else { continue }
            shard[.redis].sessions[session].leaderWrites = .overtaken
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
        shard[.redis].longCommands.longCommands.contains {
            $0.head.metadata.flags.contains(.write) && $0.sinceMs <= timeMs
        }
    }

    /// The most pending WAIT commands. They outlive their connections, so the connection limit does
    /// not bound them.
    private static var waitsMax: Int { 4096 }

    private static func handleWait(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        // The command itself reports bad arguments.
        guard let count = RESPNumber.parseInteger(arguments[1]),
            let timeoutMs = RESPNumber.parseInteger(arguments[2]), timeoutMs >= 0,
            !shard[.redis].isReplyMuted, !shard[.redis].mustSend
        else { return .proceed }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return .handled }
        // The connection's earlier writes may still be on their way to other shards.
        guard connection.pendingCount == 0, shard.replySlots.hasFreeSlots(.request) else {
            return .waits
        }
        guard let slot = shard.replySlots.reserve(for: .clusterRequest),
            shard.receiptWaitCount < waitsMax
        else {
            return StrongCommands.refuseCommand(TransactionJournal.busyError, on: &shard)
        }
        InfoCommand.countCommand(metadata, on: &shard)
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let index = connection.number
        let id = shard[.redis].sessions[session].id
        shard.afterReplicaAcks(
            count: Int(count), of: shard[.redis].sessions[session].writtenGroups,
            timeoutMs: timeoutMs == 0 ? waitMsMax : min(timeoutMs, waitMsMax)
        ) { shard, receipts in
            let confirmed = confirmedReplicaCount(
                receipts, wanted: Int(count), connection: index, session: id, on: &shard)
            Blocking.sendReply(ticket: ticket, ":\(confirmed)\r\n", on: &shard)
        }
        return .handled
    }

    private static func confirmedReplicaCount(
        _ receipts: Receipts, wanted: Int, connection: UInt32, session id: UInt64,
        on shard: inout Shard
    ) -> Int {
        guard
            let session = Sessions.session(
                of: shard.transport.connection(connection), withClientID: id, on: shard)
        else { return 0 }
        shard[.redis].sessions[session].hasWaited =
            receipts.count >= min(max(1, wanted), receipts.others)
        let countMax = shard[.redis].sessions[session].proxy.forwarding?.receiptsMax.take() ?? .max
        switch shard[.redis].sessions[session].leaderWrites {
        case .overtaken, .reported:
            shard[.redis].sessions[session].leaderWrites = .reported
            return 0
        case .none, .unconfirmed:
            if receipts.isMajority { shard[.redis].sessions[session].leaderWrites = .none }
            return min(receipts.count, countMax)
        }
    }

    @inline(never)
    static func neededLeases(
        for metadata: CommandMetadata, arguments: RESPArguments, in table: TableNumber,
        on shard: inout Shard
    ) -> NeededLeases {
        guard shard.store.isSpread(table) else { return NeededLeases() }
        var groups: GroupSet = []
        for index in metadata.keyIndices(in: arguments) {
            groups.insert(group: shard.store.group(of: arguments[index], in: table))
        }
        return NeededLeases(groups: groups, needsCommon: groups.isEmpty)
    }

    /// The entries must have their contexts.
    static func neededLeases(for queue: CommandQueue, on shard: inout Shard) -> NeededLeases {
        guard shard.store.mapView != nil else { return NeededLeases() }
        var all = NeededLeases(needsCommon: false)
        for (index, entry) in queue.entries.enumerated() {
            let metadata = entry.metadata
            guard metadata.flags.contains(.write) || metadata.command.mayWriteByScript else {
                continue
            }
            let one = queue.withArguments(at: index) {
                neededLeases(for: metadata, arguments: $0, in: entry.context.table, on: &shard)
            }
            all.groups.formUnion(one.groups)
            all.needsCommon = all.needsCommon || one.needsCommon
        }
        return all
    }
}
