public import Cluster
import Replication
import Synchronization
import Wire

/// What present keys and messages that are not stored need of the cluster.
extension Shard {
    /// Why the node is not ready to serve; nil: it is.
    public var notReadyReason: NotReadyReason? {
        @inline(never) mutating get { peers.exchange.notReadyReason }
    }

    /// Cheaper than `notReadyReason`, and up to a turn late.
    public var seemsNotReady: Bool { peers.status.isNotReady }

    /// The node is draining or not ready, so it sends new streams elsewhere.
    public var refusesNewStreams: Bool {
        mutating get {
            nodeState.stage.load(ordering: .relaxed) != .serving
                || (seemsNotReady && notReadyReason != nil)
        }
    }

    /// A node that is not ready to serve might not get a message to all others.
    package var publishRefusal: Outcome? {
        mutating get { notReadyReason.map { .error(.serviceUnavailable, $0.message) } }
    }
}
