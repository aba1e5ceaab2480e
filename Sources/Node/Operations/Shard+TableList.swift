import HTTPAPI
import Keyspace
import Machine
import Storage
import Wire

/// One shard's part of a table.
private struct TableShare {
    var keys = 0
    var bytes = 0
    var listeners = 0

    static func + (one: Self, other: Self) -> Self {
        Self(
            keys: one.keys + other.keys, bytes: one.bytes + other.bytes,
            listeners: one.listeners + other.listeners)
    }
}

/// Measures one shard's tables of the shared space, one in each step.
private struct TableCensus: ShardJob {
    var next = ReservedTable.count
    var shares: [TableNumber: TableShare] = [:]

    mutating func step(on shard: inout Shard) -> JobStep<[TableNumber: TableShare]> {
        // After a start, a shard may have records of a table that it has not looked up yet.
        if next == ReservedTable.count { shard.store.updateTables() }
        while next < shard.store.tables.count {
            let table = next
            next += 1
            guard shard.store.tables[table].space == .shared,
                shard.store.keyspace.count(of: table) > 0
            else { continue }
            let (keys, bytes) = shard.store.size(of: table)
            shares[table] = TableShare(keys: keys, bytes: bytes)
            return .more
        }
        for (table, count) in shard.listenersByTable() {
            shares[table, default: TableShare()].listeners = count
        }
        return .done(shares)
    }
}

/// `GET /admin/tables`: the tables of the shared space that have records or settings.
extension Shard {
    @inline(never)
    mutating func routeTables(_ line: Line, _ shape: ReplyShape) {
        if isLoading { return replyLoading(line, shape) }
        let ticket = awaitAnswer(line, shape)
        runOnAllShards(TableCensus()) { shard, answers in
            let shares = answers.reduce(into: [TableNumber: TableShare]()) {
                $0.merge($1, uniquingKeysWith: +)
            }
            let body = Array(shard.store.tableList(shares).utf8)
            shard.sendAnswer(
                .ok, AnswerExtras(noStore: true), body, to: shard.number, ticket: ticket)
        }
    }

    /// How many of this shard's streams and WebSockets subscribe to anything in each table.
    fileprivate mutating func listenersByTable() -> [TableNumber: Int] {
        var counts: [TableNumber: (listeners: Int, last: UInt32?)] = [:]
        for index in transport.lineNumbers where transport.line(index).state == .open {
            guard case .events(let stream) = transport.line(index).stream else { continue }
            live.subscribers.forEachTopic(of: stream) { topic in
                let (listeners, last) = counts[topic.table] ?? (0, nil)
                if last != index { counts[topic.table] = (listeners + 1, index) }
            }
        }
        return counts.mapValues(\.listeners)
    }
}

extension Store {
    fileprivate mutating func updateTables() { registry.update(&tables) }

    /// The names of tables need no escapes.
    fileprivate mutating func tableList(_ shares: [TableNumber: TableShare]) -> String {
        updateTables()
        var rows: [(name: String, text: String)] = []
        for table in ReservedTable.count..<TableNumber(tables.count) {
            let info = tables[table]
            guard info.space == .shared else { continue }
            let share = shares[table] ?? TableShare()
            guard share.keys > 0 || info.isConfigured else { continue }
            let name = unsafe String(decoding: tableName(table), as: UTF8.self)
            let text = """
                {"name":"\(name)","keys":\(share.keys),"bytes":\(share.bytes),\
                "listeners":\(share.listeners),"read":"\(info.rules.read.word)",\
                "write":"\(info.rules.write.word)",\
                "consistency":"\(TableSettingsBody.word(consistency(of: table)))"}
                """
            rows.append((name, text))
        }
        rows.sort { $0.name < $1.name }
        return "{\"tables\":[\(rows.map(\.text).joined(separator: ","))]}"
    }
}
