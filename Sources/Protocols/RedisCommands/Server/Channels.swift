public import Safety
public import Keyspace
public import Pools

/// The channels and patterns that a shard's connections are subscribed to.
///
/// Subscribing, unsubscribing and publishing take time only for the subscriptions they touch, not
/// for all that exist. Everything is linked by IDs: each name has a list of its
/// subscriptions, each subscriber has a list of its own, and a hash table finds the subscription of
/// a subscriber to a name. Patterns are found by the text before their first wildcard.
public struct Channels: ~Copyable {
    public typealias NameID = SlotID<Name>
    public typealias SubscriptionID = SlotID<Subscription>
    public typealias SubscriberID = SlotID<Subscriber>

    /// The client memory of a subscription, besides the bytes of its name. Each subscriber pays for
    /// the name, because any of them may be the last.
    static let subscriptionBytes = 168

    /// The kind of a name. Each kind is a separate namespace.
    public enum Kind: UInt32, BitwiseCopyable {
        case channel, pattern
        /// SSUBSCRIBE: a channel that belongs to one shard of a Redis cluster.
        case sharded
    }

    /// A channel or a pattern.
    public struct Name {
        let text: [UInt8]
        let hash: UInt64
        let kind: Kind
        var isPattern: Bool { kind == .pattern }
        /// For a pattern: the length of the text before its first wildcard, and the hash of that
        /// text.
        let fixedCount: UInt8
        let fixedHash: UInt64
        var next = NameID.null
        var first = SubscriptionID.null
        var last = SubscriptionID.null
        var count = 0
        /// Links to the patterns in the same bucket by `fixedHash`.
        var laterPattern = NameID.null
        var earlierPattern = NameID.null
        /// The user whose share pays for comparing this pattern.
        var tenant: Principal? = nil

        func hasText(_ other: RawSpan) -> Bool { text.bytes.equals(other) }
    }

    public struct Subscription {
        let name: NameID
        let subscriber: SubscriberID
        var next = SubscriptionID.null
        var earlierOfName = SubscriptionID.null
        var laterOfName = SubscriptionID.null
        var earlierOfSubscriber = SubscriptionID.null
        var laterOfSubscriber = SubscriptionID.null
    }

    /// A connection that subscribes to channels, or one that subscribes to patterns. A connection
    /// that does both is two subscribers.
    public struct Subscriber {
        /// nil once the connection is closed and its subscriptions are still to be removed.
        var connection: UInt32?
        var first = SubscriptionID.null
        var last = SubscriptionID.null
    }

    /// A session's subscription state. A session has one for channels and one for patterns.
    public struct SessionSubscriptions {
        public var subscriber = SubscriberID.null
        public var count = 0
        /// How many of the patterns are not of the form `prefix*`. Only those must be matched
        /// against a channel's name.
        public var globPatternCount = 0

        public init() {}
    }

    /// The pattern index uses at most this many bytes of the text before a wildcard.
    private static let fixedMax = 64

    private let hashing: KeyHash
    private let namesOfNode: SubscribedNames
    private var names = Slab<Name>(countMax: Int(Int32.max))
    private var subscriptions = Slab<Subscription>(countMax: Int(Int32.max))
    private var subscribers = Slab<Subscriber>(countMax: Int(Int32.max))
    private var nameHeads = [NameID](repeating: .null, count: 64)
    private var subscriptionHeads = [SubscriptionID](repeating: .null, count: 64)
    private var patternHeads = [NameID](repeating: .null, count: 64)
    /// The number of patterns for each length of the text before the first wildcard.
    private var fixedCounts = [Int](repeating: 0, count: fixedMax + 1)
    public private(set) var patternCount = 0
    /// Subscribers whose connections are closed.
    @usableFromInline var detached: [SubscriberID] = []
    /// The work of comparing a channel with all patterns of users: a unit takes up to about ten
    /// microseconds. One user gets 2,048 units.
    private var matchingBudget = Pool(.patterns, capacity: 4096 * 32 / 31)
    public var excessOfPatterns: Pool.Excess? { matchingBudget.excess }

    public init(hashing: KeyHash, namesOfNode: SubscribedNames = SubscribedNames()) {
        self.hashing = hashing
        self.namesOfNode = namesOfNode
    }

    public var isEmpty: Bool { names.count == 0 }
    public var nameCount: Int { names.count }

    // MARK: Subscribers

    /// Adds a connection that has no subscription yet.
    public mutating func addSubscriber(_ connection: UInt32) -> SubscriberID {
        guard let id = subscribers.insert(Subscriber(connection: connection)) else {
            invariantBroken("more subscribers than connections")
        }
        return id
    }

    /// The name of a subscriber's oldest subscription.
    public func firstName(of subscriber: SubscriberID) -> [UInt8]? {
        guard subscriber != .null else { return nil }
        let first = subscribers[subscriber].first
        guard first != .null else { return nil }
        return names[subscriptions[first].name].text
    }

    /// Ends all delivery to a subscriber. `purgeDetachedSubscriptions` removes its subscriptions
    /// later.
    public mutating func detachSubscriber(_ subscriber: SubscriberID) {
        guard subscriber != .null else { return }
        subscribers[subscriber].connection = nil
        detached.append(subscriber)
    }

    @inlinable public var hasDetached: Bool { !detached.isEmpty }

    /// Removes subscriptions of subscribers that have left, at most `limit` in a call.
    public mutating func purgeDetachedSubscriptions(limit: Int) {
        var left = limit
        while left > 0, let subscriber = detached.last {
            let first = subscribers[subscriber].first
            if first == .null {
                subscribers.remove(subscriber)
                detached.removeLast()
            } else {
                removeSubscription(first)
            }
            left -= 1
        }
    }

    // MARK: Subscribing

    /// The client memory that a new subscription needs; nil: the subscription already exists.
    public func subscriptionCost(for subscriber: SubscriberID, name bytes: RawSpan, kind: Kind)
        -> Int?
    {
        let name = findName(bytes, kind: kind)
        let exists =
            name != .null && subscriber != .null
            && findSubscription(of: subscriber, to: name) != .null
        return exists ? nil : Self.subscriptionBytes + bytes.count
    }

    /// Adds a pattern that must be compared, unless it exists, at the cost of a user's share. A
    /// subscription to it must follow. False: the share is used up.
    public mutating func reserveGlobPattern(_ pattern: RawSpan, for user: Principal) -> Bool {
        guard findName(pattern, kind: .pattern) == .null else { return true }
        guard
            matchingBudget.tryAcquire(
                Self.matchCostUnits(patternBytes: pattern.count), for: .user(user.rawValue))
        else {
            return false
        }
        let id = addName(pattern, kind: .pattern)
        names[id].tenant = user
        return true
    }

    /// The work of comparing one pattern with a channel.
    public static func matchCostUnits(patternBytes: Int) -> Int { 1 + patternBytes / 128 }

    /// Adds a subscription, which must not exist yet.
    public mutating func subscribe(_ subscriber: SubscriberID, to bytes: RawSpan, kind: Kind) {
        var name = findName(bytes, kind: kind)
        if name == .null { name = addName(bytes, kind: kind) }
        if subscriptions.count >= subscriptionHeads.count { growSubscriptionTable() }
        let bucket = Self.bucketIndex(
            hash: Self.hash(subscriber, name), bucketCount: subscriptionHeads.count)
        guard
            let id = subscriptions.insert(
                Subscription(
                    name: name, subscriber: subscriber, next: subscriptionHeads[bucket],
                    earlierOfName: names[name].last,
                    earlierOfSubscriber: subscribers[subscriber].last))
        else { invariantBroken("more subscriptions than memory has room for") }
        subscriptionHeads[bucket] = id
        if names[name].last == .null {
            names[name].first = id
        } else {
            subscriptions[names[name].last].laterOfName = id
        }
        names[name].last = id
        names[name].count += 1
        if subscribers[subscriber].last == .null {
            subscribers[subscriber].first = id
        } else {
            subscriptions[subscribers[subscriber].last].laterOfSubscriber = id
        }
        subscribers[subscriber].last = id
    }

    /// Removes a subscription, if it exists. Returns how much client memory that freed.
    public mutating func unsubscribe(
        _ subscriber: SubscriberID, from bytes: RawSpan, kind: Kind
    ) -> Int {
        let name = findName(bytes, kind: kind)
        guard subscriber != .null, name != .null else { return 0 }
        let id = findSubscription(of: subscriber, to: name)
        guard id != .null else { return 0 }
        removeSubscription(id)
        return Self.subscriptionBytes + bytes.count
    }

    private mutating func removeSubscription(_ id: SubscriptionID) {
        let ended = subscriptions[id]
        if ended.earlierOfSubscriber == .null {
            subscribers[ended.subscriber].first = ended.laterOfSubscriber
        } else {
            subscriptions[ended.earlierOfSubscriber].laterOfSubscriber = ended.laterOfSubscriber
        }
        if ended.laterOfSubscriber == .null {
            subscribers[ended.subscriber].last = ended.earlierOfSubscriber
        } else {
            subscriptions[ended.laterOfSubscriber].earlierOfSubscriber = ended.earlierOfSubscriber
        }
        if ended.earlierOfName == .null {
            names[ended.name].first = ended.laterOfName
        } else {
            subscriptions[ended.earlierOfName].laterOfName = ended.laterOfName
        }
        if ended.laterOfName == .null {
            names[ended.name].last = ended.earlierOfName
        } else {
            subscriptions[ended.laterOfName].earlierOfName = ended.earlierOfName
        }
        let bucket = Self.bucketIndex(
            hash: Self.hash(ended.subscriber, ended.name), bucketCount: subscriptionHeads.count)
        if subscriptionHeads[bucket] == id {
            subscriptionHeads[bucket] = ended.next
        } else {
            var at = subscriptionHeads[bucket]
            while subscriptions[at].next != id {
                at = subscriptions[at].next
            }
            subscriptions[at].next = ended.next
        }
        subscriptions.remove(id)
        names[ended.name].count -= 1
        if names[ended.name].count == 0 { removeName(ended.name) }
    }

    // MARK: Publishing

    /// The first subscription to a channel; `null` if the channel has no subscribers.
    public func firstSubscription(of channel: RawSpan, kind: Kind = .channel) -> SubscriptionID {
        let name = findName(channel, kind: kind)
        return name == .null ? .null : names[name].first
    }

    public func firstSubscription(ofPattern id: NameID) -> SubscriptionID {
        names[id].first
    }

    public func subscription(after id: SubscriptionID) -> SubscriptionID {
        subscriptions[id].laterOfName
    }

    /// The connection of a subscription; nil if the connection is closed.
    public func connection(of subscription: SubscriptionID) -> UInt32? {
        subscribers[subscriptions[subscription].subscriber].connection
    }

    public func patternText(of id: NameID) -> [UInt8] {
        names[id].text
    }

    /// Adds to `found` the IDs of all patterns that may match a channel: the channel's name
    /// starts with their text before the first wildcard.
    public func findCandidatePatterns(for channel: RawSpan, into found: inout [NameID]) {
        guard patternCount > 0 else { return }
        var prefixHash = PrefixHash(hashing, 0)
        for length in 0...min(channel.count, Self.fixedMax) {
            if length > 0 { prefixHash.add(channel[length - 1]) }
            guard fixedCounts[length] > 0 else { continue }
            let hash = prefixHash.value
            var id = patternHeads[Self.bucketIndex(hash: hash, bucketCount: patternHeads.count)]
            while id != .null {
                if names[id].fixedHash == hash, names[id].fixedCount == length {
                    found.append(id)
                }
                id = names[id].laterPattern
            }
        }
    }

    public func subscriberCount(of channel: RawSpan, kind: Kind = .channel) -> Int {
        let name = findName(channel, kind: kind)
        return name == .null ? 0 : names[name].count
    }

    /// Visits the channels that have subscribers.
    public func forEachChannel(kind: Kind = .channel, _ body: (RawSpan) -> Void) {
        for head in nameHeads {
            var id = head
            while id != .null {
                let text = names[id].text
                if names[id].kind == kind { body(text.bytes) }
                id = names[id].next
            }
        }
    }

    // MARK: Names

    private static func bucketIndex(hash: UInt64, bucketCount count: Int) -> Int {
        Int(truncatingIfNeeded: hash ^ hash >> 32) & (count - 1)
    }

    private static func hash(_ subscriber: SubscriberID, _ name: NameID) -> UInt64 {
        (UInt64(subscriber.rawValue) << 32 | UInt64(name.rawValue)) &* 0x9E37_79B9_7F4A_7C15
    }

    private func hash(_ bytes: RawSpan, kind: Kind) -> UInt64 {
        hashing.hash(kind.rawValue, bytes)
    }

    private func findName(_ bytes: RawSpan, kind: Kind) -> NameID {
        if names.count == 0 { return .null }
        let hash = hash(bytes, kind: kind)
        var id = nameHeads[Self.bucketIndex(hash: hash, bucketCount: nameHeads.count)]
        while id != .null {
            if names[id].hash == hash, names[id].kind == kind, names[id].hasText(bytes) {
                return id
            }
            id = names[id].next
        }
        return .null
    }

    private func findSubscription(of subscriber: SubscriberID, to name: NameID) -> SubscriptionID {
        let hash = Self.hash(subscriber, name)
        var id = subscriptionHeads[
            Self.bucketIndex(hash: hash, bucketCount: subscriptionHeads.count)]
        while id != .null {
            if subscriptions[id].subscriber == subscriber, subscriptions[id].name == name {
                return id
            }
            id = subscriptions[id].next
        }
        return .null
    }

    /// Whether a pattern has the form `prefix*`. Such patterns are found by hash, so those that do
    /// not match a message cost no time.
    public static func isPrefixPattern(_ pattern: RawSpan) -> Bool {
        guard pattern.last == UInt8(ascii: "*"), pattern.count <= fixedMax + 1 else {
            return false
        }
        return !pattern.extracting(droppingLast: 1).contains(where: isGlobMetacharacter)
    }

    private static func isGlobMetacharacter(_ byte: UInt8) -> Bool {
        switch byte {
        case UInt8(ascii: "*"), UInt8(ascii: "?"), UInt8(ascii: "["), UInt8(ascii: "\\"): true
        default: false
        }
    }

    private mutating func addName(_ bytes: RawSpan, kind: Kind) -> NameID {
        if names.count >= nameHeads.count { growNameTable() }
        let hash = hash(bytes, kind: kind)
        var fixedCount = 0
        var prefixHash = PrefixHash(hashing, 0)
        let isPattern = kind == .pattern
        while isPattern, fixedCount < min(bytes.count, Self.fixedMax) {
            let byte = bytes[fixedCount]
            if Self.isGlobMetacharacter(byte) { break }
            prefixHash.add(byte)
            fixedCount += 1
        }
        let bucket = Self.bucketIndex(hash: hash, bucketCount: nameHeads.count)
        guard
            let id = names.insert(
                Name(
                    text: Array(bytes), hash: hash, kind: kind,
                    fixedCount: UInt8(fixedCount), fixedHash: prefixHash.value,
                    next: nameHeads[bucket]))
        else {
            invariantBroken("more names than memory has room for")
        }
        nameHeads[bucket] = id
        namesOfNode.adjustShardCount(by: 1, forHash: hash, kind: kind)
        if isPattern {
            patternCount += 1
            fixedCounts[fixedCount] += 1
            link(pattern: id)
        }
        return id
    }

    /// Removes a name that has no subscribers left.
    private mutating func removeName(_ id: NameID) {
        let name = names[id]
        namesOfNode.adjustShardCount(by: -1, forHash: name.hash, kind: name.kind)
        let bucket = Self.bucketIndex(hash: name.hash, bucketCount: nameHeads.count)
        if nameHeads[bucket] == id {
            nameHeads[bucket] = name.next
        } else {
            var at = nameHeads[bucket]
            while names[at].next != id {
                at = names[at].next
            }
            names[at].next = name.next
        }
        if name.isPattern {
            if let tenant = name.tenant {
                matchingBudget.release(
                    Self.matchCostUnits(patternBytes: name.text.count), from: .user(tenant.rawValue)
                )
            }
            patternCount -= 1
            fixedCounts[Int(name.fixedCount)] -= 1
            if name.earlierPattern == .null {
                patternHeads[
                    Self.bucketIndex(hash: name.fixedHash, bucketCount: patternHeads.count)] =
                    name.laterPattern
            } else {
                names[name.earlierPattern].laterPattern = name.laterPattern
            }
            if name.laterPattern != .null {
                names[name.laterPattern].earlierPattern = name.earlierPattern
            }
        }
        names.remove(id)
    }

    private mutating func link(pattern id: NameID) {
        let bucket = Self.bucketIndex(hash: names[id].fixedHash, bucketCount: patternHeads.count)
        let head = patternHeads[bucket]
        names[id].earlierPattern = .null
        names[id].laterPattern = head
        if head != .null { names[head].earlierPattern = id }
        patternHeads[bucket] = id
    }

    private mutating func growNameTable() {
        let old = nameHeads
        nameHeads = Array(repeating: .null, count: old.count * 2)
        patternHeads = Array(repeating: .null, count: old.count * 2)
        for head in old {
            var id = head
            while id != .null {
                let next = names[id].next
                let bucket = Self.bucketIndex(hash: names[id].hash, bucketCount: nameHeads.count)
                names[id].next = nameHeads[bucket]
                nameHeads[bucket] = id
                if names[id].isPattern { link(pattern: id) }
                id = next
            }
        }
    }

    private mutating func growSubscriptionTable() {
        let old = subscriptionHeads
        subscriptionHeads = Array(repeating: .null, count: old.count * 2)
        for head in old {
            var id = head
            while id != .null {
                let next = subscriptions[id].next
                let hash = Self.hash(subscriptions[id].subscriber, subscriptions[id].name)
                let bucket = Self.bucketIndex(hash: hash, bucketCount: subscriptionHeads.count)
                subscriptions[id].next = subscriptionHeads[bucket]
                subscriptionHeads[bucket] = id
                id = next
            }
        }
    }
}
