import Glibc
import Safety
public import Keyspace
import Machine
public import Pools

/// The channels and patterns that a shard's connections are subscribed to.
///
/// Subscribing, unsubscribing and publishing take time only for the subscriptions they touch, not
/// for all that exist. Everything is plain data linked by numbers: each name has a list of its
/// subscriptions, each subscriber has a list of its own, and a hash table finds the subscription of
/// a subscriber to a name. Patterns are found by the text before their first wildcard.
@safe public struct Channels: ~Copyable {
    @inlinable public static var none: UInt32 { .max }

    /// The client memory of a subscription, besides the bytes of its name. Each subscriber pays for
    /// the name, because any of them may be the last.
    static let subscriptionBytes = 168

    /// The kind of a name. Each kind is a separate namespace.
    public enum Kind: UInt32, BitwiseCopyable {
        case channel, pattern
        /// SSUBSCRIBE: a channel that belongs to one shard of a Redis cluster.
        case sharded
    }

    @safe private struct Name: BitwiseCopyable {
        let bytes: UnsafeRawBufferPointer
        let hash: UInt64
        let kind: Kind
        var isPattern: Bool { kind == .pattern }
        /// For a pattern: the length of the text before its first wildcard, and the hash of that
        /// text.
        let fixedCount: UInt8
        let fixedHash: UInt64
        var next = Channels.none
        var first = Channels.none
        var last = Channels.none
        var count = 0
        /// Links to the patterns in the same bucket by `fixedHash`.
        var laterPattern = Channels.none
        var earlierPattern = Channels.none
        /// The user whose share pays for comparing this pattern.
        var payer: Principal? = nil
    }

    private struct Subscription: BitwiseCopyable {
        let name: UInt32
        let subscriber: UInt32
        var next = Channels.none
        var earlierOfName = Channels.none
        var laterOfName = Channels.none
        var earlierOfSubscriber = Channels.none
        var laterOfSubscriber = Channels.none
    }

    /// A connection that subscribes to channels, or one that subscribes to patterns. A connection
    /// that does both is two subscribers.
    private struct Subscriber: BitwiseCopyable {
        /// `none` once the connection is closed and its subscriptions are still to be removed.
        var connection: UInt32
        var first = Channels.none
        var last = Channels.none
    }

    /// A session's subscription state. A session has one for channels and one for patterns.
    public struct Own {
        public var subscriber = Channels.none
        public var count = 0
        /// How many of the patterns are not of the form `prefix*`. Only those must be matched
        /// against a channel's name.
        public var compared = 0

        public init() {}
    }

    /// The pattern index uses at most this many bytes of the text before a wildcard.
    private static let fixedMax = 64

    private let hashing: KeyHash
    private let namesOfNode: SubscribedNames
    private var names = Slab<Name>(countMax: Int(Int32.max))
    private var subscriptions = Slab<Subscription>(countMax: Int(Int32.max))
    private var subscribers = Slab<Subscriber>(countMax: Int(Int32.max))
    private var nameHeads = [UInt32](repeating: none, count: 64)
    private var subscriptionHeads = [UInt32](repeating: none, count: 64)
    private var patternHeads = [UInt32](repeating: none, count: 64)
    /// The number of patterns for each length of the text before the first wildcard.
    private var fixedCounts = [Int](repeating: 0, count: fixedMax + 1)
    public private(set) var patternCount = 0
    /// Subscribers whose connections are closed.
    @usableFromInline var leaving: [UInt32] = []
    /// The work of comparing a channel with all patterns of users: a unit takes up to about ten
    /// microseconds. One user gets 2,048 units.
    private var comparing = Pool(.patterns, capacity: 4096 * 32 / 31)
    public var excessOfPatterns: Pool.Excess? { comparing.excess }

    public init(hashing: KeyHash, namesOfNode: SubscribedNames = SubscribedNames()) {
        self.hashing = hashing
        self.namesOfNode = namesOfNode
    }

    deinit {
        for bucket in nameHeads {
            var number = bucket
            while number != Self.none {
                unsafe names.place(number).pointee.bytes.deallocate()
                number = unsafe names.place(number).pointee.next
            }
        }
    }

    public var isEmpty: Bool { names.count == 0 }
    public var nameCount: Int { names.count }

    // MARK: Subscribers

    /// Adds a connection that has no subscription yet.
    public mutating func addSubscriber(_ connection: UInt32) -> UInt32 {
        let number = subscribers.take(Subscriber(connection: connection))
        invariant(number != nil, "more subscribers than connections")
        return number ?? Self.none
    }

    /// The name of a subscriber's oldest subscription.
    public func firstName(of subscriber: UInt32) -> [UInt8]? {
        guard subscriber != Self.none else { return nil }
        let first = unsafe subscribers.place(subscriber).pointee.first
        guard first != Self.none else { return nil }
        return unsafe Array(names.place(subscriptions.place(first).pointee.name).pointee.bytes)
    }

    /// Ends all delivery to a subscriber. `takeApart` removes its subscriptions later.
    public mutating func leave(_ subscriber: UInt32) {
        guard subscriber != Self.none else { return }
        unsafe subscribers.place(subscriber).pointee.connection = Self.none
        leaving.append(subscriber)
    }

    @inlinable public var hasLeaving: Bool { !leaving.isEmpty }

    /// Removes subscriptions of subscribers that have left, at most `most` in a call.
    public mutating func takeApart(most: Int) {
        var left = most
        while left > 0, let subscriber = leaving.last {
            let first = unsafe subscribers.place(subscriber).pointee.first
            if first == Self.none {
                subscribers.give(subscriber)
                leaving.removeLast()
            } else {
                end(first)
            }
            left -= 1
        }
    }

    // MARK: Subscribing

    /// The client memory that a new subscription needs; nil: the subscription already exists.
    public func cost(
        of subscriber: UInt32, _ bytes: UnsafeRawBufferPointer, kind: Kind
    ) -> Int? {
        let name = unsafe find(bytes, kind: kind)
        let exists =
            name != Self.none && subscriber != Self.none && find(subscriber, name) != Self.none
        return exists ? nil : Self.subscriptionBytes + bytes.count
    }

    /// Adds a pattern that must be compared, unless it exists, at the cost of a user's share. A
    /// subscription to it must follow. False: the share is used up.
    public mutating func add(pattern: UnsafeRawBufferPointer, for user: Principal) -> Bool {
        guard unsafe find(pattern, kind: .pattern) == Self.none else { return true }
        guard comparing.take(Self.units(pattern.count), for: .user(user.rawValue)) else {
            return false
        }
        let number = unsafe add(pattern, kind: .pattern)
        unsafe names.place(number).pointee.payer = user
        return true
    }

    private static func units(_ patternBytes: Int) -> Int { 1 + patternBytes / 128 }

    /// Adds a subscription, which must not exist yet.
    public mutating func subscribe(
        _ subscriber: UInt32, to bytes: UnsafeRawBufferPointer, kind: Kind
    ) {
        var name = unsafe find(bytes, kind: kind)
        if name == Self.none { name = unsafe add(bytes, kind: kind) }
        if subscriptions.count >= subscriptionHeads.count { growSubscriptions() }
        let bucket = Self.bucket(Self.hash(subscriber, name), subscriptionHeads.count)
        let listener = unsafe subscribers.place(subscriber)
        let topic = unsafe names.place(name)
        guard
            let number = unsafe subscriptions.take(
                Subscription(
                    name: name, subscriber: subscriber, next: subscriptionHeads[bucket],
                    earlierOfName: topic.pointee.last, earlierOfSubscriber: listener.pointee.last))
        else { return invariant(false, "more subscriptions than memory has room for") }
        subscriptionHeads[bucket] = number
        if unsafe topic.pointee.last == Self.none {
            unsafe topic.pointee.first = number
        } else {
            unsafe subscriptions.place(topic.pointee.last).pointee.laterOfName = number
        }
        unsafe topic.pointee.last = number
        unsafe topic.pointee.count += 1
        if unsafe listener.pointee.last == Self.none {
            unsafe listener.pointee.first = number
        } else {
            unsafe subscriptions.place(listener.pointee.last).pointee.laterOfSubscriber = number
        }
        unsafe listener.pointee.last = number
    }

    /// Removes a subscription, if it exists. Returns how much client memory that freed.
    public mutating func unsubscribe(
        _ subscriber: UInt32, from bytes: UnsafeRawBufferPointer, kind: Kind
    ) -> Int {
        let name = unsafe find(bytes, kind: kind)
        guard subscriber != Self.none, name != Self.none else { return 0 }
        let number = find(subscriber, name)
        guard number != Self.none else { return 0 }
        end(number)
        return Self.subscriptionBytes + bytes.count
    }

    private mutating func end(_ number: UInt32) {
        let ended = unsafe subscriptions.place(number).pointee
        let listener = unsafe subscribers.place(ended.subscriber)
        if ended.earlierOfSubscriber == Self.none {
            unsafe listener.pointee.first = ended.laterOfSubscriber
        } else {
            unsafe subscriptions.place(ended.earlierOfSubscriber).pointee.laterOfSubscriber =
                ended.laterOfSubscriber
        }
        if ended.laterOfSubscriber == Self.none {
            unsafe listener.pointee.last = ended.earlierOfSubscriber
        } else {
            unsafe subscriptions.place(ended.laterOfSubscriber).pointee.earlierOfSubscriber =
                ended.earlierOfSubscriber
        }
        let topic = unsafe names.place(ended.name)
        if ended.earlierOfName == Self.none {
            unsafe topic.pointee.first = ended.laterOfName
        } else {
            unsafe subscriptions.place(ended.earlierOfName).pointee.laterOfName = ended.laterOfName
        }
        if ended.laterOfName == Self.none {
            unsafe topic.pointee.last = ended.earlierOfName
        } else {
            unsafe subscriptions.place(ended.laterOfName).pointee.earlierOfName =
                ended.earlierOfName
        }
        let bucket = Self.bucket(Self.hash(ended.subscriber, ended.name), subscriptionHeads.count)
        if subscriptionHeads[bucket] == number {
            subscriptionHeads[bucket] = ended.next
        } else {
            var at = subscriptionHeads[bucket]
            while unsafe subscriptions.place(at).pointee.next != number {
                at = unsafe subscriptions.place(at).pointee.next
            }
            unsafe subscriptions.place(at).pointee.next = ended.next
        }
        subscriptions.give(number)
        unsafe topic.pointee.count -= 1
        if unsafe topic.pointee.count == 0 { remove(ended.name) }
    }

    // MARK: Publishing

    /// The first subscription to a channel; `none` if the channel has no subscribers.
    public func firstSubscription(
        of channel: UnsafeRawBufferPointer, kind: Kind = .channel
    ) -> UInt32 {
        let name = unsafe find(channel, kind: kind)
        return name == Self.none ? name : unsafe names.place(name).pointee.first
    }

    public func firstSubscription(ofPattern number: UInt32) -> UInt32 {
        unsafe names.place(number).pointee.first
    }

    public func subscription(after number: UInt32) -> UInt32 {
        unsafe subscriptions.place(number).pointee.laterOfName
    }

    /// The connection of a subscription; `none` if the connection is closed.
    public func connection(of subscription: UInt32) -> UInt32 {
        unsafe subscribers.place(subscriptions.place(subscription).pointee.subscriber).pointee
            .connection
    }

    /// A pattern's bytes. Valid until its last subscription ends.
    public func pattern(_ number: UInt32) -> UnsafeRawBufferPointer {
        unsafe names.place(number).pointee.bytes
    }

    /// Adds to `found` the numbers of all patterns that may match a channel: the channel's name
    /// starts with their text before the first wildcard.
    public func findPatterns(for channel: UnsafeRawBufferPointer, into found: inout [UInt32]) {
        guard patternCount > 0 else { return }
        var beginning = PrefixHash(hashing, 0)
        for length in 0...min(channel.count, Self.fixedMax) {
            if length > 0 { unsafe beginning.add(channel[length - 1]) }
            guard fixedCounts[length] > 0 else { continue }
            let hash = beginning.value
            var number = patternHeads[Self.bucket(hash, patternHeads.count)]
            while number != Self.none {
                let name = unsafe names.place(number)
                if unsafe name.pointee.fixedHash == hash, unsafe name.pointee.fixedCount == length {
                    found.append(number)
                }
                number = unsafe name.pointee.laterPattern
            }
        }
    }

    public func listenerCount(of channel: UnsafeRawBufferPointer, kind: Kind = .channel) -> Int {
        let name = unsafe find(channel, kind: kind)
        return name == Self.none ? 0 : unsafe names.place(name).pointee.count
    }

    /// Visits the channels that have subscribers.
    public func forEachChannel(kind: Kind = .channel, _ body: (UnsafeRawBufferPointer) -> Void) {
        for head in nameHeads {
            var number = head
            while number != Self.none {
                let name = unsafe names.place(number)
                if unsafe name.pointee.kind == kind { unsafe body(name.pointee.bytes) }
                number = unsafe name.pointee.next
            }
        }
    }

    // MARK: Names

    private static func bucket(_ hash: UInt64, _ count: Int) -> Int {
        Int(truncatingIfNeeded: hash ^ hash >> 32) & (count - 1)
    }

    private static func hash(_ subscriber: UInt32, _ name: UInt32) -> UInt64 {
        (UInt64(subscriber) << 32 | UInt64(name)) &* 0x9E37_79B9_7F4A_7C15
    }

    private func hash(_ bytes: UnsafeRawBufferPointer, kind: Kind) -> UInt64 {
        unsafe hashing.hash(kind.rawValue, bytes.bytes)
    }

    private func find(_ bytes: UnsafeRawBufferPointer, kind: Kind) -> UInt32 {
        if names.count == 0 { return Self.none }
        let hash = unsafe hash(bytes, kind: kind)
        var number = nameHeads[Self.bucket(hash, nameHeads.count)]
        while number != Self.none {
            let name = unsafe names.place(number)
            if unsafe name.pointee.hash == hash, unsafe name.pointee.kind == kind,
                unsafe Self.isEqual(name.pointee.bytes, bytes)
            {
                return number
            }
            number = unsafe name.pointee.next
        }
        return Self.none
    }

    private func find(_ subscriber: UInt32, _ name: UInt32) -> UInt32 {
        let hash = Self.hash(subscriber, name)
        var number = subscriptionHeads[Self.bucket(hash, subscriptionHeads.count)]
        while number != Self.none {
            let place = unsafe subscriptions.place(number)
            if unsafe place.pointee.subscriber == subscriber, unsafe place.pointee.name == name {
                return number
            }
            number = unsafe place.pointee.next
        }
        return Self.none
    }

    /// Whether a pattern has the form `prefix*`. Such patterns are found by hash, so those that do
    /// not match a message cost no time.
    public static func isBeginning(_ pattern: UnsafeRawBufferPointer) -> Bool {
        guard unsafe pattern.last == UInt8(ascii: "*"), pattern.count <= fixedMax + 1 else {
            return false
        }
        return unsafe !pattern.dropLast().contains(where: isSpecial)
    }

    private static func isSpecial(_ byte: UInt8) -> Bool {
        switch byte {
        case UInt8(ascii: "*"), UInt8(ascii: "?"), UInt8(ascii: "["), UInt8(ascii: "\\"): true
        default: false
        }
    }

    private static func isEqual(
        _ one: UnsafeRawBufferPointer, _ other: UnsafeRawBufferPointer
    ) -> Bool {
        guard one.count == other.count else { return false }
        guard let left = one.baseAddress, let right = other.baseAddress else { return true }
        return unsafe memcmp(left, right, one.count) == 0
    }

    private mutating func add(_ bytes: UnsafeRawBufferPointer, kind: Kind) -> UInt32 {
        if names.count >= nameHeads.count { growNames() }
        let copy = UnsafeMutableRawBufferPointer.allocate(byteCount: bytes.count, alignment: 1)
        unsafe copy.copyMemory(from: bytes)
        let hash = unsafe hash(bytes, kind: kind)
        var fixedCount = 0
        var beginning = PrefixHash(hashing, 0)
        let isPattern = kind == .pattern
        while isPattern, fixedCount < min(bytes.count, Self.fixedMax) {
            let byte = unsafe bytes[fixedCount]
            if Self.isSpecial(byte) { break }
            beginning.add(byte)
            fixedCount += 1
        }
        let bucket = Self.bucket(hash, nameHeads.count)
        guard
            let number = unsafe names.take(
                Name(
                    bytes: UnsafeRawBufferPointer(copy), hash: hash, kind: kind,
                    fixedCount: UInt8(fixedCount), fixedHash: beginning.value,
                    next: nameHeads[bucket]))
        else {
            invariant(false, "more names than memory has room for")
            return Self.none
        }
        nameHeads[bucket] = number
        namesOfNode.add(1, to: hash, kind: kind)
        if isPattern {
            patternCount += 1
            fixedCounts[fixedCount] += 1
            link(pattern: number)
        }
        return number
    }

    /// Removes a name that has no subscribers left.
    private mutating func remove(_ number: UInt32) {
        let name = unsafe names.place(number).pointee
        namesOfNode.add(-1, to: name.hash, kind: name.kind)
        let bucket = Self.bucket(name.hash, nameHeads.count)
        if nameHeads[bucket] == number {
            nameHeads[bucket] = name.next
        } else {
            var at = nameHeads[bucket]
            while unsafe names.place(at).pointee.next != number {
                at = unsafe names.place(at).pointee.next
            }
            unsafe names.place(at).pointee.next = name.next
        }
        if name.isPattern {
            if let payer = name.payer {
                unsafe comparing.give(Self.units(name.bytes.count), from: .user(payer.rawValue))
            }
            patternCount -= 1
            fixedCounts[Int(name.fixedCount)] -= 1
            if name.earlierPattern == Self.none {
                patternHeads[Self.bucket(name.fixedHash, patternHeads.count)] = name.laterPattern
            } else {
                unsafe names.place(name.earlierPattern).pointee.laterPattern = name.laterPattern
            }
            if name.laterPattern != Self.none {
                unsafe names.place(name.laterPattern).pointee.earlierPattern = name.earlierPattern
            }
        }
        unsafe name.bytes.deallocate()
        names.give(number)
    }

    private mutating func link(pattern number: UInt32) {
        let name = unsafe names.place(number)
        let bucket = unsafe Self.bucket(name.pointee.fixedHash, patternHeads.count)
        let head = patternHeads[bucket]
        unsafe name.pointee.earlierPattern = Self.none
        unsafe name.pointee.laterPattern = head
        if head != Self.none { unsafe names.place(head).pointee.earlierPattern = number }
        patternHeads[bucket] = number
    }

    private mutating func growNames() {
        let old = nameHeads
        nameHeads = Array(repeating: Self.none, count: old.count * 2)
        patternHeads = Array(repeating: Self.none, count: old.count * 2)
        for head in old {
            var number = head
            while number != Self.none {
                let name = unsafe names.place(number)
                let next = unsafe name.pointee.next
                let bucket = unsafe Self.bucket(name.pointee.hash, nameHeads.count)
                unsafe name.pointee.next = nameHeads[bucket]
                nameHeads[bucket] = number
                if unsafe name.pointee.isPattern { link(pattern: number) }
                number = next
            }
        }
    }

    private mutating func growSubscriptions() {
        let old = subscriptionHeads
        subscriptionHeads = Array(repeating: Self.none, count: old.count * 2)
        for head in old {
            var number = head
            while number != Self.none {
                let place = unsafe subscriptions.place(number)
                let next = unsafe place.pointee.next
                let hash = unsafe Self.hash(place.pointee.subscriber, place.pointee.name)
                let bucket = Self.bucket(hash, subscriptionHeads.count)
                unsafe place.pointee.next = subscriptionHeads[bucket]
                subscriptionHeads[bucket] = number
                number = next
            }
        }
    }
}
