/// The connections that have yet to learn that events were withheld from them: see `StreamShares`.
///
/// `lagged` costs as much as a short event, and a request for the newest state costs more. So a
/// stream is not woken in each round, but once for all that it has missed in a while.
package struct WithheldStreams {
    /// How long a connection waits for its wake-up.
    package static let pauseMs: UInt64 = 500
    /// Each wake-up is a send, and a turn must have time for others.
    private static let batchCountMax = 32

    private var waiting = Set<UInt32>()
    private var due: [UInt32] = []
    private var hasTimer = false

    package init() {}

    /// True: the caller calls `takeBatch` after `pauseMs`.
    package mutating func addAndCheckIfTimerIsNeeded(_ connection: UInt32) -> Bool {
        waiting.insert(connection)
        defer { hasTimer = true }
        return !hasTimer
    }

    /// The connections to wake now, and when to call again; nil if none are left.
    package mutating func takeBatch() -> (connections: [UInt32], againAfterMs: UInt64?) {
        if due.isEmpty {
            due = Array(waiting)
            waiting = []
        }
        let batch = Array(due.suffix(Self.batchCountMax))
        due.removeLast(batch.count)
        guard due.isEmpty else { return (batch, 1) }
        // This frees the memory that a burst has left.
        due = []
        hasTimer = !waiting.isEmpty
        return (batch, hasTimer ? Self.pauseMs : nil)
    }
}
