public import Synchronization
public import Wire

/// A shard's counters, for the other shards to read. One thread stores the words, and any thread may
/// load them.
///
/// Words are loaded and stored one by one, with relaxed ordering. So a reader gets recent numbers,
/// but not all from the same turn. Only the owner writes, so even adding is a load and a store,
/// never a locked instruction. The owner writes once a turn, so a reader costs it at most one cache
/// miss a turn.
@safe public struct ShardMetrics: @unchecked Sendable {
    /// Processors fetch cache lines in pairs. With this alignment, two shards never write to the
    /// same pair.
    private static let alignment = 128

    /// In this order: the counters; histograms of the durations of turns, requests, snapshot slices
    /// and event deliveries; a counter for each row of the RESP command table.
    @usableFromInline let words: UnsafeMutablePointer<Atomic<UInt64>>
    @inlinable static var turnsAt: Int { ShardCounters.words }
    @inlinable static var requestsAt: Int { turnsAt + DurationBuckets.count }
    @inlinable static var slicesAt: Int { requestsAt + DurationBuckets.count }
    @inlinable static var pushesAt: Int { slicesAt + DurationBuckets.count }
    @inlinable static var commandsAt: Int { pushesAt + DurationBuckets.count }
    private static var count: Int { commandsAt + CommandTable.rows.count }

    /// The memory is never freed.
    public static func make() -> ShardMetrics {
        let bytes = (count * MemoryLayout<Atomic<UInt64>>.stride + alignment - 1) & -alignment
        let memory = UnsafeMutableRawPointer.allocate(byteCount: bytes, alignment: alignment)
        let words = unsafe memory.bindMemory(to: Atomic<UInt64>.self, capacity: count)
        for word in 0..<count { unsafe (words + word).initialize(to: Atomic(0)) }
        return unsafe ShardMetrics(words: words)
    }

    private init(words: UnsafeMutablePointer<Atomic<UInt64>>) { unsafe self.words = unsafe words }

    // MARK: The owner's side

    /// `counters` is not changed. It is `inout` because passing it by value would copy all of it.
    @inlinable @inline(__always)
    public func publish(_ counters: inout ShardCounters) {
        unsafe withUnsafeMutableBytes(of: &counters) { bytes in
            for word in 0..<ShardCounters.words {
                unsafe words[word].store(
                    bytes.load(fromByteOffset: word &* 8, as: UInt64.self), ordering: .relaxed)
            }
        }
    }

    /// Counts a finished turn and the requests that it has answered.
    @inlinable
    public func countTurn(ns: UInt64, requests: UInt64) {
        let bucket = DurationBuckets.index(ofNs: ns)
        add(1, to: Self.turnsAt &+ bucket)
        if requests > 0 { add(requests, to: Self.requestsAt &+ bucket) }
    }

    /// Counts the time that a turn has spent on a snapshot or a dump.
    public func countSlice(ns: UInt64) {
        add(1, to: Self.slicesAt &+ DurationBuckets.index(ofNs: ns))
    }

    /// Counts an event, by the time from the change to its delivery to the last subscriber of this
    /// shard.
    @inlinable
    public func countPush(ns: UInt64) {
        add(1, to: Self.pushesAt &+ DurationBuckets.index(ofNs: ns))
    }

    /// Counts a RESP command.
    @inlinable @inline(__always)
    public func countCommand(_ facts: CommandFacts) {
        add(1, to: Self.commandsAt &+ Int(facts.number))
    }

    @inlinable @inline(__always)
    func add(_ amount: UInt64, to word: Int) {
        let before = unsafe words[word].load(ordering: .relaxed)
        unsafe words[word].store(before &+ amount, ordering: .relaxed)
    }

    // MARK: The readers' side

    public var counters: ShardCounters {
        var counters = ShardCounters()
        unsafe withUnsafeMutableBytes(of: &counters) { bytes in
            for word in 0..<ShardCounters.words {
                unsafe bytes.storeBytes(
                    of: words[word].load(ordering: .relaxed), toByteOffset: word * 8,
                    as: UInt64.self)
            }
        }
        return counters
    }

    func addTurns(to counts: inout [UInt64]) { add(Self.turnsAt, to: &counts) }
    func addSlices(to counts: inout [UInt64]) { add(Self.slicesAt, to: &counts) }
    func addPushes(to counts: inout [UInt64]) { add(Self.pushesAt, to: &counts) }
    func addRequests(to counts: inout [UInt64]) { add(Self.requestsAt, to: &counts) }

    /// `counts` has an element for each row of the command table.
    func addCommands(to counts: inout [UInt64]) {
        for row in 0..<CommandTable.rows.count {
            unsafe counts[row] &+= words[Self.commandsAt + row].load(ordering: .relaxed)
        }
    }

    private func add(_ start: Int, to counts: inout [UInt64]) {
        for bucket in 0..<DurationBuckets.count {
            unsafe counts[bucket] &+= words[start + bucket].load(ordering: .relaxed)
        }
    }
}
