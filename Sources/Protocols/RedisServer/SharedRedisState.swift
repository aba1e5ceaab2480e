import Keyspace
import Machine
import Monitoring
import RedisCommands
import Storage
import Synchronization
import Wire

/// The shard, slot and user of a RESP connection.
struct ClientLocation {
    let shard: Int
    let connection: UInt32
    let user: RecordOwner
}

/// What the shards of a node share about Redis' commands.
struct SharedRedisState: ~Copyable {
    /// Fast commands are timed only if the SLOWLOG threshold is below this, because timing costs
    /// two clock reads.
    private static let measuredUsMin = 5000

    private let hookBits = Atomic<UInt32>(0)
    private let monitorCount = Atomic<Int>(0)
    /// CLIENT PAUSE: its end time on the turn clock, and whether reads are paused, too.
    private let pausedUntilMs = Atomic<UInt64>(0)
    private let isPausedForReads = Atomic<Bool>(false)
    private let lowerMemoryMax = Atomic<Int>(0)
    /// The threshold of the slow log, in microseconds; -1: off.
    private let slowUs = Atomic<Int>(10_000)
    /// The threshold for events of LATENCY, in milliseconds; 0: off.
    private let latencyMs = Atomic<Int>(0)
    private let busyThresholdMs = Atomic<Int>(5000)
    /// The authorized connections, by id.
    private let clients = Guarded([UInt64: ClientLocation]())
    private let isAnySelectedByName = Atomic<Bool>(false)
    private let tunables = Guarded(Tunables())
    private let slowLog = Guarded(SlowLog())
    private let latencies = Guarded(Latencies())
    private let blockedCount = Atomic<Int>(0)
    private let countsAtReset = Guarded(RedisInfo.Counts([]))
    let subscribedNames = SubscribedNames()
    let scripts = Scripts()
    let hasScriptTimer = ScriptMachine.timerRefusal == nil

    @inline(__always)
    var hooks: CommandHooks { CommandHooks(rawValue: hookBits.load(ordering: .relaxed)) }

    private func setHooks(_ hooks: CommandHooks, enabled isOn: Bool) {
        if isOn {
            hookBits.bitwiseOr(hooks.rawValue, ordering: .sequentiallyConsistent)
        } else {
            hookBits.bitwiseAnd(~hooks.rawValue, ordering: .sequentiallyConsistent)
        }
    }

    func membershipDidChange(isInCluster: Bool) { setHooks(.cluster, enabled: isInCluster) }

    // MARK: Clients

    /// nil: the client has left, or is not authorized.
    func location(ofClient id: UInt64) -> ClientLocation? { clients.withLock { $0[id] } }

    func register(client id: UInt64, at location: ClientLocation?) {
        clients.withLock { $0[id] = location }
    }

    /// The clients that are paused, or blocked in a command such as BLPOP.
    var blockedClients: Int { blockedCount.load(ordering: .relaxed) }

    func countBlockedClients(_ change: Int) { blockedCount.wrappingAdd(change, ordering: .relaxed) }

    func countMonitors(_ change: Int) {
        let count = monitorCount.add(change, ordering: .sequentiallyConsistent).newValue
        if change > 0 || count == 0 { setHooks(.monitors, enabled: change > 0) }
    }

    /// The lock keeps the hook in step with the count when two shards change them at once.
    func countTrackers(_ change: Int, in count: borrowing Atomic<Int>) {
        clients.withLock { _ in
            let trackers = count.add(change, ordering: .sequentiallyConsistent).newValue
            setHooks(.trackers, enabled: trackers > 0)
        }
    }

    /// A client has selected a table by name. See `Databases.mayBeCached`.
    var hasSelectedByName: Bool { isAnySelectedByName.load(ordering: .sequentiallyConsistent) }

    func recordSelectionByName() {
        isAnySelectedByName.store(true, ordering: .sequentiallyConsistent)
    }

    // MARK: CLIENT PAUSE

    var pauseEndsMs: UInt64 { pausedUntilMs.load(ordering: .relaxed) }
    var pausesReads: Bool { isPausedForReads.load(ordering: .relaxed) }

    /// A second pause never shortens the first, and never unpauses reads.
    func pause(untilMs: UInt64, includingReads: Bool) {
        let isOn = hooks.contains(.paused)
        pausedUntilMs.store(max(isOn ? pauseEndsMs : 0, untilMs), ordering: .relaxed)
        isPausedForReads.store(includingReads || (isOn && pausesReads), ordering: .relaxed)
        setHooks(.paused, enabled: true)
    }

    func unpause() {
        pausedUntilMs.store(0, ordering: .relaxed)
        setHooks(.paused, enabled: false)
    }

    /// Turns the hook off if the pause is over.
    func isPaused(at nowMs: UInt64) -> Bool {
        if nowMs < pauseEndsMs { return true }
        setHooks(.paused, enabled: false)
        return false
    }

    // MARK: CONFIG

    /// What `CONFIG SET maxmemory` has set; 0: the node's own limit holds.
    var memoryMax: Int { lowerMemoryMax.load(ordering: .relaxed) }
    /// `busy-reply-threshold`: a script is overdue after this many milliseconds; 0: never.
    var busyMs: Int { busyThresholdMs.load(ordering: .relaxed) }
    var shownTunables: [(String, String)] { tunables.withLock { $0.shown } }
    /// The counters at the last CONFIG RESETSTAT. INFO counts from there.
    var countedBefore: RedisInfo.Counts { countsAtReset.withLock { $0 } }

    func makeScratch(lookup: CommandLookup) -> CommandScratch {
        CommandScratch(lookup: lookup, tunables: tunables)
    }

    /// The metrics are not reset, because there a counter that goes back means that the node was
    /// restarted.
    func resetStatistics(to counts: RedisInfo.Counts) { countsAtReset.withLock { $0 = counts } }

    /// Bounds what Redis clients may write. The node's own limit, `--max-memory`, stays in force.
    func limitMemory(to bytes: Int, nodeBytesMax: Int) {
        let isBelowNodeLimit = bytes > 0 && bytes < nodeBytesMax
        lowerMemoryMax.store(isBelowNodeLimit ? bytes : 0, ordering: .relaxed)
        setHooks(.lowerMemoryLimit, enabled: isBelowNodeLimit)
    }

    func isOverMemoryMax(_ shards: [ShardMetrics]) -> Bool {
        guard hooks.contains(.lowerMemoryLimit) else { return false }
        return max(1, shards.reduce(0) { $0 + Int($1.counters.keyspaceBytes) }) >= memoryMax
    }

    /// The values that commands read are derived under the lock. Otherwise a change on another
    /// shard could replace them with older ones.
    func changeTunables(_ change: (inout Tunables) -> Void) {
        tunables.withLock { tunables in
            change(&tunables)
            let slow = Int(tunables.integerValue(of: "slowlog-log-slower-than"))
            let latency = Int(tunables.integerValue(of: "latency-monitor-threshold"))
            let count = Int(tunables.integerValue(of: "slowlog-max-len"))
            let busy = Int(tunables.integerValue(of: "busy-reply-threshold"))
            busyThresholdMs.store(busy, ordering: .relaxed)
            slowUs.store(slow, ordering: .relaxed)
            latencyMs.store(latency, ordering: .relaxed)
            setHooks(.timesAll, enabled: slow >= 0 && slow < Self.measuredUsMin)
            slowLog.withLock { $0.setCapacity(count) }
        }
    }

    // MARK: SLOWLOG and LATENCY

    /// Whether a command is worth timing, at two clock reads. Simple commands on one key take
    /// microseconds.
    @inline(__always)
    func shouldTime(_ metadata: CommandMetadata) -> Bool {
        !metadata.hasOneKey || metadata.flags.contains(.scansValue) || hooks.contains(.timesAll)
    }

    /// `client` is asked for only if the command was slow.
    func recordDuration(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, since startNs: UInt64,
        atS timeS: Int64, client: () -> ClientInfo?
    ) {
        let us = Int((Clock.monotonicNs() &- startNs) / 1000)
        let slowUs = slowUs.load(ordering: .relaxed)
        let latencyMs = latencyMs.load(ordering: .relaxed)
        if slowUs >= 0, us >= slowUs, !metadata.flags.contains(.skipSlowlog) {
            var entry = SlowLog.Entry(
                timeS: timeS, durationUs: Int64(us),
                arguments: SlowLog.truncated(SlowLog.withoutSecrets(metadata, arguments)))
            if let client = client() { (entry.address, entry.name) = (client.address, client.name) }
            slowLog.withLock { $0.add(entry) }
        }
        guard latencyMs > 0, us / 1000 >= latencyMs else { return }
        let event = metadata.flags.contains(.fast) ? "fast-command" : "command"
        latencies.withLock { $0.add(event, Latencies.Sample(timeS: timeS, ms: Int64(us / 1000))) }
    }

    func handleSlowLogCommand(_ arguments: RESPArguments, into out: inout RESPWriter) {
        SlowLog.handleSlowLogCommand(arguments, on: slowLog, into: &out)
    }

    func handleLatencyCommand(_ arguments: RESPArguments, into out: inout RESPWriter) {
        let isOn = latencyMs.load(ordering: .relaxed) > 0
        Latencies.handleLatencyCommand(arguments, on: latencies, isOn: isOn, into: &out)
    }
}
