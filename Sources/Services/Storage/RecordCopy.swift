public import Cluster
public import Keyspace
import Safety

/// A record that has been copied out of the keyspace, so that it stays valid.
public struct RecordCopy: Sendable {
    public let key: [UInt8]
    /// nil: the value is not JSON.
    public let json: [UInt8]?
    public let version: UInt64
    public let stamp: Stamp
    /// 0: never.
    public let expiresAtMs: Int64
    let owner: RecordOwner

    @unsafe init(_ record: Record, withValue: Bool = true) {
        key = unsafe Array(record.key)
        json = unsafe withValue && record.kind == .json ? Array(record.value) : nil
        version = unsafe record.version
        stamp = unsafe record.stamp
        expiresAtMs = unsafe record.expiresAt
        owner = unsafe record.owner
    }
}

extension Store {
    /// A record of this shard, and whether a reply may reveal it at the end of this turn.
    public mutating func copyRecord(at key: [UInt8], in table: TableNumber) -> (
        record: RecordCopy, isSafe: Bool
    )? {
        defer { extendLifetime(key) }
        let hashed = unsafe Key(table, key.bytes.unsafeBuffer, hasher: keyspace.hasher)
        guard let record = unsafe keyspace.get(hashed, at: wallMs) else { return nil }
        return unsafe (RecordCopy(record), !commitPoint.mustDelayReply(revealing: record))
    }

    public mutating func mayRead(_ record: RecordCopy, in table: TableNumber, as caller: Caller)
        -> Bool
    {
        unsafe readAccess(to: table, for: caller).permits(record.key.bytes, ownedBy: record.owner)
    }

    /// Whether a record is in one of the groups. nil stands for all.
    package mutating func recordFilter(for groups: GroupSet?, in table: TableNumber) -> (Record) ->
        Bool
    {
        guard let groups else { return { _ in true } }
        ensureTableIsKnown(table)
        let offset = tables[table].slotOffset
        return { unsafe groups.has(slot: Slot.forKey($0.key.bytes, offset: offset)) }
    }
}

extension PrefixWalk {
    /// Like `advance`, with copies of the records. With `groups`, only those in one of them.
    public mutating func copyRecords(
        in store: inout Store, steps: Int, groups: GroupSet? = nil, withValues: Bool = true
    ) -> [RecordCopy] {
        let isWanted = unsafe store.recordFilter(for: groups, in: table)
        var copies: [RecordCopy] = []
        unsafe advance(in: &store, steps: steps) {
            if unsafe isWanted($0) { unsafe copies.append(RecordCopy($0, withValue: withValues)) }
        }
        return copies
    }
}
