import Cluster
import Storage

extension Shard {
    /// Takes a new map, or the same map after a member has died or returned.
    mutating func adopt(_ share: Share?) {
        noteOwnWrites(before: share)
        store.share = share
    }
}
