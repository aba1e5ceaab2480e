package import Identity
import Keyspace
import Safety

/// A store's part in a round of `OwnerNumbers`.
extension Store {
    /// As long as a tombstone keeps its owner.
    private static var replayedMs: UInt64 { 24 * 3_600_000 }

    /// Keeps the owners of a few hundred records and tombstones. `cursor` starts at 0. False: these
    /// were the last.
    package func keepOwnersOfRecords(_ cursor: inout UInt64) -> Bool {
        unsafe keyspace.scanRecords(&cursor, withCleared: true) { unsafe owners.keep($0.owner) }
    }

    /// Keeps the users who may still get the events that they have missed. A quiet shard would
    /// keep them for ever, so it gives up the replay of old changes.
    package mutating func keepOwnersOfRecentChanges() {
        var cursor = events.recent.start
        while let change = events.recent.peek(at: &cursor) {
            if change.entry.atNs / 1_000_000 + Self.replayedMs < nowMs {
                events.recent.forget(through: change.entry.seq)
            } else {
                owners.keep(change.entry.owner)
            }
            events.recent.advance(&cursor, over: change)
        }
    }

    /// A new number would give these users a new allowance.
    package func keepUsersOfAllowances() {
        for user in registry.allowance.takeNewUsers() + contentTypes.allowance.takeNewUsers() {
            owners.keepForever(user)
        }
    }

    /// Examines the next records of `ReservedTable.owners`, and deletes the names of absent users.
    /// It leaves the names that `otherMembers` have stored to them.
    package mutating func deleteNamesOfAbsentUsers(
        _ walk: inout PrefixWalk, otherMembers: Set<UInt8>
    ) {
        var records: [(key: [UInt8], value: [UInt8], origin: UInt8)] = []
        unsafe walk.advance(in: &self, steps: 256) {
            unsafe records.append((Array($0.key), Array($0.value), $0.stamp.origin))
        }
        for (key, value, origin) in records {
            guard let id = Identifier(key.bytes) else { continue }
            if !otherMembers.contains(origin), owners.releaseStoredName(of: id),
                writeInternalRecord(RecordName(table: walk.table, key: key), nil).isStored
            {
                continue
            }
            owners.addStoredName(json: value.bytes, of: id)
        }
    }
}

extension OwnerNumbers {
    /// Takes the value of a record of `ReservedTable.owners`: a JSON string of plain characters.
    package func addStoredName(json: RawSpan, of id: Identifier, isArrival: Bool = false) {
        guard json.count > 2 else { return }
        addStoredName(json.extracting(1..<json.count - 1), of: id, isArrival: isArrival)
    }
}
