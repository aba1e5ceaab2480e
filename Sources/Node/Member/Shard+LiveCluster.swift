import Machine
import Cluster
import Replication
import Storage
import Synchronization

/// What held keys and messages that are not stored need of the cluster.
extension Shard {
    /// The most memory of messages that wait for the shards.
    private static var queuedMessageBytesMax: Int { 32 << 20 }

    /// A node without a majority ends no hold: the holders may well be on the other side. Of two
    /// nodes, each decides by itself.
    var holdOutlook: HoldOutlook {
        mutating get {
            let origin = store.outbox.origin
            guard store.isInCluster else {
                return HoldOutlook(origin: origin, living: [origin], mayEnd: true)
            }
            guard let view = peers.exchange.view.withLock({ $0 }) else {
                return HoldOutlook(origin: origin, living: [origin], mayEnd: false)
            }
            let living = Set(view.nodes.filter(\.isAlive).map(\.origin) + [origin])
            let hasMajority = 2 * living.count > view.nodes.count || view.nodes.count == 2
            return HoldOutlook(
                origin: origin, living: living, mayEnd: hasMajority && view.isCaughtUp)
        }
    }

    /// Sends a message to the other shards and nodes. False: too many wait already.
    mutating func spread(_ message: TopicMessage) -> Bool {
        let exchange = peers.exchange
        guard exchange.mergingBytes.load(ordering: .relaxed) < Self.queuedMessageBytesMax else {
            return false
        }
        exchange.deliver(message, except: number)
        if store.isInCluster { exchange.send(.message(message)) }
        return true
    }
}
