@_spi(Runtime) import FeatureKit
import HTTPAPI
import Keyspace
import Live
import ShardRuntime
import Storage
import Wire

extension Store {
    fileprivate mutating func tableListJSON(sizes: TableSizes, subscribers: [TableNumber: Int])
        -> JSONText
    {
        catalog.refresh()
        var rows: [(name: String, text: JSONText)] = []
        for table in ReservedTable.count..<TableNumber(tables.count) {
            let info = tables[table]
            guard info.space == .shared else { continue }
            let nameBytes = unsafe Array(tableName(table))
            let size = sizes.tables[nameBytes]
            let keys = size?.keys ?? 0
            guard keys > 0 || info.isConfigured else { continue }
            let name = String(decoding: nameBytes, as: UTF8.self)
            let text = JSONText([
                "name": name, "keys": keys, "bytes": size?.bytes ?? 0,
                "listeners": subscribers[table] ?? 0, "read": info.rules.shownRead.keyword,
                "write": info.rules.write.keyword,
                "consistency": TableSettingsBody.keyword(for: consistency(of: table)),
            ])
            rows.append((name, text))
        }
        rows.sort { $0.name < $1.name }
        return JSONText(["tables": rows.map(\.text)])
    }
}

/// `GET /admin/tables`: the tables of the shared space that have records or settings.
enum TableListRoute {
    static func declare(in server: inout Declarations) {
        server.route(
            .get, "/admin/tables", summary: "List the tables", access: .admin, handler: serve)
    }

    private static func serve(_ call: Call, request _: borrowing Request, on shard: inout Shard) {
        shard.runOnAllShards(SingleStep { $0[.subscribers].countByTable(in: $0.transport) }) {
            shard, parts in
            let subscribers = parts.reduce([:]) { $1.merging($0, uniquingKeysWith: +) }
            shard.measureTables { shard, result in
                call.resume(on: &shard) { shard in
                    let sizes = try result.getOrRefuse()
                    // Other nodes may have tables that are new to this one.
                    for name in sizes.tables.keys {
                        _ = shard.tableNumber(named: name, in: .shared, adding: true)
                    }
                    let list = shard.store.tableListJSON(sizes: sizes, subscribers: subscribers)
                    call.replyUncached(json: list.bytes)
                }
            }
        }
    }
}
