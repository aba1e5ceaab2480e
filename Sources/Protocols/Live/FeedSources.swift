import Buffers
import Cluster
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// Publishes the changes of groups that other nodes hold, as if they were this shard's.
///
/// A key's events come from the shard that would have the key. That shard forwards catch-up
/// requests to a replica, and puts the replica's events and pages among its own, in the order of
/// their arrival. So event ids, replay, conflation and the access check of each event work as for
/// any change.
enum FeedSources {
    /// A stream ends when no replica has answered one of its requests for this long.
    private static var sourceWaitMs: UInt64 { 5000 }
    /// How many connections one turn examines after a change of the source.
    private static var connectionsPerTurn: UInt32 { 1024 }

    static func ensureFeeds(on shard: inout Shard) -> Feeds {
        if let feeds = shard[.live].feeds { return feeds }
        let feeds = Feeds(
            shard: shard.shardIndex, of: shard.shardCount, hashing: shard.store.keyspace.hasher)
        shard[.live].feeds = feeds
        return feeds
    }

    /// Called when `store.mapView` has replaced `former`.
    static func updateSources(after former: MapView?, on shard: inout Shard) {
        let mapView = shard.store.mapView
        guard mapView != nil || shard[.live].feeds != nil else { return }
        let feeds = ensureFeeds(on: &shard)
        for outlet in feeds.outlets.values {
            FeedOutlets.dropUnservedGroups(outlet.groups, of: outlet, in: feeds, on: &shard)
        }
        feeds.router.adoptMap(mapView, seq: shard.store.events.recent.countUnrecordedChange())
        executeRouterOutputs(of: feeds, under: former?.map ?? mapView?.map, on: &shard)
        if mapView?.served != former?.served { KeyPresence.recheckAllPresences(on: &shard) }
        guard let old = former?.map, let new = mapView?.map else { return }
        for name in old.exceptions.symmetricDifference(new.exceptions) {
            let table = shard.store.catalog.number(includingAwaited: name.bytes)
            guard let table else { continue }
            announceSourceChange(
                SourceChange(feeds.router.groups.subtracting(feeds.router.local), table: table),
                on: &shard)
        }
    }

    @inline(never)
    static func pollFeeds(on shard: inout Shard) {
        guard let feeds = shard[.live].feeds else { return }
        FeedOutlets.removeEndedTopics(from: feeds, on: &shard)
        feeds.router.tick(at: shard.turn.nowMs) { topic in
            shard.store.events.interest.contains(
                Topic(topic.table, isKey: topic.isKey, hash: topic.id, topic.bytes))
        }
        executeRouterOutputs(of: feeds, on: &shard)
    }

    /// `map` says which tables a reset concerns, if the present map does not.
    static func executeRouterOutputs(
        of feeds: Feeds, under map: Placement? = nil, on shard: inout Shard
    ) {
        while let output = feeds.router.nextOutput() {
            var packer = Packer()
            switch output {
            case .setGroups(let groups, let source):
                if feeds.flows[source] == nil { openFeed(to: source, in: feeds, on: &shard) }
                packer.put(groups.rawValue)
                send(.want, payload: packer, over: feeds.flows[source], on: &shard)
            case .subscribe(let topic, let source):
                packer.put(topic.id)
                packer.put(topic.space.rawValue)
                packer.put(topic.tableName)
                packer.put(topic.isKey)
                packer.put(topic.bytes)
                send(.subscribe, payload: packer, over: feeds.flows[source], on: &shard)
            case .unsubscribe(let id, let source):
                packer.put(id)
                send(.unsubscribe, payload: packer, over: feeds.flows[source], on: &shard)
            case .request(let request, let ticket, let groups, let source):
                packer.put(ticket)
                packRequest(request, for: groups, into: &packer, on: &shard)
                send(.request, payload: packer, over: feeds.flows[source], on: &shard)
            case .close(let source):
                if let flow = feeds.flows.removeValue(forKey: source) { shard.closeFlow(flow) }
            case .reset(let groups):
                announceSourceChange(
                    SourceChange(groups, map: map ?? shard.store.mapView?.map), on: &shard)
            case .retry(let request):
                Publishing.handleCatchUpRequest(
                    request.request, key: request.bytes, after: request.after, from: request.shard,
                    on: &shard)
            }
        }
        shard.store.events.feedsDueMs =
            feeds.endedSubscriptions.isEmpty ? feeds.router.dueMs : shard.turn.nowMs
        if shard.store.events.feedsDueMs != nil { shard.store.events.hasSubscribers = true }
    }

    static func send(
        _ tag: Feeds.Tag, payload packer: Packer, over flow: Flow?, on shard: inout Shard
    ) {
        if let flow { shard.sendFlowMessage(packer.bytes, tag: tag.rawValue, on: flow) }
    }

    private static func openFeed(to source: FeedSource, in feeds: Feeds, on shard: inout Shard) {
        feeds.flows[source] = shard.openFlow(
            to: source.node, shard: source.shard, kind: .feed, first: []
        ) { shard, _, event in
            switch event {
            case .writable: return
            case .ended: feeds.router.feedDidEnd(source, at: shard.turn.nowMs)
            case .message(let bytes, let tag):
                var unpacker = Unpacker(bytes)
                if !receiveMessage(
                    Feeds.Tag(rawValue: tag), from: &unpacker, of: source, feeds: feeds, on: &shard)
                {
                    feeds.router.feedDidEnd(source, at: shard.turn.nowMs)
                } else if tag == Feeds.Tag.event.rawValue {
                    return
                }
            }
            executeRouterOutputs(of: feeds, on: &shard)
        }
    }

    // MARK: Requests

    /// The groups that can have keys of a topic. A prefix with a whole hash tag has only one.
    static func groups(of topic: Topic, on shard: inout Shard) -> GroupSet {
        let tail = topic.key.drop { $0 != UInt8(ascii: "{") }
        let end = tail.firstIndex(of: UInt8(ascii: "}"))
        guard topic.isKey || end ?? 0 > tail.startIndex + 1 else { return .all }
        return GroupSet(group: shard.store.group(of: topic.key.bytes, in: topic.table))
    }

    /// True: this shard answers the request from what it has, for the groups that the request's
    /// list position names.
    @inline(never)
    static func routeRequest(
        _ request: inout Message.CatchUpRequest, topic: Topic, after: [UInt8], from sender: Int,
        feeds: Feeds, on shard: inout Shard
    ) -> Bool {
        guard sender < Feeds.firstOutlet else {
            return FeedOutlets.admitRequest(request, ofOutlet: sender, in: feeds, on: &shard)
        }
        guard shard.store.isSpread(request.table) else {
            request.listPosition = nil
            return true
        }
        let groups = Self.groups(of: topic, on: &shard).intersection(feeds.router.groups)
        if request.missing == .replay {
            // No replay begins after a change that is yet to come.
            if !feeds.router.canReplay(topic: request.hash, in: groups, after: request.seq) {
                request.seq = .max
            }
            return true
        }
        if request.isKey, groups.isSubset(of: feeds.router.local) { return true }
        if request.routedMs == 0 { request.routedMs = shard.turn.nowMs }
        let listPosition = request.listPosition ?? ListPosition(left: groups)
        if !request.isKey { request.listPosition = listPosition }
        guard shard.turn.nowMs < request.routedMs + sourceWaitMs, !feeds.router.isFull else {
            var page = EventPage(Publishing.pageHead(for: request, on: shard))
            page.head.isUnavailable = true
            enqueuePage(
                &page, after: request.isKeyUnderPrefix ? topic.key : [], for: sender, on: &shard)
            return false
        }
        let forwarded = Feeds.ForwardedRequest(
            request: request, bytes: topic.key, after: after, shard: sender,
            reach: shard.store.readAccess(to: request.table, for: request.caller).reach)
        let feedTopic = unsafe FeedTopic(
            id: request.hash, table: request.table, space: shard.store.space(of: request.table),
            tableName: Array(shard.store.tableName(request.table)), isKey: request.isKey,
            bytes: forwarded.bytes)
        let localGroups = feeds.router.route(
            forwarded, topic: request.isKeyUnderPrefix ? nil : feedTopic, position: listPosition,
            at: shard.turn.nowMs)
        if let localGroups {
            request.listPosition = ListPosition(left: listPosition.left, current: localGroups)
            request.routedMs = 0
        }
        executeRouterOutputs(of: feeds, on: &shard)
        return localGroups != nil
    }

    private static func packRequest(
        _ forwarded: Feeds.ForwardedRequest, for groups: GroupSet, into packer: inout Packer,
        on shard: inout Shard
    ) {
        let request = forwarded.request
        packer.put(request.hash)
        shard.store.packTable(request.table, into: &packer)
        packer.put(request.isKey)
        packer.put(forwarded.bytes)
        packer.put(forwarded.after)
        packer.put(request.isKeyUnderPrefix)
        packer.put(request.missing.rawValue)
        packer.put(forwarded.reach.rawValue)
        packer.put(
            listPosition: request.listPosition.map { ListPosition(left: $0.left, current: groups) })
        packer.put(logRequest: request.log)
        shard.packCaller(request.caller, into: &packer)
    }

    /// Delivers a page after all changes so far.
    private static func enqueuePage(
        _ page: inout EventPage, after last: [UInt8], for index: Int, on shard: inout Shard
    ) {
        page.finish(after: last, countedIn: shard.clientMemory)
        shard.store.events.hasSubscribers = true
        shard[.live].publisher.pendingPages.append(
            Publisher.PendingPage(
                target: index, seq: shard.store.events.recent.lastSeq, position: 0, page: page))
    }

    // MARK: What a feed brings

    /// False: the message can't be used, so the feed has a gap.
    private static func receiveMessage(
        _ tag: Feeds.Tag?, from unpacker: inout Unpacker, of source: FeedSource, feeds: Feeds,
        on shard: inout Shard
    ) -> Bool {
        switch tag {
        case .event: return receiveEvent(from: &unpacker, of: source, feeds: feeds, on: &shard)
        case .page: return receivePage(from: &unpacker, of: source, feeds: feeds, on: &shard)
        case .postponed:
            feeds.router.postponeRequest(
                ticket: unpacker.read(UInt32.self), from: source, at: shard.turn.nowMs)
        case .dropped:
            let groups = unpacker.read(UInt128.self)
            let shards = unpacker.read(UInt16.self)
            guard shards > 0 else { return false }
            feeds.router.dropGroups(
                GroupSet(rawValue: groups), of: source, shards: Int(shards), at: shard.turn.nowMs)
        default: return false
        }
        return true
    }

    private static func receiveEvent(
        from unpacker: inout Unpacker, of source: FeedSource, feeds: Feeds, on shard: inout Shard
    ) -> Bool {
        guard let table = shard.store.unpackTable(from: &unpacker, adding: true),
            let owner = shard.store.unpackOwner(from: &unpacker),
            let kind = Change.Kind(rawValue: unpacker.read(UInt8.self))
        else { return false }
        let stamp = unpacker.readStamp()
        let skipped = unpacker.read(UInt32.self)
        let key = unpacker.readBytes()
        let text = unpacker.readBytes()
        guard unpacker.isValid, key.count <= Key.bytesMax else { return false }
        let group = shard.store.group(of: key.bytes, in: table)
        guard shard.store.isSpread(table),
            feeds.router.acceptEvent(
                in: group, from: source, seq: shard.store.events.recent.lastSeq + 1)
        else { return true }
        shard.store.recordRemoteEvent(
            kind, of: key.bytes, in: table, owner: owner, stamp: stamp, skipped: skipped, text: text
        )
        return true
    }

    private static func receivePage(
        from unpacker: inout Unpacker, of source: FeedSource, feeds: Feeds, on shard: inout Shard
    ) -> Bool {
        let ticket = unpacker.read(UInt32.self)
        let seq = shard.store.events.recent.countUnrecordedChange()
        guard var forwarded = feeds.router.acceptPage(ticket: ticket, from: source, seq: seq) else {
            return true
        }
        // The replica has filtered the page by rules that may have changed here meanwhile.
        let caller = forwarded.request.caller
        forwarded.request.dropCallerIfExpired(atMs: shard.turn.wallMs)
        let reach = shard.store.readAccess(to: forwarded.request.table, for: caller).reach
        let hasSameRights = reach == forwarded.reach && caller == forwarded.request.caller
        guard hasSameRights, shard.clientMemory.hasCapacity(for: unpacker.remainingBytes) else {
            if hasSameRights { shard.replyMemory.signalMemoryPressure() }
            forwarded.request.routedMs = 0
            feeds.router.park(forwarded, at: shard.turn.nowMs)
            return true
        }
        var page = EventPage(Publishing.pageHead(for: forwarded.request, on: shard))
        page.head.wantsEntries = forwarded.request.log != nil
        page.head.isLast = unpacker.readFlag()
        page.head.isRefused = unpacker.readFlag()
        page.head.endsStream = unpacker.readFlag()
        if unpacker.readFlag() { page.head.logEnd = unpacker.readOffset() }
        page.head.listPosition = unpacker.readListPosition()
        for _ in 0..<unpacker.readCount(bytesMin: 12) {
            let key = unpacker.readBytes()
            let text = unpacker.readBytes()
            let long = unpacker.readBytes()
            let event = long.isEmpty ? nil : sharedCopy(of: long, on: shard)
            page.add(EventPage.Entry(seq: page.head.seq, key: key, text: text, long: event))
        }
        let last = unpacker.readBytes()
        // The subscriber waits for a reply, even if the page is damaged.
        page.head.isUnavailable = !unpacker.isValid
        enqueuePage(&page, after: last, for: forwarded.shard, on: &shard)
        return unpacker.isValid
    }

    private static func sharedCopy(of bytes: [UInt8], on shard: borrowing Shard) -> SharedBytes {
        SharedBytes(bytes.count, countedIn: shard.clientMemory) { writer in
            writer.write(bytes.bytes)
        }
    }

    // MARK: Changes of the source

    /// Tells every shard, in order with the events.
    private static func announceSourceChange(_ change: SourceChange, on shard: inout Shard) {
        guard !shard.store.events.interest.isEmpty else { return }
        for index in 0..<shard.shardCount {
            var page = EventPage(
                EventPage.Head(
                    connection: 0, stream: 0, subscription: .null, serial: 0,
                    from: UInt16(shard.shardIndex),
                    missing: .records))
            page.head.sourceChange = change
            enqueuePage(&page, after: [], for: index, on: &shard)
        }
    }

    /// Restarts the streams that have got something from the former source, from the page's
    /// `connection` on. False: it must go on in the next turn, before any later event.
    @inline(never)
    static func restartStreams(
        after page: inout EventPage.Head, budget: inout Int, on shard: inout Shard
    ) -> Bool {
        guard let change = page.sourceChange else { return true }
        let target = Int(page.from)
        let first = page.connection
        for index in shard.transport.connectionNumbers.dropFirst(Int(first)) {
            page.connection = index
            guard budget > 0, index - first < connectionsPerTurn else { return false }
            guard case .events(let stream) = shard.transport.connection(index).stream,
                shard.transport.connection(index).state == .open
            else { continue }
            let needsRestart = shard[.subscribers].subscriptions(of: stream).contains {
                isAffected(by: change, from: target, subscription: $0, on: &shard)
            }
            guard needsRestart else { continue }
            SlowSubscribers.restartStream(stream, keepsMessages: true, on: &shard)
            CatchUps.sendRequests(for: stream, on: &shard)
            budget -= 1
        }
        return true
    }

    private static func isAffected(
        by change: SourceChange, from target: Int, subscription: SubscriptionID,
        on shard: inout Shard
    ) -> Bool {
        let topic = shard[.subscribers].topics.topic(of: subscription)
        let groups = Self.groups(of: topic, on: &shard).intersection(change.groups)
        guard !groups.isEmpty else { return false }
        guard let map = change.map else { return topic.table == change.table }
        let space = shard.store.space(of: topic.table)
        guard unsafe map.isSpread(space, table: shard.store.tableName(topic.table)) else {
            return false
        }
        let state = shard[.subscribers].topics[subscription].state
        guard !state.isLive, state.missing == .records else { return true }
        // A request that is under way goes to the new source.
        guard let part = shard[.subscribers].catchUps[subscription]?.parts[target] else {
            return false
        }
        return part.listPosition?.hasBegunListing(groups)
            ?? (part.state == .live || !part.after.isEmpty)
    }
}
