public import Safety

/// The right to one slot of `PendingReplies`. Whatever takes a slot consumes one of these, so it
/// cannot find the pool full. A reservation that is not used frees its slot by itself.
public struct SlotReservation: ~Copyable {
    private let usedCount: Immortal<Int>
    /// Whether the slot is one of the spare ones.
    let isSpare: Bool

    @inline(always)
    fileprivate init(countedIn usedCount: Immortal<Int>, isSpare: Bool) {
        unsafe usedCount.unsafeValue &+= 1
        self.usedCount = usedCount
        self.isSpare = isSpare
    }

    deinit { unsafe usedCount.unsafeValue &-= 1 }

    /// The slot stays counted until `SlotBudget.release`.
    @inline(always)
    consuming func markUsed() { discard self }
}

/// Counts a shard's slots for pending replies, and decides who may have one.
///
/// A transaction that holds its locks must never wait for a slot that is taken by a request for
/// those keys: that would be a deadlock. So the last slots are kept for transactions.
///
/// Work that has begun can neither wait nor be refused. It has as many spare slots again, so
/// that it takes none from the transactions.
@usableFromInline package struct SlotBudget: ~Copyable {
    @usableFromInline package enum Purpose {
        /// A request that may wait for other nodes, and so for seconds.
        case clusterRequest
        case request
        /// A transaction that asks for locks.
        case lockRequest
        /// A transaction that holds its locks.
        case lockOwner
    }

    @usableFromInline let capacity: Int
    @usableFromInline let requestsMax: Int
    @usableFromInline let lockRequestsMax: Int
    @usableFromInline let usedCount = Immortal(0)
    private let usedSpareCount = Immortal(0)

    init(capacity: Int, shardCount: Int) {
        // A step of a transaction may ask every shard at once.
        let kept = max(capacity / 32, shardCount)
        self.capacity = capacity
        requestsMax = capacity - 2 * kept
        lockRequestsMax = capacity - kept
    }

    /// The most slots that can be in use, with the spare ones.
    var slotCount: Int { 2 * capacity }

    /// The slots that are reserved or in use.
    var count: Int { usedCount.value + usedSpareCount.value }

    /// Deep pipelines get only half of the slots.
    package var isUnderHalfFull: Bool { usedCount.value < capacity &>> 1 }

    var isNearlyFull: Bool { usedCount.value > limit(for: .clusterRequest) / 8 * 7 }

    @inlinable @inline(always)
    func limit(for purpose: Purpose) -> Int {
        switch purpose {
        case .clusterRequest: capacity / 4 * 3
        case .request: requestsMax
        case .lockRequest: lockRequestsMax
        case .lockOwner: capacity
        }
    }

    /// Whether it is worth beginning work that will reserve so many slots. This promises nothing.
    @inlinable @inline(__always)
    package func hasFreeSlots(_ purpose: Purpose, count: Int = 1) -> Bool {
        usedCount.value &+ count <= limit(for: purpose)
    }

    /// nil: the work has to wait, or is refused.
    @inline(__always)
    package func reserve(for purpose: Purpose) -> SlotReservation? {
        guard usedCount.value < limit(for: purpose) else { return nil }
        return SlotReservation(countedIn: usedCount, isSpare: false)
    }

    /// For work that has begun. nil: even the spare slots are used up.
    @inline(__always)
    package func reserveOrSpare(for purpose: Purpose) -> SlotReservation? {
        if usedCount.value < limit(for: purpose) {
            return SlotReservation(countedIn: usedCount, isSpare: false)
        }
        guard usedSpareCount.value < capacity else { return nil }
        return SlotReservation(countedIn: usedSpareCount, isSpare: true)
    }

    /// Frees the slot of a reservation that was used.
    @inline(always)
    func release(isSpare: Bool) {
        let count = isSpare ? usedSpareCount : usedCount
        unsafe count.unsafeValue &-= 1
    }
}
