public import Cluster
public import Keyspace

/// Finds the node that answers for a key.
extension Store {
    public mutating func isSpread(_ table: TableNumber) -> Bool {
        guard let share, table >= ReservedTable.count else { return false }
        let space = space(of: table)
        return unsafe share.map.isSpread(space, table: tableName(table))
    }

    public mutating func group(of key: UnsafeRawBufferPointer, in table: TableNumber) -> Int {
        // No record has a key this long, and hashing megabytes would stall the shard.
        guard key.count <= Key.bytesMax else { return 0 }
        learn(table)
        return unsafe Slot.group(Slot.of(key, offset: tables[table].slotOffset))
    }

    @inline(never)
    public mutating func place(of key: UnsafeRawBufferPointer, in table: TableNumber) -> Place {
        guard let share, isSpread(table) else { return .here }
        return unsafe share.place(of: group(of: key, in: table))
    }
}
