import Cluster
public import Keyspace
package import Replication
import Safety
import Storage
import Synchronization

/// A client reads its own writes, also when another replica answers. The first node remembers the
/// writes of each group and names them to the replica, which waits until it has them.
extension Shard {
    /// The error for a request whose token this node has waited for in vain.
    package static var unconfirmedToken: StaticString {
        "This node cannot confirm that it has the write that X-Needletail-Token names"
    }

    /// The stamp of this node's newest write, or of its newest proposal to the strong log.
    package func newestWriteStamp(isStrong: Bool = false) -> Stamp {
        Stamp(
            rawValue: isStrong
                ? peers.exchange.committedStamp.load(ordering: .acquiring) & ~0xFF
                : peers.exchange.newestStamp.value.load(ordering: .relaxed))
    }

    /// Remembers the token of a write that a replica has acknowledged.
    public mutating func recordLastWrite(_ stamp: Stamp, inGroup group: Int) {
        peers.forwarding.replicaDidWrite(stamp, inGroup: group)
    }

    /// A dead node's writes are left out. Nobody can confirm them, and its groups must stay readable.
    public func lastWriteStamps(inGroup group: Int) -> [Stamp] {
        guard let writes = peers.forwarding.lastWrites[group], let mapView = store.mapView else {
            return []
        }
        return writes.values.filter {
            $0.isTokenOfStrongLog || $0.origin == mapView.me || mapView.living.contains($0.origin)
        }
    }

    /// Called before the shard takes a new map: its clients' writes here must be seen elsewhere.
    mutating func recordOwnWrites(beforeApplying mapView: MapView?) {
        guard let mapView,
            mapView.served != store.mapView?.served
                || mapView.map.exceptions != store.mapView?.map.exceptions
        else { return }
        let stamps = [newestWriteStamp(), newestWriteStamp(isStrong: true)]
        for group in 0..<Slot.groups where !mapView.served.has(group) {
            for stamp in stamps { recordLastWrite(stamp, inGroup: group) }
        }
    }

    func hasWrites(upTo stamp: Stamp) -> Bool {
        stamp.origin == store.pendingChanges.origin
            || stamp.isTokenOfStrongLog && stamp <= newestWriteStamp(isStrong: true)
            || peers.forwarding.hasReceivedWrites(upTo: stamp)
    }

    mutating func markWritesReceived(upTo stamps: [Stamp]) {
        for stamp in stamps where !hasWrites(upTo: stamp) {
            peers.forwarding.didReceiveWrites(upTo: stamp)
        }
    }

    /// Whether a key has just come to this node, which may still lack its clients' writes.
    public mutating func mustWaitForOwnWrites(_ name: KeyName) -> Bool {
        let writes = lastWriteStamps(inGroup: name.group)
        guard isTableSpread(named: name.table), !writes.allSatisfy({ hasWrites(upTo: $0) }) else {
            return false
        }
        afterReceivingWrites(writes) { _, _ in }
        return true
    }

    /// Calls `step` once this node has the writes that other nodes have named, perhaps at once. Some
    /// may be parked behind a lock. Work on such a key waits for them by itself, but a scan does not.
    public mutating func afterReceivingWrites(
        _ stamps: [Stamp], _ step: @escaping (inout Shard, _ hasAll: Bool) -> Void
    ) {
        guard let stamp = stamps.first(where: { !hasWrites(upTo: $0) }) else {
            return step(&self, true)
        }
        queryPeers(.receivedWrites(upTo: stamp)) { shard, result in
            guard result != nil else { return step(&shard, false) }
            shard.markWritesReceived(upTo: [stamp])
            shard.afterReceivingWrites(stamps, step)
        }
    }

    /// The same for a client's `X-Needletail-Token`. It may be forged, so it confirms nothing.
    public mutating func afterReceivingWrite(
        token: Stamp?, _ step: @escaping (inout Shard, _ hasIt: Bool) -> Void
    ) {
        // The token of a batch names no write, so only the other nodes can answer it.
        guard let token, token.rawValue == 0 || !hasWrites(upTo: token) else {
            return step(&self, true)
        }
        queryPeers(peerQuerySubject(ofToken: token)) { step(&$0, $1 != nil) }
    }

    /// No stamp covers the writes of several replicas, so the token of a batch is 0.
    package func peerQuerySubject(ofToken token: Stamp) -> PeerQuery.Subject {
        token.rawValue == 0 && store.mapView != nil ? .allWrites : .writes(upTo: token)
    }
}

extension Stamp {
    /// A token names the member that has made a write, or no member if it names the strong log.
    fileprivate var isTokenOfStrongLog: Bool { origin == 0 }
}
