import Keyspace
import Machine
import Synchronization
import Wire

/// The targets of SELECT: a database by its number, or a table by its name.
enum RESPDatabases {
    /// The default number of databases in Redis.
    static let count = 16

    /// A word without a letter is meant as a number, so a table named `3` is never mistaken for
    /// `db3`.
    static func isName(_ word: UnsafeRawBufferPointer) -> Bool {
        unsafe word.prefix(TableName.bytesMax).contains { ($0 | 0x20) &- 0x61 < 26 }
    }
}

extension Shard {
    enum Selection {
        case table(TableNumber)
        case refused(StaticString)
    }

    /// The table that SELECT's argument means. Selecting gives no rights: each command checks the
    /// table's rules. A missing table is created if a write over HTTP could create it.
    mutating func table(
        selectedBy word: UnsafeRawBufferPointer, _ context: RESPContext, mayCreate: Bool = true
    ) -> Selection {
        guard unsafe RESPDatabases.isName(word) else {
            guard let number = unsafe RESPNumber.integer(word) else {
                return .refused(Self.notInteger)
            }
            return databaseTable(number, beside: context.table).map { .table($0) }
                ?? .refused("ERR DB index is out of range")
        }
        guard unsafe TableName.judge(word) == .good else {
            return .refused(
                "ERR a table's name is 1 to 128 of A-Za-z0-9._-, does not begin with . or _, and is not a path of the node"
            )
        }
        if let number = DumpNames.database(of: unsafe Array(word)),
            let table = databaseTable(Int64(number), beside: context.table)
        {
            return .table(table)
        }
        guard space(of: context.table) == .shared else {
            return .refused("ERR the space of an API key has only the databases 0 to 15")
        }
        guard let table = unsafe table(word, for: context.asker, writes: mayCreate) else {
            return .refused("NOPERM there is no such table, and this user may not create another")
        }
        unsafe state.pointee.desk.hasSelectedByName.store(true, ordering: .sequentiallyConsistent)
        return .table(table)
    }

    /// The word that selects a table: its database's number, or else its name. nil: there is none.
    mutating func selectArgument(of table: TableNumber) -> String? {
        store.learn(table)
        guard table >= ReservedTable.count, let name = unsafe store.tables.name(table),
            unsafe RESPDatabases.isName(name)
        else { return nil }
        let bytes = unsafe Array(name)
        return DumpNames.database(of: bytes).map { "\($0)" }
            ?? String(decoding: bytes, as: UTF8.self)
    }

    /// Whether a tracking client may have read from a table. Until a client selects a table by
    /// name, writes to tables that only HTTP uses do not invalidate the caches of Redis clients.
    mutating func mayBeCached(_ table: TableNumber) -> Bool {
        if unsafe state.pointee.desk.hasSelectedByName.load(ordering: .sequentiallyConsistent) {
            return table >= ReservedTable.count && space(of: table) == .shared
        }
        return space(of: table) == .shared && selectArgument(of: table).flatMap { Int($0) } != nil
    }

    private mutating func space(of table: TableNumber) -> Space {
        store.learn(table)
        return store.tables[table].space
    }

    /// The table of a database, created if needed; nil: there is no such database. The database is
    /// looked up in the space of `beside`, the client's current table. So a client with an API key
    /// stays in its private space.
    mutating func databaseTable(_ database: Int64, beside: TableNumber? = nil) -> TableNumber? {
        guard database >= 0, database < Int64(RESPDatabases.count) else { return nil }
        var name = Tables.databaseName(database)
        let space = beside.map { self.space(of: $0) } ?? .shared
        return name.withUTF8 { name in
            let name = UnsafeRawBufferPointer(name)
            guard space != .shared else { return unsafe table(name, adding: true) }
            if let known = unsafe store.tables.number(of: name, in: space) { return known }
            return unsafe store.registry.number(
                of: name, in: space, adding: true, updating: &store.tables)
        }
    }
}

extension Tables {
    static func databaseName(_ database: Int64) -> String {
        database == 0 ? "default" : "db\(database)"
    }

    /// The table of a database, if it was ever used.
    func number(ofDatabase database: Int64) -> TableNumber? {
        guard database >= 0, database < Int64(RESPDatabases.count) else { return nil }
        var name = Tables.databaseName(database)
        return name.withUTF8 { unsafe number(of: UnsafeRawBufferPointer($0), in: .shared) }
    }
}
