public import Cluster
public import Keyspace
import Safety

/// The parts of logs under a map, and the removal of records that other nodes hold.
extension Store {
    /// The space and table of the log that a part belongs to, as `Entry.key` carries them. Empty
    /// for other records, without a map, and if the log's anchor is gone.
    public mutating func spaceAndTableOfLog(owning key: RawSpan, in table: TableNumber) -> [UInt8] {
        guard table == ReservedTable.logs, mapView != nil else { return [] }
        return spaceAndTableOfLog(owningPart: key)
    }

    /// The same with or without a map.
    mutating func spaceAndTableOfLog(owningPart key: RawSpan) -> [UInt8] {
        if key.first == LogParts.Kind.idempotencyKey.rawValue {
            return Array(key.extracting(droppingFirst: RememberedAppend.tableAt))
        }
        guard let anchor = unsafe keyspace.anchorRecord(of: LogParts(ofKey: key)) else {
            return []
        }
        return unsafe LogAnchor.spaceAndTableName(in: anchor.value.bytes)
    }

    /// The hash of the key whose lock protects a record. The pages and side records of a log share
    /// the lock of its head. nil: no command relies on the record while it holds a lock.
    public mutating func hashOfLock(protecting name: RecordName) -> UInt64? {
        guard name.table < ReservedTable.count else { return hash(of: name) }
        guard name.table == ReservedTable.logs,
            name.key.first != LogParts.Kind.idempotencyKey.rawValue,
            let anchor = value(
                of: RecordName(table: name.table, key: LogParts.anchorKey(ofPart: name.key))),
            let head = head(namedBy: anchor)
        else { return nil }
        return hash(of: head)
    }

    private mutating func head(namedBy anchor: [UInt8]) -> RecordName? {
        let (space, table, key) = LogAnchor.decode(anchor)
        return findOrAddTable(in: space, named: table.bytes).map { RecordName(table: $0, key: key) }
    }

    /// A table in the form of `spaceAndTableOfLog`.
    public mutating func spaceAndName(of table: TableNumber) -> [UInt8] {
        var packer = Packer()
        packer.put(space(of: table).rawValue)
        return packer.bytes + name(of: table)
    }

    /// Whether a record belongs to a spread table. So does a part of a log whose anchor is gone.
    public mutating func isSpread(_ name: RecordName) -> Bool {
        guard name.table == ReservedTable.logs, let mapView else { return isSpread(name.table) }
        let head = spaceAndTableOfLog(owning: name.key.bytes, in: name.table)
        var unpacker = Unpacker(head)
        let space = Space(rawValue: unpacker.read(UInt64.self))
        return head.isEmpty || mapView.map.isSpread(space, table: head[8...])
    }

    /// Takes a step of a scan, and returns the live records in these groups that may be spread.
    public mutating func scanForLeftoverRecords(in groups: GroupSet, cursor: inout UInt64) -> (
        names: [RecordName], isMore: Bool
    ) {
        scanLiveRecords(cursor: &cursor) { table, _, slot in
            (table >= ReservedTable.count || table == ReservedTable.logs) && groups.has(slot: slot)
        }
    }

    /// Takes a step of a scan, and returns the live records that are wanted.
    public mutating func scanLiveRecords(
        cursor: inout UInt64, where isWanted: (TableNumber, _ key: RawSpan, _ slot: UInt16) -> Bool
    ) -> (names: [RecordName], isMore: Bool) {
        catalog.refresh()
        var names: [RecordName] = []
        let isMore = unsafe keyspace.scanRecords(&cursor) { record in
            let (table, isLive) = unsafe (record.table, !record.isTombstone)
            let key = unsafe RawSpan(unsafeBuffer: record.key)
            guard isLive, isWanted(table, key, Slot.forKey(key, offset: tables[table].slotOffset))
            else { return }
            names.append(RecordName(table: table, key: Array(key)))
        }
        return (names, isMore)
    }

    /// Removes a record up to a stamp. Its subscribers learn of that, but the other nodes don't.
    public mutating func dropForRepair(_ name: RecordName, upTo stamp: Stamp) {
        evict(name, upTo: stamp)
        dispatchChanges(of: .repair)
    }

    private mutating func evict(_ name: RecordName, upTo stamp: Stamp) {
        unsafe name.key.withUnsafeBytes {
            unsafe keyspace.applyRemoteEviction(
                Key(name.table, $0, hasher: keyspace.hasher), upTo: stamp)
        }
    }

    /// Such a record is from before the first join. No copy has it, so it exists only on this node.
    public mutating func isTooLongToReplicate(_ name: RecordName) -> Bool {
        // Making the entry copies the value.
        let valueCount = unsafe lastVersion(of: name)?.valueCount ?? 0
        guard valueCount > Keyspace.clusterValueBytesMax else { return false }
        return replicationEntry(of: name)?.fitsInMessage == false
    }

    /// Removes a record up to a stamp. Only the journal learns of it, so that no restart brings the
    /// record back. Returns false if a newer record stays.
    public mutating func removeLocalCopy(of name: RecordName, upTo stamp: Stamp) -> Bool {
        guard let record = unsafe lastVersion(of: name), unsafe !record.isTombstone else {
            return true
        }
        let written = unsafe record.stamp
        guard written <= stamp else { return false }
        evict(name, upTo: written)
        for index in 0..<keyspace.changeCount {
            let change = keyspace.change(at: index)
            catalog.countRecords(change.kind == .updated ? 1 : -1, in: change.table)
            let record = unsafe journalRecord(of: change)
            unsafe journal?.unsafeValue.append(record)
        }
        return true
    }
}
