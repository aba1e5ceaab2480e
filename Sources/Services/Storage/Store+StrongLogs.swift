public import Cluster
import Journal
import Identity
public import Keyspace
import Safety

/// Which logs of eventual tables are strong: only writes committed by consensus change them.
/// See docs/internals/decisions/0045.
extension Store {
    /// The table's rule `logs`, whatever the size of the cluster.
    public mutating func logConsistency(of table: TableNumber) -> TableConsistency {
        if consistency(of: table) == .strong { return .strong }
        let info = tables[table]
        return info.logs == .inherited ? defaultLogConsistency(of: info) : info.logs
    }

    private func defaultLogConsistency(of info: TableInfo) -> TableConsistency {
        info.isDatabase || acceptsMinorityWrites ? .eventual : .strong
    }

    /// Whether the table is eventual, and its logs are strong.
    public mutating func hasStrongLogs(_ table: TableNumber) -> Bool {
        usesConsensusForLogs && table >= ReservedTable.count && logConsistency(of: table) == .strong
            && !isStrong(table)
    }

    /// A log counts until the cluster's time has passed its expiry.
    public mutating func holdsStrongLog(_ key: Key) -> Bool {
        let timeMs = min(wallMs, keyspace.agreedTimeMs)
        return unsafe hasStrongLogs(key.table) && keyspace.get(key, at: timeMs)?.kind == .log
    }

    /// The record or tombstone that the key has, even if it has expired.
    public mutating func version(of name: RecordName) -> RecordVersion? {
        unsafe lastVersion(of: name).map(RecordVersion.init)
    }

    /// The version that an entry brings, and the one that it meets. nil: its key has none here, or
    /// its table has no strong logs.
    public mutating func versions(conflictingWith entry: Entry) -> (
        incoming: RecordVersion, own: RecordVersion
    )? {
        unsafe entry.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes),
                let table = unsafe findOrAddTable(in: record.space, named: record.table.bytes),
                hasStrongLogs(table),
                let own = unsafe keyspace.recordOrTombstone(
                    for: Key(table, record.key, hasher: keyspace.hasher))
            else { return nil }
            let (kind, valueKind) = (record.kind, record.valueKind)
            let isLog = valueKind == .log && (kind == .updated || kind == .spliced)
            let incoming = RecordVersion(
                stamp: record.stamp, isLog: isLog, expiresAt: record.expiresAt)
            return unsafe (incoming, RecordVersion(own))
        }
    }

    /// The key of the record that an entry carries.
    public mutating func recordName(of entry: Entry) -> RecordName? {
        unsafe entry.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes),
                let table = unsafe findOrAddTable(in: record.space, named: record.table.bytes)
            else { return nil }
            return unsafe RecordName(table: table, key: Array(record.key))
        }
    }

    /// Whether the command would make, change or replace a strong log without consensus.
    @unsafe @inline(never)
    @usableFromInline mutating func bypassesConsensus(_ command: borrowing Command) -> Bool {
        switch command.kind {
        case .get, .touch, .count: return false
        case .put, .delete, .expire, .splice:
            guard !isDrafting else { return false }
            return unsafe command.value.kind == .log
                ? hasStrongLogs(command.key.table) : holdsStrongLog(command.key)
        }
    }

    /// Tells eviction and expiry which of the table's records they must leave to the cluster.
    public mutating func updateAgreedRecords(of table: TableNumber) {
        let isWhole: Bool
        if table == ReservedTable.logs {
            // Appends that need no majority would pile up idempotency keys.
            isWhole = usesConsensusForLogs && !acceptsMinorityWrites
        } else {
            isWhole = ReservedTable.hasGuards(table) || isStrong(table)
        }
        let agreed: AgreedRecords = isWhole ? .all : hasStrongLogs(table) ? .logs : .none
        keyspace.setAgreedRecords(of: table, to: agreed)
    }

    /// Two nodes have the same digest if they treat the logs of all tables alike. It is empty if
    /// the cluster has no strong logs.
    public mutating func digestOfLogRules() -> [UInt8] {
        guard usesConsensusForLogs else { return [] }
        var exceptions: [[UInt8]] = []
        for table in ReservedTable.count..<TableNumber(tables.count) {
            let info = tables[table]
            guard info.logs != .inherited, info.logs != defaultLogConsistency(of: info) else {
                continue
            }
            exceptions.append(name(of: table))
        }
        var packer = Packer()
        packer.put(acceptsMinorityWrites)
        for name in exceptions.sorted(by: { $0.lexicographicallyPrecedes($1) }) { packer.put(name) }
        let text = packer.bytes
        var digest: [UInt8] = []
        Digest.sha256(text.bytes).append(to: &digest)
        return digest
    }
}

extension RecordVersion {
    fileprivate init(_ record: Record) {
        let isLog = unsafe !record.isTombstone && record.kind == .log
        unsafe self.init(stamp: record.stamp, isLog: isLog, expiresAt: record.expiresAt)
    }
}

extension Entry {
    /// The same record as a later write; nil if this is no record.
    public func restamped(_ stamp: Stamp) -> Entry? {
        unsafe value.withUnsafeBytes { bytes in
            guard var record = unsafe JournalRecord(encoded: bytes) else { return nil }
            record.stamp = stamp
            return unsafe Entry(key: key, value: record.encoded, stamp: stamp)
        }
    }
}
