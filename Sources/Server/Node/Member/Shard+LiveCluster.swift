public import Cluster
import Machine
import Replication
import Storage
import Synchronization

/// What present keys and messages that are not stored need of the cluster.
extension Shard {
    /// The most memory of messages that wait for the shards.
    private static var queuedMessageBytesMax: Int { 32 << 20 }

    /// Why the node is not fit to serve; nil: it is.
    public var unfitness: Unfitness? {
        @inline(never) mutating get { peers.exchange.unfitness }
    }

    /// Cheaper than `unfitness`, and up to a turn late.
    public var seemsUnfit: Bool { peers.isUnfit }

    /// A node without a majority ends no presence: the clients may well be on the other side. Of
    /// two nodes, each decides by itself.
    var presenceOutlook: PresenceOutlook {
        mutating get {
            let origin = store.pendingChanges.origin
            guard store.isInCluster else {
                return PresenceOutlook(origin: origin, living: [origin], mayEnd: true)
            }
            guard let view = peers.exchange.view.withLock({ $0 }) else {
                return PresenceOutlook(origin: origin, living: [origin], mayEnd: false)
            }
            let living = Set(view.nodes.filter(\.isAlive).map(\.origin) + [origin])
            let hasMajority = 2 * living.count > view.nodes.count || view.nodes.count == 2
            return PresenceOutlook(
                origin: origin, living: living.union(view.heardByOthers),
                mayEnd: hasMajority && view.isCaughtUp)
        }
    }

    /// False: too many messages wait for the shards already.
    var maySpread: Bool {
        peers.exchange.mergingBytes.load(ordering: .relaxed) < Self.queuedMessageBytesMax
    }

    /// Sends a message to the other shards and nodes.
    mutating func spread(_ message: TopicMessage) {
        peers.exchange.deliver(message, except: number)
        if store.isInCluster { peers.exchange.send(.message(message)) }
    }
}
