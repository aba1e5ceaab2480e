public import Identity
public import Keyspace
import Safety

/// A record in `ReservedTable.owners` says that an owner is a backend. So users can write to the
/// backend's records on every node and after a restart, although it owns more than one quota.
extension Quota {
    public static func recordKey(ofBackend id: Identifier) -> [UInt8] {
        Array("\(id.text)+".utf8)
    }

    /// Follows a record of that table, if it has such a key.
    public func markBackend(fromRecordKey key: RawSpan, owners: OwnerNumbers) {
        guard key.count == Identifier.textCount + 1,
            let id = Identifier(key, 0..<Identifier.textCount),
            let number = owners.number(adding: id, name: RawSpan())
        else { return }
        markBackend(RecordOwner(rawValue: number))
        owners.keepForever(RecordOwner(rawValue: number))
    }
}
