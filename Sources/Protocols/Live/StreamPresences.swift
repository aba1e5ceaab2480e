package import Buffers
package import ShardRuntime
public import Storage

/// A stream's presence at a key.
public struct StreamPresence {
    /// The key that is held.
    public let name: RecordName
    let terms: PresenceMarker.Terms
    /// Until the key's shard has counted the client: the number by which its reply finds this
    /// presence.
    fileprivate var request: UInt32?
    fileprivate var held: HeldBytes?

    /// A presence whose rules the caller has checked.
    public init(at name: RecordName, terms: PresenceMarker.Terms) {
        self.name = name
        self.terms = terms
    }

    /// What it counts in client memory.
    var memoryBytes: Int { 192 + name.key.count + terms.value.count }

    /// Whether the key's shard has counted the client.
    var isConfirmed: Bool { request == nil }
}

/// The keys that each stream of a shard holds, or has asked to hold.
package struct StreamPresences {
    private var byStream = SplitMap<[StreamPresence]>()
    private var lastRequest: UInt32 = 0

    package init() {}

    package subscript(stream: SubscriberID) -> [StreamPresence] { byStream[stream] ?? [] }

    /// Returns the number with which the key's shard replies.
    package mutating func request(
        _ wanted: StreamPresence, for stream: SubscriberID, heldBy held: HeldBytes?
    ) -> UInt32 {
        lastRequest &+= 1
        var presence = wanted
        (presence.request, presence.held) = (lastRequest, held)
        byStream[stream] = self[stream] + [presence]
        return lastRequest
    }

    /// Takes the reply of the key's shard. It is not wanted if the stream has ended meanwhile, or has
    /// released the key. `isSurplus`: that shard now counts the stream once too often.
    package mutating func confirm(_ request: UInt32, of stream: SubscriberID, isPresent: Bool)
        -> (isWanted: Bool, isSurplus: Bool)
    {
        guard var presence = self[stream].first(where: { $0.request == request }) else {
            return (false, isPresent)
        }
        // A second presence of the same key replaces the first.
        let removed = remove(from: stream) {
            $0.request == request || (isPresent && $0.isConfirmed && $0.name == presence.name)
        }
        presence.request = nil
        if isPresent { byStream[stream] = self[stream] + [presence] }
        return (true, removed.count > 1)
    }

    package mutating func remove(from stream: SubscriberID, where ends: (StreamPresence) -> Bool)
        -> [StreamPresence]
    {
        let all = self[stream]
        let kept = all.filter { !ends($0) }
        byStream[stream] = kept.isEmpty ? nil : kept
        return all.filter(ends)
    }
}
