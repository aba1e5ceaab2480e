import Cluster
import Engine
import Journal
import Keyspace
import Machine
import Safety

/// What the audits of this node have done since its start.
public struct AuditCounts: Sendable {
    public var finished: UInt64 = 0
    /// Copies of records that differed from the majority's.
    public var differing: UInt64 = 0
}

struct AuditState {
    var running: (audit: Audit, id: UInt64, scope: AuditMessage.Scope)?
    /// When the running audit is given up, or the next one begins.
    var dueMs: Int64?
    var counts = AuditCounts()
}

/// A scan of this node's records that answers one query of an audit.
final class AuditScan {
    private static let rowBytesMax = 8 << 20

    let caller: Origin
    let id: UInt64
    let scope: AuditMessage.Scope
    let complete: Stamp
    private let map: Placement?
    private var sums: [UInt64] = []
    private var buckets: Set<UInt16> = []
    private var rows: [[UInt8]: Audit.Row] = [:]
    private var rowBytes = 0
    private var repairs: [[UInt8]: [Audit.Repair]] = [:]

    init(
        _ query: Audit.Query, from caller: Origin, id: UInt64, scope: AuditMessage.Scope,
        map: Placement?, complete: Stamp
    ) {
        self.caller = caller
        self.id = id
        self.scope = scope
        self.map = map
        self.complete = complete
        switch query {
        case .sums: sums = Array(repeating: 0, count: Audit.buckets)
        case .rows(let wanted): buckets = Set(wanted)
        case .repair(let wanted): repairs = Dictionary(grouping: wanted, by: \.name)
        }
    }

    var reply: Audit.Reply? {
        if !sums.isEmpty { return .sums(sums) }
        if buckets.isEmpty { return nil }
        return rowBytes > Self.rowBytesMax ? .tooManyRows : .rows(rows)
    }

    /// Returns the repairs for which this record is wanted.
    func add(_ entry: Entry) -> [Audit.Repair] {
        guard let (name, row) = row(of: entry) else { return [] }
        if !sums.isEmpty, row.stamp <= scope.horizon { sums[Int(row.bucket)] &+= row.sum }
        if buckets.contains(row.bucket), rowBytes <= Self.rowBytesMax {
            rows[name] = row
            rowBytes += name.count + 24
        }
        return row.stamp <= scope.horizon && row.sum != 0 ? repairs[name] ?? [] : []
    }

    /// A record that is about to expire counts as deleted. nil: the record is the part of a log
    /// that has ended, and only some of its former replicas may have it.
    private func row(of entry: Entry) -> (name: [UInt8], row: Audit.Row)? {
        unsafe entry.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes) else { return nil }
            let table = unsafe Array(record.table)
            if map != nil, ReplicaJournal.isLogPartWithoutTable(entry) { return nil }
            var name = Packer()
            name.put(record.space.rawValue)
            name.put(table)
            name.put(unsafe Array(record.key))
            var sum = UInt64(0)
            var stamp = record.stamp
            if !entry.isTombstone, !record.isExpired(at: scope.expiryMs) {
                let seed = record.stamp.rawValue ^ UInt64(truncatingIfNeeded: record.expiresAt)
                let nameBytes = name.bytes
                sum = Self.hash(nameBytes.bytes, seed: seed)
                sum = unsafe Self.hash(record.value, of: record.valueKind, seed: sum) | 1
                // Each node drops expired fields by itself, and the stamp stays. Such a hash counts
                // as too new to compare.
                let endMs =
                    record.valueKind == .hash ? unsafe Members(record.value).earliestExpiryMs : 0
                if endMs != 0, endMs <= scope.expiryMs { stamp = Stamp(rawValue: .max) }
            }
            let isSpread = map?.group(of: entry) != nil
            let bucket = Audit.bucketIndex(slot: record.slot, isSpread: isSpread)
            return (name.bytes, Audit.Row(bucket: bucket, stamp: stamp, sum: sum))
        }
    }

    /// Only the contents of a collection count. Its layout and its spare capacity differ between
    /// nodes.
    private static func hash(_ value: UnsafeRawBufferPointer, of kind: ValueKind, seed: UInt64)
        -> UInt64
    {
        if kind == .list, unsafe ListEncoding.isValid(value) {
            let list = unsafe ListEncoding(value)
            var elements: [UInt8] = []
            unsafe list.append(0..<list.used, to: &elements)
            return hash(elements.bytes, seed: seed)
        }
        guard kind.hasMembers else { return unsafe hash(value.bytes, seed: seed) }
        let members = unsafe Members(value)
        var sum = seed
        unsafe members.forEach(0..<members.count) {
            let numbers = $0.score.bitPattern ^ UInt64(bitPattern: $0.expiresAtMs)
            sum &+= hash($0.value, seed: hash($0.name, seed: seed ^ numbers))
        }
        return sum
    }

    /// The same on every node, unlike the hashes of the keyspace.
    private static func hash(_ bytes: RawSpan, seed: UInt64) -> UInt64 {
        var sum = seed &+ UInt64(bytes.count)
        func mix(_ word: UInt64) {
            sum = (sum ^ word) &* 0x9E37_79B9_7F4A_7C15
            sum ^= sum >> 29
        }
        let whole = bytes.count & ~7
        for offset in stride(from: 0, to: whole, by: 8) {
            mix(bytes.integer(at: offset))
        }
        for offset in whole..<bytes.count { mix(UInt64(bytes[offset])) }
        return sum
    }
}

/// Runs audits, and answers those of other members. The rules are in `Audit`.
extension ClusterThread {
    private static let auditEveryMs: Int64 = 3_600_000
    private static let auditTimeoutMs: Int64 = 600_000
    /// The pause before an audit goes on with what the last one left.
    private static let auditAgainMs: Int64 = 10_000

    private var auditedMap: Placement? { exchange.view.withLock { $0?.mapView?.map } }

    /// The living member with the lowest origin audits once an hour.
    func runAuditIfDue() {
        guard nowMs >= audits.dueMs ?? startedMs + Self.auditEveryMs else { return }
        if audits.running.take() != nil {
            log.warn("audit given up", ("hint", "a node did not answer, or groups have moved"))
        }
        audits.dueMs = nowMs + Self.auditEveryMs
        if alive.allSatisfy({ $0 > journal.next.origin }) { beginAudit() }
    }

    func beginAudit() {
        guard let replica, catchUp == .done else {
            return log.warn("no audit", ("hint", "this node has not caught up yet"))
        }
        let map = auditedMap
        let audit = Audit(
            members: [journal.next.origin] + alive, map: map, horizon: replica.horizon)
        let scope = AuditMessage.Scope(
            map: map?.number ?? 0, horizon: replica.horizon,
            expiryMs: wallMs + Self.auditEveryMs)
        audits.running = (audit, 0, scope)
        execute(Audit.Step.query(.sums))
    }

    private func execute(_ step: Audit.Step) {
        guard let (audit, _, scope) = audits.running else { return }
        lastTicket += 1
        let id = UInt64(max(0, wallMs)) << 16 ^ lastTicket
        switch step {
        case .query(let query):
            audits.running?.id = id
            audits.dueMs = nowMs + Self.auditTimeoutMs
            for member in audit.members { send(audit: .query(id: id, scope, query), to: member) }
        case .done(let repairs, let left):
            audits.running = nil
            audits.dueMs =
                nowMs + (left > 0 && !repairs.isEmpty ? Self.auditAgainMs : Self.auditEveryMs)
            audits.counts.finished += 1
            audits.counts.differing += UInt64(repairs.count)
            for repair in repairs.prefix(20) { logRepair(repair) }
            for (source, some) in Dictionary(grouping: repairs, by: \.source) {
                send(audit: .query(id: id, scope, .repair(some)), to: source)
            }
            log.info(
                "audit", ("members", audit.members.count), ("differing", repairs.count),
                ("buckets_left", left))
        }
    }

    private func logRepair(_ repair: Audit.Repair) {
        var name = Unpacker(repair.name)
        _ = name.read(UInt64.self)
        let (table, key) = (name.readText(), name.readText())
        log.warn(
            "a copy differs", ("table", table), ("key", table == "_logs" ? "a part of a log" : key),
            ("addr", journal.next.membership[repair.outlier]?.address ?? ""),
            ("hint", "it is replaced by what most replicas have: check that machine's memory"))
    }

    private func send(audit message: AuditMessage, to member: Origin) {
        guard member != journal.next.origin else { return handle(message, from: member) }
        link?.publish("a.\(member)", message.packed(from: journal.next.origin))
    }

    func receiveAudit(_ payload: [UInt8]) {
        guard let (sender, message) = AuditMessage.unpack(payload),
            journal.next.membership[sender] != nil
        else { return }
        handle(message, from: sender)
    }

    private func handle(_ message: AuditMessage, from sender: Origin) {
        let map = auditedMap
        switch message {
        case .query(let id, let scope, let query):
            flushToShards()
            guard scope.map == map?.number ?? 0, catchUp == .done,
                let head = replica?.makeCopyHead()
            else { return }
            let scan = AuditScan(
                query, from: sender, id: id, scope: scope, map: map, complete: head.complete)
            // A member's new query ends the scan for its last one.
            for (number, walk) in walks {
                guard case .audit(let old) = walk.purpose, old.caller == sender else { continue }
                exchange.sendToAllShards(.endWalk(number: number))
                walks[number] = nil
            }
            startWalk(for: .audit(scan), after: Stamp(rawValue: 0), origin: nil)
        case .reply(let id, let reply):
            guard audits.running?.id == id else { return }
            if let step = audits.running?.audit.receive(reply, from: sender) { execute(step) }
        case .record(let entry, let seen, let complete, let number):
            // Otherwise the record may have been deleted since, and its tombstone dropped here.
            guard let replica, complete >= replica.horizon, number == map?.number ?? 0,
                let shard = journal.shard(of: entry)
            else { return }
            flushToShards()
            exchange.send(
                .repair(entry, seen: seen, drops: sender == journal.next.origin), to: shard)
        }
    }

    func handleScanned(_ entries: [Entry], for scan: AuditScan, isDone: Bool) {
        // Under another map this node may have swept records that it is asked about.
        guard scan.scope.map == auditedMap?.number ?? 0 else { return }
        for entry in entries {
            for repair in scan.add(entry) where fitsInMessage(entry) {
                send(
                    audit: .record(
                        entry, seen: repair.seenStamp, complete: scan.complete, map: scan.scope.map),
                    to: repair.outlier)
            }
        }
        if isDone, let reply = scan.reply {
            send(audit: .reply(id: scan.id, reply), to: scan.caller)
        }
    }
}
