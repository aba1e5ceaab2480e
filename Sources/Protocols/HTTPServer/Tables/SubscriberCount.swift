import HTTPAPI
import Keyspace
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// `GET /{t}/subscribers/{k}`: answered by the key's shard, which knows all subscribers. In a cluster,
/// the other nodes are asked first. That shard then checks the client's rights and adds its own count.
struct SubscriberCount {
    private let name: KeyName
    private let caller: Caller
    private let ticket: UInt64

    @inline(never)
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) {
        var work = unsafe TableWork(kind: .subscribers, key: path.key.unsafeBuffer)
        work.caller = Authorization.signedInCaller(of: request, on: &shard) ?? .nobody
        let table = shard.store.catalog.number(includingAwaited: path.table)
        if let table {
            unsafe KeyRoute.bind(&work, to: table, for: connection, request: request, on: &shard)
        }
        if shard.store.isInCluster {
            let name = KeyName(table: Array(path.table), key: Array(path.key))
            guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
                return
            }
            return SubscriberCount(name: name, caller: work.caller, ticket: ticket).askPeers(
                on: &shard)
        }
        guard table != nil else {
            return unsafe connection.replyOutcome(
                format, Outcome(status: .ok, body: .count(0)), on: &shard)
        }
        let submitted = unsafe shard.submitWork(
            work, ticket: { $0.enqueuePendingReply(connection, format: format, in: $1) })
        unsafe connection.replyUnlessPending(format, submitted, on: &shard)
    }

    private func askPeers(on shard: inout Shard) {
        shard.queryPeers(.subscribers(table: name.table, key: name.key)) { shard, count in
            let submitted = count.map { submit(adding: $0, on: &shard) } ?? .busy
            if case .pending = submitted { return }
            shard.deliverReplyInOrder(ticket) { shard, connection, format in
                unsafe connection.replyUnlessPending(format, submitted, on: &shard)
            }
        }
    }

    private func submit(adding others: Int, on shard: inout Shard) -> Submitted {
        let tableName = name.table
        let table = shard.store.catalog.number(includingAwaited: tableName.bytes)
        if shard.isServedElsewhere(name) {
            forward(in: table, adding: others, on: &shard)
            return .pending
        }
        guard let table else {
            return .done(shard.subscriberCountForMissingTable(others, for: caller))
        }
        return unsafe shard.withWork(.subscribers, as: caller, in: table, key: name.key) {
            shard, work in
            unsafe work.with(subscribersCounted: others) {
                unsafe shard.submitWork($0, mayForward: false, ticket: { _, _ in ticket })
            }
        }
    }

    /// Only a replica knows the record's owner, so it checks whether the client may learn the
    /// count.
    private func forward(in table: TableNumber?, adding others: Int, on shard: inout Shard) {
        let first = shard.shardIndex
        shard.run(onShard: Slot.shard(ofGroup: name.group, shards: shard.shardCount)) { shard in
            let own = table.map { table in
                let hash = shard.store.keyspace.hasher.hash(table, name.key.bytes)
                return shard.store.events.interest.subscriberCount(
                    in: table, hash: hash, key: name.key.bytes)
            }
            shard.run(onShard: first) { shard in
                unsafe name.key.withUnsafeBytes { key in
                    let work = unsafe TableWork(
                        kind: .subscribers, form: .total, caller: caller, key: key)
                    unsafe work.with(subscribersCounted: others + (own ?? 0)) {
                        unsafe shard.forwardWork($0, inUnknownTable: name.table, ticket: ticket)
                    }
                }
            }
        }
    }
}
