import Cluster
import Engine
import Keyspace
import Machine

/// Merges the other members' chains of changes, live or from the engine's streams, and asks for
/// what is missing.
final class IncomingChanges: ClusterPart {
    /// Longer than an election, during which the engine may answer no reads.
    private static let gapTimeoutMs: Int64 = 10_000

    let core: MemberCore
    private let health: OwnHealth
    private let leases: Leases
    private let catchUp: CatchUp
    private var oldGaps: [Origin: (mark: Mark, sinceMs: Int64)] = [:]

    init(_ core: MemberCore, health: OwnHealth, leases: Leases, catchUp: CatchUp) {
        self.core = core
        self.health = health
        self.leases = leases
        self.catchUp = catchUp
    }

    func merge(live batch: Batch) {
        leases.didReadChain(of: batch.origin)
        guard !exchange.isMergeBacklogFull else { return }
        guard isFarInFuture(batch) else {
            health.stopHoldingBack(batch.origin)
            return leases.recordChanges(local.merge(live: batch), from: batch.origin)
        }
        guard health.beginHoldingBack(batch.origin) else { return }
        log.warn(
            "changes from the future are held back", ("addr", local.address(of: batch.origin)),
            ("hint", "a clock is or was wrong: correct it, then wait or replace that node"))
    }

    func receive(_ messages: [StoredMessage], of origin: Origin, isWhole: Bool, strong: StrongLog) {
        var batches: [(sequence: UInt64, batch: Batch)] = []
        var guardStamp = Stamp(rawValue: 0)
        for stored in messages {
            let message = GuardedMessage(packed: stored.payload)
            guardStamp = max(guardStamp, message.guardStamp)
            if let batch = Batch(packed: message.bytes) { batches.append((stored.sequence, batch)) }
        }
        let next = isWhole ? nil : messages.last?.sequence
        let merge = { self.merge(batches, of: origin, isWhole: isWhole, continuingAfter: next) }
        guard origin != me else { return merge() }
        // One of two members must become ready, although the log may need the other.
        if shards.lacksGuards(of: origin, upTo: guardStamp), catchUp.hasWaitedInVain(for: strong) {
            catchUp.markChainRead(of: origin)
        }
        let bytes = messages.reduce(0) { $0 + $1.payload.count }
        shards.afterGuards(of: origin, upTo: guardStamp, bytes: bytes, merge)
    }

    private func merge(
        _ batches: [(sequence: UInt64, batch: Batch)], of origin: Origin, isWhole: Bool,
        continuingAfter next: UInt64?
    ) {
        // The messages stay in the engine until the shards have capacity.
        if exchange.isMergeBacklogFull { return }
        var batches = batches
        var next = next
        if isWhole {
            leases.didReadChain(of: origin)
            catchUp.markChainRead(of: origin)
        }
        if local.membership[origin] == nil {
            // Nobody waits for the time of a removed member's wrong clock.
            for index in batches.indices {
                batches[index].batch.entries.removeAll {
                    local.isFarInFuture(ms: $0.stamp.milliseconds)
                }
            }
        } else if origin != me, let end = batches.firstIndex(where: { isFarInFuture($0.batch) }) {
            catchUp.markChainRead(of: origin)
            batches.removeSubrange(end...)
            next = nil
        }
        leases.recordChanges(local.merge(stored: batches, of: origin), from: origin)
        if let next { engine.readChain(of: origin, after: next) }
    }

    /// Such a batch waits until its time has come.
    private func isFarInFuture(_ batch: Batch) -> Bool {
        local.isFarInFuture(
            ms: batch.entries.reduce(batch.claim) { max($0, $1.stamp) }.milliseconds)
    }

    /// Called once a second: requests the changes that this node has missed. Engines without a
    /// majority may not deliver them, so a lasting gap is closed with a full copy.
    func requestMissed() {
        let gaps = local.ownReplica.gaps
        oldGaps = oldGaps.filter { gaps[$0.key] == $0.value.mark }
        for (origin, mark) in gaps {
            chain.send(.resend(after: mark), to: origin)
            if let gap = oldGaps[origin], !exchange.isMergeBacklogFull, !incomingCopy.isActive,
                roster.alive.contains(origin)
            {
                guard nowMs - gap.sinceMs >= Self.gapTimeoutMs else { continue }
                log.warn(
                    "missed changes are copied from another node",
                    ("addr", local.address(of: origin)))
                incomingCopy.request(from: origin)
            }
            oldGaps[origin] = (mark, nowMs)
        }
        for origin in others where !roster.isAlive(origin) { chain.poll(silent: origin) }
    }
}
