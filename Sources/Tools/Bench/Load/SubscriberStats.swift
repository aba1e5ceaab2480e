import Safety

/// The counters of one subscriber thread.
struct SubscriberStats: LoadStats {
    /// Latency from an event's scheduled write until we read it, and until its last byte reached
    /// this machine's TCP stack. The difference is the delay that the generator added.
    var delivery = Histogram()
    var kernelDelivery = Histogram()
    var readDelay = Histogram()
    /// How stale a subscriber's state was when its next event arrived.
    var staleness = Histogram()
    /// The time from the beginning of a storm until a subscriber had its key's state again.
    var stormRecovery = Histogram()

    /// All events of this run that were read, those of the warm-up included.
    var received: UInt64 = 0
    var deliveries: UInt64 = 0
    var duplicates: UInt64 = 0
    var outOfOrder: UInt64 = 0
    var stale: UInt64 = 0
    var missed: UInt64 = 0
    /// Missing events that the stream reported as skipped, and the total that it reported.
    var conflated: UInt64 = 0
    var skippedReported: UInt64 = 0
    /// Subscribers that did not end at the newest state of their key.
    var behindAtEnd: UInt64 = 0
    /// Events without a stamp of this run: initial records, other writers.
    var foreign: UInt64 = 0
    var initial: UInt64 = 0
    var lagged: UInt64 = 0
    var resets: UInt64 = 0
    var byes: UInt64 = 0
    var comments: UInt64 = 0

    var connected: UInt64 = 0
    var openAtEnd: UInt64 = 0
    /// How often a subscriber lost its network.
    var outages: UInt64 = 0
    var refused: UInt64 = 0
    /// Subscribers whose stream the server opened, and closed before the run began.
    var closedAtOnce: UInt64 = 0
    /// The first refusal over HTTP/1.1.
    var refusal: Refusal? = nil
    var connectFailures: UInt64 = 0
    var disconnects: UInt64 = 0
    /// Streams that reconnected, and those that resumed from an id.
    var reconnects: UInt64 = 0
    var resumed: UInt64 = 0
    var violations: UInt64 = 0
    var bytesIn: UInt64 = 0
    /// The same counters for subscribers that pause reading. Their latencies are meaningless.
    var stopped = Stopped()
    struct Stopped {
        var subscribers: UInt64 = 0
        var deliveries: UInt64 = 0
        var duplicates: UInt64 = 0
        var outOfOrder: UInt64 = 0
        var missed: UInt64 = 0
        var conflated: UInt64 = 0
        /// Paused subscribers that were notified of a gap, and those that did not end at the newest
        /// state.
        var notified: UInt64 = 0
        var behindAtEnd: UInt64 = 0
    }
    /// How long it took to connect all subscribers and receive their reply heads.
    var connectNs: UInt64 = 0

    var startNs: UInt64 = 0
    var endNs: UInt64 = 0
    var processor = ProcessorTime()
    var failure: String? = nil

    /// For each event of the run. `merge` leaves them out.
    var events: [Reception] = []

    /// How many subscribers received an event, and how late the last of them was, by our clock and
    /// by the kernel's.
    struct Reception: Zeroable {
        var receivedBy: UInt32 = 0
        var lastNs: UInt32 = 0
        var lastKernelNs: UInt32 = 0

        mutating func merge(_ other: Reception) {
            receivedBy += other.receivedBy
            lastNs = max(lastNs, other.lastNs)
            lastKernelNs = max(lastKernelNs, other.lastKernelNs)
        }
    }

    /// Latencies of events are kept in units of 64 ns, so that 32 bits hold four and a half minutes.
    static let lastUnitNs: UInt64 = 64

    mutating func merge(_ other: SubscriberStats) {
        delivery.merge(other.delivery)
        kernelDelivery.merge(other.kernelDelivery)
        readDelay.merge(other.readDelay)
        staleness.merge(other.staleness)
        stormRecovery.merge(other.stormRecovery)
        openAtEnd += other.openAtEnd
        outages += other.outages
        deliveries += other.deliveries
        duplicates += other.duplicates
        outOfOrder += other.outOfOrder
        stale += other.stale
        missed += other.missed
        conflated += other.conflated
        skippedReported += other.skippedReported
        behindAtEnd += other.behindAtEnd
        foreign += other.foreign
        initial += other.initial
        lagged += other.lagged
        resets += other.resets
        byes += other.byes
        comments += other.comments
        connected += other.connected
        refusal = refusal ?? other.refusal
        closedAtOnce += other.closedAtOnce
        refused += other.refused
        connectFailures += other.connectFailures
        disconnects += other.disconnects
        reconnects += other.reconnects
        resumed += other.resumed
        stopped.subscribers += other.stopped.subscribers
        stopped.deliveries += other.stopped.deliveries
        stopped.duplicates += other.stopped.duplicates
        stopped.outOfOrder += other.stopped.outOfOrder
        stopped.missed += other.stopped.missed
        stopped.conflated += other.stopped.conflated
        stopped.notified += other.stopped.notified
        stopped.behindAtEnd += other.stopped.behindAtEnd
        violations += other.violations
        bytesIn += other.bytesIn
        connectNs = max(connectNs, other.connectNs)
        startNs = other.startNs
        endNs = max(endNs, other.endNs)
    }
}
