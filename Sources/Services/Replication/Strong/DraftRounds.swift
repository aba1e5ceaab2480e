import Cluster

/// The rounds of strong requests. In a round, each shard runs its requests in a draft, on the
/// records as of one sequence of the strong log.
struct DraftRounds {
    /// The drafts that fit in one proposal.
    struct Combined {
        let entries: [Entry]
        let shards: [Int]
        /// The time of day at which the requests ran.
        let timeMs: Int64
    }

    private let shardCount: Int
    /// The shards with requests that are not in a draft yet.
    private var wanting: Set<Int>
    private var round: (number: UInt64, sequence: UInt64, timeMs: Int64)?
    private var drafts: [(shard: Int, entries: [Entry])] = []
    /// Requests are refused, because the node reaches no majority or can't trust the log.
    private var isRefusing = false

    /// At first, any shard may have requests.
    init(shardCount: Int) {
        self.shardCount = shardCount
        wanting = Set(0..<shardCount)
    }

    var isWanted: Bool { !wanting.isEmpty }
    var awaitsDrafts: Bool { round != nil && drafts.count != shardCount }

    func hasRound(on sequence: UInt64) -> Bool { round?.sequence == sequence }
    mutating func request(by shard: Int) { wanting.insert(shard) }

    /// True: the shards must give up their requests.
    mutating func refuseRequests(if isUnavailable: Bool) -> Bool {
        defer { isRefusing = isUnavailable }
        guard isUnavailable, !isRefusing || isWanted else { return false }
        wanting = []
        return true
    }

    mutating func begin(_ number: UInt64, on sequence: UInt64, timeMs: Int64) {
        round = (number, sequence, timeMs)
        drafts = []
    }

    mutating func add(_ draft: [Entry], of shard: Int, round number: UInt64) {
        guard round?.number == number else { return }
        wanting.remove(shard)
        drafts.append((shard, draft))
    }

    /// Ends the round; nil: a draft is missing. A shard whose draft does not fit gets another round.
    mutating func combine(bytesMax: Int) -> Combined? {
        guard !awaitsDrafts, let timeMs = round.take()?.timeMs else { return nil }
        var entries: [Entry] = []
        var shards: [Int] = []
        var freeBytes = bytesMax
        for (shard, draft) in drafts.shuffled() {
            let bytes = StrongLog.bytes(of: draft)
            guard bytes <= freeBytes else {
                wanting.insert(shard)
                continue
            }
            freeBytes -= bytes
            entries += draft
            shards.append(shard)
        }
        drafts = []
        return Combined(entries: entries, shards: shards, timeMs: timeMs)
    }
}
