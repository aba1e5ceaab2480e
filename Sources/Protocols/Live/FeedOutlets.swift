import Buffers
import Cluster
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage

/// The replica's side of feeds: sends this shard's changes, and pages of its records, to other
/// nodes that have subscribers. A node registers a topic once, however many subscribers it has.
final class FeedOutlets {
    /// The replica's end of one feed.
    private final class Outlet {
        let number: Int
        let flow: Flow
        var groups: GroupSet = []
        /// The subscriptions in `topics`, by the other node's id of the topic.
        var subscriptions: [UInt64: SubscriptionID] = [:]
        /// The last change that was sent, which several topics may match.
        var seq: UInt64 = 0
        /// The bytes of events that were sent since the flow last had capacity.
        var backlogBytes = 0

        init(_ flow: Flow, number: Int) {
            self.flow = flow
            self.number = number
        }
    }

    /// An outlet's number stands where a shard's would, as the target of a page.
    static var firstNumber: Int { 1 << 16 }
    /// Marks the changes that an outlet may want, in a `ShardSet`.
    static var interestBit: Int { ShardSet.shardsMax - 1 }
    /// The most topics of all other nodes at one shard: 400 MiB.
    private static let topicsMax = 1 << 22
    /// Beyond this backlog, long events go without their text. Subscribers then ask for the record.
    private static let longBacklogBytesMax = 1 << 20
    /// Beyond this backlog the feed ends, and its subscribers begin again with the present state.
    private static let backlogBytesMax = 8 << 20
    /// How long a request may wait here. The number of its caller's topic list lasts a minute.
    private static let requestWaitMsMax: UInt64 = 30_000
    private static let endedPerTurn = 1024

    /// The groups whose keys belong to this shard.
    private let shardGroups: GroupSet
    private var outlets: [Int: Outlet] = [:]
    private var nextNumber = firstNumber
    /// A subscription's `streamNumber` is its outlet.
    private var topics: TopicIndex
    /// Subscriptions of closed outlets, which are removed a few in each turn.
    private var endedSubscriptions: [SubscriptionID] = []

    init(of groups: GroupSet, hashing: KeyHash) {
        shardGroups = groups
        topics = TopicIndex(hasher: hashing, subscriptionsMax: Self.topicsMax)
    }

    func flow(numbered number: Int) -> Flow? { outlets[number]?.flow }

    func accept(_ flow: Flow) {
        let outlet = Outlet(flow, number: nextNumber)
        outlets[nextNumber] = outlet
        nextNumber += 1
        flow.handler = { [self] shard, _, event in
            if case .ended = event { return close(outlet, on: &shard) }
            guard case .message(let bytes, let tag) = event else { return }
            var unpacker = Unpacker(bytes)
            switch FeedTag(rawValue: tag) {
            case .want:
                carry(GroupSet(rawValue: unpacker.read(UInt128.self)), in: outlet, on: &shard)
            case .subscribe: addTopic(from: &unpacker, to: outlet, in: &shard.store)
            case .unsubscribe:
                let ended = outlet.subscriptions.removeValue(forKey: unpacker.read(UInt64.self))
                if let ended { removeTopic(ended, from: &shard.store) }
            case .request: answerRequest(from: &unpacker, of: outlet, on: &shard)
            default: close(outlet, on: &shard)
            }
        }
    }

    private func close(_ outlet: Outlet, on shard: inout Shard) {
        guard outlets.removeValue(forKey: outlet.number) != nil else { return }
        if outlet.flow.isOpen { shard.closeFlow(outlet.flow) }
        endedSubscriptions += outlet.subscriptions.values
        if hasEndedTopics { shard.store.events.scheduleFeeds(atMs: shard.turn.nowMs) }
    }

    func dropUnservedGroups(on shard: inout Shard) {
        for outlet in outlets.values { carry(outlet.groups, in: outlet, on: &shard) }
    }

    /// Lets an outlet carry those of `groups` that this shard serves. The other node learns of the
    /// rest before any later page, and so ignores pages about them.
    private func carry(_ groups: GroupSet, in outlet: Outlet, on shard: inout Shard) {
        let served = shard.store.mapView?.served ?? []
        outlet.groups = groups.intersection(shardGroups).intersection(served)
        guard outlet.groups != groups else { return }
        var packer = Packer(groups.subtracting(outlet.groups).rawValue)
        packer.put(UInt16(shard.shardCount))
        outlet.flow.send(.dropped, packer, on: &shard)
    }

    // MARK: Topics

    var hasEndedTopics: Bool { !endedSubscriptions.isEmpty }

    func removeEndedTopics(from store: inout Store) {
        for _ in 0..<min(Self.endedPerTurn, endedSubscriptions.count) {
            removeTopic(endedSubscriptions.removeLast(), from: &store)
        }
    }

    /// A subscription makes no table, so the topic's table may be an awaited one.
    private func readTopic(from unpacker: inout Unpacker, of outlet: Outlet, in store: inout Store)
        -> Topic?
    {
        let space = Space(rawValue: unpacker.read(UInt64.self))
        let name = unpacker.readBytes()
        let table =
            space == .shared
            ? store.catalog.findOrAwaitTable(
                named: name.bytes, for: .address(UInt64(outlet.flow.peer)))
            : store.findOrAddTable(in: space, named: name.bytes)
        let isKey = unpacker.readFlag()
        let bytes = unpacker.readBytes()
        guard let table, unpacker.isValid, bytes.count <= Key.bytesMax else { return nil }
        return Topic(table, isKey: isKey, bytes, hasher: store.keyspace.hasher)
    }

    private func addTopic(from unpacker: inout Unpacker, to outlet: Outlet, in store: inout Store) {
        let id = unpacker.read(UInt64.self)
        let topic = readTopic(from: &unpacker, of: outlet, in: &store)
        if let old = outlet.subscriptions.removeValue(forKey: id) { removeTopic(old, from: &store) }
        guard let topic,
            let subscription = topics.subscribe(to: topic, streamNumber: UInt32(outlet.number))
        else { return }
        outlet.subscriptions[id] = subscription
        if store.tables[topic.table].isAwaited {
            store.registry.countSubscriber(of: topic.table, begins: true)
        }
        store.events.beginRecording()
        store.events.interest.addSubscription(
            topic, of: Self.interestBit, after: store.events.recent.lastSeq)
        store.events.interest.adjustFeedCount(of: topic, isAdded: true)
    }

    private func removeTopic(_ subscription: SubscriptionID, from store: inout Store) {
        let topic = topics.topic(of: subscription)
        if store.tables[topic.table].isAwaited {
            store.registry.countSubscriber(of: topic.table, begins: false)
        }
        store.events.interest.adjustFeedCount(of: topic, isAdded: false)
        store.events.interest.removeSubscription(
            topic, of: Self.interestBit, isLast: false, at: store.nowMs)
        topics.unsubscribe(subscription)
    }

    // MARK: Events

    /// Messages that are not stored reach every node by themselves.
    @unsafe @inline(never)
    func send(_ change: RecentChanges.EntryView, on shard: inout Shard) {
        let entry = change.entry
        guard !entry.isMessage else { return }
        let group = unsafe shard.store.group(of: change.key.bytes, in: entry.table)
        var whole: Packer?
        for topic in unsafe topics.matchingTopics(
            in: entry.table, hash: entry.hash, key: change.key.bytes)
        {
            var next = topics.firstSubscription(ofTopic: topic)
            while next != .null {
                let outlet = outlets[Int(topics[next].streamNumber)]
                next = topics[next].next
                guard let outlet, outlet.groups.has(group), outlet.seq != entry.seq else {
                    continue
                }
                outlet.seq = entry.seq
                if outlet.flow.hasCapacity { outlet.backlogBytes = 0 }
                let hasText =
                    entry.textCount <= ReplyMemory.inlineBytesMax
                    || outlet.backlogBytes <= Self.longBacklogBytesMax
                let event =
                    unsafe (hasText ? whole : nil)
                    ?? pack(change, withText: hasText, in: &shard.store)
                if hasText { whole = event }
                let isBehind = outlet.backlogBytes > Self.backlogBytesMax
                outlet.backlogBytes += min(event.bytes.count, Self.longBacklogBytesMax + 1)
                outlet.flow.send(.event, event, on: &shard)
                if isBehind { close(outlet, on: &shard) }
            }
        }
    }

    @unsafe private func pack(
        _ change: RecentChanges.EntryView, withText: Bool, in store: inout Store
    ) -> Packer {
        var packer = Packer()
        store.packTable(change.entry.table, into: &packer)
        store.packOwner(change.entry.owner, into: &packer)
        packer.put(change.entry.kind.rawValue)
        packer.put(change.entry.stamp)
        packer.put(change.entry.skipped)
        unsafe packer.put(Array(change.key))
        packer.put(withText ? unsafe Array(change.text) : [])
        return packer
    }

    // MARK: Pages

    private func answerRequest(
        from unpacker: inout Unpacker, of outlet: Outlet, on shard: inout Shard
    ) {
        let ticket = unpacker.read(UInt32.self)
        let id = unpacker.read(UInt64.self)
        let topic = readTopic(from: &unpacker, of: outlet, in: &shard.store)
        let after = unpacker.readBytes()
        let isKeyUnderPrefix = unpacker.readFlag()
        let missing = SubscriptionState.Missing(rawValue: unpacker.read(UInt8.self))
        let reach = OwnerSet(rawValue: unpacker.read(UInt8.self))
        let listPosition = unpacker.readListPosition()
        let logRequest = unpacker.readLogRequest()
        guard let topic, let missing,
            let caller = shard.unpackCaller(from: &unpacker, for: outlet.flow), unpacker.isValid,
            after.count <= Key.bytesMax, isKeyUnderPrefix || outlet.subscriptions[id] != nil
        else { return outlet.flow.send(.postponed, Packer(ticket), on: &shard) }
        shard.releaseGrants(of: outlet.flow)
        let head = Message.CatchUpRequest(
            connection: 0, stream: 0, subscription: .null, serial: ticket, missing: missing,
            caller: caller, isKey: topic.isKey, isKeyUnderPrefix: isKeyUnderPrefix,
            table: topic.table, byteCount: UInt32(topic.key.count), afterCount: UInt32(after.count),
            hash: topic.hash, seq: 0, tenant: Tenant(caller), log: logRequest,
            listPosition: listPosition, reach: reach, routedMs: shard.turn.nowMs)
        PageRequest(head, key: topic.key, after: after, from: outlet.number).answer(on: &shard)
    }

    /// A new rule reaches the nodes one after another. A page is made only under rules that both
    /// nodes have.
    func admit(_ request: PageRequest, on shard: inout Shard) -> Bool {
        guard let flow = flow(numbered: request.sender) else { return false }
        let head = request.head
        let isAdmitted =
            shard.turn.nowMs < head.routedMs + Self.requestWaitMsMax
            && shard.store.readAccess(to: head.table, for: head.caller).reach == head.reach
        if !isAdmitted { flow.send(.postponed, Packer(head.serial), on: &shard) }
        return isAdmitted
    }
}
