import HTTPAPI
import HTTPServer
import Keyspace
import Live
import ShardRuntime
import Storage
import Wire

extension Store {
    fileprivate mutating func tableListJSON(sizes: TableSizes, subscribers: [TableNumber: Int])
        -> JSONText
    {
        updateTables()
        var rows: [(name: String, text: JSONText)] = []
        for table in ReservedTable.count..<TableNumber(tables.count) {
            let info = tables[table]
            guard info.space == .shared else { continue }
            let size = unsafe sizes.tables[Array(tableName(table))]
            let keys = size?.keys ?? 0
            guard keys > 0 || info.isConfigured else { continue }
            let name = unsafe String(decoding: tableName(table), as: UTF8.self)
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
    static func serve(_ connection: Connection, _ format: ReplyFormat, on shard: inout Shard) {
        if shard.isLoading { return connection.replyLoading(format, on: &shard) }
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        shard.runOnAllShards(SingleStep { StreamTopics.countSubscribersByTable(on: &$0) }) {
            shard, parts in
            let subscribers = parts.reduce([:]) { $1.merging($0, uniquingKeysWith: +) }
            shard.measureTables { shard, result in
                switch result {
                case .success(let sizes):
                    // Other nodes may have tables that are new to this one.
                    for name in sizes.tables.keys {
                        _ = shard.tableNumber(named: name, in: .shared, adding: true)
                    }
                    let body = shard.store.tableListJSON(sizes: sizes, subscribers: subscribers)
                        .bytes
                    shard.sendReply(
                        status: .ok, extras: .uncached, body: .json(body), ticket: ticket)
                case .failure(let failure):
                    unsafe shard.sendOutcomeNow(
                        .error(.serviceUnavailable, failure.message), to: shard.shardIndex,
                        ticket: ticket)
                }
            }
        }
    }
}
