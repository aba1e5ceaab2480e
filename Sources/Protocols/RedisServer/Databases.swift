import HTTPAPI
import Keyspace
import RedisCommands
import Safety
import Storage
import Wire

/// Redis' databases, which are tables here.
enum Databases {
    enum Selection {
        case table(TableNumber)
        case refused(StaticString)
    }

    /// The table that SELECT's argument means. Selecting gives no rights: each command checks the
    /// table's rules. A missing table is created if a write over HTTP could create it.
    static func table(
        selectedBy argument: RawSpan, context: RESPContext, mayCreate: Bool = true,
        shared: Immortal<SharedRedisState>, in store: inout Store
    ) -> Selection {
        guard RESPDatabases.isTableName(argument) else {
            guard let number = RESPNumber.parseInteger(argument) else {
                return .refused(RedisError.notInteger)
            }
            return store.databaseTable(number, beside: context.table).map { .table($0) }
                ?? .refused("ERR DB index is out of range")
        }
        guard TableName.validate(argument) == .valid else {
            return .refused(
                "ERR a table name must be 1 to 128 of A-Za-z0-9._-, not begin with . or _, and not be reserved"
            )
        }
        if let number = DumpNames.database(of: Array(argument)),
            let table = store.databaseTable(Int64(number), beside: context.table)
        {
            return .table(table)
        }
        guard store.space(of: context.table) == .shared else {
            return .refused("ERR the space of an API key has only the databases 0 to 15")
        }
        guard let table = store.resolveTable(argument, for: context.caller, writes: mayCreate)
        else {
            return .refused("NOPERM there is no such table, and this user may not create another")
        }
        shared.value.recordSelectionByName()
        return .table(table)
    }

    /// Whether a tracking client may have read from a table. Until a client selects a table by
    /// name, writes to tables that only HTTP uses do not invalidate the caches of Redis clients.
    static func mayBeCached(
        _ table: TableNumber, in store: inout Store, _ shared: borrowing SharedRedisState
    ) -> Bool {
        if shared.hasSelectedByName {
            return table >= ReservedTable.count && store.space(of: table) == .shared
        }
        return store.space(of: table) == .shared
            && store.selectArgument(of: table).flatMap { Int($0) } != nil
    }
}
