import Identity
package import Keyspace
import Safety

/// Users and tables have numbers that only this node knows. These functions pack what the numbers
/// stand for.
extension Store {
    package mutating func packOwner(_ owner: RecordOwner, into packer: inout Packer) {
        let id = owners.identifier(of: owner.rawValue)
        packer.put(id.high)
        packer.put(id.low)
        packer.put(Array(owners.name(of: owner.rawValue)))
    }

    package mutating func unpackOwner(from unpacker: inout Unpacker) -> RecordOwner? {
        let id = Identifier(high: unpacker.read(UInt64.self), low: unpacker.read(UInt64.self))
        let name = unpacker.readBytes()
        guard unpacker.isValid else { return nil }
        let number = owners.number(adding: id, name: name.bytes)
        return number.map { RecordOwner(rawValue: $0) }
    }

    package mutating func packTable(_ table: TableNumber, into packer: inout Packer) {
        packer.put(space(of: table).rawValue)
        packer.put(unsafe Array(tableName(table)))
    }

    /// nil: this node has no such table, or cannot add it.
    package mutating func unpackTable(from unpacker: inout Unpacker, adding: Bool) -> TableNumber? {
        let space = Space(rawValue: unpacker.read(UInt64.self))
        let name = unpacker.readBytes()
        return unpacker.isValid ? catalog.number(of: name.bytes, in: space, adding: adding) : nil
    }
}
