import Keyspace
import Machine
import RedisCommands
import Synchronization
import Wire

/// SLOWLOG and LATENCY: reports of slow commands.
extension Shard {
    /// Whether a command is worth timing, at two clock reads. Simple commands on one key take
    /// microseconds.
    @inline(__always)
    func isMeasured(_ facts: CommandFacts) -> Bool {
        unsafe !facts.hasOneKey || facts.flags.contains(.walks)
            || state.pointee.redisAdmin.hooks.contains(.timesAll)
    }

    mutating func noteDuration(_ facts: CommandFacts, _ words: RESPWords, since startNs: UInt64) {
        let us = Int((Clock.monotonicNs() &- startNs) / 1000)
        let redisAdmin = unsafe state.pointee.redisAdmin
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
            words: SlowLog.shortened(Self.withoutSecrets(facts, words)))
        // The client's details are unknown if it is connected to another shard.
        if let line = unsafe resp.pointee.served, let session = unsafe transport.line(line).resp {
            entry.address = unsafe session.pointee.address
            entry.name = unsafe session.pointee.name
        }
        unsafe state.pointee.redisAdmin.slowLog.withLock { $0.add(entry) }
    }

    /// A command's words for display, without secrets.
    static func withoutSecrets(_ facts: CommandFacts, _ words: RESPWords) -> [[UInt8]] {
        var shown: [[UInt8]] = []
        let redacted = Array("(redacted)".utf8)
        var hidden = 0
        for place in 0..<words.count {
            let word = unsafe words[place]
            var isHidden = hidden > 0
            hidden = max(0, hidden - 1)
            switch facts.command {
            case .auth: isHidden = place > 0
            case .acl: isHidden = unsafe place > 1 && words[1].isOption("setuser")
            case .hello: if !isHidden, unsafe word.isOption("auth") { hidden = 2 }
            case .config:
                // Hide the value of a parameter whose name suggests a secret.
                let name = unsafe String(decoding: word, as: UTF8.self).lowercased()
                if !isHidden, place > 1, place % 2 == 0, unsafe words[1].isOption("set"),
                    name.contains("auth") || name.contains("pass") || name == "masteruser"
                {
                    hidden = 1
                }
            default: break
            }
            unsafe shown.append(isHidden ? redacted : Array(word))
        }
        return shown
    }

    // MARK: Commands

    mutating func slowLog(_ words: RESPWords, into out: inout RESPWriter) {
        let redisAdmin = unsafe state.pointee.redisAdmin
        let name = unsafe words[1]
        if unsafe name.isOption("len") {
            out.integer(redisAdmin.slowLog.withLock { $0.entries.count })
        } else if unsafe name.isOption("reset") {
            redisAdmin.slowLog.withLock { $0.removeAll() }
            out.ok()
        } else if unsafe name.isOption("get") {
            var count = 10
            if words.count > 2 {
                guard let number = unsafe RESPNumber.integer(words[2]), number >= -1 else {
                    return out.error("ERR count should be greater than or equal to -1")
                }
                count = number < 0 ? Int.max : Int(number)
            }
            let entries = redisAdmin.slowLog.withLock { Array($0.entries.prefix(count)) }
            out.array(entries.count)
            for entry in entries {
                out.array(6)
                out.integer(entry.id)
                out.integer(entry.timeS)
                out.integer(entry.durationUs)
                out.array(entry.words.count)
                for word in entry.words { unsafe word.withUnsafeBytes { unsafe out.bulk($0) } }
                out.bulk(entry.address)
                unsafe entry.name.withUnsafeBytes { unsafe out.bulk($0) }
            }
        } else {
            out.help(.slowlog)
        }
    }

    mutating func latency(_ words: RESPWords, into out: inout RESPWriter) {
        let redisAdmin = unsafe state.pointee.redisAdmin
        let name = unsafe words[1]
        let names = (2..<max(2, words.count)).map {
            unsafe String(decoding: words[$0], as: UTF8.self)
        }
        if unsafe name.isOption("latest") {
            let (events, longest) = redisAdmin.latencies.withLock { ($0.events, $0.longest) }
            out.array(events.count)
            for (event, samples) in events.sorted(by: { $0.key < $1.key }) {
                out.array(4)
                out.bulk(event)
                out.integer(samples.last?.timeS ?? 0)
                out.integer(samples.last?.ms ?? 0)
                out.integer(longest[event] ?? 0)
            }
        } else if unsafe name.isOption("history") {
            let samples = redisAdmin.latencies.withLock { $0.events[names[0]] ?? [] }
            out.array(samples.count)
            for sample in samples {
                out.array(2)
                out.integer(sample.timeS)
                out.integer(sample.ms)
            }
        } else if unsafe name.isOption("reset") {
            out.integer(redisAdmin.latencies.withLock { $0.forget(names) })
        } else if unsafe name.isOption("doctor") {
            out.verbatim("txt", doctorText(redisAdmin))
        } else {
            out.help(.latency)
        }
    }

    private func doctorText(_ redisAdmin: RedisAdminState) -> String {
        guard redisAdmin.latencyMs.load(ordering: .relaxed) > 0 else {
            return
                "Nothing is watched. CONFIG SET latency-monitor-threshold 100 notes whatever takes 100 ms.\n"
        }
        let (events, longest) = redisAdmin.latencies.withLock { ($0.events, $0.longest) }
        if events.isEmpty { return "Nothing has taken long since the last reset.\n" }
        return events.sorted { $0.key < $1.key }.map { event, samples in
            let mean = samples.reduce(0) { $0 + $1.ms } / Int64(max(1, samples.count))
            return "\(event): \(samples.count) times, \(mean) ms on average, "
                + "\(longest[event] ?? 0) ms at most. SLOWLOG GET names the commands.\n"
        }.joined()
    }
}
