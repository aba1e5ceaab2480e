/// The most recent slow commands, for SLOWLOG.
public struct SlowLog {
    public struct Entry {
        public var id: Int64 = 0
        public var timeS: Int64
        public var durationUs: Int64
        public var words: [[UInt8]]
        public var address = ""
        public var name: [UInt8] = []

        public init(timeS: Int64, durationUs: Int64, words: [[UInt8]]) {
            (self.timeS, self.durationUs, self.words) = (timeS, durationUs, words)
        }
    }

    static let wordsMax = 32
    static let wordBytesMax = 128
    /// The most entries kept, regardless of `slowlog-max-len`. Each has up to 32 words of 160
    /// bytes.
    private static let entriesMax = 4096

    /// The latest first.
    public private(set) var entries: [Entry] = []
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

    public mutating func shorten(to count: Int) {
        countMax = min(count, Self.entriesMax)
        if entries.count > countMax { entries.removeLast(entries.count - countMax) }
    }

    public mutating func removeAll() { entries = [] }

    /// A command as it is shown: no more than 32 words, and no more than 128 bytes of each.
    public static func shortened(_ words: [[UInt8]]) -> [[UInt8]] {
        var shown = words.prefix(words.count > wordsMax ? wordsMax - 1 : wordsMax).map { word in
            word.count <= wordBytesMax
                ? word
                : word.prefix(wordBytesMax)
                    + Array("... (\(word.count - wordBytesMax) more bytes)".utf8)
        }
        if words.count > wordsMax {
            shown.append(Array("... (\(words.count - wordsMax + 1) more arguments)".utf8))
        }
        return shown
    }
}

/// The history of latency spikes, for LATENCY.
public struct Latencies {
    public struct Sample: Equatable {
        public var timeS: Int64
        public var ms: Int64

        public init(timeS: Int64, ms: Int64) { (self.timeS, self.ms) = (timeS, ms) }
    }

    static let samplesMax = 160

    public private(set) var events: [String: [Sample]] = [:]
    public private(set) var longest: [String: Int64] = [:]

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
    public mutating func forget(_ names: [String]) -> Int {
        let gone = names.isEmpty ? Array(events.keys) : names.filter { events[$0] != nil }
        for name in gone {
            events[name] = nil
            longest[name] = nil
        }
        return gone.count
    }
}
