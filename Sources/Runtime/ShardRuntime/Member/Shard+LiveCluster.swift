public import Cluster
import Replication
import Wire

/// What present keys and messages that are not stored need of the cluster.
extension Shard {
    /// Why the node is not ready to serve; nil: it is.
    public var notReadyReason: NotReadyReason? {
        @inline(never) mutating get { peers.exchange.notReadyReason }
    }

    /// Cheaper than `notReadyReason`, and up to a turn late.
    public var seemsNotReady: Bool { peers.isNotReady }

    /// A node that is not ready to serve might not get a message to all others.
    package var publishRefusal: Outcome? {
        mutating get { notReadyReason.map { .error(.serviceUnavailable, $0.message) } }
    }
}
