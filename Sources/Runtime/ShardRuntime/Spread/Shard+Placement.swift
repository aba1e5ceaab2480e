import Cluster
import Storage

extension Shard {
    /// Takes a new map, or the same map after a member has died or returned.
    mutating func applyClusterMap(_ mapView: MapView?) {
        recordOwnWrites(beforeApplying: mapView)
        let former = store.mapView
        store.mapView = mapView
        streamServer.mapDidChange(from: former, on: &self)
        recheckGroupLeaseWaiters()
        reassignHookSender()
        notifyObservers(of: .mapChanged)
        commandServer?.mapDidChange(from: former, on: &self)
    }
}
