import Safety

/// For each topic of this shard's changes, the shards that have subscribers.
///
/// A topic stays for a while after its last subscriber has left, because a client whose connection broke
/// comes back and asks for what it missed. All changes of a topic after `since` were recorded. A client
/// that missed earlier ones gets the current state instead.
///
/// A topic is known by its hash alone. Where two topics share a hash, a shard may get a message that none
/// of its clients wants: it compares the bytes before it delivers.
@safe
public struct InterestIndex: ~Copyable {
    /// When a topic's last subscriber left, and its neighbours in the list of abandoned topics.
    struct Absence: BitwiseCopyable {
        var leftMs: UInt64
        var earlier: UInt32
        var later = HashBuckets.none
    }

    struct Entry: ChainLink {
        var next: UInt32
        var table: TableNumber
        var hash: UInt64
        /// Valid while `count` is above 0.
        var shards: ShardSet
        /// Subscriptions of all shards together.
        var count: UInt32 = 0
        var mark: UInt16
        /// How many of the subscriptions are feeds of other nodes.
        var feedCount: UInt16 = 0
        /// All changes of the topic after this one were recorded.
        var since: UInt64

        /// Valid while `count` is 0. It lies in the place of `shards`.
        var absence: Absence {
            get { unsafe unsafeBitCast(shards, to: Absence.self) }
            set { shards = unsafe unsafeBitCast(newValue, to: ShardSet.self) }
        }
    }

    /// Whether a change has subscribers, and on which shards.
    public struct Interest: BitwiseCopyable {
        /// The shards that have subscribers.
        public internal(set) var shards = ShardSet()
        /// The change has subscribers now.
        public internal(set) var hasListeners = false
        /// A subscriber exists, or left so recently that it may reconnect and ask for the change.
        public internal(set) var isWanted = false
    }

    /// The most topics that are kept for returning subscribers (3 MiB). Above the limit, the topic
    /// that was abandoned first is dropped.
    public static let leftMax = 65_536
    /// The memory of a topic: its entry, and its part of the buckets.
    private static let topicBytes = MemoryLayout<Entry>.stride + 8

    private let hashing: KeyHash
    private var entries: Slab<Entry>
    private var buckets: HashBuckets
    private var prefixes = PrefixLengths()
    private var leftCount = 0
    private let leftCountMax: Int
    private var firstLeft = HashBuckets.none
    private var lastLeft = HashBuckets.none

    public init(hashing: KeyHash, lingeringBytesMax: Int = .max) {
        self.hashing = hashing
        leftCountMax = min(Self.leftMax, lingeringBytesMax / Self.topicBytes)
        entries = Slab(countMax: Int(Int32.max))
        buckets = HashBuckets()
    }

    /// The number of topics with subscribers.
    public var count: Int { entries.count - leftCount }

    /// The memory of the topics that are kept for returning subscribers.
    public var lingeringBytes: Int { leftCount &* Self.topicBytes }

    /// No topic has subscribers or is kept for returning ones.
    public var isEmpty: Bool { entries.count == 0 }

    /// Adds a shard's subscription to a topic. `seq` is the number of the latest change.
    public mutating func add(_ topic: Topic, of shard: Int, after seq: UInt64) {
        let mark = topic.mark
        var number = find(topic.hash, topic.table, mark)
        if number == HashBuckets.none {
            if buckets.mustGrow(entries.count + 1) { buckets.grow(entries) }
            let bucket = buckets.bucket(topic.hash)
            guard
                let new = entries.take(
                    Entry(
                        next: buckets.first(bucket), table: topic.table, hash: topic.hash,
                        shards: ShardSet(), mark: mark, since: seq))
            else { return }
            buckets.setFirst(bucket, new)
            if !topic.isKey { unsafe prefixes.add(topic.table, length: topic.bytes.count) }
            number = new
        } else if unsafe entries.place(number).pointee.count == 0 {
            takeOutOfLeft(number)
            unsafe entries.place(number).pointee.shards = ShardSet()
        }
        let entry = unsafe entries.place(number)
        unsafe entry.pointee.shards.insert(shard)
        unsafe entry.pointee.count += 1
    }

    /// Removes a shard's subscription. `isLast` means that the shard has no other for this topic.
    public mutating func remove(_ topic: Topic, of shard: Int, isLast: Bool, at nowMs: UInt64) {
        let number = find(topic.hash, topic.table, topic.mark)
        guard number != HashBuckets.none else { return }
        let entry = unsafe entries.place(number)
        guard unsafe entry.pointee.count > 0 else { return }
        unsafe entry.pointee.count -= 1
        if isLast { unsafe entry.pointee.shards.remove(shard) }
        guard unsafe entry.pointee.count == 0 else { return }
        unsafe entry.pointee.absence = Absence(leftMs: nowMs, earlier: lastLeft)
        if lastLeft == HashBuckets.none {
            firstLeft = number
        } else {
            unsafe entries.place(lastLeft).pointee.absence.later = number
        }
        lastLeft = number
        leftCount += 1
        if leftCount > leftCountMax { forget(firstLeft) }
    }

    /// Says that one of a topic's subscriptions is a feed, which `listeners` does not count.
    public mutating func countFeed(of topic: Topic, begins: Bool) {
        let number = find(topic.hash, topic.table, topic.mark)
        guard number != HashBuckets.none else { return }
        unsafe entries.place(number).pointee.feedCount &+= begins ? 1 : .max
    }

    /// Whether a topic has subscribers, or is kept for returning ones.
    public func knows(_ topic: Topic) -> Bool {
        find(topic.hash, topic.table, topic.mark) != HashBuckets.none
    }

    /// Drops up to `most` topics whose last subscriber left before `timeMs`.
    public mutating func forget(leftBefore timeMs: UInt64, most: Int) {
        var left = most
        while left > 0, firstLeft != HashBuckets.none,
            unsafe entries.place(firstLeft).pointee.absence.leftMs < timeMs
        {
            forget(firstLeft)
            left -= 1
        }
    }

    private mutating func forget(_ number: UInt32) {
        takeOutOfLeft(number)
        buckets.unlink(number, entries)
        let entry = unsafe entries.place(number).pointee
        if entry.mark != Topic.keyMark { prefixes.remove(entry.table, length: Int(entry.mark)) }
        entries.give(number)
    }

    private mutating func takeOutOfLeft(_ number: UInt32) {
        let entry = unsafe entries.place(number).pointee.absence
        if entry.earlier == HashBuckets.none {
            firstLeft = entry.later
        } else {
            unsafe entries.place(entry.earlier).pointee.absence.later = entry.later
        }
        if entry.later == HashBuckets.none {
            lastLeft = entry.earlier
        } else {
            unsafe entries.place(entry.later).pointee.absence.earlier = entry.earlier
        }
        leftCount -= 1
    }

    /// Looks up the shards that subscribe to changes of this key.
    @inline(__always)
    public func interest(
        in table: TableNumber, _ hash: UInt64, _ key: UnsafeRawBufferPointer
    ) -> Interest {
        var found = Interest()
        unsafe visit(table, hash, key) {
            let entry = unsafe $0.pointee
            found.isWanted = true
            guard entry.count > 0 else { return }
            found.shards.formUnion(entry.shards)
            found.hasListeners = true
        }
        return found
    }

    /// The sequence number after which all changes of the topic were recorded; nil if they were not
    /// recorded.
    public func since(_ topic: Topic) -> UInt64? {
        var since: UInt64? = nil
        let hash = topic.isKey ? topic.hash : nil
        unsafe visit(topic.table, hash, topic.bytes) {
            since = unsafe min(since ?? UInt64.max, $0.pointee.since)
        }
        return since
    }

    /// Notes that a change of this key was not recorded, so it cannot be replayed to a subscriber.
    public mutating func passOver(
        _ table: TableNumber, _ hash: UInt64, _ key: UnsafeRawBufferPointer, _ seq: UInt64
    ) {
        unsafe visit(table, hash, key) { unsafe $0.pointee.since = seq }
    }

    /// How many subscriptions receive a change of this key.
    public func listeners(
        of table: TableNumber, _ hash: UInt64, _ key: UnsafeRawBufferPointer
    ) -> Int {
        var count = 0
        unsafe visit(table, hash, key) {
            unsafe count += Int($0.pointee.count) - Int($0.pointee.feedCount)
        }
        return count
    }

    /// Visits the topics that cover a key. If `hash` is nil, `key` is a prefix.
    @inline(__always)
    private func visit(
        _ table: TableNumber, _ hash: UInt64?, _ key: UnsafeRawBufferPointer,
        _ body: (UnsafeMutablePointer<Entry>) -> Void
    ) {
        if entries.count == 0 { return }
        if let hash {
            let number = find(hash, table, Topic.keyMark)
            if number != HashBuckets.none { unsafe body(entries.place(number)) }
        }
        guard prefixes.has(table) else { return }
        var prefix = PrefixHash(hashing, table)
        var taken = 0
        var length = 0
        while let next = prefixes.next(table, from: length, to: key.count) {
            while taken < next {
                unsafe prefix.add(key[taken])
                taken += 1
            }
            let number = find(prefix.value, table, UInt16(next))
            if number != HashBuckets.none { unsafe body(entries.place(number)) }
            length = next + 1
        }
    }

    @inline(__always)
    private func find(_ hash: UInt64, _ table: TableNumber, _ mark: UInt16) -> UInt32 {
        var number = buckets.first(buckets.bucket(hash))
        while number != HashBuckets.none {
            let entry = unsafe entries.place(number)
            if unsafe entry.pointee.hash == hash && entry.pointee.table == table
                && entry.pointee.mark == mark
            {
                return number
            }
            number = unsafe entry.pointee.next
        }
        return HashBuckets.none
    }
}

protocol ChainLink: BitwiseCopyable {
    var next: UInt32 { get set }
    var hash: UInt64 { get }
}

/// The heads of hash chains whose links lie in a slab.
@safe
struct HashBuckets: ~Copyable {
    static let none = UInt32.max

    private var heads: UnsafeMutableBufferPointer<UInt32>

    init() {
        unsafe heads = .allocate(capacity: 16)
        unsafe heads.initialize(repeating: Self.none)
    }

    deinit { unsafe heads.deallocate() }

    @inline(__always)
    func bucket(_ hash: UInt64) -> Int {
        unsafe Int(truncatingIfNeeded: hash ^ hash >> 32) & (heads.count - 1)
    }

    @inline(__always) func first(_ bucket: Int) -> UInt32 { unsafe heads[bucket] }

    mutating func setFirst(_ bucket: Int, _ number: UInt32) { unsafe heads[bucket] = number }

    func mustGrow(_ count: Int) -> Bool { unsafe count > heads.count }

    mutating func unlink(_ number: UInt32, _ entries: borrowing Slab<some ChainLink>) {
        let entry = unsafe entries.place(number)
        let bucket = unsafe self.bucket(entry.pointee.hash)
        var at = first(bucket)
        if at == number { return setFirst(bucket, unsafe entry.pointee.next) }
        while at != Self.none {
            let before = unsafe entries.place(at)
            at = unsafe before.pointee.next
            if at == number {
                unsafe before.pointee.next = entry.pointee.next
                return
            }
        }
        invariant(false, "a topic is missing in its bucket")
    }

    /// Doubles the table, and moves each link to its new chain.
    mutating func grow(_ entries: borrowing Slab<some ChainLink>) {
        let old = unsafe heads
        unsafe heads = .allocate(capacity: old.count * 2)
        unsafe heads.initialize(repeating: Self.none)
        for bucket in 0..<old.count {
            var number = unsafe old[bucket]
            while number != Self.none {
                let entry = unsafe entries.place(number)
                let next = unsafe entry.pointee.next
                let place = unsafe self.bucket(entry.pointee.hash)
                unsafe entry.pointee.next = first(place)
                setFirst(place, number)
                number = next
            }
        }
        unsafe old.deallocate()
    }
}
