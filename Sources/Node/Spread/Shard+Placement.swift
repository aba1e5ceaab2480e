import Cluster
import Storage

extension Shard {
    /// Takes a new map, or the same map after a member has died or returned.
    mutating func adopt(_ share: Share?) {
        noteOwnWrites(before: share)
        let former = store.share
        store.share = share
        adoptSources(after: former)
        reviewGroupWaiters()
        placeHooks()
        placeFiles()
        placeBackups()
        adoptForRedis(replacing: former)
    }
}
