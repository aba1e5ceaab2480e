import Synchronization

/// The counters of one sending thread.
struct SenderStats: LoadStats {
    /// Latency from the scheduled send time to the reply, for requests scheduled in the measured
    /// period.
    var reads = Histogram()
    var writes = Histogram()
    /// The delay that the generator added: from when a request was due and a connection was free,
    /// until the send.
    var lateness = Histogram()
    /// From when a request was due, until a connection was free.
    var connectionWait = Histogram()
    /// Of an open loop: from a request's real send until its reply.
    var fromSend = Histogram()
    /// The packets that TCP has sent again, on the connections that were open at the end.
    var retransmissions: UInt64 = 0
    /// The sum of the long gaps between replies.
    var pausedNs: UInt64 = 0

    /// Replies received in the measured period, and requests scheduled for it.
    var replied: UInt64 = 0
    var intended: UInt64 = 0
    /// Replies by the first digit of their status; RESP counts as 2, its errors as 5.
    var statuses = InlineArray<6, UInt64>(repeating: 0)
    /// These include the warm-up. A read of a missing key is no refusal.
    var refusedWrites = Refusals()
    var refusedReads = Refusals()
    /// The number of RESP nil replies, for missing keys.
    var absent: UInt64 = 0
    var bytesIn: UInt64 = 0

    /// Requests without a reply: they timed out, their connection ended, or the run ended.
    var timedOut: UInt64 = 0
    var lost: UInt64 = 0
    var unfinished: UInt64 = 0
    /// Connections ended by the server, and those that could not be made.
    var disconnects: UInt64 = 0
    var connectFailures: UInt64 = 0
    var violations: UInt64 = 0
    /// Connections whose last reply said `Connection: close`.
    var closedAfterReply: UInt64 = 0

    /// The start, the end and the CPU time of the measured period.
    var startNs: UInt64 = 0
    var endNs: UInt64 = 0
    var processor = ProcessorTime()

    /// Why the thread could not start, or why it stopped the run.
    var failure: String? = nil

    mutating func merge(_ other: SenderStats) {
        reads.merge(other.reads)
        writes.merge(other.writes)
        lateness.merge(other.lateness)
        connectionWait.merge(other.connectionWait)
        fromSend.merge(other.fromSend)
        retransmissions += other.retransmissions
        pausedNs += other.pausedNs
        replied += other.replied
        intended += other.intended
        for digit in 0..<6 { statuses[digit] += other.statuses[digit] }
        refusedWrites.merge(other.refusedWrites)
        refusedReads.merge(other.refusedReads)
        absent += other.absent
        bytesIn += other.bytesIn
        timedOut += other.timedOut
        lost += other.lost
        unfinished += other.unfinished
        disconnects += other.disconnects
        connectFailures += other.connectFailures
        violations += other.violations
        closedAfterReply += other.closedAfterReply
        startNs = startNs == 0 ? other.startNs : min(startNs, other.startNs)
        endNs = max(endNs, other.endNs)
    }
}

/// State shared between the main thread and the load threads. Times are on the monotonic clock.
final class RunControl: Sendable {
    /// Threads that have their connections, or have failed to make them.
    let ready = Atomic<Int>(0)
    /// The start time: 0 until all threads are ready, `.max` if the run is cancelled.
    let startNs = Atomic<UInt64>(0)
    /// How many sending threads have finished. After the last, subscribers may stop once they have
    /// received everything.
    let sendersDone = Atomic<Int>(0)
    /// The run must end now and report its results so far.
    let interrupted = Atomic<Bool>(false)
    /// When the restarted server was ready, and all subscribers may return; 0 before.
    let stormNs = Atomic<UInt64>(0)
    /// The events of a busy topic that each thread's slowest subscriber has reached, added up.
    let reached = Atomic<Int>(0)
}
