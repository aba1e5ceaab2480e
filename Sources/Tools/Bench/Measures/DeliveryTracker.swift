/// Compares the events that one subscriber of one key received with those it should have received.
///
/// A stream may skip events if it reports that: with `didLag`, which gives their number, or by
/// restarting from the current state, on a first connection or after `didReset`. Any other event
/// that was written and not received counts as missed. That includes the gap of a resuming
/// connection that gets the current state without `didReset`.
struct DeliveryTracker {
    enum Verdict: Equatable {
        case new
        /// Received after a later event. That is allowed, because the two writes were concurrent.
        case overtaken
        case outOfOrder
        case duplicate
        /// The current state of the key, rather than a change.
        case state
    }

    private var window = SequenceWindow()
    /// Distinct events received from the measured period.
    private(set) var receivedCount: UInt32 = 0
    /// Events of the measured period that the stream reported as skipped.
    private(set) var excused: UInt32 = 0
    /// The number of the newest event received, counted from 1; 0 for none.
    private(set) var newestEvent: UInt32 = 0
    /// The next event may be the initial state. Searching every event for that marker would cost
    /// time.
    private(set) var awaitsState = true
    private var maySkip = true

    /// The highest sequence number received, as an event or as the state.
    var highest: UInt32 { window.highest }

    /// Records a new connection. A resumed stream must not skip events.
    mutating func didConnect(isResuming: Bool) {
        awaitsState = true
        maySkip = !isResuming
    }

    /// The server cannot resume from the id, and sends the current state next.
    mutating func didReset() {
        awaitsState = true
        maySkip = true
    }

    /// The server reports that it skipped events.
    mutating func didLag(skipped: UInt32) { excused += skipped }

    mutating func recordEvent(_ stamp: Stamp, isState: Bool, isMeasured: Bool) -> Verdict {
        awaitsState = false
        let highest = window.highest
        if isState, stamp.sequence <= highest {
            // The same state may be repeated. An older state is out of order.
            return stamp.sequence < highest && stamp.sequence <= window.acknowledgedUpTo
                ? .outOfOrder : .state
        }
        let verdict = window.recordEvent(stamp.sequence, acknowledgedUpTo: stamp.acknowledgedUpTo)
        if stamp.sequence > highest { newestEvent = stamp.event &+ 1 }
        if isState {
            // The state covers all events up to and including its own sequence number.
            if maySkip, isMeasured { excused += stamp.sequence - highest }
            maySkip = false
            return .state
        }
        if isMeasured, verdict != .duplicate { receivedCount += 1 }
        switch verdict {
        case .new: return .new
        case .overtaken: return .overtaken
        case .outOfOrder: return .outOfOrder
        case .duplicate: return .duplicate
        }
    }

    /// Counts the expected events that never arrived: `missed` without notice, `conflated` with it.
    func missingEvents(of expected: UInt32) -> (missed: UInt32, conflated: UInt32) {
        let missing = expected > receivedCount ? expected - receivedCount : 0
        let conflated = min(missing, excused)
        return (missing - conflated, conflated)
    }
}
