import Machine
import Safety
import Synchronization

/// Records each published event: its key and whether the server accepted it.
///
/// Publishing threads write the log under a lock that is rarely contended. Listeners keep their own
/// records of received events. The main thread joins both after all threads have ended.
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
        var lastTaken: UInt32
        /// Writes without a reply. A lost write stays counted, because it may still take effect.
        var underWay: UInt32
        var settled: UInt32
    }

    struct State: ~Copyable {
        var events = PagedArray<Event>.zeroes(eventsMax)
        var keys: PagedArray<Key>
        var published = 0

        var count: Int { min(published, eventsMax) }
    }

    let run: UInt32
    /// Immortal, because listeners would otherwise contend for a reference count at each event.
    private let state: Immortal<Guarded<State>>
    /// For each event: when the next event of the same key was sent. From then on, a listener
    /// without that next event is behind. Listeners read this while publishers write.
    private let nextNs = Immortal(PagedArray<Atomic<UInt64>>.zeroes(eventsMax))

    init(run: UInt32, keys: Int) {
        self.run = run
        state = Immortal(Guarded(State(keys: .zeroes(keys))))
    }

    var count: Int { state.value.withLock { $0.count } }

    /// Visits the accepted events that were sent in a period. `visit` must not use the log.
    func forEachAcknowledged(
        fromNs: UInt64, untilNs: UInt64, _ visit: (_ number: Int, Event) -> Void
    ) {
        state.value.withLock { state in
            for number in 0..<state.count {
                let event = state.events[number]
                if event.isAcknowledged, event.sentNs >= fromNs, event.sentNs < untilNs {
                    visit(number, event)
                }
            }
        }
    }

    func next(key: UInt32, sentNs: UInt64) -> Stamp {
        state.value.withLock { state in
            let number = state.published
            state.published += 1
            var entry = state.keys[Int(key)]
            if entry.underWay == 0 { entry.settled = entry.last }
            if entry.last > 0 {
                nextNs.value[Int(entry.lastEvent)].store(sentNs, ordering: .relaxed)
            }
            entry.underWay += 1
            entry.last += 1
            if number < Self.eventsMax {
                entry.lastEvent = UInt32(number)
                state.events[number] = Event(
                    key: key, sequence: entry.last, isAcknowledged: false, sentNs: sentNs)
            }
            state.keys[Int(key)] = entry
            return Stamp(
                run: run, event: UInt32(number), key: key, sequence: entry.last,
                settled: entry.settled, sentNs: sentNs)
        }
    }

    func answered(_ number: UInt32, isSuccess: Bool) {
        guard number < Self.eventsMax else { return }
        state.value.withLock { state in
            state.events[Int(number)].isAcknowledged = isSuccess
            let event = state.events[Int(number)]
            let key = Int(event.key)
            state.keys[key].underWay -= 1
            if isSuccess {
                state.keys[key].lastTaken = max(state.keys[key].lastTaken, event.sequence)
            }
        }
    }

    /// The time since which a listener is behind if `event` is the newest it has received; nil if
    /// there is no later event.
    func behindSinceNs(event: UInt32) -> UInt64? {
        guard event < Self.eventsMax else { return nil }
        let sentNs = nextNs.value[Int(event)].load(ordering: .relaxed)
        return sentNs > 0 ? sentNs : nil
    }

    /// After the run: does a listener whose highest event is `highest` have the key's final value?
    /// Concurrent writes have no order, so any of the last ones may have won.
    func isFinal(_ highest: UInt32, ofKey key: UInt32) -> Bool {
        let key = state.value.withLock { $0.keys[Int(key)] }
        return highest >= key.lastTaken || highest > key.settled
    }
}
