import Keyspace
import Pusher
import Safety
import ShardRuntime
import Storage

/// The table `pusher`, which the node reads and writes for Pusher's clients and backends.
enum PusherTable {
    /// Nil while the node loads, or if it can have no more tables.
    static func tableNumber(on shard: inout Shard) -> TableNumber? {
        if shard.isLoading { return nil }
        let name = ChannelKey.table
        return shard.store.table(name.bytes, adding: true)
    }

    /// Executes work on a key, wherever it lives. Without a table, the result is 503.
    static func submit(
        _ kind: TableWork.Kind, _ key: ChannelKey, value: [UInt8] = [], ttlMs: Int64 = 0,
        as caller: Caller = .nodeComponent(.pusher), on shard: inout Shard,
        then: @escaping (inout Shard, WorkResult) -> Void
    ) {
        guard tableNumber(on: &shard) != nil else { return then(&shard, .tooBusy) }
        var operation = KeyOperation(
            kind, as: caller, table: ChannelKey.table, key: key.bytes, value: value)
        operation.ttlMs = ttlMs
        shard.submit(operation, from: nil, then: then)
    }
}
