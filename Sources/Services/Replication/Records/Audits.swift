import Cluster
import Keyspace
import Machine

/// What the audits of this node have done since its start.
public struct AuditCounts: Sendable {
    public fileprivate(set) var finished: UInt64 = 0
    /// Copies of records that differed from the majority's.
    public fileprivate(set) var differing: UInt64 = 0
}

/// Runs audits, and answers those of other members. The rules are in `Audit`.
final class Audits: ClusterPart {
    private static let everyMs: Int64 = 3_600_000
    private static let timeoutMs: Int64 = 600_000
    /// The pause before an audit goes on with what the last one left.
    private static let againMs: Int64 = 10_000

    let core: MemberCore
    private let catchUp: CatchUp
    private var running: (audit: Audit, id: UInt64, scope: AuditMessage.Scope)?
    /// When the running audit is given up, or the next one begins.
    private var dueMs: Int64?
    private(set) var counts = AuditCounts()

    init(_ core: MemberCore, catchUp: CatchUp) {
        self.core = core
        self.catchUp = catchUp
    }

    private var auditedMap: Placement? { exchange.view.withLock { $0?.mapView?.map } }

    /// The living member with the lowest origin audits once an hour.
    func beginIfDue() {
        guard nowMs >= dueMs ?? clock.startedMs + Self.everyMs else { return }
        if running.take() != nil {
            log.warn("audit given up", ("hint", "a node did not answer, or groups have moved"))
        }
        dueMs = nowMs + Self.everyMs
        if roster.alive.allSatisfy({ $0 > me }) { begin() }
    }

    func begin() {
        guard let horizon = local.replica?.horizon, catchUp.isDone else {
            return log.warn("no audit", ("hint", "this node has not caught up yet"))
        }
        let map = auditedMap
        let scope = AuditMessage.Scope(
            map: map?.number ?? 0, horizon: horizon, expiryMs: wallMs + Self.everyMs)
        running = (Audit(members: [me] + roster.alive, map: map, horizon: horizon), 0, scope)
        execute(.query(.sums))
    }

    private func execute(_ step: Audit.Step) {
        guard let (audit, _, scope) = running else { return }
        let id = UInt64(max(0, wallMs)) << 16 ^ host.makeNumber()
        switch step {
        case .query(let query):
            running?.id = id
            dueMs = nowMs + Self.timeoutMs
            for member in audit.members { send(.query(id: id, scope, query), to: member) }
        case .done(let repairs, let left):
            running = nil
            dueMs = nowMs + (left > 0 && !repairs.isEmpty ? Self.againMs : Self.everyMs)
            counts.finished += 1
            counts.differing += UInt64(repairs.count)
            for repair in repairs.prefix(20) { logRepair(repair) }
            for (source, some) in Dictionary(grouping: repairs, by: \.source) {
                send(.query(id: id, scope, .repair(some)), to: source)
            }
            log.info(
                "audit", ("nodes", audit.members.count), ("differing", repairs.count),
                ("buckets_left", left))
        }
    }

    private func logRepair(_ repair: Audit.Repair) {
        var name = Unpacker(repair.name)
        _ = name.read(UInt64.self)
        let (table, key) = (name.readText(), name.readText())
        log.warn(
            "a copy differs", ("table", table), ("key", table == "_logs" ? "a part of a log" : key),
            ("addr", local.address(of: repair.outlier)),
            ("hint", "it is replaced by what most replicas have: check that machine's memory"))
    }

    private func send(_ message: AuditMessage, to member: Origin) {
        guard member != me else { return handle(message, from: member) }
        engine.publish("a.\(member)", message.packed(from: me))
    }

    func receive(_ payload: [UInt8]) {
        guard let (sender, message) = AuditMessage.unpack(payload), local.membership[sender] != nil
        else { return }
        handle(message, from: sender)
    }

    private func handle(_ message: AuditMessage, from sender: Origin) {
        let map = auditedMap
        switch message {
        case .query(let id, let scope, let query):
            shards.flush()
            guard scope.map == map?.number ?? 0, catchUp.isDone,
                let head = local.replica?.makeCopyHead()
            else { return }
            let scan = AuditScan(
                query, from: sender, id: id, scope: scope, map: map, complete: head.complete)
            // A member's new query ends the scan for its last one.
            walks.endAudit(for: sender)
            walks.start(.audit(scan))
        case .reply(let id, let reply):
            guard running?.id == id else { return }
            if let step = running?.audit.receive(reply, from: sender) { execute(step) }
        case .record(let entry, let seen, let complete, let number):
            // Otherwise the record may have been deleted since, and its tombstone dropped here.
            guard let horizon = local.replica?.horizon, complete >= horizon,
                number == map?.number ?? 0, let shard = local.journal.shard(of: entry)
            else { return }
            shards.flush()
            exchange.send(.repair(entry, seen: seen, drops: sender == me), to: shard)
        }
    }

    func didScan(_ entries: [Entry], for scan: AuditScan, isDone: Bool) {
        // Under another map this node may have swept records that it is asked about.
        guard scan.scope.map == auditedMap?.number ?? 0 else { return }
        for entry in entries {
            for repair in scan.add(entry) where engine.fitsInMessage(entry) {
                // The other replica may be ahead, and may have deleted the record. The strong log
                // takes it from this node only once this node has come as far.
                if repair.isOfMissingRecord, let shard = local.journal.shard(of: entry) {
                    exchange.send(.repropose(entry), to: shard)
                    continue
                }
                send(
                    .record(
                        entry, seen: repair.seenStamp, complete: scan.complete, map: scan.scope.map),
                    to: repair.outlier)
            }
        }
        if isDone, let reply = scan.reply { send(.reply(id: scan.id, reply), to: scan.caller) }
    }
}
