import Machine
import Safety
import Synchronization

/// Records each published event: its key and whether the server accepted it.
///
/// Publishing threads write the log under a lock that is rarely contended. Subscribers keep their
/// own records of received events. The main thread joins both after all threads have ended.
struct EventLog: @unchecked Sendable {
    /// A day at 90 events a second. Later events are published and received, but not tracked.
    static let eventsMax = 8 << 20

    struct Event: Zeroable {
        var key: UInt32
        var sequence: UInt32
        var isAcknowledged: Bool
        var sentNs: UInt64
    }

    struct Key: Zeroable {
        /// The key's last event: its sequence number within the key, and its number within the run.
        var last: UInt32
        var lastEvent: UInt32
        /// The sequence number of the last event that the server accepted.
        var lastAccepted: UInt32
        /// Writes without a reply. A lost write stays counted, because it may still take effect.
        var inFlight: UInt32
        var acknowledgedUpTo: UInt32
    }

    struct State: ~Copyable {
        var events = PagedArray<Event>.zeroes(eventsMax)
        var keys: PagedArray<Key>
        var published = 0

        var count: Int { min(published, eventsMax) }
    }

    let run: UInt32
    /// Immortal, because subscribers would otherwise contend for a reference count at each event.
    private let state: Immortal<Guarded<State>>
    /// For each event: when the next event of the same key was sent. From then on, a subscriber
    /// without that next event is behind. Subscribers read this while publishers write.
    private let nextNs = Immortal(PagedArray<Atomic<UInt64>>.zeroes(eventsMax))

    init(run: UInt32, keys: Int) {
        self.run = run
        state = Immortal(Guarded(State(keys: .zeroes(keys))))
    }

    var count: Int { state.value.withLock { $0.count } }

    /// Visits the accepted events that were sent in a period. `visit` must not use the log.
    func forEachAcknowledged(
        fromNs: UInt64, untilNs: UInt64, _ visit: (_ index: Int, Event) -> Void
    ) {
        state.value.withLock { state in
            for index in 0..<state.count {
                let event = state.events[index]
                if event.isAcknowledged, event.sentNs >= fromNs, event.sentNs < untilNs {
                    visit(index, event)
                }
            }
        }
    }

    func recordPublish(key: UInt32, sentNs: UInt64) -> Stamp {
        state.value.withLock { state in
            let index = state.published
            state.published += 1
            var entry = state.keys[Int(key)]
            if entry.inFlight == 0 { entry.acknowledgedUpTo = entry.last }
            if entry.last > 0 {
                nextNs.value[Int(entry.lastEvent)].store(sentNs, ordering: .relaxed)
            }
            entry.inFlight += 1
            entry.last += 1
            if index < Self.eventsMax {
                entry.lastEvent = UInt32(index)
                state.events[index] = Event(
                    key: key, sequence: entry.last, isAcknowledged: false, sentNs: sentNs)
            }
            state.keys[Int(key)] = entry
            return Stamp(
                run: run, event: UInt32(index), key: key, sequence: entry.last,
                acknowledgedUpTo: entry.acknowledgedUpTo, sentNs: sentNs)
        }
    }

    func recordReply(forEvent index: UInt32, isSuccess: Bool) {
        guard index < Self.eventsMax else { return }
        state.value.withLock { state in
            state.events[Int(index)].isAcknowledged = isSuccess
            let event = state.events[Int(index)]
            let key = Int(event.key)
            state.keys[key].inFlight -= 1
            if isSuccess {
                state.keys[key].lastAccepted = max(state.keys[key].lastAccepted, event.sequence)
            }
        }
    }

    /// The time since which a subscriber is behind if `event` is the newest it has received; nil if
    /// there is no later event.
    func behindSinceNs(event: UInt32) -> UInt64? {
        guard event < Self.eventsMax else { return nil }
        let sentNs = nextNs.value[Int(event)].load(ordering: .relaxed)
        return sentNs > 0 ? sentNs : nil
    }

    /// After the run: does a subscriber whose highest event is `highest` have the key's final
    /// value? Concurrent writes have no order, so any of the last ones may have won.
    func hasFinalValue(highest: UInt32, ofKey key: UInt32) -> Bool {
        let key = state.value.withLock { $0.keys[Int(key)] }
        return highest >= key.lastAccepted || highest > key.acknowledgedUpTo
    }
}
