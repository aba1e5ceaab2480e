import Cluster
import Storage

extension Shard {
    /// Takes a new map, or the same map after a member has died or returned.
    mutating func applyClusterMap(_ mapView: MapView?) {
        recordOwnWrites(beforeApplying: mapView)
        let former = store.adoptMap(mapView)
        streamServer.handle(.mapChanged(from: former), on: &self)
        recheckGroupLeaseWaiters()
        reassignHookSender()
        notifyObservers(of: .mapChanged)
        commandServer?.handle(.mapChanged(from: former), on: &self)
    }
}
