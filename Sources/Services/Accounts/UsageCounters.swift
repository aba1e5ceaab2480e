public import Identity
public import Machine
import Synchronization

/// The usage counts of `/v1` that are not yet saved to the users' records.
///
/// Each shard counts on its own page, under a lock that is contended only by reads of `/usage`.
/// Every few seconds a shard saves its counts, so the disk gets one write per user, not one per
/// request. Unsaved counts are lost if the process is killed.
public final class UsageCounters: Sendable {
    /// Users on one page. When there are more, the page is saved early.
    @inlinable static var usersMax: Int { 16_384 }
    public static let savedEveryMs: UInt64 = 10_000

    @usableFromInline let pages: [Guarded<[UInt32: UsageCounts]>]
    /// How many shards have done their final save, and how many saves are in flight.
    private let closed = Atomic<Int>(0)
    private let inFlight = Atomic<Int>(0)

    public init(shards: Int) { pages = (0..<shards).map { _ in Guarded([:]) } }

    /// Adds to a user's counts. Returns whether it is time to save them.
    @inlinable
    public func add(_ counts: UsageCounts, of owner: UInt32, on shard: Int) -> Bool {
        pages[shard].withLock { page in
            page[owner, default: UsageCounts()] += counts
            return page.count >= Self.usersMax
        }
    }

    /// The owner's unsaved counts, summed over all shards.
    public func unsavedCounts(of owner: UInt32) -> UsageCounts {
        var sum = UsageCounts()
        for page in pages { sum += page.withLock { $0[owner] ?? UsageCounts() } }
        return sum
    }

    /// The users who have unsaved counts on a shard.
    public func users(on shard: Int) -> [UInt32] { pages[shard].withLock { Array($0.keys) } }

    func userCount(on shard: Int) -> Int { pages[shard].withLock { $0.count } }

    /// Removes some of a shard's counts. The caller must send them to their records.
    public func takeCounts(from shard: Int, limit: Int) -> [(owner: UInt32, counts: UsageCounts)] {
        pages[shard].withLock { page in
            let taken = page.prefix(limit).map { (owner: $0.key, counts: $0.value) }
            for one in taken { page[one.owner] = nil }
            return taken
        }
    }

    // MARK: The end

    public func countSaveInFlight() { inFlight.add(1, ordering: .relaxed) }

    /// Counts a finished save. Returns true if no more are in flight.
    public func finishSaveAndCheckIfLast() -> Bool {
        inFlight.subtract(1, ordering: .acquiringAndReleasing).newValue == 0
    }

    public func markShardClosed() { closed.add(1, ordering: .sequentiallyConsistent) }

    /// Whether every shard has done its final save, and all counts are stored.
    public var isClosed: Bool {
        closed.load(ordering: .sequentiallyConsistent) >= pages.count
            && inFlight.load(ordering: .sequentiallyConsistent) == 0
    }
}
