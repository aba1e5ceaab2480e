import Machine
import RedisCommands
import Safety
import Synchronization
import Wire

/// Times commands for SLOWLOG and LATENCY.
extension Shard {
    /// Whether a command is worth timing, at two clock reads. Simple commands on one key take
    /// microseconds.
    @inline(__always)
    func isMeasured(_ facts: CommandFacts) -> Bool {
        !facts.hasOneKey || facts.flags.contains(.walks)
            || nodeState.redisAdmin.hooks.contains(.timesAll)
    }

    mutating func noteDuration(_ facts: CommandFacts, _ words: RESPWords, since startNs: UInt64) {
        let us = Int((Clock.monotonicNs() &- startNs) / 1000)
        let redisAdmin = nodeState.redisAdmin
        let slowUs = redisAdmin.slowUs.load(ordering: .relaxed)
        let latencyMs = redisAdmin.latencyMs.load(ordering: .relaxed)
        if slowUs >= 0, us >= slowUs, !facts.flags.contains(.skipSlowlog) {
            noteSlow(facts, words, us)
        }
        guard latencyMs > 0, us / 1000 >= latencyMs else { return }
        let event = facts.flags.contains(.fast) ? "fast-command" : "command"
        let sample = Latencies.Sample(timeS: turn.wallMs / 1000, ms: Int64(us / 1000))
        redisAdmin.latencies.withLock { $0.add(event, sample) }
    }

    @inline(never)
    private mutating func noteSlow(_ facts: CommandFacts, _ words: RESPWords, _ us: Int) {
        var entry = SlowLog.Entry(
            timeS: turn.wallMs / 1000, durationUs: Int64(us),
            words: SlowLog.shortened(SlowLog.withoutSecrets(facts, words)))
        // The client's details are unknown if it is connected to another shard.
        if let connection = resp.served, let session = transport.connection(connection).resp {
            entry.address = sessions[session].address
            entry.name = sessions[session].name
        }
        nodeState.redisAdmin.slowLog.withLock { $0.add(entry) }
    }
}
