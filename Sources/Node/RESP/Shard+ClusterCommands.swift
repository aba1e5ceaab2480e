import Machine
import Wire

/// Commands in a cluster. Most writes wait until this node is the home (see `Home`), and WAIT waits
/// for other members to acknowledge.
extension Shard {
    /// The longest timeout of WAIT. A WAIT occupies a reply slot even after its client has
    /// disconnected.
    private static var waitMsMax: Int64 { 60_000 }

    /// Whether a command's writes depend on the data that it reads.
    static func readsFirst(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        switch facts.command {
        case .setex, .psetex, .mset, .del, .unlink, .flushdb, .flushall: return false
        case .set:
            return (3..<words.count).contains {
                let word = unsafe words[$0]
                return unsafe word.isOption("nx") || word.isOption("xx") || word.isOption("get")
                    || word.isOption("keepttl")
            }
        // PFCOUNT stores the count in the value.
        case .pfcount: return true
        default: return facts.flags.contains(.write) || facts.command.mayWriteByScript
        }
    }

    /// Called for each command of a node in a cluster, before it is queued or carried out.
    mutating func takeInCluster(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> Care {
        if let care = unsafe takeStrong(line, session, facts, words) { return care }
        let needsHome: Bool
        if let queue = unsafe session.pointee.queue {
            needsHome = facts.command == .exec && queue.writes
        } else if facts.command == .wait, unsafe !session.pointee.isSubscribed {
            return waitForReceipts(line, facts, words)
        } else {
            // After WATCH the client reads, and a stale value would only make its EXEC fail.
            needsHome = facts.command == .watch || Self.readsFirst(facts, words)
        }
        guard needsHome, !claimHome() else { return .carryOut }
        awaitHome(line)
        return .waits
    }

    /// Keeps this node the cluster's home until the transaction ends, if the transaction needs
    /// that.
    mutating func holdHome(for transaction: UnsafeMutablePointer<RESPTransaction>) {
        guard isInCluster, unsafe transaction.pointee.writes else { return }
        let queue = unsafe transaction.pointee.queue
        if unsafe transaction.pointee.kind == .single,
            !queue.withWords(0, { Self.readsFirst(queue.entries[0].facts, $0) })
        {
            return
        }
        unsafe transaction.pointee.holdsHome = true
        holdHome()
    }

    /// Whether a long command that writes is in progress. Such a write needs this node to stay the
    /// home.
    var hasLongHomeWrite: Bool {
        mutating get {
            let resp = unsafe resp
            return unsafe resp.pointee.longCommands.indices.contains {
                unsafe resp.pointee.longCommands[$0].pointee.head.facts.flags.contains(.write)
            }
        }
    }

    /// The most pending WAIT commands. They outlive their connections, so the connection limit does
    /// not bound them.
    private static var waitsMax: Int { 4096 }

    private mutating func waitForReceipts(
        _ line: Line, _ facts: CommandFacts, _ words: RESPWords
    ) -> Care {
        // The command itself reports bad arguments.
        guard let count = unsafe RESPNumber.integer(words[1]),
            let timeoutMs = unsafe RESPNumber.integer(words[2]), timeoutMs >= 0,
            unsafe !resp.pointee.mutes, unsafe !resp.pointee.mustSend
        else { return .carryOut }
        flushReplies(line)
        guard line.state == .open else { return .isAnswered }
        // The connection's earlier writes may still be on their way to other shards.
        guard line.pendingCount == 0, mail.pending.hasFreeForRequest else { return .waits }
        guard mayWaitForCluster, receiptWaitCount < Self.waitsMax else {
            return refuse(Self.busy)
        }
        countCommand(facts)
        let ticket = awaitAnswer(line, [])
        line.flags.insert(.servesManyKeys)
        afterReceipts(
            count: Int(count),
            timeoutMs: timeoutMs == 0 ? Self.waitMsMax : min(timeoutMs, Self.waitMsMax)
        ) { shard, receipts in shard.answerWaiting(ticket, ":\(receipts.count)\r\n") }
        return .isAnswered
    }
}
