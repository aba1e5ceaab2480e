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

        func meets(_ other: LockSet) -> Bool {
            if isAll || other.isAll { return !isEmpty && !other.isEmpty }
            return keys.meets(other.keys)
        }
    }

    struct Lock {
        let transaction: UInt64
        let lockSet: LockSet
        /// Counts the shard's locks, from 1.
        let number: UInt64
    }

    /// A request for a lock that waits, or a message that waits to be carried out.
    struct Waiting {
        let lockSet: LockSet
        let transaction: UInt64
        /// The shard that asked for the lock, or sent the message.
        let caller: Int
        let ticket: UInt64
        /// nil for a request for a lock.
        let message: KeptMessage?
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

    /// Whether nothing is locked and nothing waits. Each request asks, so the answer is kept.
    @usableFromInline private(set) var isEmpty = true
    /// The numbers from the oldest waiting request up to the next unused number.
    var waitingNumbers: Range<Int> { queue.numbers }

    /// Whether a request has to wait for a lock, or for a request that came earlier.
    package func blocks(_ lockSet: LockSet) -> Bool {
        if granted.contains(where: { $0.lockSet.meets(lockSet) }) { return true }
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

    mutating func wait(_ waiting: Waiting) {
        // No release would ever wake such a request.
        invariant(!waiting.lockSet.isEmpty, "a request waits for no key")
        isEmpty = false
        let number = queue.append(waiting)
        if waiting.lockSet.isAll { shardQueue.append(number) }
        for key in waiting.lockSet.keys.all {
            keys[key | 1, default: KeyQueue(number)].append(number)
        }
    }

    mutating func release(_ transaction: UInt64) {
        for one in granted where one.transaction == transaction { addCandidates(one.lockSet) }
        granted.removeAll { $0.transaction == transaction }
        isEmpty = granted.isEmpty && queue.isEmpty
    }

    /// Removes and returns a request that need not wait any longer. Call this again after that
    /// request has continued, until it returns nil.
    mutating func next() -> Waiting? {
        defer { isEmpty = granted.isEmpty && queue.isEmpty }
        while checked < candidates.count {
            let number = candidates[checked]
            checked += 1
            guard let one = queue[number], mayContinue(number, one.lockSet) else { continue }
            queue.remove(number)
            if one.lockSet.isAll { shardQueue.removeAll { $0 == number } }
            for key in one.lockSet.keys.all where keys[key | 1]?.first == number {
                let hasOthers = keys[key | 1]?.removeFirst() ?? false
                if !hasOthers { keys[key | 1] = nil }
            }
            addCandidates(one.lockSet)
            return one
        }
        candidates.removeAll(keepingCapacity: candidates.count < 1024)
        checked = 0
        return nil
    }

    /// Whether nothing that the request needs is locked, and no earlier request waits for the same.
    private func mayContinue(_ number: Int, _ lockSet: LockSet) -> Bool {
        if granted.contains(where: { $0.lockSet.meets(lockSet) }) { return false }
        if lockSet.isAll { return queue.first == number }
        if isUrgent, let whole = shardQueue.first, whole < number { return false }
        return lockSet.keys.all.allSatisfy { keys[$0 | 1]?.first == number }
    }

    /// Adds the requests that are next in line for these keys, or for the shard, to `candidates`.
    private mutating func addCandidates(_ lockSet: LockSet) {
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
        private var all: [Waiting?] = []
        /// The number of the first element of `all`.
        private var base = 0
        /// Empty elements at the beginning of `all`.
        private var removedCount = 0

        var isEmpty: Bool { removedCount == all.count }
        var first: Int { base + removedCount }
        var numbers: Range<Int> { first..<(base + all.count) }

        subscript(number: Int) -> Waiting? { numbers.contains(number) ? all[number - base] : nil }

        mutating func append(_ waiting: Waiting) -> Int {
            all.append(waiting)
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

    // MARK: Asking

    /// Requests a lock from a shard. The transaction that waits with `ticket` gets a reply when it
    /// has the lock.
    package mutating func requestLocks(
        _ lockSet: KeyLocks.LockSet, for transaction: UInt64, of target: Int, ticket: UInt64,
        user: Caller = .nobody
    ) {
        if target == number {
            return takeLocks(lockSet, for: transaction, caller: number, ticket: ticket, user)
        }
        let keys = Message.KeysToLock(lockSet.keys.all)
        let lock = unsafe Message.Lock(
            transaction: transaction, ticket: ticket, user: user, isAll: lockSet.isAll,
            keys: .passRetained(keys))
        postMessage(lock, to: target)
    }

    package mutating func askRelease(_ transaction: UInt64, of target: Int) {
        if target == number { return releaseLocks(transaction) }
        let release = Message.Release(transaction: transaction)
        postMessage(release, to: target)
    }

    // MARK: Granting

    mutating func receiveLockRequest(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Lock.self)
        let keys = unsafe head.keys.takeRetainedValue().hashes
        takeLocks(
            KeyLocks.LockSet(keys: keys, isAll: head.isAll), for: head.transaction, caller: shard,
            ticket: head.ticket, head.user)
    }

    private mutating func takeLocks(
        _ lockSet: KeyLocks.LockSet, for transaction: UInt64, caller: Int, ticket: UInt64,
        _ user: Caller
    ) {
        let lockSet = user.isOrdinaryUser ? permitted(lockSet, for: transaction, user) : lockSet
        if transactions.locks.blocks(lockSet) {
            return transactions.locks.wait(
                KeyLocks.Waiting(
                    lockSet: lockSet, transaction: transaction, caller: caller, ticket: ticket,
                    message: nil))
        }
        transactions.locks.lock(lockSet, for: transaction)
        commandServer?.locksWereGranted(lockSet, to: caller, ticket: ticket, on: &self)
    }

    package mutating func releaseLocks(_ transaction: UInt64) {
        transactions.locks.release(transaction)
        noteEvent()
        store.releaseJournalSpace(for: transaction)
        store.uncommitted.removeAll { $0.id == transaction }
        transactions.unlockedKeys[transaction] = nil
        continueUnlocked()
    }

    /// Runs the requests that need not wait for a lock any longer, as far as this turn has time.
    package mutating func continueUnlocked() {
        // A request that continues may be a transaction that ends at once and releases its locks
        // here, too. The loop below then continues the next one, so that the calls do not nest.
        guard !transactions.isReleasing else { return }
        transactions.isReleasing = true
        defer { transactions.isReleasing = false }
        var count = Int32(0)
        var endNs = UInt64(0)
        while let next = transactions.locks.next() {
            guard let message = next.message else {
                transactions.locks.lock(next.lockSet, for: next.transaction)
                commandServer?.locksWereGranted(
                    next.lockSet, to: next.caller, ticket: next.ticket, on: &self)
                continue
            }
            clientMemory.releaseBuffer(message.count)
            transactions.passesLocks = true
            receive(message.view, from: next.caller)
            transactions.passesLocks = false
            if isLoopOver(&count, &endNs) {
                transactions.continues = true
                break
            }
        }
        commandServer?.serveBlockedClients(on: &self)
    }

    // MARK: Rights

    /// Whether the table's rules and the credential let a user read or write this key.
    package mutating func mayLock(_ key: RawSpan, _ table: TableNumber, _ user: Caller) -> Bool {
        unsafe store.readAccess(to: table, for: user).mayDiscover(key)
            || store.writeAccess(to: table, for: user).mayDiscover(key)
    }

    package mutating func mayLock(_ record: Record, _ user: Caller) -> Bool {
        unsafe store.isVisible(record, to: user)
            || store.writeAccess(to: record.table, for: user).permits(record)
    }

    /// A transaction's lock set without the records that its user may neither read nor write.
    private mutating func permitted(
        _ lockSet: KeyLocks.LockSet, for transaction: UInt64, _ user: Caller
    ) -> KeyLocks.LockSet {
        var lockSet = lockSet
        var unlocked = KeyHashes()
        for hash in lockSet.keys.all {
            guard let record = unsafe store.keyspace.record(withHash: hash, at: turn.wallMs),
                unsafe record.owner != user.principal
            else { continue }
            if unsafe mayLock(record, user) {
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
    package mutating func mustWait(_ hash: UInt64) -> Bool {
        if transactions.passesLocks { return false }
        return transactions.locks.blocks(KeyLocks.LockSet(keys: [hash]))
    }

    /// Keeps a message until its keys are unlocked. Its bytes count as memory held for a client.
    package mutating func queueBehindLock(
        _ message: MessageView, _ lockSet: KeyLocks.LockSet, from shard: Int
    ) {
        let copy = KeptMessage(copying: message)
        clientMemory.holdBuffer(message.count)
        transactions.locks.wait(
            KeyLocks.Waiting(
                lockSet: lockSet, transaction: 0, caller: shard, ticket: 0, message: copy))
    }
}
