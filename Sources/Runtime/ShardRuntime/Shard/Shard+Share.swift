import Machine

/// A connection's share of a turn is bounded by requests, by bytes and by time.
///
/// All connections of a shard wait for the longest share. So the clock is read after each request
/// that may take long. For cheap requests it is read only once in `clockedRequests`: then reading
/// it costs a hundredth of the time that they take.
extension Shard {
    /// The longest time that one connection is served in a turn. A request in progress is still
    /// finished.
    private static var shareNs: UInt64 { 250_000 }
    /// The total time per turn for transactions that have paused.
    private static var resumedNs: UInt64 { 1_000_000 }
    /// The time per turn for one mailbox, and for the requests that waited for a lock.
    private static var loopNs: UInt64 { 5_000_000 }
    /// The clock is read when the number of requests left in a share is a multiple of this.
    package static var clockedRequests: Int32 { 32 }

    package func isTimeShareUsedUp() -> Bool {
        Clock.monotonicNs() &- turn.shareStartNs > Self.shareNs
    }

    /// Whether this turn's time for paused transactions is used up.
    package func isResumeBudgetUsedUp(since startNs: UInt64) -> Bool {
        turn.shareStartNs &- startNs > Self.resumedNs
    }

    /// Ends the connection's share if its time is over.
    @usableFromInline @inline(never)
    package mutating func endShareIfTimeIsUp(_ connection: Connection) {
        turn.isClockDue = false
        guard isTimeShareUsedUp() else { return }
        connection.turnRequests = min(connection.turnRequests, 0)
    }

    /// Counts a request in the connection's share of the turn, and now and then reads the clock.
    public mutating func countRequest(of connection: Connection) {
        connection.turnRequests &-= 1
        if connection.turnRequests & (Self.clockedRequests / 4 - 1) == 0 {
            endShareIfTimeIsUp(connection)
        }
    }

    /// Whether a loop over queued messages must leave the rest for the next turn. Call it after
    /// each message. `count` and `endNs` are the loop's own, and begin at 0.
    @inline(__always)
    mutating func shouldYieldLoop(count: inout Int32, endNs: inout UInt64) -> Bool {
        count &+= 1
        guard turn.isClockDue || count & (Self.clockedRequests - 1) == 0 else { return false }
        turn.isClockDue = false
        let nowNs = Clock.monotonicNs()
        if endNs == 0 { endNs = nowNs + Self.loopNs }
        return nowNs >= endNs
    }

    /// Bytes in the middle of a long argument do not count towards the share. They need no parsing,
    /// and setting them aside for the next turn would take longer than using them now.
    package func exemptFromTurnShare(_ connection: Connection, bytes: Int, missing: Int) {
        if missing > bytes { connection.turnBytes &+= Int32(truncatingIfNeeded: bytes) }
    }
}
