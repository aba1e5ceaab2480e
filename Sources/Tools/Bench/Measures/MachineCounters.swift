import Machine

/// What has held a node up: its provider's other customers, its CPU quota and its disk.
///
/// A value is either a reading of the counters, or how much they grew in some period.
struct MachineCounters: Sendable {
    /// Where the counters are read.
    struct Source: Sendable {
        /// The listener that serves the node's `/metrics`.
        let peer: Peer
        let host: String
        let headers: [String]
        /// Steal time can only be read on the node's own machine.
        let isOnThisMachine: Bool

        private static let timeoutSeconds = 15

        /// nil if the node shows no metrics, and the machine is another one.
        func read() -> MachineCounters? {
            let reply = try? HTTPExchange.perform(
                "GET", "/metrics", headers: headers, peer: peer, host: host,
                timeoutSeconds: Self.timeoutSeconds)
            let metrics = reply?.status == 200 ? reply?.json : nil
            guard metrics != nil || isOnThisMachine else { return nil }
            // The reply may have been on its way for seconds, so the node's own time counts.
            let timeMs = metrics?["timestamp"]?.number ?? Double(Clock.wallMs())
            var counters = MachineCounters(seconds: timeMs / 1000)
            if isOnThisMachine, let ticks = Host.processorTicks() {
                counters.stolenTicks = ticks.stolen
                counters.allTicks = ticks.all
            }
            counters.hasMetrics = metrics != nil
            counters.quotaCores = metrics?["cpu_quota"]?["cores"]?.number
            counters.pauses = metrics?["cpu_quota"]?["throttled"]?.number ?? 0
            counters.pausedSeconds = metrics?["cpu_quota"]?["throttled_seconds"]?.number ?? 0
            let shards = max(metrics?["shards"]?.elements.count ?? 0, 1)
            counters.syncs = (metrics?["journal"]?["syncs"]?.number ?? 0) / Double(shards)
            return counters
        }
    }

    var seconds = 0.0
    var stolenTicks = 0.0
    var allTicks = 0.0
    /// Without the node's metrics, nothing is known about a quota or syncs.
    var hasMetrics = false
    var quotaCores: Double?
    var pauses = 0.0
    var pausedSeconds = 0.0
    /// For each shard, because each has its own journal.
    var syncs = 0.0

    var stealShare: Double? { allTicks > 0 ? stolenTicks / allTicks : nil }
    /// By default a shard syncs once a second, and no write waits for that.
    var waitsForSyncs: Bool { syncs > 2 * seconds + 1 }
    /// The kernel adds up the pauses of all processors, so their sum can exceed the time.
    var pausedShare: Double { seconds > 0 ? min(pausedSeconds / seconds, 1) : 0 }

    /// A restart of the node resets some counters, which then count as unchanged.
    func since(_ start: MachineCounters) -> MachineCounters {
        let growth = combined(with: start) { max($0 - $1, 0) }
        if hasMetrics, start.hasMetrics { return growth }
        return MachineCounters(
            seconds: growth.seconds, stolenTicks: growth.stolenTicks, allTicks: growth.allTicks)
    }

    /// The growth in two periods together.
    func adding(_ other: MachineCounters) -> MachineCounters { combined(with: other, by: +) }

    private func combined(with other: MachineCounters, by combine: (Double, Double) -> Double)
        -> MachineCounters
    {
        MachineCounters(
            seconds: combine(seconds, other.seconds),
            stolenTicks: combine(stolenTicks, other.stolenTicks),
            allTicks: combine(allTicks, other.allTicks), hasMetrics: hasMetrics || other.hasMetrics,
            quotaCores: quotaCores ?? other.quotaCores, pauses: combine(pauses, other.pauses),
            pausedSeconds: combine(pausedSeconds, other.pausedSeconds),
            syncs: combine(syncs, other.syncs))
    }
}
