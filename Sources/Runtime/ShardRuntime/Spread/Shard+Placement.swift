import Cluster
import Storage

extension Shard {
    /// Takes a new map, or the same map after a member has died or returned.
    mutating func adopt(_ mapView: MapView?) {
        noteOwnWrites(before: mapView)
        let former = store.mapView
        store.mapView = mapView
        streamServer.mapDidChange(from: former, on: &self)
        reviewGroupWaiters()
        placeHooks()
        notifyObservers(of: .mapChanged)
        commandServer?.mapDidChange(from: former, on: &self)
    }
}
