import Cluster
import Engine
import Keyspace
import Machine
import Synchronization

/// Handles the engine's events and the replica's requests to the engine.
extension ClusterThread {
    var queueDelayMs: Int64 { link?.queueDelay.ms(at: nowMs) ?? 0 }

    func take(_ event: EngineEvent) {
        guard replica != nil else { return }
        switch event {
        case .connected:
            isConnected = true
            provideDueMs = 0
            readMembers()
        case .disconnected(let why):
            if isConnected { log.warn("engine disconnected", ("why", why)) }
            isConnected = false
            fallBehind()
            beginDoubt()
        case .message(let subject, let payload, let replyTo):
            if subject == "l.0" {
                // The trial engine of a joining node asks for a heartbeat.
                link?.publish("l.\(journal.next.origin)", [])
            } else if subject.hasPrefix("l.") || subject.hasPrefix("m.") {
                receiveLive(payload)
            } else if subject.hasPrefix("f.") {
                receiveFlows(payload)
            } else if subject.hasPrefix("h.") {
                receiveMessage(payload)
            } else if subject.hasPrefix("c.") {
                receivePublished(payload)
            } else if subject.hasPrefix("a.") {
                receiveAudit(payload)
            } else if subject.hasPrefix("n.") {
                if let replyTo { receiveRequest(payload, replyTo) }
            } else {
                receiveCopy(payload)
            }
        case .followed(StrongLog.subject, let stored): follow(stored)
        case .followed(_, let stored):
            if let membership = Membership(packed: stored.payload) {
                adopt(membership, stored.sequence)
            }
        case .appended(let ticket, let result): appended(ticket, result)
        case .read(let ticket, let messages, let isWhole):
            read(asked.removeValue(forKey: ticket), messages, isWhole: isWhole)
        case .readFailed(let ticket, _):
            if case .chain(let origin) = asked.removeValue(forKey: ticket) { noteRead(of: origin) }
        case .done(let ticket, let failure):
            let what = asked.removeValue(forKey: ticket)
            if case .replicaCheck = what, failure == nil {
                awaitsReplicasUntilMs = 0
                viewDueMs = 0
            }
            guard case .provision(let count) = what else { return }
            if let failure {
                log.debug("streams", ("error", failure))
                if nowMs < provideSoonUntilMs { provideDueMs = nowMs + Self.soonMs }
            } else {
                providedFor = count
                readMembers()
            }
        }
    }

    private func receiveLive(_ payload: [UInt8]) {
        guard replica != nil, let batch = Batch(packed: payload),
            batch.origin != journal.next.origin
        else { return }
        noteAlive(batch.origin)
        heard[batch.origin] = (wallMs, batch.claim)
        unread.remove(batch.origin)
        guard !isCrowded, !holdsBack(batch) else { return }
        taking(from: batch.origin) { ownReplica.receiveLive(batch, &journal) }
    }

    private func appended(_ ticket: UInt64, _ result: Appended) {
        switch asked.removeValue(forKey: ticket) {
        case .batch(let expected):
            note(result, of: .ownChain, expected: expected)
            if case .stored = result {
                appends.acknowledged(atNs: Clock.monotonicNs())
            } else {
                appends.failed()
            }
            carryOut(ownReplica.appended(result, at: nowMs, &journal))
        case .membership(let membership, let request, let expected):
            note(result, of: .membership, expected: expected)
            changed(membership, request, result)
        case .probe(let known): note(result, of: .strongLog, expected: known)
        case .strong(let id, let sentMs):
            // An election leaves many attempts to time out. Each would repeat a later proposal.
            if case .unknown = result, ticket != strong.ticket { return }
            strongAppended(id, result, tookMs: nowMs - sentMs)
        case nil, .end, .chain, .proposals, .members, .provision, .replicaCheck, .tidying: break
        }
    }

    private func read(
        _ what: Asked?, _ messages: [Stored], isWhole: Bool
    ) {
        switch what {
        case .chain(let origin):
            // The messages stay in the engine until the shards have room.
            if isCrowded { return }
            var batches = messages.compactMap { message in
                Batch(packed: message.payload).map { (sequence: message.sequence, batch: $0) }
            }
            if isWhole { unread.remove(origin) }
            if isWhole { noteRead(of: origin) }
            if journal.next.membership[origin] == nil {
                // Nobody waits for the time of a removed member's wrong clock.
                for place in batches.indices {
                    batches[place].batch.entries.removeAll { isFarAhead(ms: $0.stamp.milliseconds) }
                }
            } else if origin != journal.next.origin,
                let end = batches.firstIndex(where: { isFarAhead($0.batch) })
            {
                noteRead(of: origin)
                return taking(from: origin) {
                    ownReplica.read(Array(batches[..<end]), of: origin, at: nowMs, &journal)
                }
            }
            taking(from: origin) { ownReplica.read(batches, of: origin, at: nowMs, &journal) }
            if !isWhole, let last = messages.last { readChain(of: origin, after: last.sequence) }
        case .members: haveRead(messages.last, isWhole: isWhole)
        case .proposals: haveRead(proposals: messages, isWhole: isWhole)
        case nil, .batch, .strong, .probe, .end, .membership, .provision, .replicaCheck, .tidying:
            break
        }
    }

    /// Longer than an election, during which the engine may answer no reads.
    private static let gapPatienceMs: Int64 = 10_000

    /// Called once a second: requests the changes that this node has missed. Engines without a
    /// majority may not deliver them, so a lasting gap is closed with a full copy.
    func closeGaps(_ gaps: [Origin: Mark]) {
        oldGaps = oldGaps.filter { gaps[$0.key] == $0.value.mark }
        for (origin, mark) in gaps {
            send(.resend(after: mark), to: origin)
            if let gap = oldGaps[origin], !isCrowded, copying == nil, alive.contains(origin) {
                guard nowMs - gap.sinceMs >= Self.gapPatienceMs else { continue }
                log.warn(
                    "missed changes are copied from another node",
                    ("addr", journal.next.membership[origin]?.address ?? ""))
                askCopy(of: origin)
            }
            oldGaps[origin] = (mark, nowMs)
        }
    }

    /// At most one read per chain is in flight. Each reply starts the next read, so a second
    /// request would fetch the rest of the chain twice.
    private func readChain(of origin: Origin, after sequence: UInt64) {
        for case .chain(let other) in asked.values where other == origin { return }
        link?.read("e.\(origin)", after: sequence, ticket: ticket(for: .chain(origin)))
    }

    func carryOut(_ outputs: [Output]) {
        for output in outputs {
            switch output {
            case .publish(let batch): link?.publish("l.\(batch.origin)", batch.packed)
            case .send(let batch, let member): link?.publish("m.\(member)", batch.packed)
            case .append(let batch, let expected):
                link?.append(
                    "e.\(batch.origin)", batch.packed, expecting: expected,
                    ticket: ticket(for: batch.isEnd ? .end : .batch(expected: expected)))
                if !batch.isEnd { appends.sent(atNs: Clock.monotonicNs()) }
            case .read(let origin, let sequence): readChain(of: origin, after: sequence)
            case .askCopy(let origin): askCopy(of: origin)
            case .relay(let stamp): walk(.relay, after: stamp, origin: nil)
            }
        }
    }
}
