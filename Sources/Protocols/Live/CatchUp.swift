package import Buffers
package import Cluster
import Keyspace

/// Whether a subscription is live, and what it requests.
package struct SubscriptionState {
    /// The data that the subscription requests from the topic's shards.
    package enum Missing: UInt8 {
        /// The present records, marked as initial.
        case records
        /// No initial record, only changes from now on.
        case fromNow
        /// The changes since a position.
        case replay
        /// The newest state of keys whose events were left out.
        case stale
    }

    static let live = SubscriptionState(rawValue: 0)

    let rawValue: UInt32

    init(rawValue: UInt32) { self.rawValue = rawValue }

    /// Not live yet, and nothing was requested.
    init(waitingFor missing: Missing) { rawValue = 1 | UInt32(missing.rawValue) << 4 }

    var isLive: Bool { rawValue & 3 == 0 }
    var isWaiting: Bool { rawValue & 3 == 1 }
    var isRequested: Bool { rawValue & 3 == 2 }
    /// The client may read the key. Its record is requested once this is known for all keys of the
    /// stream.
    var isChecked: Bool { rawValue & 3 == 3 }
    var missing: Missing { Missing(rawValue: UInt8(rawValue >> 4 & 3)) ?? .records }
    /// The serial of the pending request. It distinguishes the expected page from earlier ones.
    var serial: UInt32 { rawValue >> 8 }

    func requested(serial: UInt32) -> SubscriptionState {
        SubscriptionState(rawValue: 2 | rawValue & 0x30 | serial << 8)
    }

    var waiting: SubscriptionState { SubscriptionState(rawValue: 1 | rawValue & 0x30) }
    var checked: SubscriptionState { SubscriptionState(rawValue: 3 | rawValue & 0x30) }
}

/// The progress of a subscription that becomes live in several steps: the records of a table or
/// prefix are listed, missed changes are replayed, or the state of stale keys is sent.
package final class CatchUp {
    /// What a subscription that is not live does with an event.
    package enum Interest {
        case wanted
        /// A page will have this change or a newer one.
        case unwanted
        /// The client misses the change, and `lagged` counts it.
        case skipped
    }

    /// What to ask for next.
    package enum Step {
        /// The subscription's own key. That needs no `CatchUp`.
        case key
        case staleKey([UInt8])
        case part(shard: Int, Part)
    }

    /// The progress on one shard.
    package struct Part {
        enum State { case waiting, requested, live }

        fileprivate(set) var state = State.waiting
        /// Records up to this key were listed. Later changes to them are delivered at once.
        package fileprivate(set) var after: [UInt8] = []
        /// In a spread table, `after` holds only for some groups.
        fileprivate(set) var listPosition: ListPosition? = nil
        /// Changes up to this one were replayed.
        package fileprivate(set) var seq: UInt64 = 0
        fileprivate var serial: UInt32 = 0
    }

    /// The memory of a stale key besides its bytes.
    private static let staleKeyBytes = 96
    /// Beyond either limit, or the client's share, the client gets the whole present state instead.
    private static let staleKeysMax = 1024
    private static let staleBytesMax = 64 * 1024 + staleKeysMax * staleKeyBytes

    let missing: SubscriptionState.Missing
    private(set) var parts: [Part]
    /// Keys whose events were left out, each with the number of the request for its state; 0 if it
    /// was not requested yet.
    private var stale: [[UInt8]: UInt32] = [:]
    /// The client memory of the stale keys.
    private let held: HeldBytes?

    /// For a list or a replay. The topic of a key is on its `onlyShard`.
    package init(
        _ missing: SubscriptionState.Missing, shards: Int, onlyShard: Int? = nil,
        replayingAfter starts: [(shard: Int, seq: UInt64)] = []
    ) {
        self.missing = missing
        held = nil
        parts = (0..<shards).map { Part(state: $0 == onlyShard ?? $0 ? .waiting : .live) }
        for start in starts { parts[start.shard].seq = start.seq }
    }

    /// For the stale keys under a prefix.
    package init(staleKeysHeldBy held: HeldBytes) {
        missing = .stale
        self.held = held
        parts = []
    }

    package var isDone: Bool { stale.isEmpty && parts.allSatisfy { $0.state == .live } }

    package var requestsInFlight: UInt8 {
        UInt8(stale.values.count { $0 != 0 } + parts.count { $0.state == .requested })
    }

    /// False: there are too many stale keys, so the stream has to restart.
    package func markStale(_ key: [UInt8]) -> Bool {
        guard stale.updateValue(0, forKey: key) == nil, let held else { return true }
        return held.tryGrow(by: Self.staleKeyBytes + key.count, isNeeded: true)
            && stale.count <= Self.staleKeysMax && held.count <= Self.staleBytesMax
    }

    /// The caller sends this request under `serial`. nil: all that is missing was requested.
    package func nextStep(serial: UInt32) -> Step? {
        if let key = stale.first(where: { $0.value == 0 })?.key {
            stale[key] = serial
            return .staleKey(key)
        }
        guard let shard = parts.firstIndex(where: { $0.state == .waiting }) else { return nil }
        parts[shard].state = .requested
        parts[shard].serial = serial
        return .part(shard: shard, parts[shard])
    }

    package func awaitsPage(serial: UInt32, from shard: Int, isKeyUnderPrefix: Bool) -> Bool {
        if missing == .stale { return isKeyUnderPrefix && stale.contains { $0.value == serial } }
        return parts[shard].state == .requested && parts[shard].serial == serial
    }

    package func didReceivePage(
        from shard: Int, lastKey: [UInt8], seq: UInt64, listPosition: ListPosition?, isLast: Bool
    ) {
        if missing == .stale {
            // A log may take several pages.
            stale[lastKey] = isLast ? nil : 0
            if isLast { held?.shrink(by: Self.staleKeyBytes + lastKey.count) }
            return
        }
        parts[shard].state = isLast ? .live : .waiting
        if !lastKey.isEmpty { parts[shard].after = lastKey }
        if listPosition?.current.isEmpty == true { parts[shard].after = [] }
        parts[shard].listPosition = listPosition
        parts[shard].seq = seq
    }

    /// `group` is that of the key, in a spread table.
    package func interest(
        inEventOf key: [UInt8], from shard: Int, isMessage: Bool, group: () -> Int
    ) -> Interest {
        if missing == .stale {
            guard let serial = stale[key] else { return .wanted }
            return serial == 0 || isMessage ? .skipped : .unwanted
        }
        let part = parts[shard]
        if part.state == .live { return .wanted }
        if let listPosition = part.listPosition {
            return listPosition.hasListed(key, in: group(), after: part.after) ? .wanted : .unwanted
        }
        guard missing == .records, !part.after.isEmpty else { return .unwanted }
        // Keys after this one are not listed yet. The listing will show their newest state, so they
        // need no event.
        return part.after.lexicographicallyPrecedes(key) ? .unwanted : .wanted
    }
}
