import Cluster
import Engine
import Keyspace
import Machine
import Synchronization

/// Handles the engine's events and the replica's requests to the engine.
extension ClusterThread {
    var queueDelayMs: Int64 { link?.queueDelay.delayMs(at: nowMs) ?? 0 }

    func handle(_ event: EngineEvent) {
        guard replica != nil else { return }
        switch event {
        case .connected:
            isConnected = true
            provisionDueMs = 0
            requestMembership()
        case .disconnected(let reason):
            if isConnected { log.warn("engine disconnected", ("why", reason)) }
            isConnected = false
            markFallenBehind()
            beginLivenessGracePeriod()
        case .message(let subject, let payload, let replyTo):
            if subject == "l.0" {
                // The trial engine of a joining node asks for a heartbeat.
                link?.publish("l.\(journal.next.origin)", [])
            } else if subject.hasPrefix("l.") || subject.hasPrefix("m.") {
                receiveLiveBatch(payload)
            } else if subject.hasPrefix("f.") {
                receiveFlows(payload)
            } else if subject.hasPrefix("h.") {
                receivePeerMessage(payload)
            } else if subject.hasPrefix("c.") {
                receivePublishedMessage(payload)
            } else if subject.hasPrefix("a.") {
                receiveAudit(payload)
            } else if subject.hasPrefix("n.") {
                if let replyTo { receiveCopyRequest(payload, replyTo: replyTo) }
            } else {
                receiveCopyReply(payload)
            }
        case .followed(StrongLog.subject, let stored): receiveProposal(stored)
        case .followed(_, let stored):
            if let membership = Membership(packed: stored.payload) {
                adopt(membership, sequence: stored.sequence)
            }
        case .appended(let ticket, let result): handleAppendResult(ticket: ticket, result)
        case .read(let ticket, let messages, let isWhole):
            handleReadResult(
                of: engineRequests.removeValue(forKey: ticket), messages: messages, isWhole: isWhole
            )
        case .readFailed(let ticket, _):
            if case .chain(let origin) = engineRequests.removeValue(forKey: ticket) {
                markChainRead(of: origin)
            }
        case .done(let ticket, let failure):
            let request = engineRequests.removeValue(forKey: ticket)
            if case .replicaCheck = request, failure == nil {
                awaitsReplicasUntilMs = 0
                viewDueMs = 0
            }
            guard case .provision(let count) = request else { return }
            if let failure {
                log.debug("streams", ("error", failure))
                if nowMs < provisionSoonUntilMs { provisionDueMs = nowMs + Self.soonMs }
            } else {
                provisionedFor = count
                requestMembership()
            }
        }
    }

    private func receiveLiveBatch(_ payload: [UInt8]) {
        let message = GuardedMessage(packed: payload)
        guard replica != nil, let batch = Batch(packed: message.bytes),
            batch.origin != journal.next.origin
        else { return }
        markAlive(batch.origin)
        lastSeen[batch.origin] = (wallMs, batch.claim)
        afterGuards(of: batch.origin, upTo: message.guardStamp, bytes: payload.count) {
            $0.mergeLiveBatch(batch)
        }
    }

    private func mergeLiveBatch(_ batch: Batch) {
        unread.remove(batch.origin)
        guard !isMergeBacklogFull, !shouldHoldBack(batch) else { return }
        trackingChanges(from: batch.origin) { ownReplica.receiveLiveBatch(batch, &journal) }
    }

    private func handleAppendResult(ticket: UInt64, _ result: Appended) {
        switch engineRequests.removeValue(forKey: ticket) {
        case .batch(let expected):
            recordAppendResult(result, of: .ownChain, expected: expected)
            if case .stored = result {
                appends.recordAcknowledgement(atNs: Clock.monotonicNs())
            } else {
                appends.recordFailure()
            }
            execute(ownReplica.handleAppendResult(result, at: nowMs, &journal))
        case .membership(let membership, let request, let expected):
            recordAppendResult(result, of: .membership, expected: expected)
            didAppendMembership(membership, for: request, result: result)
        case .probe(let known): recordAppendResult(result, of: .strongLog, expected: known)
        case .strong(let id, let sentMs):
            // An election leaves many attempts to time out. Each would repeat a later proposal.
            if case .unknown = result, ticket != strong.ticket { return }
            handleStrongAppendResult(of: id, result, tookMs: nowMs - sentMs)
        case nil, .end, .chain, .proposals, .members, .provision, .replicaCheck, .trim: break
        }
    }

    private func handleReadResult(
        of request: EngineRequest?, messages: [StoredMessage], isWhole: Bool
    ) {
        switch request {
        case .chain(let origin): receiveStoredBatches(messages, of: origin, isWhole: isWhole)
        case .members: didReadMembership(last: messages.last, isWhole: isWhole)
        case .proposals: didReadProposals(messages, isWhole: isWhole)
        case nil, .batch, .strong, .probe, .end, .membership, .provision, .replicaCheck, .trim:
            break
        }
    }

    private func receiveStoredBatches(_ messages: [StoredMessage], of origin: Origin, isWhole: Bool)
    {
        var batches: [(sequence: UInt64, batch: Batch)] = []
        var guardStamp = Stamp(rawValue: 0)
        for stored in messages {
            let message = GuardedMessage(packed: stored.payload)
            guardStamp = max(guardStamp, message.guardStamp)
            if let batch = Batch(packed: message.bytes) { batches.append((stored.sequence, batch)) }
        }
        let next = isWhole ? nil : messages.last?.sequence
        let merge = { (thread: ClusterThread) in
            thread.mergeStoredBatches(batches, of: origin, isWhole: isWhole, continuingAfter: next)
        }
        guard origin != journal.next.origin else { return merge(self) }
        // One of two members must become ready, although the log may need the other.
        if lacksGuards(of: origin, upTo: guardStamp), isStrongLogUnreadable {
            markChainRead(of: origin)
        }
        let bytes = messages.reduce(0) { $0 + $1.payload.count }
        afterGuards(of: origin, upTo: guardStamp, bytes: bytes, merge)
    }

    private func mergeStoredBatches(
        _ batches: [(sequence: UInt64, batch: Batch)], of origin: Origin, isWhole: Bool,
        continuingAfter next: UInt64?
    ) {
        // The messages stay in the engine until the shards have capacity.
        if isMergeBacklogFull { return }
        var batches = batches
        if isWhole { unread.remove(origin) }
        if isWhole { markChainRead(of: origin) }
        if journal.next.membership[origin] == nil {
            // Nobody waits for the time of a removed member's wrong clock.
            for index in batches.indices {
                batches[index].batch.entries.removeAll { isFarInFuture(ms: $0.stamp.milliseconds) }
            }
        } else if origin != journal.next.origin,
            let end = batches.firstIndex(where: { isFarInFuture($0.batch) })
        {
            markChainRead(of: origin)
            return trackingChanges(from: origin) {
                ownReplica.receiveStoredBatches(
                    Array(batches[..<end]), of: origin, at: nowMs, &journal)
            }
        }
        trackingChanges(from: origin) {
            ownReplica.receiveStoredBatches(batches, of: origin, at: nowMs, &journal)
        }
        if let next { readChain(of: origin, after: next) }
    }

    /// Longer than an election, during which the engine may answer no reads.
    private static let gapTimeoutMs: Int64 = 10_000

    /// Called once a second: requests the changes that this node has missed. Engines without a
    /// majority may not deliver them, so a lasting gap is closed with a full copy.
    func requestMissedChanges(_ gaps: [Origin: Mark]) {
        oldGaps = oldGaps.filter { gaps[$0.key] == $0.value.mark }
        for (origin, mark) in gaps {
            send(.resend(after: mark), to: origin)
            if let gap = oldGaps[origin], !isMergeBacklogFull, copying == nil,
                alive.contains(origin)
            {
                guard nowMs - gap.sinceMs >= Self.gapTimeoutMs else { continue }
                log.warn(
                    "missed changes are copied from another node",
                    ("addr", journal.next.membership[origin]?.address ?? ""))
                requestCopy(from: origin)
            }
            oldGaps[origin] = (mark, nowMs)
        }
    }

    /// At most one read per chain is in flight. Each reply starts the next read, so a second
    /// request would fetch the rest of the chain twice.
    private func readChain(of origin: Origin, after sequence: UInt64) {
        for case .chain(let other) in engineRequests.values where other == origin { return }
        link?.requestMessages(
            "e.\(origin)", after: sequence, ticket: makeTicket(for: .chain(origin)))
    }

    func execute(_ outputs: [Output]) {
        for output in outputs {
            switch output {
            case .publish(let batch): link?.publish("l.\(batch.origin)", guarded(batch.packed))
            case .send(let batch, let member): link?.publish("m.\(member)", guarded(batch.packed))
            case .append(let batch, let expected):
                link?.append(
                    "e.\(batch.origin)", guarded(batch.packed), expecting: expected,
                    ticket: makeTicket(for: batch.isEnd ? .end : .batch(expected: expected)))
                if !batch.isEnd { appends.recordSend(atNs: Clock.monotonicNs()) }
            case .read(let origin, let sequence): readChain(of: origin, after: sequence)
            case .requestCopy(let origin): requestCopy(from: origin)
            case .relay(let stamp): startWalk(for: .relay, after: stamp, origin: nil)
            }
        }
    }
}
