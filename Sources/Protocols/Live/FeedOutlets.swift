import Buffers
import Cluster
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage

/// The replica's side of feeds: sends this shard's changes, and pages of its records, to other
/// nodes that have subscribers. A node registers a topic once, however many subscribers it has.
enum FeedOutlets {
    /// Beyond this backlog, long events go without their text. Subscribers then ask for the record.
    private static var longBacklogBytesMax: Int { 1 << 20 }
    /// Beyond this backlog the feed ends, and its subscribers begin again with the present state.
    private static var backlogBytesMax: Int { 8 << 20 }
    /// How long a request may wait here. The number of its caller's topic list lasts a minute.
    private static var askMsMax: UInt64 { 30_000 }
    private static var endedPerTurn: Int { 1024 }

    static func acceptFeed(_ flow: Flow, on shard: inout Shard) {
        let feeds = FeedSources.makeFeeds(on: &shard)
        let target = feeds.nextOutlet
        let outlet = Feeds.Outlet(flow)
        feeds.nextOutlet += 1
        feeds.outlets[target] = outlet
        flow.handler = { shard, _, event in
            switch event {
            case .writable: break
            case .ended: closeOutlet(target, feeds, on: &shard)
            case .message(let bytes, let tag):
                var from = Unpacker(bytes)
                switch Feeds.Tag(rawValue: tag) {
                case .want:
                    dropUnserved(
                        GroupSet(rawValue: from.read(UInt128.self)), of: outlet, feeds, on: &shard)
                case .listen: addTopic(&from, to: outlet, target, feeds, on: &shard)
                case .forget:
                    let subscription = outlet.subscriptions.removeValue(
                        forKey: from.read(UInt64.self))
                    if let subscription { removeTopic(subscription, feeds, on: &shard) }
                case .ask: answer(&from, of: outlet, target, on: &shard)
                default: closeOutlet(target, feeds, on: &shard)
                }
            }
        }
    }

    private static func closeOutlet(_ target: Int, _ feeds: Feeds, on shard: inout Shard) {
        guard let outlet = feeds.outlets.removeValue(forKey: target) else { return }
        if outlet.flow.isOpen { shard.closeFlow(outlet.flow) }
        feeds.ended += outlet.subscriptions.values
        if !feeds.ended.isEmpty { shard.store.events.feedsDueMs = shard.turn.nowMs }
    }

    /// Lets an outlet carry those of `groups` that this shard serves. The other node hears of the
    /// rest before any later page, and so ignores pages about them.
    static func dropUnserved(
        _ groups: GroupSet, of outlet: Feeds.Outlet, _ feeds: Feeds, on shard: inout Shard
    ) {
        outlet.groups = groups.intersection(feeds.router.groups)
            .intersection(shard.store.mapView?.served ?? [])
        guard outlet.groups != groups else { return }
        var packer = Packer()
        packer.put(groups.subtracting(outlet.groups).rawValue)
        packer.put(UInt16(shard.shardCount))
        FeedSources.send(.dropped, packer, at: outlet.flow, on: &shard)
    }

    // MARK: Topics

    /// A subscription makes no table, so the table may be an awaited one.
    private static func takeAwaitedTable(
        _ from: inout Unpacker, of peer: Origin, on shard: inout Shard
    ) -> TableNumber? {
        let space = Space(rawValue: from.read(UInt64.self))
        let name = from.readBytes()
        guard space == .shared else {
            return shard.store.findOrAddTable(in: space, named: name.bytes)
        }
        return Streams.awaitedTable(name.bytes, for: .address(UInt64(peer)), on: &shard)
    }

    private static func addTopic(
        _ from: inout Unpacker, to outlet: Feeds.Outlet, _ target: Int, _ feeds: Feeds,
        on shard: inout Shard
    ) {
        let id = from.read(UInt64.self)
        let table = takeAwaitedTable(&from, of: outlet.flow.peer, on: &shard)
        let isKey = from.readFlag()
        let bytes = from.readBytes()
        if let old = outlet.subscriptions.removeValue(forKey: id) {
            removeTopic(old, feeds, on: &shard)
        }
        guard let table, from.isValid, bytes.count <= Key.bytesMax else { return }
        let topic = Topic(table, isKey: isKey, bytes, hasher: shard.store.keyspace.hasher)
        guard let subscription = feeds.topics.subscribe(to: topic, streamNumber: UInt32(target))
        else { return }
        outlet.subscriptions[id] = subscription
        if shard.store.tables[table].isAwaited {
            shard.store.registry.countSubscriber(of: table, begins: true)
        }
        shard.store.events.hasSubscribers = true
        shard.store.events.interest.addSubscription(
            topic, of: Feeds.interestBit, after: shard.store.events.recent.lastSeq)
        shard.store.events.interest.adjustFeedCount(of: topic, isAdded: true)
    }

    private static func removeTopic(
        _ subscription: SubscriptionID, _ feeds: Feeds, on shard: inout Shard
    ) {
        let topic = feeds.topics.topic(of: subscription)
        if shard.store.tables[topic.table].isAwaited {
            shard.store.registry.countSubscriber(of: topic.table, begins: false)
        }
        shard.store.events.interest.adjustFeedCount(of: topic, isAdded: false)
        shard.store.events.interest.removeSubscription(
            topic, of: Feeds.interestBit, isLast: false, at: shard.turn.nowMs)
        feeds.topics.unsubscribe(subscription)
    }

    static func removeEndedTopics(_ feeds: Feeds, on shard: inout Shard) {
        for _ in 0..<min(endedPerTurn, feeds.ended.count) {
            removeTopic(feeds.ended.removeLast(), feeds, on: &shard)
        }
    }

    // MARK: Events

    /// Messages that are not stored reach every node by themselves.
    @unsafe @inline(never)
    static func sendToOutlets(_ change: RecentChanges.EntryView, on shard: inout Shard) {
        guard let feeds = shard[.live].feeds, !change.entry.isMessage else { return }
        let entry = change.entry
        let group = unsafe shard.store.group(of: change.key.bytes, in: entry.table)
        var whole: Packer?
        for topic in unsafe feeds.topics.matchingTopics(
            in: entry.table, hash: entry.hash, key: change.key.bytes)
        {
            var next = feeds.topics.firstSubscription(ofTopic: topic)
            while next != .null {
                let target = Int(feeds.topics[next].streamNumber)
                next = feeds.topics[next].next
                guard let outlet = feeds.outlets[target], outlet.groups.has(group),
                    outlet.seq != entry.seq
                else { continue }
                outlet.seq = entry.seq
                if outlet.flow.hasCapacity { outlet.backlogBytes = 0 }
                let hasText =
                    entry.textCount <= ReplyMemory.inlineBytesMax
                    || outlet.backlogBytes <= longBacklogBytesMax
                let event =
                    unsafe (hasText ? whole : nil) ?? packed(change, withText: hasText, on: &shard)
                if hasText { whole = event }
                let isBehind = outlet.backlogBytes > backlogBytesMax
                outlet.backlogBytes += min(event.bytes.count, longBacklogBytesMax + 1)
                FeedSources.send(.event, event, at: outlet.flow, on: &shard)
                if isBehind { closeOutlet(target, feeds, on: &shard) }
            }
        }
    }

    @unsafe private static func packed(
        _ change: RecentChanges.EntryView, withText: Bool, on shard: inout Shard
    ) -> Packer {
        var packer = Packer()
        shard.packTable(change.entry.table, into: &packer)
        shard.packOwner(change.entry.owner, into: &packer)
        packer.put(change.entry.kind.rawValue)
        packer.put(change.entry.stamp)
        packer.put(change.entry.skipped)
        unsafe packer.put(raw: change.key)
        packer.put(withText ? unsafe Array(change.text) : [])
        return packer
    }

    // MARK: Pages

    private static func answer(
        _ from: inout Unpacker, of outlet: Feeds.Outlet, _ target: Int, on shard: inout Shard
    ) {
        let ticket = from.read(UInt32.self)
        let id = from.read(UInt64.self)
        let table = takeAwaitedTable(&from, of: outlet.flow.peer, on: &shard)
        let isKey = from.readFlag()
        let bytes = from.readBytes()
        let after = from.readBytes()
        let isKeyUnderPrefix = from.readFlag()
        let missing = SubscriptionState.Missing(rawValue: from.read(UInt8.self))
        let reach = OwnerSet(rawValue: from.read(UInt8.self))
        let place = from.takeListPlace()
        let logRequest = from.takeLogRequest()
        guard let table, let missing,
            let caller = shard.unpackCaller(from: &from, for: outlet.flow),
            from.isValid,
            max(bytes.count, after.count) <= Key.bytesMax,
            isKeyUnderPrefix || outlet.subscriptions[id] != nil
        else { return postpone(ticket, of: outlet, on: &shard) }
        shard.releaseGrants(of: outlet.flow)
        let topic = Topic(table, isKey: isKey, bytes, hasher: shard.store.keyspace.hasher)
        let ask = Message.Ask(
            connection: 0, stream: 0, subscription: .null, serial: ticket, missing: missing,
            caller: caller, isKey: isKey, isKeyUnderPrefix: isKeyUnderPrefix, table: table,
            byteCount: UInt32(bytes.count), afterCount: UInt32(after.count), hash: topic.hash,
            seq: 0, payer: Tenant(caller), log: logRequest, place: place, reach: reach,
            routedMs: shard.turn.nowMs)
        Publishing.answer(ask, bytes, after: after, from: target, on: &shard)
    }

    /// A new rule reaches the nodes one after another. A page is made only under rules that both
    /// nodes have.
    static func mayAnswer(
        _ ask: Message.Ask, ofOutlet target: Int, _ feeds: Feeds, on shard: inout Shard
    ) -> Bool {
        guard let outlet = feeds.outlets[target] else { return false }
        let isInTime = shard.turn.nowMs < ask.routedMs + askMsMax
        if isInTime, shard.store.readAccess(to: ask.table, for: ask.caller).reach == ask.reach {
            return true
        }
        postpone(ask.serial, of: outlet, on: &shard)
        return false
    }

    private static func postpone(_ ticket: UInt32, of outlet: Feeds.Outlet, on shard: inout Shard) {
        var packer = Packer()
        packer.put(ticket)
        FeedSources.send(.postponed, packer, at: outlet.flow, on: &shard)
    }

    @inline(never)
    static func sendToOutlet(_ answer: Publisher.PendingPage, on shard: inout Shard) {
        guard let outlet = shard[.live].feeds?.outlets[answer.target] else { return }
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
        FeedSources.send(.page, packer, at: outlet.flow, on: &shard)
    }
}
