import Safety

/// For each topic of this shard's changes, the shards that have subscribers.
///
/// A topic stays for a while after its last subscriber has left, because a client whose connection broke
/// comes back and asks for what it missed. All changes of a topic after `since` were recorded. A client
/// that missed earlier ones gets the current state instead.
///
/// A topic is known by its hash alone. Where two topics share a hash, a shard may get a message that none
/// of its clients wants: it compares the bytes before it delivers.
public struct InterestIndex: ~Copyable {
    /// When a topic's last subscriber left, and its neighbours in the list of abandoned topics.
    struct Absence: BitwiseCopyable {
        var leftMs: UInt64
        var earlier: SlotID<Entry>
        var later = SlotID<Entry>.null
    }

    struct Entry: ChainLink {
        var next = SlotID<Entry>.null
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
    private var buckets = HashBuckets<Entry>()
    private var prefixes = PrefixLengths()
    private var leftCount = 0
    private let leftCountMax: Int
    private var firstLeft = SlotID<Entry>.null
    private var lastLeft = SlotID<Entry>.null

    public init(hashing: KeyHash, lingeringBytesMax: Int = .max) {
        self.hashing = hashing
        leftCountMax = min(Self.leftMax, lingeringBytesMax / Self.topicBytes)
        entries = Slab(countMax: Int(Int32.max))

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
        var id = find(topic.hash, topic.table, mark)
        if id == .null {
            let entry = Entry(
                table: topic.table, hash: topic.hash, shards: ShardSet(), mark: mark, since: seq)
            guard let new = entries.insert(entry) else { return }
            buckets.link(new, in: &entries)
            if !topic.isKey { prefixes.add(topic.table, length: topic.key.count) }
            id = new
        } else if entries[id].count == 0 {
            takeOutOfLeft(id)
            entries[id].shards = ShardSet()
        }
        entries[id].shards.insert(shard)
        entries[id].count += 1
    }

    /// Removes a shard's subscription. `isLast` means that the shard has no other for this topic.
    public mutating func remove(_ topic: Topic, of shard: Int, isLast: Bool, at nowMs: UInt64) {
        let id = find(topic.hash, topic.table, topic.mark)
        guard id != .null else { return }
        guard entries[id].count > 0 else { return }
        entries[id].count -= 1
        if isLast { entries[id].shards.remove(shard) }
        guard entries[id].count == 0 else { return }
        entries[id].absence = Absence(leftMs: nowMs, earlier: lastLeft)
        if lastLeft == .null {
            firstLeft = id
        } else {
            entries[lastLeft].absence.later = id
        }
        lastLeft = id
        leftCount += 1
        if leftCount > leftCountMax { forget(firstLeft) }
    }

    /// Says that one of a topic's subscriptions is a feed, which `listeners` does not count.
    public mutating func countFeed(of topic: Topic, begins: Bool) {
        let id = find(topic.hash, topic.table, topic.mark)
        guard id != .null else { return }
        entries[id].feedCount &+= begins ? 1 : .max
    }

    /// Whether a topic has subscribers, or is kept for returning ones.
    public func knows(_ topic: Topic) -> Bool {
        find(topic.hash, topic.table, topic.mark) != .null
    }

    /// Drops up to `most` topics whose last subscriber left before `timeMs`.
    public mutating func forget(leftBefore timeMs: UInt64, most: Int) {
        var left = most
        while left > 0, firstLeft != .null, entries[firstLeft].absence.leftMs < timeMs {
            forget(firstLeft)
            left -= 1
        }
    }

    private mutating func forget(_ id: SlotID<Entry>) {
        takeOutOfLeft(id)
        buckets.unlink(id, in: &entries)
        let entry = entries[id]
        if entry.mark != Topic.keyMark { prefixes.remove(entry.table, length: Int(entry.mark)) }
        entries.remove(id)
    }

    private mutating func takeOutOfLeft(_ id: SlotID<Entry>) {
        let entry = entries[id].absence
        if entry.earlier == .null {
            firstLeft = entry.later
        } else {
            entries[entry.earlier].absence.later = entry.later
        }
        if entry.later == .null {
            lastLeft = entry.earlier
        } else {
            entries[entry.later].absence.earlier = entry.earlier
        }
        leftCount -= 1
    }

    /// Looks up the shards that subscribe to changes of this key.
    @inline(__always)
    public func interest(in table: TableNumber, _ hash: UInt64, _ key: RawSpan) -> Interest {
        var found = Interest()
        visit(table, hash, key) {
            let entry = entries[$0]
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
        visit(topic.table, hash, topic.key.bytes) {
            since = min(since ?? UInt64.max, entries[$0].since)
        }
        return since
    }

    /// Notes that a change of this key was not recorded, so it cannot be replayed to a subscriber.
    public mutating func passOver(
        _ table: TableNumber, _ hash: UInt64, _ key: RawSpan, _ seq: UInt64
    ) {
        var covering: [SlotID<Entry>] = []
        visit(table, hash, key) { covering.append($0) }
        for id in covering { entries[id].since = seq }
    }

    /// How many subscriptions receive a change of this key.
    public func listeners(of table: TableNumber, _ hash: UInt64, _ key: RawSpan) -> Int {
        var count = 0
        visit(table, hash, key) {
            count += Int(entries[$0].count) - Int(entries[$0].feedCount)
        }
        return count
    }

    /// Visits the topics that cover a key. If `hash` is nil, `key` is a prefix.
    @inline(__always)
    private func visit(
        _ table: TableNumber, _ hash: UInt64?, _ key: RawSpan, _ body: (SlotID<Entry>) -> Void
    ) {
        if entries.count == 0 { return }
        if let hash {
            let id = find(hash, table, Topic.keyMark)
            if id != .null { body(id) }
        }
        guard prefixes.has(table) else { return }
        var prefix = PrefixHash(hashing, table)
        var taken = 0
        var length = 0
        while let next = prefixes.next(table, from: length, to: key.count) {
            while taken < next {
                prefix.add(key[taken])
                taken += 1
            }
            let id = find(prefix.value, table, UInt16(next))
            if id != .null { body(id) }
            length = next + 1
        }
    }

    @inline(__always)
    private func find(_ hash: UInt64, _ table: TableNumber, _ mark: UInt16) -> SlotID<Entry> {
        var id = buckets.first(hash)
        while id != .null {
            if entries[id].hash == hash && entries[id].table == table && entries[id].mark == mark {
                return id
            }
            id = entries[id].next
        }
        return .null
    }
}
