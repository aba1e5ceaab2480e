public import Safety
public import Synchronization
public import Wire

/// A shard's counters, for the other shards to read. One thread stores the words, and any thread may
/// load them.
///
/// Words are loaded and stored one by one, with relaxed ordering. So a reader gets recent numbers,
/// but not all from the same turn. Only the owner writes, so even adding is a load and a store,
/// never a locked instruction. The owner writes once a turn, so a reader costs it at most one cache
/// miss a turn.
public struct ShardMetrics: @unchecked Sendable {
    /// Processors fetch cache lines in pairs. With this many unused words at each end, two shards
    /// never write to the same pair.
    @inlinable static var padding: Int { 16 }

    /// In this order: the counters; histograms of the durations of turns, requests, snapshot slices
    /// and event deliveries; the calls, rejections and failures of each row of the RESP command
    /// table; all error replies; the peak of the records' memory.
    @usableFromInline let words: ImmortalArray<Atomic<UInt64>>
    @inlinable static var turnsAt: Int { padding + ShardCounters.wordCount }
    @inlinable static var requestsAt: Int { turnsAt + DurationBuckets.count }
    @inlinable static var slicesAt: Int { requestsAt + DurationBuckets.count }
    @inlinable static var pushesAt: Int { slicesAt + DurationBuckets.count }
    @inlinable static var commandsAt: Int { pushesAt + DurationBuckets.count }
    private static var rejectionsAt: Int { commandsAt + CommandTable.rows.count }
    private static var failuresAt: Int { rejectionsAt + CommandTable.rows.count }
    private static var errorsAt: Int { failuresAt + CommandTable.rows.count }
    private static var peakAt: Int { errorsAt + 1 }
    private static var count: Int { peakAt + 1 }

    /// The memory is never freed.
    public static func make() -> ShardMetrics {
        ShardMetrics(words: ImmortalArray(count: count + padding) { _ in Atomic(0) })
    }

    // MARK: The owner's side

    /// `counters` is not changed. It is `inout` because passing it by value would copy all of it.
    @inlinable @inline(__always)
    public func publish(
        _ counters: inout ShardCounters, words range: Range<Int> = ShardCounters.allWords
    ) {
        unsafe withUnsafeMutableBytes(of: &counters) { bytes in
            // With this copy and this check, the compiler loads no address and checks no index in the loop.
            let words = words
            checkIndex(Self.turnsAt, count: words.count)
            for word in range {
                unsafe words[Self.padding &+ word].store(
                    bytes.load(fromByteOffset: word &* 8, as: UInt64.self), ordering: .relaxed)
            }
        }
    }

    /// Counts a finished turn and the requests that it has answered.
    @inlinable
    public func countTurn(ns: UInt64, requests: UInt64) {
        let bucket = DurationBuckets.index(ofNs: ns)
        add(1, toWordAt: Self.turnsAt &+ bucket)
        if requests > 0 { add(requests, toWordAt: Self.requestsAt &+ bucket) }
    }

    /// Counts the time that a turn has spent on a snapshot or a dump.
    public func countSlice(ns: UInt64) {
        add(1, toWordAt: Self.slicesAt &+ DurationBuckets.index(ofNs: ns))
    }

    /// Counts an event, by the time from the change to its delivery to the last subscriber of this
    /// shard.
    @inlinable
    public func countPush(ns: UInt64) {
        add(1, toWordAt: Self.pushesAt &+ DurationBuckets.index(ofNs: ns))
    }

    /// Counts a RESP command.
    @inlinable @inline(__always)
    public func countCommand(_ metadata: CommandMetadata) {
        add(1, toWordAt: Self.commandsAt &+ Int(metadata.rowIndex))
    }

    /// Counts an error reply of RESP.
    public func countError(of metadata: CommandMetadata?, isRejected: Bool) {
        add(1, toWordAt: Self.errorsAt)
        guard let metadata else { return }
        add(
            1, toWordAt: (isRejected ? Self.rejectionsAt : Self.failuresAt) + Int(metadata.rowIndex)
        )
    }

    /// Called with the memory of the records before it falls.
    public func recordPeak(bytes: UInt64) {
        if bytes > peakBytes { words[Self.peakAt].store(bytes, ordering: .relaxed) }
    }

    @inlinable @inline(__always)
    func add(_ amount: UInt64, toWordAt word: Int) {
        let before = words[word].load(ordering: .relaxed)
        words[word].store(before &+ amount, ordering: .relaxed)
    }

    // MARK: The readers' side

    public var counters: ShardCounters {
        var counters = ShardCounters()
        unsafe withUnsafeMutableBytes(of: &counters) { bytes in
            for word in 0..<ShardCounters.wordCount {
                unsafe bytes.storeBytes(
                    of: words[Self.padding + word].load(ordering: .relaxed), toByteOffset: word * 8,
                    as: UInt64.self)
            }
        }
        return counters
    }

    /// One of the `counters`, without a copy of all.
    @inlinable @inline(__always)
    public func counter(_ name: KeyPath<ShardCounters, UInt64>) -> UInt64 {
        let offset = MemoryLayout<ShardCounters>.offset(of: name)!
        return words[Self.padding + offset / 8].load(ordering: .relaxed)
    }

    func addTurnHistogram(to counts: inout [UInt64]) { addWords(from: Self.turnsAt, to: &counts) }
    func addSliceHistogram(to counts: inout [UInt64]) { addWords(from: Self.slicesAt, to: &counts) }
    func addPushHistogram(to counts: inout [UInt64]) { addWords(from: Self.pushesAt, to: &counts) }
    func addRequestHistogram(to counts: inout [UInt64]) {
        addWords(from: Self.requestsAt, to: &counts)
    }

    /// `counts` has an element for each row of the command table.
    func addCommandCounts(to counts: inout [UInt64]) {
        addWords(from: Self.commandsAt, to: &counts)
    }
    func addRejectionCounts(to counts: inout [UInt64]) {
        addWords(from: Self.rejectionsAt, to: &counts)
    }
    func addFailureCounts(to counts: inout [UInt64]) {
        addWords(from: Self.failuresAt, to: &counts)
    }

    var errorReplies: UInt64 { words[Self.errorsAt].load(ordering: .relaxed) }
    /// The present memory of the records may be higher.
    var peakBytes: UInt64 { words[Self.peakAt].load(ordering: .relaxed) }

    private func addWords(from start: Int, to counts: inout [UInt64]) {
        for index in counts.indices {
            counts[index] &+= words[start + index].load(ordering: .relaxed)
        }
    }
}
