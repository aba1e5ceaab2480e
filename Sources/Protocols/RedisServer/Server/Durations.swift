import Machine
import RedisCommands
import Safety
import ShardRuntime
import Synchronization
import Wire

/// Times commands for SLOWLOG and LATENCY.
enum Durations {
    /// Whether a command is worth timing, at two clock reads. Simple commands on one key take
    /// microseconds.
    @inline(__always)
    static func isMeasured(_ facts: CommandMetadata, on shard: borrowing Shard) -> Bool {
        !facts.hasOneKey || facts.flags.contains(.scansValue)
            || shard[.redis].shared.hooks.contains(.timesAll)
    }

    static func noteDuration(
        _ facts: CommandMetadata, _ words: RESPArguments, since startNs: UInt64,
        on shard: inout Shard
    ) {
        let us = Int((Clock.monotonicNs() &- startNs) / 1000)
        let shared = shard[.redis].sharedState
        let slowUs = shared.value.slowUs.load(ordering: .relaxed)
        let latencyMs = shared.value.latencyMs.load(ordering: .relaxed)
        if slowUs >= 0, us >= slowUs, !facts.flags.contains(.skipSlowlog) {
            noteSlow(facts, words, us, on: &shard)
        }
        guard latencyMs > 0, us / 1000 >= latencyMs else { return }
        let event = facts.flags.contains(.fast) ? "fast-command" : "command"
        let sample = Latencies.Sample(timeS: shard.turn.wallMs / 1000, ms: Int64(us / 1000))
        shared.value.latencies.withLock { $0.add(event, sample) }
    }

    @inline(never)
    private static func noteSlow(
        _ facts: CommandMetadata, _ words: RESPArguments, _ us: Int, on shard: inout Shard
    ) {
        var entry = SlowLog.Entry(
            timeS: shard.turn.wallMs / 1000, durationUs: Int64(us),
            words: SlowLog.shortened(SlowLog.withoutSecrets(facts, words)))
        // The client's details are unknown if it is connected to another shard.
        if let connection = shard[.redis].served,
            let session = shard.transport.connection(connection).resp
        {
            entry.address = shard[.sessions][session].address
            entry.name = shard[.sessions][session].name
        }
        shard[.redis].shared.slowLog.withLock { $0.add(entry) }
    }
}
