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
    struct Abandonment: BitwiseCopyable {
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

        /// Valid while `count` is 0. It shares the memory of `shards`.
        var abandonment: Abandonment {
            get { unsafe unsafeBitCast(shards, to: Abandonment.self) }
            set { shards = unsafe unsafeBitCast(newValue, to: ShardSet.self) }
        }
    }

    /// Whether a change has subscribers, and on which shards.
    public struct Interest: BitwiseCopyable {
        /// The shards that have subscribers.
        public internal(set) var shards = ShardSet()
        /// The change has subscribers now.
        public internal(set) var hasSubscribers = false
        /// A subscriber exists, or left so recently that it may reconnect and ask for the change.
        public internal(set) var isWanted = false
    }

    /// The most topics that are kept for returning subscribers (3 MiB). Above the limit, the topic
    /// that was abandoned first is dropped.
    public static let abandonedMax = 65_536
    /// The memory of a topic: its entry, and its part of the buckets.
    private static let topicBytes = MemoryLayout<Entry>.stride + 8

    private let hasher: KeyHash
    private var entries: Slab<Entry>
    private var buckets = HashBuckets<Entry>()
    private var prefixes = PrefixLengths()
    private var abandonedCount = 0
    private let abandonedCountMax: Int
    private var firstAbandoned = SlotID<Entry>.null
    private var lastAbandoned = SlotID<Entry>.null

    public init(hasher: KeyHash, lingeringBytesMax: Int = .max) {
        self.hasher = hasher
        abandonedCountMax = min(Self.abandonedMax, lingeringBytesMax / Self.topicBytes)
        entries = Slab(countMax: Int(Int32.max))

    }

    /// The number of topics with subscribers.
    public var count: Int { entries.count - abandonedCount }

    /// The memory of the topics that are kept for returning subscribers.
    public var lingeringBytes: Int { abandonedCount &* Self.topicBytes }

    /// No topic has subscribers or is kept for returning ones.
    public var isEmpty: Bool { entries.count == 0 }

    /// Adds a shard's subscription to a topic. `seq` is the number of the latest change.
    public mutating func addSubscription(_ topic: Topic, of shard: Int, after seq: UInt64) {
        let mark = topic.mark
        var id = find(hash: topic.hash, table: topic.table, mark: mark)
        if id == .null {
            let entry = Entry(
                table: topic.table, hash: topic.hash, shards: ShardSet(), mark: mark, since: seq)
            guard let new = entries.insert(entry) else { return }
            buckets.link(new, in: &entries)
            if !topic.isKey { prefixes.add(topic.table, length: topic.key.count) }
            id = new
        } else if entries[id].count == 0 {
            unlinkAbandoned(id)
            entries[id].shards = ShardSet()
        }
        entries[id].shards.insert(shard)
        entries[id].count += 1
    }

    /// Removes a shard's subscription. `isLast` means that the shard has no other for this topic.
    public mutating func removeSubscription(
        _ topic: Topic, of shard: Int, isLast: Bool, at nowMs: UInt64
    ) {
        let id = find(hash: topic.hash, table: topic.table, mark: topic.mark)
        guard id != .null else { return }
        guard entries[id].count > 0 else { return }
        entries[id].count -= 1
        if isLast { entries[id].shards.remove(shard) }
        guard entries[id].count == 0 else { return }
        entries[id].abandonment = Abandonment(leftMs: nowMs, earlier: lastAbandoned)
        if lastAbandoned == .null {
            firstAbandoned = id
        } else {
            entries[lastAbandoned].abandonment.later = id
        }
        lastAbandoned = id
        abandonedCount += 1
        if abandonedCount > abandonedCountMax { dropTopic(firstAbandoned) }
    }

    /// Records that one of a topic's subscriptions is a feed, which `subscriberCount` does not
    /// count.
    public mutating func adjustFeedCount(of topic: Topic, isAdded: Bool) {
        let id = find(hash: topic.hash, table: topic.table, mark: topic.mark)
        guard id != .null else { return }
        entries[id].feedCount &+= isAdded ? 1 : .max
    }

    /// Whether a topic has subscribers, or is kept for returning ones.
    public func contains(_ topic: Topic) -> Bool {
        find(hash: topic.hash, table: topic.table, mark: topic.mark) != .null
    }

    /// Drops up to `limit` topics whose last subscriber left before `timeMs`.
    public mutating func dropAbandonedTopics(before timeMs: UInt64, limit: Int) {
        var left = limit
        while left > 0, firstAbandoned != .null, entries[firstAbandoned].abandonment.leftMs < timeMs
        {
            dropTopic(firstAbandoned)
            left -= 1
        }
    }

    private mutating func dropTopic(_ id: SlotID<Entry>) {
        unlinkAbandoned(id)
        buckets.unlink(id, in: &entries)
        let entry = entries[id]
        if entry.mark != Topic.keyMark { prefixes.remove(entry.table, length: Int(entry.mark)) }
        entries.remove(id)
    }

    private mutating func unlinkAbandoned(_ id: SlotID<Entry>) {
        let entry = entries[id].abandonment
        if entry.earlier == .null {
            firstAbandoned = entry.later
        } else {
            entries[entry.earlier].abandonment.later = entry.later
        }
        if entry.later == .null {
            lastAbandoned = entry.earlier
        } else {
            entries[entry.later].abandonment.earlier = entry.earlier
        }
        abandonedCount -= 1
    }

    /// Looks up the shards that subscribe to changes of this key.
    @inline(__always)
    public func interestedShards(in table: TableNumber, hash: UInt64, key: RawSpan) -> Interest {
        var found = Interest()
        forEachMatchingTopic(in: table, hash: hash, key: key) {
            let entry = entries[$0]
            found.isWanted = true
            guard entry.count > 0 else { return }
            found.shards.formUnion(entry.shards)
            found.hasSubscribers = true
        }
        return found
    }

    /// The sequence number after which all changes of the topic were recorded; nil if they were not
    /// recorded.
    public func recordedAfterSeq(for topic: Topic) -> UInt64? {
        var since: UInt64? = nil
        let hash = topic.isKey ? topic.hash : nil
        forEachMatchingTopic(in: topic.table, hash: hash, key: topic.key.bytes) {
            since = min(since ?? UInt64.max, entries[$0].since)
        }
        return since
    }

    /// Marks a change of this key as unrecorded, so it cannot be replayed to a subscriber.
    public mutating func markUnrecorded(
        in table: TableNumber, hash: UInt64, key: RawSpan, seq: UInt64
    ) {
        var covering: [SlotID<Entry>] = []
        forEachMatchingTopic(in: table, hash: hash, key: key) { covering.append($0) }
        for id in covering { entries[id].since = seq }
    }

    /// How many subscriptions receive a change of this key.
    public func subscriberCount(in table: TableNumber, hash: UInt64, key: RawSpan) -> Int {
        var count = 0
        forEachMatchingTopic(in: table, hash: hash, key: key) {
            count += Int(entries[$0].count) - Int(entries[$0].feedCount)
        }
        return count
    }

    /// Visits the topics that cover a key. If `hash` is nil, `key` is a prefix.
    @inline(__always)
    private func forEachMatchingTopic(
        in table: TableNumber, hash: UInt64?, key: RawSpan, _ body: (SlotID<Entry>) -> Void
    ) {
        if entries.count == 0 { return }
        if let hash {
            let id = find(hash: hash, table: table, mark: Topic.keyMark)
            if id != .null { body(id) }
        }
        guard prefixes.hasPrefixes(in: table) else { return }
        var prefix = PrefixHash(hasher, table)
        var hashedBytes = 0
        var length = 0
        while let next = prefixes.nextLength(in: table, from: length, through: key.count) {
            while hashedBytes < next {
                prefix.add(key[hashedBytes])
                hashedBytes += 1
            }
            let id = find(hash: prefix.value, table: table, mark: UInt16(next))
            if id != .null { body(id) }
            length = next + 1
        }
    }

    @inline(__always)
    private func find(hash: UInt64, table: TableNumber, mark: UInt16) -> SlotID<Entry> {
        var id = buckets.first(forHash: hash)
        while id != .null {
            if entries[id].hash == hash && entries[id].table == table && entries[id].mark == mark {
                return id
            }
            id = entries[id].next
        }
        return .null
    }
}
