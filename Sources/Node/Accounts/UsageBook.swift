import Identity
import Machine
import Synchronization

/// What the users of `/v1` have done since their records were last brought up to date.
///
/// Each shard counts on a page of its own, under a lock that only somebody who reads `/usage` ever contends
/// for. Every few seconds a shard sends its counts to the records, so a disk sees one write a user and not one
/// a request. What was counted since is lost if the process is killed.
final class UsageBook: Sendable {
    /// Users on one page. When there are more, the page is saved before its time.
    static let usersMax = 16_384
    static let savedEveryMs: UInt64 = 10_000

    private let pages: [Guarded<[UInt32: UsageCounts]>]
    /// Shards that have saved their page for the last time, and counts that are on their way.
    private let closed = Atomic<Int>(0)
    private let underWay = Atomic<Int>(0)

    init(shards: Int) { pages = (0..<shards).map { _ in Guarded([:]) } }

    /// Returns whether it is time to save.
    func count(_ counts: UsageCounts, of owner: UInt32, on shard: Int) -> Bool {
        pages[shard].withLock { page in
            page[owner, default: UsageCounts()] += counts
            return page.count >= Self.usersMax
        }
    }

    /// What is in no record yet.
    func unsaved(of owner: UInt32) -> UsageCounts {
        var sum = UsageCounts()
        for page in pages { sum += page.withLock { $0[owner] ?? UsageCounts() } }
        return sum
    }

    func userCount(on shard: Int) -> Int { pages[shard].withLock { $0.count } }

    /// Some of a shard's counts, which are then to be sent to their records.
    func take(from shard: Int, most: Int) -> [(owner: UInt32, counts: UsageCounts)] {
        pages[shard].withLock { page in
            let taken = page.prefix(most).map { (owner: $0.key, counts: $0.value) }
            for one in taken { page[one.owner] = nil }
            return taken
        }
    }

    // MARK: The end

    func sent() { underWay.add(1, ordering: .relaxed) }

    /// Returns whether nothing is on its way any more.
    func arrived() -> Bool { underWay.subtract(1, ordering: .acquiringAndReleasing).newValue == 0 }

    func close() { closed.add(1, ordering: .sequentiallyConsistent) }

    /// Whether every shard has saved its page, and the records have it.
    var isClosed: Bool {
        closed.load(ordering: .sequentiallyConsistent) >= pages.count
            && underWay.load(ordering: .sequentiallyConsistent) == 0
    }
}
