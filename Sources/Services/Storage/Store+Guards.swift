import Cluster
public import Keyspace
import Safety

/// What a change does to the record of a guard: a table's rules, an option, a revocation, an
/// account, an API key or a hook.
public enum GuardUpdate {
    /// A record with an owner counts for their quota.
    case put([UInt8], expiry: Expiry = .never, owner: RecordOwner = .system)
    case delete
    case keep
}

/// The node's own records.
extension Store {
    /// Whether a record is a guard. The table of hooks has their deliveries too.
    static func isGuard(key: RawSpan, in table: TableNumber) -> Bool {
        guard table < ReservedTable.count, ReservedTable.hasGuards(table) else { return false }
        return table != ReservedTable.hooks || HookRecord.isGuard(key: Array(key))
    }

    /// The `Entry.key` of a record.
    public mutating func entryKey(of name: RecordName) -> [UInt8] {
        let key = name.key
        if Self.isGuard(key: key.bytes, in: name.table) { return Entry.guardMark }
        return spaceAndTableOfLog(owning: key.bytes, in: name.table)
    }

    /// A copy of a record's value; nil: there is no such record.
    public mutating func value(of name: RecordName) -> [UInt8]? {
        unsafe record(named: name).map { unsafe Array($0.value) }
    }

    /// Writes one of the node's own records; nil deletes it. What a user has caused `sparesReserve`:
    /// it leaves the memory that is kept for the admin.
    public mutating func writeInternalRecord(
        _ name: RecordName, _ value: [UInt8]?, isBytes: Bool = false,
        of owner: RecordOwner = .system, expiry: Expiry = .never, sparesReserve: Bool = false
    ) -> Reply.Status {
        let kind: ValueKind = isBytes || name.table == ReservedTable.hooks ? .bytes : .json
        let (keyBytes, valueBytes) = (name.key, value ?? [])
        defer { extendLifetime((keyBytes, valueBytes)) }
        let key = unsafe Key(name.table, keyBytes.bytes.unsafeBuffer, hasher: keyspace.hasher)
        let stored = unsafe Value(kind, valueBytes.bytes.unsafeBuffer)
        let verb: Command.Kind = value == nil ? .delete : .put
        var command = unsafe Command(
            verb, key, by: owner, writableOwners: .all, value: stored, expiry: expiry)
        command.sparesReserve = sparesReserve
        return unsafe execute(command).status
    }
}

extension Reply.Status {
    /// Whether a write has left the record as it was meant to be.
    public var isStored: Bool { [.created, .updated, .deleted, .missing].contains(self) }
}
