public import Cluster
import Keyspace
import Options
public import Replication
import Safety
public import Storage

/// Requests that query other members: those with `X-Needletail-Token`, and subscriber counts.
extension Shard {
    /// Calls `step` with the result. nil: there was none in time, or too many clients wait.
    package mutating func queryPeers(
        _ subject: PeerQuery.Subject, _ step: @escaping (inout Shard, Int?) -> Void
    ) {
        sendQuery(subject) { shard, result, _ in step(&shard, result) }
    }

    private mutating func sendQuery(
        _ subject: PeerQuery.Subject,
        _ step: @escaping (inout Shard, Int?, ClusterQuestions.Rows) -> Void
    ) {
        guard let number = peers.questions.beginQuery(Callback(step), atMs: turn.nowMs) else {
            return step(&self, nil, [:])
        }
        let query = PeerQuery(subject: subject, shard: shardIndex, number: number)
        peers.exchange.sendToThread(.queryPeers(query))
    }

    /// Fails the queries and the waits for receipts that the cluster thread has not ended in time.
    mutating func failOverdueAnswers() {
        let nowMs = turn.nowMs
        for step in peers.questions.takeOverdueQueries(atMs: nowMs) {
            step.invoke(&self, nil, [:])
        }
        for step in peers.questions.takeOverdueReceiptWaits(atMs: nowMs) {
            // Without other members, this node alone would be a majority.
            let others = max(1, clusterNodes.count - 1)
            step.invoke(&self, Receipts(count: 0, others: others))
        }
    }

    /// `step` gets the replies that came in time.
    public mutating func queryPeers(
        forRows subject: PeerQuery.Subject,
        _ step: @escaping (inout Shard, [Origin: ConnectionRows]) -> Void
    ) {
        sendQuery(subject) { shard, _, rows in step(&shard, rows) }
    }

    /// Calls `step` once this node has every write that a living member has acknowledged, strong
    /// ones too. `hasAll` is false if that cannot be confirmed.
    public mutating func afterCatchingUp(_ step: @escaping (inout Shard, _ hasAll: Bool) -> Void) {
        guard store.isInCluster else { return step(&self, true) }
        queryPeers(.allWrites) { shard, result in
            if result == nil || !shard.afterReadBarrier(step) { step(&shard, false) }
        }
    }

    /// The same for one log. With `hasAll`, an offset that this node does not find is gone.
    public mutating func afterCatchingUp(
        onLog name: RecordName, _ step: @escaping (inout Shard, _ hasAll: Bool) -> Void
    ) {
        guard store.isInCluster, !store.logsNeedMajority(in: name.table) else {
            return afterCatchingUp { shard, hasAll in
                let isHeadMissing = shard.peers.missingHeads.contains(name)
                step(&shard, hasAll && !isHeadMissing)
            }
        }
        queryPeers(.allWrites) { shard, result in
            // If eventual appends need a majority, one may have gone on without this node.
            let nodes = shard.clusterNodes
            let isCutOff =
                2 * nodes.count(where: \.isAlive) < nodes.count
                && !shard.nodeState.options.current.minorityWrites
            step(&shard, result != nil && !isCutOff)
        }
    }

    /// Tells another member how many subscribers a key has here. Every shard is asked, and the
    /// key's shard answers.
    mutating func sendSubscriberCount(
        table name: [UInt8], key: [UInt8], id: UInt64, to caller: Origin
    ) {
        let table = store.catalog.number(includingAwaited: name.bytes)
        let count: Int? = unsafe key.withUnsafeBytes { key in
            guard let table else { return shardIndex == 0 ? 0 : nil }
            guard unsafe store.shard(of: key.bytes, in: table) == shardIndex else { return nil }
            let hash = unsafe store.keyspace.hasher.hash(table, key.bytes)
            return unsafe store.events.interest.subscriberCount(
                in: table, hash: hash, key: key.bytes)
        }
        guard let count else { return }
        peers.exchange.sendToThread(
            .sendMessage(.subscribers(id: id, UInt32(clamping: count)), to: caller))
    }
}
