import HTTPAPI
import Keyspace
import Storage
import Wire

/// `GET /admin/tables`: the tables of the shared space that have records or settings.
extension Shard {
    @inline(never)
    mutating func routeTables(_ connection: Connection, _ shape: ReplyShape) {
        if isLoading { return replyLoading(connection, shape) }
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        runOnAllShards(SingleStep { $0.listenersByTable() }) { shard, parts in
            let listeners = parts.reduce([:]) { $1.merging($0, uniquingKeysWith: +) }
            shard.takeCensus(.sizes) { shard, result in
                switch result {
                case .success(let sizes):
                    // Other nodes may have tables that are new to this one.
                    for name in sizes.tables.keys {
                        _ = shard.table(name, in: .shared, adding: true)
                    }
                    let body = Array(shard.store.tableList(sizes, listeners).utf8)
                    shard.sendAnswer(.ok, AnswerExtras(noStore: true), .json(body), ticket: ticket)
                case .failure(let failure):
                    unsafe shard.sendAnswer(
                        .error(.serviceUnavailable, failure.message), to: shard.number,
                        ticket: ticket)
                }
            }
        }
    }

    /// How many of this shard's streams and WebSockets subscribe to anything in each table.
    fileprivate mutating func listenersByTable() -> [TableNumber: Int] {
        var counts: [TableNumber: (listeners: Int, last: UInt32?)] = [:]
        for index in transport.connectionNumbers where transport.connection(index).state == .open {
            guard case .events(let stream) = transport.connection(index).stream else { continue }
            subscribers.forEachTopic(of: stream) { topic in
                let (listeners, last) = counts[topic.table] ?? (0, nil)
                if last != index { counts[topic.table] = (listeners + 1, index) }
            }
        }
        return counts.mapValues(\.listeners)
    }
}

extension Store {
    /// The names of tables need no escapes.
    fileprivate mutating func tableList(_ sizes: TableSizes, _ listeners: [TableNumber: Int])
        -> String
    {
        updateTables()
        var rows: [(name: String, text: String)] = []
        for table in ReservedTable.count..<TableNumber(tables.count) {
            let info = tables[table]
            guard info.space == .shared else { continue }
            let share = unsafe sizes.tables[Array(tableName(table))] ?? TableSizes.Size()
            guard share.keys > 0 || info.isConfigured else { continue }
            let name = unsafe String(decoding: tableName(table), as: UTF8.self)
            let text = """
                {"name":"\(name)","keys":\(share.keys),"bytes":\(share.bytes),\
                "listeners":\(listeners[table] ?? 0),"read":"\(info.rules.shownRead.word)",\
                "write":"\(info.rules.write.word)",\
                "consistency":"\(TableSettingsBody.word(consistency(of: table)))"}
                """
            rows.append((name, text))
        }
        rows.sort { $0.name < $1.name }
        return "{\"tables\":[\(rows.map(\.text).joined(separator: ","))]}"
    }
}
