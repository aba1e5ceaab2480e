import Buffers
import Cluster
import Keyspace
import Pools
import Safety
import Storage

/// The replica's side of feeds: sends this shard's changes, and pages of its records, to other
/// nodes that have subscribers. A node registers a topic once, however many subscribers it has.
extension Shard {
    /// Beyond this backlog, long events go without their text. Subscribers then ask for the record.
    private static var longBacklogBytesMax: Int { 1 << 20 }
    /// Beyond this backlog the feed ends, and its subscribers begin again with the present state.
    private static var backlogBytesMax: Int { 8 << 20 }
    /// How long a request may wait here. The number of its caller's topic list lasts a minute.
    private static var askMsMax: UInt64 { 30_000 }
    private static var endedPerTurn: Int { 1024 }

    mutating func acceptFeed(_ flow: Flow) {
        let feeds = makeFeeds()
        let target = feeds.nextOutlet
        let outlet = Feeds.Outlet(flow)
        feeds.nextOutlet += 1
        feeds.outlets[target] = outlet
        flow.handler = { shard, _, event in
            switch event {
            case .room: break
            case .ended: shard.closeOutlet(target, feeds)
            case .message(let bytes, let tag):
                var from = Unpacker(bytes)
                switch Feeds.Tag(rawValue: tag) {
                case .want:
                    shard.dropUnserved(
                        GroupSet(rawValue: from.take(UInt128.self)), of: outlet, feeds)
                case .listen: shard.addTopic(&from, to: outlet, target, feeds)
                case .forget:
                    let subscription = outlet.subscriptions.removeValue(
                        forKey: from.take(UInt64.self))
                    if let subscription { shard.removeTopic(subscription, feeds) }
                case .ask: shard.answer(&from, of: outlet, target)
                default: shard.closeOutlet(target, feeds)
                }
            }
        }
    }

    private mutating func closeOutlet(_ target: Int, _ feeds: Feeds) {
        guard let outlet = feeds.outlets.removeValue(forKey: target) else { return }
        if outlet.flow.isOpen { close(outlet.flow) }
        feeds.ended += outlet.subscriptions.values
        if !feeds.ended.isEmpty { store.events.feedsDueMs = turn.nowMs }
    }

    /// Lets an outlet carry those of `groups` that this shard serves. The other node hears of the
    /// rest before any later page, and so ignores pages about them.
    mutating func dropUnserved(_ groups: GroupSet, of outlet: Feeds.Outlet, _ feeds: Feeds) {
        outlet.groups = groups.intersection(feeds.router.groups)
            .intersection(store.mapView?.served ?? [])
        guard outlet.groups != groups else { return }
        var packer = Packer()
        packer.put(groups.subtracting(outlet.groups).rawValue)
        packer.put(UInt16(store.shardCount))
        send(.dropped, packer, on: outlet.flow)
    }

    // MARK: Topics

    /// A subscription makes no table, so the table may be an awaited one.
    private mutating func takeAwaitedTable(_ from: inout Unpacker, of peer: Origin) -> TableNumber?
    {
        let space = Space(rawValue: from.take(UInt64.self))
        let name = from.takeBytes()
        guard space == .shared else { return store.table(space, name.bytes) }
        return awaitedTable(name.bytes, for: .address(UInt64(peer)))
    }

    private mutating func addTopic(
        _ from: inout Unpacker, to outlet: Feeds.Outlet, _ target: Int, _ feeds: Feeds
    ) {
        let id = from.take(UInt64.self)
        let table = takeAwaitedTable(&from, of: outlet.flow.peer)
        let isKey = from.takeFlag()
        let bytes = from.takeBytes()
        if let old = outlet.subscriptions.removeValue(forKey: id) { removeTopic(old, feeds) }
        guard let table, from.isWhole, bytes.count <= Key.bytesMax else { return }
        let topic = Topic(table, isKey: isKey, bytes, store.keyspace.hashing)
        guard let subscription = feeds.topics.subscribe(topic, UInt32(target)) else { return }
        outlet.subscriptions[id] = subscription
        if store.tables[table].isAwaited { store.registry.listen(to: table, begins: true) }
        store.events.hasSubscribers = true
        store.events.interest.add(topic, of: Feeds.interestBit, after: store.events.recent.lastSeq)
        store.events.interest.countFeed(of: topic, begins: true)
    }

    private mutating func removeTopic(_ subscription: SubscriptionID, _ feeds: Feeds) {
        let topic = feeds.topics.topic(of: subscription)
        if store.tables[topic.table].isAwaited {
            store.registry.listen(to: topic.table, begins: false)
        }
        store.events.interest.countFeed(of: topic, begins: false)
        store.events.interest.remove(topic, of: Feeds.interestBit, isLast: false, at: turn.nowMs)
        feeds.topics.unsubscribe(subscription)
    }

    mutating func removeEndedTopics(_ feeds: Feeds) {
        for _ in 0..<min(Self.endedPerTurn, feeds.ended.count) {
            removeTopic(feeds.ended.removeLast(), feeds)
        }
    }

    // MARK: Events

    /// Messages that are not stored reach every node by themselves.
    @unsafe @inline(never)
    mutating func sendToOutlets(_ change: RecentChanges.Look) {
        guard let feeds = live.feeds, !change.entry.isMessage else { return }
        let entry = change.entry
        let group = unsafe store.group(of: change.key.bytes, in: entry.table)
        var whole: Packer?
        for topic in unsafe feeds.topics.matches(entry.table, entry.hash, change.key.bytes) {
            var next = feeds.topics.firstSubscription(ofTopic: topic)
            while next != .null {
                let target = Int(feeds.topics[next].streamNumber)
                next = feeds.topics[next].next
                guard let outlet = feeds.outlets[target], outlet.groups.has(group),
                    outlet.seq != entry.seq
                else { continue }
                outlet.seq = entry.seq
                if outlet.flow.hasRoom { outlet.backlogBytes = 0 }
                let hasText =
                    entry.textCount <= ReplyMemory.inlineBytesMax
                    || outlet.backlogBytes <= Self.longBacklogBytesMax
                let event = unsafe (hasText ? whole : nil) ?? packed(change, withText: hasText)
                if hasText { whole = event }
                let isBehind = outlet.backlogBytes > Self.backlogBytesMax
                outlet.backlogBytes += min(event.bytes.count, Self.longBacklogBytesMax + 1)
                send(.event, event, on: outlet.flow)
                if isBehind { closeOutlet(target, feeds) }
            }
        }
    }

    @unsafe private mutating func packed(_ change: RecentChanges.Look, withText: Bool) -> Packer {
        var packer = Packer()
        pack(table: change.entry.table, into: &packer)
        pack(owner: change.entry.owner, into: &packer)
        packer.put(change.entry.kind.rawValue)
        packer.put(change.entry.stamp)
        packer.put(change.entry.skipped)
        unsafe packer.put(raw: change.key)
        packer.put(withText ? unsafe Array(change.text) : [])
        return packer
    }

    // MARK: Pages

    private mutating func answer(_ from: inout Unpacker, of outlet: Feeds.Outlet, _ target: Int) {
        let ticket = from.take(UInt32.self)
        let id = from.take(UInt64.self)
        let table = takeAwaitedTable(&from, of: outlet.flow.peer)
        let isKey = from.takeFlag()
        let bytes = from.takeBytes()
        let after = from.takeBytes()
        let isKeyUnderPrefix = from.takeFlag()
        let missing = SubscriptionState.Missing(rawValue: from.take(UInt8.self))
        let reach = OwnerSet(rawValue: from.take(UInt8.self))
        let place = from.takeListPlace()
        let logRequest = from.takeLogRequest()
        guard let table, let missing, let caller = takeCaller(&from, for: outlet.flow),
            from.isWhole,
            max(bytes.count, after.count) <= Key.bytesMax,
            isKeyUnderPrefix || outlet.subscriptions[id] != nil
        else { return postpone(ticket, of: outlet) }
        releaseGrants(of: outlet.flow)
        let topic = Topic(table, isKey: isKey, bytes, store.keyspace.hashing)
        let ask = Message.Ask(
            connection: 0, stream: 0, subscription: .null, serial: ticket, missing: missing,
            caller: caller, isKey: isKey, isKeyUnderPrefix: isKeyUnderPrefix, table: table,
            byteCount: UInt32(bytes.count), afterCount: UInt32(after.count), hash: topic.hash,
            seq: 0, payer: Payer(caller), log: logRequest, place: place, reach: reach,
            routedMs: turn.nowMs)
        answer(ask, bytes, after: after, from: target)
    }

    /// A new rule reaches the nodes one after another. A page is made only under rules that both
    /// nodes have.
    mutating func mayAnswer(_ ask: Message.Ask, ofOutlet target: Int, _ feeds: Feeds) -> Bool {
        guard let outlet = feeds.outlets[target] else { return false }
        let isInTime = turn.nowMs < ask.routedMs + Self.askMsMax
        if isInTime, store.reading(ask.table, ask.caller).reach == ask.reach { return true }
        postpone(ask.serial, of: outlet)
        return false
    }

    private mutating func postpone(_ ticket: UInt32, of outlet: Feeds.Outlet) {
        var packer = Packer()
        packer.put(ticket)
        send(.postponed, packer, on: outlet.flow)
    }

    @inline(never)
    mutating func sendToOutlet(_ answer: Publisher.PendingPage) {
        guard let outlet = live.feeds?.outlets[answer.target] else { return }
        let head = answer.page.head
        var packer = Packer()
        packer.put(head.serial)
        for flag in [head.isLast, head.isRefused, head.endsStream, head.logEnd != nil] {
            packer.put(flag)
        }
        if let end = head.logEnd { packer.put(offset: end) }
        packer.put(place: head.place)
        packer.put(UInt32(answer.page.entries.count))
        for entry in answer.page.entries {
            packer.put(entry.key)
            packer.put(entry.text)
            packer.put(entry.long.map { [UInt8]($0.span) } ?? [])
        }
        packer.put(answer.page.lastKey)
        send(.page, packer, on: outlet.flow)
    }
}
