import Machine
import Synchronization

/// What the node does with every command of Redis clients only while somebody asks for it. One load tells
/// whether there is anything.
struct ServerCare: OptionSet {
    let rawValue: UInt32

    /// A client has sent MONITOR.
    static let monitors = ServerCare(rawValue: 1)
    /// CLIENT PAUSE.
    static let paused = ServerCare(rawValue: 2)
    /// `CONFIG SET maxmemory` is below the node's own limit.
    static let narrowMemory = ServerCare(rawValue: 4)
    /// SLOWLOG or LATENCY want to know of commands that take less than a reading of the clock pays for.
    static let timesAll = ServerCare(rawValue: 8)
    /// The node belongs to a cluster.
    static let cluster = ServerCare(rawValue: 128)
}

/// What the shards of a node share for Redis' own commands about the server.
@safe final class ServerDesk: Sendable {
    private let cares = Atomic<UInt32>(0)
    let monitors = Atomic<Int>(0)
    /// CLIENT PAUSE: until when, by the clock of the turns, and whether reads wait, too.
    let pausedUntilMs = Atomic<UInt64>(0)
    let pausesReads = Atomic<Bool>(false)
    let memoryMax = Atomic<Int>(0)
    /// The threshold of the slow log, in microseconds; -1: off.
    let slowUs = Atomic<Int>(10_000)
    /// The threshold for events of LATENCY, in milliseconds; 0: off.
    let latencyMs = Atomic<Int>(0)
    /// `busy-reply-threshold`: a script is overdue after so many milliseconds; 0: never.
    let busyMs = Atomic<Int>(5000)
    let tunables = Guarded(Tunables())
    let slowLog = Guarded(SlowLog())
    let latencies = Guarded(Latencies())

    @inline(__always)
    var care: ServerCare { ServerCare(rawValue: cares.load(ordering: .relaxed)) }

    func set(_ care: ServerCare, _ isOn: Bool) {
        if isOn {
            cares.bitwiseOr(care.rawValue, ordering: .sequentiallyConsistent)
        } else {
            cares.bitwiseAnd(~care.rawValue, ordering: .sequentiallyConsistent)
        }
    }

    /// Commands that take less are not worth two readings of the clock each, unless somebody asks.
    private static let measuredUsMin = 5000

    func tune(_ name: String, to value: String) {
        tunables.withLock { $0.set(name, to: value) }
        let (slow, latency, count) = tunables.withLock {
            (
                Int($0.number("slowlog-log-slower-than")),
                Int($0.number("latency-monitor-threshold")), Int($0.number("slowlog-max-len"))
            )
        }
        busyMs.store(
            Int(tunables.withLock { $0.number("busy-reply-threshold") }), ordering: .relaxed)
        slowUs.store(slow, ordering: .relaxed)
        latencyMs.store(latency, ordering: .relaxed)
        set(.timesAll, slow >= 0 && slow < Self.measuredUsMin)
        slowLog.withLock { $0.shorten(to: count) }
    }
}
