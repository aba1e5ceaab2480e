public import Cluster
import Replication
import Wire

/// What present keys and messages that are not stored need of the cluster.
extension Shard {
    /// Why the node is not fit to serve; nil: it is.
    public var unfitness: NotReadyReason? {
        @inline(never) mutating get { peers.exchange.notReadyReason }
    }

    /// Cheaper than `unfitness`, and up to a turn late.
    public var seemsUnfit: Bool { peers.isUnfit }

    /// A node that is not fit to serve might not get a message to all others.
    package var publishRefusal: Outcome? {
        mutating get { unfitness.map { .error(.serviceUnavailable, $0.message) } }
    }
}
