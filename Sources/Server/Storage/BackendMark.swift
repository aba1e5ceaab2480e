public import Identity
public import Keyspace

/// A record in `ReservedTable.owners` says that an owner is a backend. So users can write to the
/// backend's records on every node and after a restart, although it owns more than one quota.
extension Quota {
    public static func recordKey(ofBackend id: Identifier) -> [UInt8] {
        Array("\(id.text)+".utf8)
    }

    /// Follows a record of that table, if it has such a key.
    public func adoptBackend(recordKey key: UnsafeRawBufferPointer, _ owners: OwnerNumbers) {
        let nameless = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        guard key.count == Identifier.textCount + 1,
            let id = unsafe Identifier(key.bytes, 0..<Identifier.textCount),
            let number = unsafe owners.number(adding: id, name: nameless)
        else { return }
        markBackend(RecordOwner(rawValue: number))
    }
}
