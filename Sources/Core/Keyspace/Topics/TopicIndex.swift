public import Safety

public typealias TopicID = SlotID<TopicIndex.Entry>
public typealias SubscriptionID = SlotID<TopicIndex.Subscription>

/// The topics that this shard's connections subscribe to, each with its subscriptions.
///
/// Both are plain data in slabs, so a change finds its subscribers without an allocation, and an
/// idle subscriber costs a topic and a subscription.
public struct TopicIndex: ~Copyable {
    public struct Entry: ChainLink, BitwiseCopyable {
        /// The key or prefix, or its address if it does not fit. One allocation per topic would
        /// keep the heap from shrinking after many clients have left.
        private var text: InlineArray<3, UInt64> = [0, 0, 0]
        var next = TopicID.null
        let table: TableNumber
        let hash: UInt64
        /// The first subscription. Its `previous` is the last one.
        var first = SubscriptionID.null
        let mark: UInt16
        let byteCount: UInt16

        private static let ownBytesMax = 24

        fileprivate init(_ topic: Topic) {
            table = topic.table
            hash = topic.hash
            mark = topic.mark
            byteCount = UInt16(topic.key.count)
            if topic.key.count > Self.ownBytesMax {
                let copy = UnsafeMutableRawBufferPointer.allocate(
                    byteCount: topic.key.count, alignment: 8)
                unsafe copy.copyBytes(from: topic.key)
                text[0] = UInt64(UInt(bitPattern: copy.baseAddress))
            } else {
                unsafe withUnsafeMutableBytes(of: &text) { unsafe $0.copyBytes(from: topic.key) }
            }
        }

        var isKey: Bool { mark == Topic.keyMark }

        /// The entry must be in the slab: `unsubscribe` frees a long key.
        @unsafe @inline(__always)
        fileprivate func withKey<Result>(_ body: (RawSpan) -> Result) -> Result {
            unsafe withUnsafeBytes(of: text) { own in
                let key = unsafe UnsafeRawBufferPointer(
                    start: longKey ?? own.baseAddress, count: Int(byteCount))
                return unsafe body(key.bytes)
            }
        }

        fileprivate var longKey: UnsafeRawPointer? {
            unsafe byteCount > Self.ownBytesMax ? UnsafeRawPointer(bitPattern: UInt(text[0])) : nil
        }
    }

    /// One stream's subscription to one topic.
    public struct Subscription: BitwiseCopyable {
        public let topic: TopicID
        /// The topic's next subscription.
        public fileprivate(set) var next = SubscriptionID.null
        fileprivate var previous = SubscriptionID.null

        // For the caller's use; the index does not interpret these.

        public let streamNumber: UInt32
        public var nextOfStream = SubscriptionID.null
        public var stateBits: UInt32 = 0
    }

    private let hasher: KeyHash
    private var entries: Slab<Entry>
    private var buckets = HashBuckets<Entry>()
    private var prefixes = PrefixLengths()
    @usableFromInline var subscriptions: Slab<Subscription>

    public init(hasher: KeyHash, subscriptionsMax: Int) {
        self.hasher = hasher
        entries = Slab(countMax: subscriptionsMax)
        subscriptions = Slab(countMax: subscriptionsMax)
    }

    public var topicCount: Int { entries.count }
    public var subscriptionCount: Int { subscriptions.count }

    @inlinable
    public subscript(id: SubscriptionID) -> Subscription {
        @inline(__always) get { subscriptions[id] }
        @inline(__always) set { subscriptions[id] = newValue }
    }

    @inlinable @inline(__always)
    public func contains(_ subscription: SubscriptionID) -> Bool {
        subscriptions.contains(subscription)
    }

    /// Adds a subscription; nil at the limit.
    public mutating func subscribe(to topic: Topic, streamNumber: UInt32) -> SubscriptionID? {
        guard subscriptions.count < subscriptions.countMax else { return nil }
        let known = self.id(of: topic)
        guard let entry = known ?? add(topic),
            let id = subscriptions.insert(Subscription(topic: entry, streamNumber: streamNumber))
        else { invariantBroken("there are more topics than subscriptions") }
        if entries[entry].first == .null {
            entries[entry].first = id
        } else {
            let last = subscriptions[entries[entry].first].previous
            subscriptions[last].next = id
            subscriptions[id].previous = last
        }
        subscriptions[entries[entry].first].previous = id
        return id
    }

    /// Removes a subscription, and its topic if no other subscription uses it.
    public mutating func unsubscribe(_ id: SubscriptionID) {
        let removed = subscriptions.remove(id)
        if entries[removed.topic].first == id {
            entries[removed.topic].first = removed.next
        } else {
            subscriptions[removed.previous].next = removed.next
        }
        let first = entries[removed.topic].first
        guard first != .null else { return remove(removed.topic) }
        let after = removed.next == .null ? first : removed.next
        subscriptions[after].previous = removed.previous
    }

    /// A copy of a subscription's topic.
    public func topic(of subscription: SubscriptionID) -> Topic {
        let entry = entries[subscriptions[subscription].topic]
        let key = unsafe entry.withKey { [UInt8]($0) }
        return Topic(entry.table, isKey: entry.isKey, hash: entry.hash, key)
    }

    /// Whether a subscription is to one key, and not to a prefix.
    public func isSingleKey(_ subscription: SubscriptionID) -> Bool {
        entries[subscriptions[subscription].topic].isKey
    }

    public func table(of subscription: SubscriptionID) -> TableNumber {
        entries[subscriptions[subscription].topic].table
    }

    /// Whether this is the only subscription of its topic.
    public func isOnlySubscription(_ subscription: SubscriptionID) -> Bool {
        subscriptions[subscription].previous == subscription
    }

    // MARK: Finding subscribers

    /// All topics that match a key: the key's own topic, then prefixes, shortest first.
    public func matchingTopics(in table: TableNumber, hash: UInt64, key: RawSpan) -> [TopicID] {
        var found: [TopicID] = []
        addMatchingTopics(in: table, hash: hash, key: key, to: &found)
        return found
    }

    /// The same into an array whose memory the caller keeps.
    public func addMatchingTopics(
        in table: TableNumber, hash: UInt64, key: RawSpan, to found: inout [TopicID]
    ) {
        if let own = find(hash: hash, table: table, mark: Topic.keyMark, key: key) {
            found.append(own)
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
            if let id = find(
                hash: prefix.value, table: table, mark: UInt16(next),
                key: key.extracting(first: next))
            {
                found.append(id)
            }
            length = next + 1
        }
    }

    /// nil: nobody has subscribed to exactly this topic.
    public func id(of topic: Topic) -> TopicID? {
        find(hash: topic.hash, table: topic.table, mark: topic.mark, key: topic.key.bytes)
    }

    public func firstSubscription(ofTopic id: TopicID) -> SubscriptionID { entries[id].first }

    // MARK: Topics

    private mutating func add(_ topic: Topic) -> TopicID? {
        guard let id = entries.insert(Entry(topic)) else { return nil }
        buckets.link(id, in: &entries)
        if !topic.isKey { prefixes.add(topic.table, length: topic.key.count) }
        return id
    }

    private mutating func remove(_ id: TopicID) {
        buckets.unlink(id, in: &entries)
        let entry = entries.remove(id)
        if !entry.isKey { prefixes.remove(entry.table, length: Int(entry.byteCount)) }
        unsafe entry.longKey?.deallocate()
    }

    private func find(hash: UInt64, table: TableNumber, mark: UInt16, key: RawSpan)
        -> TopicID?
    {
        var id = buckets.first(forHash: hash)
        while id != .null {
            let entry = entries[id]
            let isAlike = entry.hash == hash && entry.table == table && entry.mark == mark
            if isAlike, unsafe entry.withKey({ $0.equals(key) }) { return id }
            id = entry.next
        }
        return nil
    }
}
