import Buffers
import ShardRuntime

/// How much unsent output a stream may have.
extension Subscribers {
    /// A stream that holds no more than this counts as empty: a heartbeat is shorter, and any
    /// event is longer.
    private static var emptyBytesMax: Int { 32 }
    /// With the usual buffer this gives 4 MiB, which is more than a shard accepts in one turn.
    private static var burstBuffers: Int { 16 }
    /// With the usual buffer, a stream may fall 1 MiB behind on messages.
    private static var messageBuffers: Int { 4 }
    /// While memory is short, a stream may buffer this part of what is free.
    private static var reservePart: Int { 256 }

    /// Whether a stream may buffer `count` more bytes. An empty stream may buffer an event of any
    /// length, unless client memory is used up. A stream whose token has expired may buffer none:
    /// the timer of a stream that is behind watches its sends, not its token.
    @inline(always)
    func canBuffer(
        _ count: Int, for stream: SubscriberID, via transport: borrowing Transport, in turn: Turn
    ) -> Bool {
        if self[stream].hasTokenExpired(atMs: turn.wallMs) { return false }
        let heldBytes = Int(self[stream].output.heldBytes)
        if heldBytes <= Self.emptyBytesMax {
            return count <= StreamOutput.copiedDataMax || output.memory.hasCapacity(for: 0)
        }
        guard heldBytes + count <= bufferBytes else { return false }
        if !output.isMemoryShort, output.pieces.count < output.pieces.countMax / 2 { return true }
        let connection = transport.connection(self[stream].connection)
        return mayUseReserve(heldBytes + count, for: connection, nowMs: turn.nowMs)
    }

    /// The last quarter of client memory is not for backlogs, but for the streams that keep up.
    @inline(never)
    private func mayUseReserve(_ bytes: Int, for connection: Connection, nowMs: UInt64) -> Bool {
        !connection.hasStoppedReading(atMs: nowMs) && bytes <= 2 * Pieces.batchBytesMax
            && output.memory.hasCapacity(for: Self.reservePart * bytes)
            && output.pieces.count < output.pieces.countMax / 4 * 3
    }

    /// Whether messages may go beyond a stream's buffer: unlike records, they can't be asked for
    /// later. `advancedBytes` of them come ahead of their turn on the link.
    @inline(never)
    func canBufferMessages(
        _ count: Int, for stream: SubscriberID, advancedBytes: Int, isDraining: Bool,
        via transport: borrowing Transport, in turn: Turn
    ) -> Bool {
        if self[stream].hasTokenExpired(atMs: turn.wallMs) { return false }
        // To keep their order, a stream gets the waiting messages of all its topics at once, and at
        // a drain all that are left. One batch of Pusher's can be 2 MB. No client reads that fast.
        let isBurst = self[stream].subscriptionCount > 1 || self[stream].isTranslated || isDraining
        let buffers = isBurst ? Self.burstBuffers : Self.messageBuffers
        let bytesMax = min(buffers * bufferBytes + advancedBytes, 1 << 30)
        guard Int(self[stream].output.heldBytes) + count <= bytesMax,
            output.pieces.count < output.pieces.countMax / 4
        else { return false }
        if output.memory.hasCapacity(for: output.memory.bytesMax / 2) { return true }
        let connection = transport.connection(self[stream].connection)
        return !connection.hasStoppedReading(atMs: turn.nowMs)
            && output.memory.admitsBacklog(count, for: transport.tenant(of: connection))
    }
}

extension Connection {
    /// A client whose send has waited for so long has stopped reading.
    private static var stoppedMs: UInt64 { 1000 }

    fileprivate func hasStoppedReading(atMs nowMs: UInt64) -> Bool {
        flags.contains(.sendInFlight)
            && deadlineMs < nowMs + ShardSettings.sendStallMs - Self.stoppedMs
    }
}
