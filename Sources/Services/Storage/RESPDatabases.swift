public import Keyspace
import Safety

/// The targets of SELECT: a database by its number, or a table by its name.
public enum RESPDatabases {
    /// The default number of databases in Redis.
    @inlinable public static var count: Int { 16 }

    /// An argument without a letter is meant as a number, so a table named `3` is never mistaken
    /// for `db3`.
    public static func isTableName(_ argument: RawSpan) -> Bool {
        argument.extracting(first: Tables.nameBytesMax).contains { ($0 | 0x20) &- 0x61 < 26 }
    }
}

extension Store {
    /// The argument that selects a table: its database's number, or else its name. nil: there is
    /// none.
    public mutating func selectArgument(of table: TableNumber) -> String? {
        ensureTableIsKnown(table)
        guard table >= ReservedTable.count, let name = unsafe tables.name(of: table),
            unsafe RESPDatabases.isTableName(name.bytes)
        else { return nil }
        let bytes = unsafe Array(name)
        return DumpNames.database(of: bytes).map { "\($0)" }
            ?? String(decoding: bytes, as: UTF8.self)
    }

    /// The table of a database, created if needed; nil: there is no such database. The database is
    /// looked up in the space of `beside`, the client's current table. So a client with an API key
    /// stays in its private space.
    public mutating func databaseTable(_ database: Int64, beside: TableNumber? = nil)
        -> TableNumber?
    {
        guard database >= 0, database < Int64(RESPDatabases.count) else { return nil }
        let name = Tables.databaseName(database)
        let space = beside.map { self.space(of: $0) } ?? .shared
        return name.withBytes {
            space == .shared ? table($0, adding: true) : findOrAddPrivateTable(in: space, named: $0)
        }
    }
}

extension Tables {
    static func databaseName(_ database: Int64) -> String {
        database == 0 ? "default" : "db\(database)"
    }

    /// The table of a database, if it was ever used.
    public func number(ofDatabase database: Int64) -> TableNumber? {
        guard database >= 0, database < Int64(RESPDatabases.count) else { return nil }
        let name = Tables.databaseName(database)
        return name.withBytes { number(of: $0, in: .shared) }
    }
}
