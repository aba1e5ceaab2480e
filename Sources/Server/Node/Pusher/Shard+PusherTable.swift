import Keyspace
import Pusher
import Safety
import Storage

/// The table `pusher`, which the node reads and writes for Pusher's clients and backends.
extension Shard {
    /// Nil without the variables.
    var pusherApp: PusherApp? {
        mutating get { nodeState.pusherApp }
    }

    /// Nil while the node loads, or if it can have no more tables.
    mutating func pusherTable() -> TableNumber? {
        if isLoading { return nil }
        let name = ChannelKey.table
        return store.table(name.bytes, adding: true)
    }

    /// Carries out work on a key, wherever it lives. `then` gets nil if there is no room for it.
    mutating func submitToPusher(
        _ kind: TableWork.Kind, _ key: ChannelKey, value: [UInt8] = [], ttlMs: Int64 = 0,
        as caller: Caller = .node(.pusher), then: @escaping (inout Shard, WorkAnswer?) -> Void
    ) {
        guard let table = pusherTable() else { return then(&self, nil) }
        unsafe withWork(kind, as: caller, in: table, key: key.bytes, value: value.bytes) {
            shard, work in
            work.ttlMs = ttlMs
            _ = unsafe shard.submit(work, then: then)
        }
    }
}
