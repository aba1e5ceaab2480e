import Cluster
import RedisCommands
import Replication
import Safety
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
extension Shard {
    /// The longest timeout of WAIT. A WAIT occupies a reply slot even after its client has
    /// disconnected.
    private static var waitMsMax: Int64 { 60_000 }

    /// Whether a command's writes depend on the data that it reads.
    static func readsFirst(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        switch facts.command {
        case .set:
            return (3..<words.count).contains {
                let word = words[$0]
                return word.isOption("nx") || word.isOption("xx") || word.isOption("get")
                    || word.isOption("keepttl")
            }
        // PFCOUNT stores the count in the value.
        case .pfcount: return true
        default:
            return facts.flags.intersection([.write, .plainWrite]) == .write
                || facts.command.mayWriteByScript
        }
    }

    /// Called for each command of a node in a cluster, before it is queued or carried out.
    mutating func takeInCluster(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> HookVerdict {
        if store.mapView != nil || sessions[session].isGuest,
            let verdict = takeSpread(connection, session, facts, words)
        {
            return verdict
        }
        let isQueued = sessions[session].queue != nil
        let readsFirst =
            isQueued
            ? facts.command == .exec && sessions[session].queue?.writes == true
            : Self.readsFirst(facts, words)
        let writes = readsFirst || (!isQueued && facts.flags.contains(.write))
        if writes, let block = peers.leaseWaiters.block, block.refusesAll {
            return refuseWrite(session, block)
        }
        if readsFirst, awaitsLogRules(in: sessions[session].context.table) {
            pauseForLogRules(connection) { _, _ in }
            return .waits
        }
        if let hooks = takeStrong(connection, session, facts, words) { return hooks }
        if facts.command == .wait, !isQueued, !sessions[session].isSubscribed {
            return waitForReceipts(connection, session, facts, words)
        }
        // After WATCH the client reads, and a stale value would only make its EXEC fail.
        guard writes || (facts.command == .watch && !isQueued) else { return .proceed }
        let leases =
            store.mapView == nil ? NeededLeases() : leases(of: facts, words, sentBy: session)
        switch requestLeases(leases, isPlain: !readsFirst) {
        case (.here, _):
            if writes {
                if sessions[session].hasWaited { sessions[session].writtenGroups = [] }
                sessions[session].hasWaited = false
                sessions[session].writtenGroups.formUnion(leases.groups)
            }
            if writes, sessions[session].leaderWrites != .overtaken {
                let isOpen = readsFirst || sessions[session].leaderWrites == .unconfirmed
                sessions[session].leaderWrites = isOpen ? .unconfirmed : .none
            }
            return .proceed
        case (.refused(let block), _): return writes ? refuseWrite(session, block) : .proceed
        case (.waits, let group):
            awaitCluster(connection, .lease(group: group))
            return .waits
        }
    }

    private mutating func leases(
        of facts: CommandFacts, _ words: RESPWords, sentBy session: RESPSessionID
    ) -> NeededLeases {
        guard var queue = sessions[session].queue else {
            return leases(of: facts, words, in: sessions[session].context.table)
        }
        assignContexts(&queue, session)
        return leases(of: queue)
    }

    private mutating func refuseWrite(
        _ session: RESPSessionID, _ block: WriteBlock
    ) -> HookVerdict {
        if sessions[session].queue != nil { sessions[session].discardTransaction() }
        Self.reportRefusal(block)
        let code =
            switch block {
            case .diskFull, .noJournal: "MISCONF"
            case .starting: "LOADING"
            default: "CLUSTERDOWN"
            }
        let reply = block == .moved ? Self.notHereReply : "-\(code) \(block.message)\r\n"
        resp.out.add(error: reply)
        return .isAnswered
    }

    /// See `WriteLease.Output.overtaken`. nil stands for the common lease.
    mutating func withholdConfirmations(of groups: GroupSet?) {
        for number in resp.sessionConnections {
            guard let session = transport.connection(number).resp,
                sessions[session].leaderWrites == .unconfirmed,
                groups?.intersection(sessions[session].writtenGroups).isEmpty != true
            else { continue }
            sessions[session].leaderWrites = .overtaken
        }
    }

    /// Keeps this node the cluster's write leader until the transaction ends, if it writes.
    mutating func pinLease(for transaction: RESPTransaction) {
        guard store.isInCluster, transaction.writes else { return }
        transaction.leaseRound = peers.groupWaiters.beginTransaction()
    }

    @inline(never)
    mutating func unpinLease(for transaction: RESPTransaction) {
        peers.groupWaiters.endTransaction(of: transaction.leaseRound)
    }

    /// Whether a long command that writes has been in progress since this time. Such a write needs
    /// this node to stay the write leader.
    mutating func hasLongWrite(since timeMs: UInt64) -> Bool {
        resp.longCommands.contains { $0.head.facts.flags.contains(.write) && $0.sinceMs <= timeMs }
    }

    /// The most pending WAIT commands. They outlive their connections, so the connection limit does
    /// not bound them.
    private static var waitsMax: Int { 4096 }

    private mutating func waitForReceipts(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> HookVerdict {
        // The command itself reports bad arguments.
        guard let count = RESPNumber.integer(words[1]),
            let timeoutMs = RESPNumber.integer(words[2]), timeoutMs >= 0,
            !resp.mutes, !resp.mustSend
        else { return .proceed }
        flushReplies(connection)
        guard connection.state == .open else { return .isAnswered }
        // The connection's earlier writes may still be on their way to other shards.
        guard connection.pendingCount == 0, replySlots.admits(.request) else { return .waits }
        guard let slot = replySlots.reserve(for: .clusterRequest), receiptWaitCount < Self.waitsMax
        else {
            return refuseCommand(Self.busy)
        }
        countCommand(facts)
        let ticket = awaitAnswer(connection, [], in: slot, pauses: true)
        let index = connection.number
        let id = sessions[session].id
        afterReceipts(
            count: Int(count), of: sessions[session].writtenGroups,
            timeoutMs: timeoutMs == 0 ? Self.waitMsMax : min(timeoutMs, Self.waitMsMax)
        ) { shard, receipts in
            let confirmed = shard.confirmedCount(
                receipts, of: Int(count), connection: index, session: id)
            shard.answerWaiting(ticket, ":\(confirmed)\r\n")
        }
        return .isAnswered
    }

    private mutating func confirmedCount(
        _ receipts: Receipts, of wanted: Int, connection: UInt32, session id: UInt64
    )
        -> Int
    {
        guard let session = session(of: transport.connection(connection), withClientID: id)
        else { return 0 }
        sessions[session].hasWaited = receipts.count >= min(max(1, wanted), receipts.others)
        let countMax = sessions[session].passing?.receiptsMax.take() ?? .max
        switch sessions[session].leaderWrites {
        case .overtaken, .reported:
            sessions[session].leaderWrites = .reported
            return 0
        case .none, .unconfirmed:
            if receipts.isMajority { sessions[session].leaderWrites = .none }
            return min(receipts.count, countMax)
        }
    }
}
