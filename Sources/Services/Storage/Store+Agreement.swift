public import Cluster
public import Keyspace
import Safety

/// How a cluster agrees on the writes and deletions of a record.
public enum Agreement: Sendable {
    /// They are plain writes.
    case eventual
    /// They go through the strong log, and get agreed stamps. A record with a member's stamp is a
    /// plain write from before its table was ordered.
    case ordered
    /// They go through the strong log, but get the stamp of the member that drafts them.
    case drafted
}

/// Which records only the strong log deletes. Such a deletion holds even if its tombstone is gone.
/// See docs/internals/decisions/0070.
extension Store {
    public mutating func agreement(on name: RecordName) -> Agreement {
        switch name.table {
        case ReservedTable.apiKeys: return .drafted
        case ReservedTable.hooks: return HookRecord.isAgreed(key: name.key) ? .drafted : .eventual
        case ReservedTable.logs:
            // A part without an anchor is garbage, unless its log is still on its way.
            return tableOfLog(owningPart: name.key).map { agreement(in: $0) } ?? .ordered
        // The other guards are replaced or expire, but are never deleted.
        case ..<ReservedTable.count: return .eventual
        default: return agreement(in: name.table)
        }
    }

    /// Whether `agreement(on:)` may be other than `eventual` for a key of this table.
    public mutating func mayHaveAgreedRecords(_ table: TableNumber) -> Bool {
        guard table < ReservedTable.count else { return agreement(in: table) != .eventual }
        return [ReservedTable.apiKeys, ReservedTable.hooks, ReservedTable.logs].contains(table)
    }

    /// Prepares a record that this node sends again, or in a copy. See `Entry.isAgreed`.
    public mutating func markIfAgreed(_ entry: inout Entry) {
        guard !entry.isTombstone, !entry.isAgreed, let name = recordName(of: entry),
            name.table != ReservedTable.logs
        else { return }
        switch agreement(on: name) {
        case .eventual: break
        case .ordered: if !entry.stamp.isPlain { entry.markAgreed() }
        case .drafted: entry.markAgreed()
        }
    }

    private mutating func agreement(in table: TableNumber) -> Agreement {
        switch consistency(of: table) {
        case .strong: .drafted
        case .ordered: .ordered
        default: .eventual
        }
    }

    private mutating func tableOfLog(owningPart key: [UInt8]) -> TableNumber? {
        let head = spaceAndTableOfLog(owningPart: key.bytes)
        var unpacker = Unpacker(head)
        let space = Space(rawValue: unpacker.read(UInt64.self))
        guard unpacker.isValid else { return nil }
        return findOrAddTable(in: space, named: head.bytes.extracting(droppingFirst: 8))
    }
}
