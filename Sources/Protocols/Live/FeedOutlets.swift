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
    private static var requestWaitMsMax: UInt64 { 30_000 }
    private static var endedPerTurn: Int { 1024 }

    static func acceptFeed(_ flow: Flow, on shard: inout Shard) {
        let feeds = FeedSources.ensureFeeds(on: &shard)
        let outletID = feeds.nextOutlet
        let outlet = Feeds.Outlet(flow)
        feeds.nextOutlet += 1
        feeds.outlets[outletID] = outlet
        flow.handler = { shard, _, event in
            switch event {
            case .writable: break
            case .ended: closeOutlet(outletID, in: feeds, on: &shard)
            case .message(let bytes, let tag):
                var unpacker = Unpacker(bytes)
                switch Feeds.Tag(rawValue: tag) {
                case .want:
                    dropUnservedGroups(
                        GroupSet(rawValue: unpacker.read(UInt128.self)), of: outlet, in: feeds,
                        on: &shard)
                case .subscribe:
                    addTopic(from: &unpacker, to: outlet, outletID: outletID, in: feeds, on: &shard)
                case .unsubscribe:
                    let subscription = outlet.subscriptions.removeValue(
                        forKey: unpacker.read(UInt64.self))
                    if let subscription { removeTopic(subscription, from: feeds, on: &shard) }
                case .request:
                    handleCatchUpRequest(
                        from: &unpacker, of: outlet, outletID: outletID, on: &shard)
                default: closeOutlet(outletID, in: feeds, on: &shard)
                }
            }
        }
    }

    private static func closeOutlet(_ outletID: Int, in feeds: Feeds, on shard: inout Shard) {
        guard let outlet = feeds.outlets.removeValue(forKey: outletID) else { return }
        if outlet.flow.isOpen { shard.closeFlow(outlet.flow) }
        feeds.endedSubscriptions += outlet.subscriptions.values
        if !feeds.endedSubscriptions.isEmpty { shard.store.events.feedsDueMs = shard.turn.nowMs }
    }

    /// Lets an outlet carry those of `groups` that this shard serves. The other node learns of the
    /// rest before any later page, and so ignores pages about them.
    static func dropUnservedGroups(
        _ groups: GroupSet, of outlet: Feeds.Outlet, in feeds: Feeds, on shard: inout Shard
    ) {
        outlet.groups = groups.intersection(feeds.router.groups)
            .intersection(shard.store.mapView?.served ?? [])
        guard outlet.groups != groups else { return }
        var packer = Packer()
        packer.put(groups.subtracting(outlet.groups).rawValue)
        packer.put(UInt16(shard.shardCount))
        FeedSources.send(.dropped, payload: packer, over: outlet.flow, on: &shard)
    }

    // MARK: Topics

    /// A subscription makes no table, so the table may be an awaited one.
    private static func readAwaitedTable(
        from unpacker: inout Unpacker, of peer: Origin, on shard: inout Shard
    ) -> TableNumber? {
        let space = Space(rawValue: unpacker.read(UInt64.self))
        let name = unpacker.readBytes()
        guard space == .shared else {
            return shard.store.findOrAddTable(in: space, named: name.bytes)
        }
        return shard.store.catalog.findOrAwaitTable(named: name.bytes, for: .address(UInt64(peer)))
    }

    private static func addTopic(
        from unpacker: inout Unpacker, to outlet: Feeds.Outlet, outletID: Int, in feeds: Feeds,
        on shard: inout Shard
    ) {
        let id = unpacker.read(UInt64.self)
        let table = readAwaitedTable(from: &unpacker, of: outlet.flow.peer, on: &shard)
        let isKey = unpacker.readFlag()
        let bytes = unpacker.readBytes()
        if let old = outlet.subscriptions.removeValue(forKey: id) {
            removeTopic(old, from: feeds, on: &shard)
        }
        guard let table, unpacker.isValid, bytes.count <= Key.bytesMax else { return }
        let topic = Topic(table, isKey: isKey, bytes, hasher: shard.store.keyspace.hasher)
        guard let subscription = feeds.topics.subscribe(to: topic, streamNumber: UInt32(outletID))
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
        _ subscription: SubscriptionID, from feeds: Feeds, on shard: inout Shard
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

    static func removeEndedTopics(from feeds: Feeds, on shard: inout Shard) {
        for _ in 0..<min(endedPerTurn, feeds.endedSubscriptions.count) {
            removeTopic(feeds.endedSubscriptions.removeLast(), from: feeds, on: &shard)
        }
    }

    // MARK: Events

    /// Messages that are not stored reach every node by themselves.
    @unsafe @inline(never)
    static func sendChangeToOtherNodes(_ change: RecentChanges.EntryView, on shard: inout Shard) {
        guard let feeds = shard[.live].feeds, !change.entry.isMessage else { return }
        let entry = change.entry
        let group = unsafe shard.store.group(of: change.key.bytes, in: entry.table)
        var whole: Packer?
        for topic in unsafe feeds.topics.matchingTopics(
            in: entry.table, hash: entry.hash, key: change.key.bytes)
        {
            var next = feeds.topics.firstSubscription(ofTopic: topic)
            while next != .null {
                let outletID = Int(feeds.topics[next].streamNumber)
                next = feeds.topics[next].next
                guard let outlet = feeds.outlets[outletID], outlet.groups.has(group),
                    outlet.seq != entry.seq
                else { continue }
                outlet.seq = entry.seq
                if outlet.flow.hasCapacity { outlet.backlogBytes = 0 }
                let hasText =
                    entry.textCount <= ReplyMemory.inlineBytesMax
                    || outlet.backlogBytes <= longBacklogBytesMax
                let event =
                    unsafe (hasText ? whole : nil)
                    ?? packedEvent(for: change, withText: hasText, on: &shard)
                if hasText { whole = event }
                let isBehind = outlet.backlogBytes > backlogBytesMax
                outlet.backlogBytes += min(event.bytes.count, longBacklogBytesMax + 1)
                FeedSources.send(.event, payload: event, over: outlet.flow, on: &shard)
                if isBehind { closeOutlet(outletID, in: feeds, on: &shard) }
            }
        }
    }

    @unsafe private static func packedEvent(
        for change: RecentChanges.EntryView, withText: Bool, on shard: inout Shard
    ) -> Packer {
        var packer = Packer()
        shard.store.packTable(change.entry.table, into: &packer)
        shard.store.packOwner(change.entry.owner, into: &packer)
        packer.put(change.entry.kind.rawValue)
        packer.put(change.entry.stamp)
        packer.put(change.entry.skipped)
        unsafe packer.put(raw: change.key)
        packer.put(withText ? unsafe Array(change.text) : [])
        return packer
    }

    // MARK: Pages

    private static func handleCatchUpRequest(
        from unpacker: inout Unpacker, of outlet: Feeds.Outlet, outletID: Int, on shard: inout Shard
    ) {
        let ticket = unpacker.read(UInt32.self)
        let id = unpacker.read(UInt64.self)
        let table = readAwaitedTable(from: &unpacker, of: outlet.flow.peer, on: &shard)
        let isKey = unpacker.readFlag()
        let bytes = unpacker.readBytes()
        let after = unpacker.readBytes()
        let isKeyUnderPrefix = unpacker.readFlag()
        let missing = SubscriptionState.Missing(rawValue: unpacker.read(UInt8.self))
        let reach = OwnerSet(rawValue: unpacker.read(UInt8.self))
        let listPosition = unpacker.readListPosition()
        let logRequest = unpacker.readLogRequest()
        guard let table, let missing,
            let caller = shard.unpackCaller(from: &unpacker, for: outlet.flow),
            unpacker.isValid,
            max(bytes.count, after.count) <= Key.bytesMax,
            isKeyUnderPrefix || outlet.subscriptions[id] != nil
        else { return postponeRequest(ticket, of: outlet, on: &shard) }
        shard.releaseGrants(of: outlet.flow)
        let topic = Topic(table, isKey: isKey, bytes, hasher: shard.store.keyspace.hasher)
        let request = Message.CatchUpRequest(
            connection: 0, stream: 0, subscription: .null, serial: ticket, missing: missing,
            caller: caller, isKey: isKey, isKeyUnderPrefix: isKeyUnderPrefix, table: table,
            byteCount: UInt32(bytes.count), afterCount: UInt32(after.count), hash: topic.hash,
            seq: 0, tenant: Tenant(caller), log: logRequest, listPosition: listPosition,
            reach: reach, routedMs: shard.turn.nowMs)
        Publishing.handleCatchUpRequest(
            request, key: bytes, after: after, from: outletID, on: &shard)
    }

    /// A new rule reaches the nodes one after another. A page is made only under rules that both
    /// nodes have.
    static func admitRequest(
        _ request: Message.CatchUpRequest, ofOutlet outletID: Int, in feeds: Feeds,
        on shard: inout Shard
    ) -> Bool {
        guard let outlet = feeds.outlets[outletID] else { return false }
        let isInTime = shard.turn.nowMs < request.routedMs + requestWaitMsMax
        if isInTime,
            shard.store.readAccess(to: request.table, for: request.caller).reach == request.reach
        {
            return true
        }
        postponeRequest(request.serial, of: outlet, on: &shard)
        return false
    }

    private static func postponeRequest(
        _ ticket: UInt32, of outlet: Feeds.Outlet, on shard: inout Shard
    ) {
        var packer = Packer()
        packer.put(ticket)
        FeedSources.send(.postponed, payload: packer, over: outlet.flow, on: &shard)
    }

    @inline(never)
    static func sendPageToOtherNode(_ pending: Publisher.PendingPage, on shard: inout Shard) {
        guard let outlet = shard[.live].feeds?.outlets[pending.target] else { return }
        let head = pending.page.head
        var packer = Packer()
        packer.put(head.serial)
        for flag in [head.isLast, head.isRefused, head.endsStream, head.logEnd != nil] {
            packer.put(flag)
        }
        if let end = head.logEnd { packer.put(offset: end) }
        packer.put(listPosition: head.listPosition)
        packer.put(UInt32(pending.page.entries.count))
        for entry in pending.page.entries {
            packer.put(entry.key)
            packer.put(entry.text)
            packer.put(entry.long.map { [UInt8]($0.span) } ?? [])
        }
        packer.put(pending.page.lastKey)
        FeedSources.send(.page, payload: packer, over: outlet.flow, on: &shard)
    }
}
