public import Cluster
public import Keyspace
import Safety

/// Finds the node that answers for a key.
extension Store {
    public mutating func isSpread(_ table: TableNumber) -> Bool {
        guard let mapView, table >= ReservedTable.count else { return false }
        let space = space(of: table)
        return unsafe mapView.map.isSpread(space, table: tableName(table))
    }

    public mutating func group(of key: RawSpan, in table: TableNumber) -> Int {
        // No record has a key this long, and hashing megabytes would stall the shard.
        guard key.count <= Key.bytesMax else { return 0 }
        ensureTableIsKnown(table)
        return Slot.group(of: Slot.forKey(key, offset: tables[table].slotOffset))
    }

    @inline(never)
    public mutating func location(of key: RawSpan, in table: TableNumber) -> KeyLocation {
        guard let mapView, isSpread(table) else { return .here }
        return mapView.location(of: group(of: key, in: table))
    }

    /// Whether any of Redis' databases is spread.
    public var spreadsDatabases: Bool {
        mapView?.map.exceptions.contains { !Placement.isSpreadByDefault($0) } ?? false
    }

    /// The records of a table that this node lists for Redis' clients; nil: all.
    public mutating func primaryRecords(of table: TableNumber) -> PrimaryRecords? {
        guard let mapView, isSpread(table) else { return nil }
        return PrimaryRecords(groups: mapView.primaryGroups, offset: tables[table].slotOffset)
    }
}

/// The records of a spread table in the groups that a node leads. Every record has one such node.
public struct PrimaryRecords: Sendable {
    fileprivate let groups: GroupSet
    fileprivate let offset: UInt16

    public func contains(_ record: Record) -> Bool {
        unsafe groups.has(slot: Slot.forKey(record.key.bytes, offset: offset))
    }
}
