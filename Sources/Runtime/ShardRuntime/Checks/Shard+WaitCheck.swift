import Machine
import Monitoring
import Safety
import Storage
import Wire

/// No request waits for ever. Each wait for another node has a timeout, and this check finds the
/// request that outlasts them all, whatever it waits for.
///
/// It looks at the slots of pending replies once a second, so no request pays for it. A request keeps
/// its slot when its client gives up, so the problem lasts for as long as its cause does.
extension Shard {
    private static var waitCheckMs: UInt64 { 1000 }

    /// Exempts a request that takes longer the more records there are, such as SAVE.
    package mutating func allowAnyTime(forReply ticket: UInt64) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        changeWait(at: index) { $0.allowAnyTime() }
    }

    /// Starts the wait anew. A request of many parts stalls only if one of its parts does.
    package mutating func recordProgress(ofReply ticket: UInt64) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        changeWait(at: index) { $0.didProgress() }
    }

    /// It changes a copy, for ThreadSanitizer: see docs/internals/compiler-workarounds.md.
    private mutating func changeWait<Result>(
        at index: UInt32, _ change: (inout ObservedWait) -> Result
    ) -> Result {
        var wait = mail.pending[index].wait
        defer { mail.pending[index].wait = wait }
        return change(&wait)
    }

    /// Returns when the shard has to wake for the next check; nil: nothing waits. A wait that begins
    /// later has a connection, whose own deadline wakes the shard.
    mutating func checkWaitsIfDue() -> UInt64? {
        if turn.nowMs >= metrics.checks.waitsDueMs {
            metrics.checks.waitsDueMs = turn.nowMs + Self.waitCheckMs
            let hasPendingReplies = checkPendingReplies()
            metrics.checks.hasWaits = hasPendingReplies || waitsForPeers
            // The steps that fail may go on with other work, which must meet this turn's guards.
            if waitsForPeers { after(ms: 0) { $0.endOverdueWaitsForPeers() } }
        }
        return metrics.checks.hasWaits ? metrics.checks.waitsDueMs : nil
    }

    private var waitsForPeers: Bool {
        !peers.questions.isEmpty || peers.flows.open.values.contains { $0.replyTimeoutS != nil }
    }

    private mutating func endOverdueWaitsForPeers() {
        failOverdueAnswers()
        abortOverdueFlows()
    }

    /// False: no request waits, except by design.
    private mutating func checkPendingReplies() -> Bool {
        var hasWaits = false
        var stalledCount = 0
        var newlyStalled: [UInt64] = []
        for index in mail.pending.usedIndices where mail.pending.isAwaitingReply(at: index) {
            guard let kind = kindOfWait(at: index) else { continue }
            hasWaits = true
            if changeWait(at: index, { $0.countSecond(of: kind) }) {
                newlyStalled.append(mail.pending.ticket(at: index))
            }
            if mail.pending[index].wait.isStalled { stalledCount += 1 }
        }
        if let ticket = newlyStalled.first { logStalledRequest(ticket, count: stalledCount) }
        for ticket in newlyStalled { disconnectClient(awaiting: ticket) }
        problems.raiseOrClear(
            .requestStalled,
            stalledCount == 0
                ? nil : "A request has waited for its reply for over \(ObservedWait.stalledS) s.",
            source: shardIndex)
        return hasWaits
    }

    /// nil: the slot waits by design, or for a part of a request that has a slot of its own.
    private mutating func kindOfWait(at index: UInt32) -> ObservedWait.Kind? {
        switch mail.pending.recipient(at: index) {
        case .part, .transaction: return nil
        case .closure: return .work
        case .operation: return .websocket
        // Logins wait by their rank, so anybody could keep one waiting.
        case .login: return nil
        case .connection: break
        }
        if mail.pending[index].wait.kind == .lengthy { return nil }
        guard let connection = connection(ofTicket: mail.pending.ticket(at: index)) else {
            return .unknown
        }
        let isBlocked = connection.flags.contains(.blocked) && mail.pending[index].pausesConnection
        // Another node sends no more replies while the client does not read the earlier ones.
        let isClientSlow = connection.firstBlock != ConnectionSlot.noBlock
        if isBlocked || isClientSlow { return nil }
        return connection.sendsCommands ? .redis : .http
    }

    /// A slot does not know what its request waits for, so the line counts all waits of the shard.
    private mutating func logStalledRequest(_ ticket: UInt64, count: Int) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        let waits = [
            ("forwarded_keys", peers.forwarding.keys.count),
            ("gathers", mail.gatherSlots.count),
            ("queries", peers.questions.queryCount),
            ("receipts", peers.questions.receiptWaitCount),
            ("leases", peers.leaseWaiters.stepCount + peers.groupWaiters.stepCount),
            ("strong_requests", peers.drafts.count),
            ("cluster_messages", peers.merging.messageCount),
            ("parked_keys", peers.merging.parked.keyCount),
            ("locks", transactions.locks.waitingNumbers.count),
            ("memory", transport.memoryQueue.count),
            ("syncs", metrics.counters.pendingSync == 0 ? 0 : 1),
        ].filter { $0.1 > 0 }.map { "\($0.0):\($0.1)" }
        let kind = mail.pending[index].wait.kind
        let command = mail.pending[index].command?.rawValue.uppercased() ?? "-"
        log.warn(
            "request stalled", ("kind", "\(kind)"), ("command", command), ("count", count),
            ("shard", shardIndex), ("waits", waits.isEmpty ? "-" : waits.joined(separator: ",")))
    }

    /// An error reply would let the client's later requests overtake this one, which may still run.
    private mutating func disconnectClient(awaiting ticket: UInt64) {
        guard let index = mail.pending.index(ofTicket: ticket),
            let connection = clientConnection(awaiting: ticket), connection.state == .open
        else { return }
        // An operation outlives its connection, whose slot may be another client's by now.
        if case .operation(let id) = mail.pending.recipient(at: index),
            streamHandler(of: connection) !== mail.operations[id].handler
        {
            return
        }
        recordClose(
            of: connection, because: "The node had no reply for \(ObservedWait.stalledS) s")
        close(connection)
    }
}
