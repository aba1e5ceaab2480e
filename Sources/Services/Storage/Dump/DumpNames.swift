/// Maps Redis databases to tables: database 0 is `default`, any other number n is `db<n>`.
public enum DumpNames {
    public static func tableName(of database: UInt64) -> [UInt8] {
        Array((database == 0 ? "default" : "db\(database)").utf8)
    }

    /// nil if the table is not a database. Redis refuses a file with more databases than it has.
    public static func database(of table: [UInt8]) -> UInt64? {
        let name = String(decoding: table, as: UTF8.self)
        if name == "default" { return 0 }
        guard name.hasPrefix("db"), let number = UInt64(name.dropFirst(2)),
            (1..<UInt64(RESPDatabases.count)).contains(number), Self.tableName(of: number) == table
        else { return nil }
        return number
    }

    /// Why records are missing from a dump.
    public static let leftOut =
        "their tables are not Redis databases: only default and db1 to db15 are"
}
