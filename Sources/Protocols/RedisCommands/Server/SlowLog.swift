public import Machine
import Safety
public import Wire

/// The most recent slow commands, for SLOWLOG.
public struct SlowLog {
    public struct Entry {
        var id: Int64 = 0
        var timeS: Int64
        var durationUs: Int64
        var arguments: [[UInt8]]
        public var address = ""
        public var name: [UInt8] = []

        public init(timeS: Int64, durationUs: Int64, arguments: [[UInt8]]) {
            self.timeS = timeS
            self.durationUs = durationUs
            self.arguments = arguments
        }
    }

    static let argumentsMax = 32
    static let argumentBytesMax = 128
    /// The most entries kept, regardless of `slowlog-max-len`. Each has up to 32 arguments of 160
    /// bytes.
    private static let entriesMax = 4096

    /// The latest first.
    private var entries: [Entry] = []
    private var nextID: Int64 = 0
    private var countMax = 128

    public init() {}

    public mutating func add(_ entry: Entry) {
        guard countMax > 0 else { return }
        var entry = entry
        entry.id = nextID
        nextID += 1
        entries.insert(entry, at: 0)
        if entries.count > countMax { entries.removeLast(entries.count - countMax) }
    }

    public mutating func setCapacity(_ count: Int) {
        countMax = min(count, Self.entriesMax)
        if entries.count > countMax { entries.removeLast(entries.count - countMax) }
    }

    /// A command as it is shown: no more than 32 arguments, and no more than 128 bytes of each.
    public static func truncated(_ arguments: [[UInt8]]) -> [[UInt8]] {
        var shown = arguments.prefix(
            arguments.count > argumentsMax ? argumentsMax - 1 : argumentsMax
        ).map { argument in
            argument.count <= argumentBytesMax
                ? argument
                : argument.prefix(argumentBytesMax)
                    + Array("... (\(argument.count - argumentBytesMax) more bytes)".utf8)
        }
        if arguments.count > argumentsMax {
            shown.append(Array("... (\(arguments.count - argumentsMax + 1) more arguments)".utf8))
        }
        return shown
    }

    /// A command's arguments for display, without secrets.
    public static func withoutSecrets(_ metadata: CommandMetadata, _ arguments: RESPArguments)
        -> [[UInt8]]
    {
        var shown: [[UInt8]] = []
        let redacted = Array("(redacted)".utf8)
        var hidden = 0
        for index in 0..<arguments.count {
            let argument = arguments[index]
            var isHidden = hidden > 0
            hidden = max(0, hidden - 1)
            switch metadata.command {
            case .auth: isHidden = index > 0
            case .acl: isHidden = index > 1 && arguments[1].equalsOption("setuser")
            case .hello: if !isHidden, argument.equalsOption("auth") { hidden = 2 }
            case .config:
                // Hide the value of a parameter whose name suggests a secret.
                let name = String(decoding: argument).lowercased()
                if !isHidden, index > 1, index % 2 == 0, arguments[1].equalsOption("set"),
                    name.contains("auth") || name.contains("pass") || name == "masteruser"
                {
                    hidden = 1
                }
            default: break
            }
            shown.append(isHidden ? redacted : Array(argument))
        }
        return shown
    }

    /// SLOWLOG
    public static func handleSlowLogCommand(
        _ arguments: RESPArguments, on log: Guarded<SlowLog>, into out: inout RESPWriter
    ) {
        let name = arguments[1]
        if name.equalsOption("len") {
            out.writeInteger(log.withLock { $0.entries.count })
        } else if name.equalsOption("reset") {
            log.withLock { $0.entries = [] }
            out.writeOK()
        } else if name.equalsOption("get") {
            var count = 10
            if arguments.count > 2 {
                guard let number = RESPNumber.parseInteger(arguments[2]), number >= -1 else {
                    return out.writeError("ERR count should be greater than or equal to -1")
                }
                count = number < 0 ? Int.max : Int(number)
            }
            let entries = log.withLock { Array($0.entries.prefix(count)) }
            out.beginArray(entries.count)
            for entry in entries {
                out.beginArray(6)
                out.writeInteger(entry.id)
                out.writeInteger(entry.timeS)
                out.writeInteger(entry.durationUs)
                out.beginArray(entry.arguments.count)
                for argument in entry.arguments { out.writeBulk(argument) }
                out.writeBulk(entry.address)
                out.writeBulk(entry.name)
            }
        } else {
            out.writeHelp(for: .slowlog)
        }
    }
}

/// The history of latency spikes, for LATENCY.
public struct Latencies {
    public struct Sample: Equatable {
        var timeS: Int64
        var ms: Int64

        public init(timeS: Int64, ms: Int64) {
            self.timeS = timeS
            self.ms = ms
        }
    }

    static let samplesMax = 160

    private var events: [String: [Sample]] = [:]
    private var longest: [String: Int64] = [:]

    public init() {}

    public mutating func add(_ event: String, _ sample: Sample) {
        longest[event] = max(longest[event] ?? 0, sample.ms)
        var samples = events[event] ?? []
        // Only the longest sample of each second is kept.
        if let last = samples.last, last.timeS == sample.timeS {
            samples[samples.count - 1].ms = max(last.ms, sample.ms)
        } else {
            samples.append(sample)
        }
        if samples.count > Self.samplesMax { samples.removeFirst() }
        events[event] = samples
    }

    /// Removes the named events, or all if none is named. Returns how many were removed.
    private mutating func removeEvents(_ names: [String]) -> Int {
        let gone = names.isEmpty ? Array(events.keys) : names.filter { events[$0] != nil }
        for name in gone {
            events[name] = nil
            longest[name] = nil
        }
        return gone.count
    }

    /// LATENCY. `isOn`: a threshold is set.
    public static func handleLatencyCommand(
        _ arguments: RESPArguments, on latencies: Guarded<Latencies>, isOn: Bool,
        into out: inout RESPWriter
    ) {
        let name = arguments[1]
        let names = (2..<max(2, arguments.count)).map {
            String(decoding: arguments[$0])
        }
        if name.equalsOption("latest") {
            let (events, longest) = latencies.withLock { ($0.events, $0.longest) }
            out.beginArray(events.count)
            for (event, samples) in events.sorted(by: { $0.key < $1.key }) {
                out.beginArray(4)
                out.writeBulk(event)
                out.writeInteger(samples.last?.timeS ?? 0)
                out.writeInteger(samples.last?.ms ?? 0)
                out.writeInteger(longest[event] ?? 0)
            }
        } else if name.equalsOption("history") {
            let samples = latencies.withLock { $0.events[names[0]] ?? [] }
            out.beginArray(samples.count)
            for sample in samples {
                out.beginArray(2)
                out.writeInteger(sample.timeS)
                out.writeInteger(sample.ms)
            }
        } else if name.equalsOption("reset") {
            out.writeInteger(latencies.withLock { $0.removeEvents(names) })
        } else if name.equalsOption("doctor") {
            out.writeVerbatim("txt", latencies.withLock { $0 }.doctorText(isOn: isOn))
        } else {
            out.writeHelp(for: .latency)
        }
    }

    private func doctorText(isOn: Bool) -> String {
        guard isOn else {
            return
                "Latency monitoring is off. Enable it with CONFIG SET latency-monitor-threshold 100.\n"
        }
        if events.isEmpty { return "No latency spikes since the last reset.\n" }
        return events.sorted { $0.key < $1.key }.map { event, samples in
            let mean = samples.reduce(0) { $0 + $1.ms } / Int64(max(1, samples.count))
            return "\(event): \(samples.count) times, \(mean) ms on average, "
                + "\(longest[event] ?? 0) ms at most. SLOWLOG GET names the commands.\n"
        }.joined()
    }
}
