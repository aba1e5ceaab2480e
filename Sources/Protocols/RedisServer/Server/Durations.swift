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
    static func shouldTime(_ metadata: CommandMetadata, on shard: borrowing Shard) -> Bool {
        !metadata.hasOneKey || metadata.flags.contains(.scansValue)
            || shard[.redis].shared.hooks.contains(.timesAll)
    }

    static func recordDuration(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, since startNs: UInt64,
        on shard: inout Shard
    ) {
        let us = Int((Clock.monotonicNs() &- startNs) / 1000)
        let shared = shard[.redis].sharedState
        let slowUs = shared.value.slowUs.load(ordering: .relaxed)
        let latencyMs = shared.value.latencyMs.load(ordering: .relaxed)
        if slowUs >= 0, us >= slowUs, !metadata.flags.contains(.skipSlowlog) {
            recordSlowCommand(metadata, arguments, durationUs: us, on: &shard)
        }
        guard latencyMs > 0, us / 1000 >= latencyMs else { return }
        let event = metadata.flags.contains(.fast) ? "fast-command" : "command"
        let sample = Latencies.Sample(timeS: shard.turn.wallMs / 1000, ms: Int64(us / 1000))
        shared.value.latencies.withLock { $0.add(event, sample) }
    }

    @inline(never)
    private static func recordSlowCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, durationUs us: Int,
        on shard: inout Shard
    ) {
        var entry = SlowLog.Entry(
            timeS: shard.turn.wallMs / 1000, durationUs: Int64(us),
            arguments: SlowLog.truncated(SlowLog.withoutSecrets(metadata, arguments)))
        // The client's details are unknown if it is connected to another shard.
        if let connection = shard[.redis].currentConnection,
            let session = shard.transport.connection(connection).resp
        {
            entry.address = shard[.redis].sessions[session].address
            entry.name = shard[.redis].sessions[session].name
        }
        shard[.redis].shared.slowLog.withLock { $0.add(entry) }
    }
}
