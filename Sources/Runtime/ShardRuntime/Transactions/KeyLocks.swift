import Buffers
package import Keyspace
import Safety
import Storage

/// The locked keys of this shard, and the requests that wait for them. Locks are taken by
/// transactions, and by commands that run over several turns. See docs/reference/transactions.md.
@usableFromInline package struct KeyLocks: ~Copyable {
    /// The scope of a lock or of a request: some keys, or the whole shard.
    package struct LockSet {
        package var keys: KeyHashes
        package var isAll: Bool
        /// A user locks a record of another owner.
        package internal(set) var isForeign = false

        package init(keys: [UInt64] = [], isAll: Bool = false) {
            self.keys = KeyHashes(keys)
            self.isAll = isAll
        }

        package var isEmpty: Bool { !isAll && keys.isEmpty }

        func intersects(_ other: LockSet) -> Bool {
            if isAll || other.isAll { return !isEmpty && !other.isEmpty }
            return keys.intersects(other.keys)
        }
    }

    struct Lock {
        let transaction: UInt64
        let lockSet: LockSet
        /// Counts the shard's locks, from 1.
        let number: UInt64
    }

    /// A request for a lock that waits, or a message or a step that waits to be carried out.
    struct Waiter {
        let lockSet: LockSet
        let transaction: UInt64
        /// The shard that asked for the lock, or sent the message.
        let caller: Int
        let ticket: UInt64
        /// Both are nil for a request for a lock.
        let message: OwnedMessage?
        var step: Callback<(inout Shard) -> Void>?
        /// Set if the message may write. It gets the message if the write lease has left meanwhile.
        var withoutLease: Callback<(inout Shard, MessageView) -> Void>?
        var sinceMs: UInt64 = 0
        fileprivate(set) var hasLostLease = false
    }

    /// While a request waits for the whole shard, this many others may still lock keys, because its
    /// wait may be long. All later ones wait behind it.
    private static let overtakingMax = 64

    private(set) var granted: [Lock] = []
    private var grantedCount: UInt64 = 0
    private var overtaking = 0
    private var isUrgent: Bool { overtaking > Self.overtakingMax }
    private var queue = Queue()
    /// The queue of each key.
    private var keys: [UInt64: KeyQueue] = [:]
    /// The queue of requests for the whole shard.
    private var shardQueue: [Int] = []
    /// Waiting requests that may be able to continue, because a lock was released or the request
    /// before them has continued. Only these are checked, so that thousands may wait for one key.
    private var candidates: [Int] = []
    private var checked = 0
    /// The transactions that have their locks here, but have run no command here yet. They may wait
    /// for other shards for long, and have seen nothing that a merge could contradict.
    private var idle: Set<UInt64> = []
    /// The keys for which changes of other nodes are parked. No request gets them before those
    /// changes are merged, so the changes wait for one holder, however many requests are in line.
    private var reserved: Set<UInt64> = []
    /// Reserved keys whose holders have ended, oldest first.
    private var freed: ArraySlice<UInt64> = []
    /// The waiting messages that keep the write lease here, by number, and since when they wait.
    private var leasedWrites: [Int: UInt64] = [:]

    /// Whether nothing is locked and nothing waits. Each request checks this, so it is cached.
    @usableFromInline private(set) var isEmpty = true
    /// The numbers from the oldest waiting request up to the next unused number.
    var waitingNumbers: Range<Int> { queue.numbers }

    var isWholeShardHeld: Bool {
        granted.contains { $0.lockSet.isAll && !idle.contains($0.transaction) }
    }

    /// Whether a transaction or a long command has this key, and relies on its record by now.
    func isHeld(_ key: UInt64) -> Bool {
        granted.contains {
            ($0.lockSet.isAll || $0.lockSet.keys.contains(key)) && !idle.contains($0.transaction)
        }
    }

    /// Like `lock`, for a transaction that calls `beginUse` before it looks at a record.
    mutating func lockAhead(_ lockSet: LockSet, for transaction: UInt64) {
        lock(lockSet, for: transaction)
        idle.insert(transaction)
    }

    package mutating func beginUse(by transaction: UInt64) {
        if !idle.isEmpty { idle.remove(transaction) }
    }

    /// Whether a request has to wait for a lock, or for a request that came earlier.
    package func mustWait(for lockSet: LockSet) -> Bool {
        if isHeldOrReserved(lockSet) { return true }
        if queue.isEmpty || lockSet.isEmpty { return false }
        if lockSet.isAll || (isUrgent && !shardQueue.isEmpty) { return true }
        return !keys.isEmpty && lockSet.keys.all.contains { keys[$0 | 1] != nil }
    }

    package mutating func lock(_ lockSet: LockSet, for transaction: UInt64) {
        overtaking = lockSet.isAll || shardQueue.isEmpty ? 0 : overtaking + 1
        isEmpty = false
        grantedCount &+= 1
        granted.append(Lock(transaction: transaction, lockSet: lockSet, number: grantedCount))
    }

    mutating func enqueue(_ waiter: Waiter) {
        // No release would ever wake such a request.
        invariant(!waiter.lockSet.isEmpty, "a request waits for no key")
        isEmpty = false
        let number = queue.append(waiter)
        if waiter.withoutLease != nil { leasedWrites[number] = waiter.sinceMs }
        if waiter.lockSet.isAll { shardQueue.append(number) }
        for key in waiter.lockSet.keys.all {
            keys[key | 1, default: KeyQueue(number)].append(number)
        }
    }

    /// Whether a write with a lower number waits, and keeps the write lease on this node.
    func hasLeasedWrite(below end: Int) -> Bool { leasedWrites.keys.contains { $0 < end } }

    /// The writes that began to wait before this time keep their place, but lose the lease.
    mutating func takeLeaseFromWrites(before timeMs: UInt64) {
        guard leasedWrites.values.contains(where: { $0 < timeMs }) else { return }
        leasedWrites = leasedWrites.filter { $0.value >= timeMs }
    }

    mutating func release(_ transaction: UInt64) {
        for one in granted where one.transaction == transaction {
            addWakeCandidates(for: one.lockSet)
            if !reserved.isEmpty { freed += reservedKeys(in: one.lockSet) }
        }
        granted.removeAll { $0.transaction == transaction }
        idle.remove(transaction)
        updateIsEmpty()
    }

    /// Keeps a key that is held from all requests, until `endReservation`.
    mutating func reserve(_ key: UInt64) {
        guard reserved.insert(key).inserted else { return }
        invariant(isHeld(key), "no release would ever free a reserved key")
    }

    /// A reserved key that nobody holds any longer. It stays the first until `endReservation`.
    mutating func firstFreedKey() -> UInt64? {
        while let key = freed.first, !reserved.contains(key) || isHeld(key) { freed.removeFirst() }
        return freed.first
    }

    mutating func endReservation(_ key: UInt64) {
        invariant(reserved.contains(key), "a reservation ends that was never made")
        reserved.remove(key)
        if reserved.isEmpty { freed = [] }
        addWakeCandidates(for: LockSet(keys: [key]))
        updateIsEmpty()
    }

    /// Removes and returns a request that need not wait any longer. Call this again after that
    /// request has continued, until it returns nil.
    mutating func takeNextRunnable() -> Waiter? {
        defer { updateIsEmpty() }
        while checked < candidates.count {
            let number = candidates[checked]
            checked += 1
            guard var one = queue[number], mayContinue(number, lockSet: one.lockSet) else {
                continue
            }
            queue.remove(number)
            if one.withoutLease != nil {
                one.hasLostLease = leasedWrites.removeValue(forKey: number) == nil
            }
            if one.lockSet.isAll { shardQueue.removeAll { $0 == number } }
            for key in one.lockSet.keys.all where keys[key | 1]?.first == number {
                let hasOthers = keys[key | 1]?.removeFirst() ?? false
                if !hasOthers { keys[key | 1] = nil }
            }
            addWakeCandidates(for: one.lockSet)
            return one
        }
        candidates.removeAll(keepingCapacity: candidates.count < 1024)
        checked = 0
        return nil
    }

    private mutating func updateIsEmpty() {
        isEmpty = granted.isEmpty && queue.isEmpty && reserved.isEmpty
    }

    /// Whether somebody has one of these keys. Requests that only wait for them don't count.
    package func isHeldOrReserved(_ lockSet: LockSet) -> Bool {
        if granted.contains(where: { $0.lockSet.intersects(lockSet) }) { return true }
        return !reserved.isEmpty
            && (lockSet.isAll || lockSet.keys.all.contains(where: reserved.contains))
    }

    private func reservedKeys(in lockSet: LockSet) -> [UInt64] {
        lockSet.isAll ? Array(reserved) : lockSet.keys.all.filter(reserved.contains)
    }

    /// Whether nothing that the request needs is locked, and no earlier request waits for the same.
    private func mayContinue(_ number: Int, lockSet: LockSet) -> Bool {
        if isHeldOrReserved(lockSet) { return false }
        if lockSet.isAll { return queue.first == number }
        if isUrgent, let whole = shardQueue.first, whole < number { return false }
        return lockSet.keys.all.allSatisfy { keys[$0 | 1]?.first == number }
    }

    /// Adds the requests that are next in line for these keys, or for the shard, to `candidates`.
    private mutating func addWakeCandidates(for lockSet: LockSet) {
        guard !queue.isEmpty else { return }
        if lockSet.isAll {
            candidates += queue.numbers
        } else {
            for key in lockSet.keys.all {
                if let first = keys[key | 1]?.first, candidates.last != first {
                    candidates.append(first)
                }
            }
            if let whole = shardQueue.first { candidates.append(whole) }
        }
    }

    /// All waiting requests, with increasing numbers.
    private struct Queue {
        private var all: [Waiter?] = []
        /// The number of the first element of `all`.
        private var base = 0
        /// Empty elements at the beginning of `all`.
        private var removedCount = 0

        var isEmpty: Bool { removedCount == all.count }
        var first: Int { base + removedCount }
        var numbers: Range<Int> { first..<(base + all.count) }

        subscript(number: Int) -> Waiter? { numbers.contains(number) ? all[number - base] : nil }

        mutating func append(_ waiter: Waiter) -> Int {
            all.append(waiter)
            return base + all.count - 1
        }

        mutating func remove(_ number: Int) {
            invariant(self[number] != nil, "a request leaves the queue for locks twice")
            all[number - base] = nil
            while removedCount < all.count, all[removedCount] == nil { removedCount += 1 }
            guard removedCount == all.count || removedCount > 1024 && removedCount * 2 > all.count
            else { return }
            all.removeFirst(removedCount)
            base += removedCount
            removedCount = 0
        }
    }

    /// The numbers of the requests that wait for one key.
    private struct KeyQueue {
        private(set) var first: Int
        private var others: [Int] = []
        private var removedCount = 0

        init(_ first: Int) { self.first = first }

        /// A request may name the same key more than once.
        mutating func append(_ number: Int) {
            invariant(number >= others.last ?? first, "a request overtakes another for its key")
            if number != others.last ?? first { others.append(number) }
        }

        /// False: no other request waits.
        mutating func removeFirst() -> Bool {
            guard removedCount < others.count else { return false }
            first = others[removedCount]
            removedCount += 1
            if removedCount > 1024, removedCount * 2 > others.count {
                others.removeFirst(removedCount)
                removedCount = 0
            }
            return true
        }
    }
}

extension Message {
    /// Requests a lock on keys, given by their hashes.
    ///
    /// It is safe because each use of its unmanaged reference needs an `unsafe` mark.
    @safe struct Lock: MessageHead {
        static var kind: Kind { .lock }
        let kind = Self.kind
        var transaction: UInt64
        var ticket: UInt64
        var user: Caller
        var isAll: Bool
        /// Retained for the receiver.
        var keys: Unmanaged<KeysToLock>
    }

    /// They may be too many for a mailbox.
    final class KeysToLock: Sendable {
        let hashes: [UInt64]

        init(_ hashes: [UInt64]) { self.hashes = hashes }
    }

    struct Release: MessageHead {
        static var kind: Kind { .release }
        let kind = Self.kind
        var transaction: UInt64
    }
}

extension Shard {
    @inlinable package var hasLocks: Bool { !transactions.locks.isEmpty }
    /// The number of the lock that has been held the longest, or 0.
    var oldestLock: UInt64 {
        mutating get {
            transactions.locks.granted.isEmpty ? 0 : transactions.locks.granted[0].number
        }
    }

    // MARK: Requesting

    /// Requests a lock from a shard. The transaction that waits with `ticket` gets a reply when it
    /// has the lock.
    package mutating func requestLocks(
        _ lockSet: KeyLocks.LockSet, for transaction: UInt64, of target: Int, ticket: UInt64,
        user: Caller = .nobody
    ) {
        if target == shardIndex {
            return acquireLocksOrWait(
                lockSet, for: transaction, caller: shardIndex, ticket: ticket, user: user)
        }
        let keys = Message.KeysToLock(lockSet.keys.all)
        let lock = unsafe Message.Lock(
            transaction: transaction, ticket: ticket, user: user, isAll: lockSet.isAll,
            keys: .passRetained(keys))
        postMessage(lock, to: target)
    }

    package mutating func requestLockRelease(_ transaction: UInt64, of target: Int) {
        if target == shardIndex { return releaseLocks(transaction) }
        let release = Message.Release(transaction: transaction)
        postMessage(release, to: target)
    }

    // MARK: Granting

    mutating func receiveLockRequest(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Lock.self)
        let keys = unsafe head.keys.takeRetainedValue().hashes
        acquireLocksOrWait(
            KeyLocks.LockSet(keys: keys, isAll: head.isAll), for: head.transaction, caller: shard,
            ticket: head.ticket, user: head.user)
    }

    private mutating func acquireLocksOrWait(
        _ lockSet: KeyLocks.LockSet, for transaction: UInt64, caller: Int, ticket: UInt64,
        user: Caller
    ) {
        let lockSet =
            user.isOrdinaryUser ? permittedLocks(lockSet, for: transaction, user: user) : lockSet
        if transactions.locks.mustWait(for: lockSet) {
            return transactions.locks.enqueue(
                KeyLocks.Waiter(
                    lockSet: lockSet, transaction: transaction, caller: caller, ticket: ticket,
                    message: nil))
        }
        transactions.locks.lockAhead(lockSet, for: transaction)
        commandServer?.locksWereGranted(lockSet, to: caller, ticket: ticket, on: &self)
    }

    package mutating func releaseLocks(_ transaction: UInt64) {
        transactions.locks.release(transaction)
        signalRetryEvent()
        store.releaseJournalSpace(for: transaction)
        store.transactions.didEnd(transaction)
        transactions.unlockedKeys[transaction] = nil
        resumeLockWaiters()
    }

    /// Runs the requests that need not wait for a lock any longer, as far as this turn has time.
    package mutating func resumeLockWaiters() {
        // A request that continues may be a transaction that ends at once and releases its locks
        // here, too. The loop below then continues the next one, so that the calls do not nest.
        guard !transactions.isReleasing else { return }
        invariant(
            store.transactions.current == 0, "requests would run inside another's transaction")
        transactions.isReleasing = true
        defer { transactions.isReleasing = false }
        var count = Int32(0)
        var endNs = UInt64(0)
        while let next = transactions.locks.takeNextRunnable() {
            if let message = next.message {
                clientMemory.releaseBuffer(message.count)
                transactions.hasWaitedInLine = true
                if next.hasLostLease, let withoutLease = next.withoutLease {
                    withoutLease.invoke(&self, message.view)
                } else {
                    handleMessage(message.view, from: next.caller)
                }
                transactions.hasWaitedInLine = false
            } else if let step = next.step {
                step.invoke(&self)
            } else {
                transactions.locks.lockAhead(next.lockSet, for: next.transaction)
                commandServer?.locksWereGranted(
                    next.lockSet, to: next.caller, ticket: next.ticket, on: &self)
                continue
            }
            if shouldYieldLoop(count: &count, endNs: &endNs) {
                transactions.hasUnfinishedWork = true
                break
            }
        }
        commandServer?.serveBlockedClients(on: &self)
    }

    // MARK: Rights

    /// Whether the table's rules and the credential let a user read or write this record.
    package mutating func mayLock(_ record: Record, user: Caller) -> Bool {
        unsafe store.isVisible(record, to: user)
            || store.writeAccess(to: record.table, for: user).permits(record)
    }

    /// A transaction's lock set without the records that its user may neither read nor write.
    private mutating func permittedLocks(
        _ lockSet: KeyLocks.LockSet, for transaction: UInt64, user: Caller
    ) -> KeyLocks.LockSet {
        var lockSet = lockSet
        var unlocked = KeyHashes()
        for hash in lockSet.keys.all {
            guard let record = unsafe store.keyspace.record(withHash: hash, at: turn.wallMs),
                unsafe record.owner != user.principal
            else { continue }
            if unsafe mayLock(record, user: user) {
                lockSet.isForeign = true
            } else {
                unlocked.insert(hash)
            }
        }
        guard !unlocked.isEmpty else { return lockSet }
        transactions.unlockedKeys[transaction] = unlocked
        lockSet.keys = KeyHashes(lockSet.keys.all.filter { !unlocked.contains($0) })
        return lockSet
    }

    // MARK: Waiting

    /// Whether work on one key has to wait for a lock.
    package mutating func mustWaitForLock(_ hash: UInt64) -> Bool {
        transactions.mustWait(for: KeyLocks.LockSet(keys: [hash]))
    }

    /// Calls `step` when a request for these keys has its turn, perhaps at once. It locks nothing.
    package mutating func whenUnlocked(
        _ lockSet: KeyLocks.LockSet, _ step: @escaping (inout Shard) -> Void
    ) {
        guard transactions.locks.mustWait(for: lockSet) else { return step(&self) }
        transactions.locks.enqueue(
            KeyLocks.Waiter(
                lockSet: lockSet, transaction: 0, caller: shardIndex, ticket: 0, message: nil,
                step: Callback(step)))
    }

    /// Keeps a message until its keys are unlocked. Its bytes count as memory held for a client.
    /// A write must have `withoutLease`, which gets the message if the lease has left by its turn.
    package mutating func queueBehindLock(
        _ message: MessageView, lockSet: KeyLocks.LockSet, from shard: Int,
        withoutLease: ((inout Shard, MessageView) -> Void)?
    ) {
        let copy = OwnedMessage(copying: message)
        clientMemory.holdBuffer(message.count)
        transactions.locks.enqueue(
            KeyLocks.Waiter(
                lockSet: lockSet, transaction: 0, caller: shard, ticket: 0, message: copy,
                withoutLease: withoutLease.map { Callback($0) }, sinceMs: turn.nowMs))
    }
}

extension Store {
    /// Whether the table's rules and the credential let a user read or write this key.
    package mutating func mayLock(_ key: RawSpan, in table: TableNumber, user: Caller) -> Bool {
        unsafe readAccess(to: table, for: user).mayDiscover(key)
            || writeAccess(to: table, for: user).mayDiscover(key)
    }
}
