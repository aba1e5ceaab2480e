package import Cluster
import Keyspace
import RedisCommands
package import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// What WAIT can confirm of a connection's writes.
package struct ClusterWrites {
    /// The state of the writes that read first.
    private enum LeaderWrites {
        case none, unconfirmed
        /// The other members may have gone on without them.
        case overtaken
        /// WAIT has reported that. The connection's next write starts afresh.
        case reported
    }

    private var leaderWrites = LeaderWrites.none
    /// The groups whose replicas WAIT counts. The first write after a WAIT that succeeded starts
    /// anew.
    package private(set) var groups: GroupSet = []
    private var hasWaited = false

    package init() {}

    package mutating func recordWrite(to written: GroupSet, isReadModifyWrite: Bool) {
        if hasWaited { groups = [] }
        hasWaited = false
        groups.formUnion(written)
        guard leaderWrites != .overtaken else { return }
        leaderWrites = isReadModifyWrite || leaderWrites == .unconfirmed ? .unconfirmed : .none
    }

    /// See `WriteLease.Output.overtaken`. nil stands for the common lease.
    package mutating func leasesWereOvertaken(of overtaken: GroupSet?) {
        guard leaderWrites == .unconfirmed, overtaken?.intersection(groups).isEmpty != true else {
            return
        }
        leaderWrites = .overtaken
    }

    /// Returns how many replicas WAIT reports.
    package mutating func confirm(_ receipts: Receipts, wanted: Int) -> Int {
        hasWaited = receipts.count >= min(max(1, wanted), receipts.others)
        switch leaderWrites {
        case .overtaken, .reported:
            leaderWrites = .reported
            return 0
        case .none, .unconfirmed:
            if receipts.isMajority { leaderWrites = .none }
            return receipts.count
        }
    }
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
    ) -> HookVerdict {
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
        if writes, let block = shard.writeBlock {
            return refuseWrite(session, block, in: &shard[.redis])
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
        var leases = NeededLeases()
        if shard.store.mapView != nil, var queue = shard[.redis].sessions[session].multi.queue {
            queue.assignContexts(startingWith: shard[.redis].sessions[session].context, on: &shard)
            leases = neededLeases(for: queue, in: &shard.store)
        } else if shard.store.mapView != nil {
            let table = shard[.redis].sessions[session].context.table
            leases = neededLeases(for: metadata, arguments: arguments, in: table, &shard.store)
        }
        switch shard.requestLeases(leases, isBlindWrite: !isReadModifyWrite) {
        case (.granted, _):
            guard writes else { return .proceed }
            shard[.redis].sessions[session].writes.recordWrite(
                to: leases.groups, isReadModifyWrite: isReadModifyWrite)
            return .proceed
        case (.refused(let block), _):
            return writes ? refuseWrite(session, block, in: &shard[.redis]) : .proceed
        case (.waits, let group):
            shard.pauseForCluster(connection, until: .lease(group: group))
            return .waits
        }
    }

    private static func refuseWrite(
        _ session: RESPSessionID, _ block: WriteBlock, in redis: inout RESPState
    ) -> HookVerdict {
        redis.sessions[session].multi.discardIfOpen()
        Shard.reportWriteRefusal(block)
        let code =
            switch block {
            case .diskFull, .noJournal: "MISCONF"
            case .starting: "LOADING"
            default: "CLUSTERDOWN"
            }
        let reply = block == .moved ? Shard.notHereReply : "-\(code) \(block.message)\r\n"
        redis.out.writeEncodedError(reply)
        return .handled
    }

    /// How many other nodes can confirm a write to any key of the table. Clients take this number from
    /// INFO and pass it to WAIT, so it includes no dead node: each WAIT would last until its timeout.
    static func livingReplicaCount(of table: TableNumber, on shard: inout Shard) -> Int {
        let living = Set(shard.clusterNodes.filter(\.isAlive).map(\.origin))
        var copyCount = living.count
        if shard.store.isSpread(table), let map = shard.store.mapView?.map {
            let counts = map.groups.indices.map {
                map.replicas(of: $0).count(where: living.contains)
            }
            copyCount = counts.min() ?? 0
        }
        // One of the copies takes the write.
        return max(0, copyCount - 1)
    }

    /// The most pending WAIT commands. They outlive their connections, so the connection limit does
    /// not bound them.
    private static var waitsMax: Int { 4096 }

    private static func handleWait(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict {
        // The command itself reports bad arguments.
        guard let count = RESPNumber.parseInteger(arguments[1]),
            let timeoutMs = RESPNumber.parseInteger(arguments[2]), timeoutMs >= 0,
            !shard[.redis].sessions[session].mode.isMuted, !shard[.redis].sessions[session].mustSend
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
            return shard[.redis].out.refuse(RedisError.busy)
        }
        shard.metrics.countCommand(metadata)
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let id = shard[.redis].sessions[session].id
        shard.afterReplicaAcks(
            count: Int(count), of: shard[.redis].sessions[session].writes.groups,
            timeoutMs: timeoutMs == 0 ? waitMsMax : min(timeoutMs, waitMsMax)
        ) { shard, receipts in
            var confirmed = 0
            if let session = shard[.redis].sessions.session(of: connection, withClientID: id) {
                let countMax =
                    shard[.redis].sessions[session].proxy.forwarding?.takeReceiptsMax() ?? .max
                let found = shard[.redis].sessions[session].writes.confirm(
                    receipts, wanted: Int(count))
                confirmed = min(found, countMax)
            }
            Blocking.sendReply(ticket: ticket, ":\(confirmed)\r\n", on: &shard)
        }
        return .handled
    }

    @inline(never)
    private static func neededLeases(
        for metadata: CommandMetadata, arguments: RESPArguments, in table: TableNumber,
        _ store: inout Store
    ) -> NeededLeases {
        guard store.isSpread(table) else { return NeededLeases() }
        var groups: GroupSet = []
        for index in metadata.keyIndices(in: arguments) {
            groups.insert(group: store.group(of: arguments[index], in: table))
        }
        return NeededLeases(groups: groups, needsCommon: groups.isEmpty)
    }

    /// The entries must have their contexts.
    static func neededLeases(for queue: CommandQueue, in store: inout Store) -> NeededLeases {
        guard store.mapView != nil else { return NeededLeases() }
        var all = NeededLeases(needsCommon: false)
        for (index, entry) in queue.entries.enumerated() {
            let metadata = entry.metadata
            guard metadata.flags.contains(.write) || metadata.command.mayWriteByScript else {
                continue
            }
            let one = queue.withArguments(at: index) {
                neededLeases(for: metadata, arguments: $0, in: entry.context.table, &store)
            }
            all.groups.formUnion(one.groups)
            all.needsCommon = all.needsCommon || one.needsCommon
        }
        return all
    }
}
