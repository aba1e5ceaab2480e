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

    static func makeFeeds(on shard: inout Shard) -> Feeds {
        if let feeds = shard[.live].feeds { return feeds }
        let feeds = Feeds(
            shard: shard.shardIndex, of: shard.shardCount, hashing: shard.store.keyspace.hasher)
        shard[.live].feeds = feeds
        return feeds
    }

    /// Called when `store.mapView` has replaced `former`.
    static func adoptSources(after former: MapView?, on shard: inout Shard) {
        let mapView = shard.store.mapView
        guard mapView != nil || shard[.live].feeds != nil else { return }
        let feeds = makeFeeds(on: &shard)
        for outlet in feeds.outlets.values {
            FeedOutlets.dropUnserved(outlet.groups, of: outlet, feeds, on: &shard)
        }
        feeds.router.adoptMap(mapView, seq: shard.store.events.recent.countUnrecordedChange())
        carryOut(feeds, under: former?.map ?? mapView?.map, on: &shard)
        if mapView?.served != former?.served { KeyPresence.reviewPresences(on: &shard) }
        guard let old = former?.map, let new = mapView?.map else { return }
        for name in old.exceptions.symmetricDifference(new.exceptions) {
            let table = shard.store.registry.number(
                includingAwaited: name.bytes, updating: &shard.store.tables)
            guard let table else { continue }
            announce(
                SourceChange(feeds.router.groups.subtracting(feeds.router.local), table: table),
                on: &shard)
        }
    }

    @inline(never)
    static func pollFeeds(on shard: inout Shard) {
        guard let feeds = shard[.live].feeds else { return }
        FeedOutlets.removeEndedTopics(feeds, on: &shard)
        feeds.router.tick(at: shard.turn.nowMs) { topic in
            shard.store.events.interest.contains(
                Topic(topic.table, isKey: topic.isKey, hash: topic.id, topic.bytes))
        }
        carryOut(feeds, on: &shard)
    }

    /// `map` says which tables a reset concerns, if the present map does not.
    static func carryOut(_ feeds: Feeds, under map: Placement? = nil, on shard: inout Shard) {
        while let output = feeds.router.nextOutput() {
            var packer = Packer()
            switch output {
            case .setGroups(let groups, let source):
                if feeds.flows[source] == nil { openFeed(to: source, feeds, on: &shard) }
                packer.put(groups.rawValue)
                send(.want, packer, at: feeds.flows[source], on: &shard)
            case .subscribe(let topic, let source):
                packer.put(topic.id)
                packer.put(topic.space.rawValue)
                packer.put(topic.tableName)
                packer.put(topic.isKey)
                packer.put(topic.bytes)
                send(.listen, packer, at: feeds.flows[source], on: &shard)
            case .unsubscribe(let id, let source):
                packer.put(id)
                send(.forget, packer, at: feeds.flows[source], on: &shard)
            case .request(let request, let ticket, let groups, let source):
                packer.put(ticket)
                pack(request, for: groups, into: &packer, on: &shard)
                send(.ask, packer, at: feeds.flows[source], on: &shard)
            case .close(let source):
                if let flow = feeds.flows.removeValue(forKey: source) { shard.closeFlow(flow) }
            case .reset(let groups):
                announce(SourceChange(groups, map: map ?? shard.store.mapView?.map), on: &shard)
            case .retry(let request):
                Publishing.answer(
                    request.ask, request.bytes, after: request.after, from: request.shard,
                    on: &shard)
            }
        }
        shard.store.events.feedsDueMs = feeds.ended.isEmpty ? feeds.router.dueMs : shard.turn.nowMs
        if shard.store.events.feedsDueMs != nil { shard.store.events.hasSubscribers = true }
    }

    static func send(_ tag: Feeds.Tag, _ packer: Packer, at flow: Flow?, on shard: inout Shard) {
        if let flow { shard.sendFlowMessage(packer.bytes, tag: tag.rawValue, on: flow) }
    }

    private static func openFeed(to source: FeedSource, _ feeds: Feeds, on shard: inout Shard) {
        feeds.flows[source] = shard.openFlow(
            to: source.node, shard: source.shard, kind: .feed, first: []
        ) { shard, _, event in
            switch event {
            case .writable: return
            case .ended: feeds.router.feedDidEnd(source, at: shard.turn.nowMs)
            case .message(let bytes, let tag):
                var from = Unpacker(bytes)
                if !receive(Feeds.Tag(rawValue: tag), &from, of: source, feeds, on: &shard) {
                    feeds.router.feedDidEnd(source, at: shard.turn.nowMs)
                } else if tag == Feeds.Tag.event.rawValue {
                    return
                }
            }
            carryOut(feeds, on: &shard)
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

    /// True: this shard answers the request from what it has, for the groups that `ask.place` names.
    @inline(never)
    static func route(
        _ ask: inout Message.Ask, _ topic: Topic, after: [UInt8], from sender: Int, _ feeds: Feeds,
        on shard: inout Shard
    ) -> Bool {
        guard sender < Feeds.firstOutlet else {
            return FeedOutlets.mayAnswer(ask, ofOutlet: sender, feeds, on: &shard)
        }
        guard shard.store.isSpread(ask.table) else {
            ask.place = nil
            return true
        }
        let groups = Self.groups(of: topic, on: &shard).intersection(feeds.router.groups)
        if ask.missing == .replay {
            // No replay begins after a change that is yet to come.
            if !feeds.router.canReplay(topic: ask.hash, in: groups, after: ask.seq) {
                ask.seq = .max
            }
            return true
        }
        if ask.isKey, groups.isSubset(of: feeds.router.local) { return true }
        if ask.routedMs == 0 { ask.routedMs = shard.turn.nowMs }
        let place = ask.place ?? ListPosition(left: groups)
        if !ask.isKey { ask.place = place }
        guard shard.turn.nowMs < ask.routedMs + sourceWaitMs, !feeds.router.isFull else {
            var page = EventPage(Publishing.head(answering: ask, on: shard))
            page.head.isUnavailable = true
            queue(&page, after: ask.isKeyUnderPrefix ? topic.key : [], for: sender, on: &shard)
            return false
        }
        let request = Feeds.Request(
            ask: ask, bytes: topic.key, after: after, shard: sender,
            reach: shard.store.readAccess(to: ask.table, for: ask.caller).reach)
        let wanted = unsafe FeedTopic(
            id: ask.hash, table: ask.table, space: shard.store.space(of: ask.table),
            tableName: Array(shard.store.tableName(ask.table)), isKey: ask.isKey,
            bytes: request.bytes)
        let here = feeds.router.route(
            request, topic: ask.isKeyUnderPrefix ? nil : wanted, position: place,
            at: shard.turn.nowMs)
        if let here {
            ask.place = ListPosition(left: place.left, current: here)
            ask.routedMs = 0
        }
        carryOut(feeds, on: &shard)
        return here != nil
    }

    private static func pack(
        _ request: Feeds.Request, for groups: GroupSet, into packer: inout Packer,
        on shard: inout Shard
    ) {
        let ask = request.ask
        packer.put(ask.hash)
        shard.packTable(ask.table, into: &packer)
        packer.put(ask.isKey)
        packer.put(request.bytes)
        packer.put(request.after)
        packer.put(ask.isKeyUnderPrefix)
        packer.put(ask.missing.rawValue)
        packer.put(request.reach.rawValue)
        packer.put(place: ask.place.map { ListPosition(left: $0.left, current: groups) })
        packer.put(logRequest: ask.log)
        shard.packCaller(ask.caller, into: &packer)
    }

    /// Delivers a page after all changes so far.
    private static func queue(
        _ page: inout EventPage, after last: [UInt8], for index: Int, on shard: inout Shard
    ) {
        page.finish(after: last, countedIn: shard.clientMemory)
        shard.store.events.hasSubscribers = true
        shard[.live].publisher.answers.append(
            Publisher.PendingPage(
                target: index, seq: shard.store.events.recent.lastSeq, position: 0, page: page))
    }

    // MARK: What a feed brings

    /// False: the message can't be used, so the feed has a gap.
    private static func receive(
        _ tag: Feeds.Tag?, _ from: inout Unpacker, of source: FeedSource, _ feeds: Feeds,
        on shard: inout Shard
    ) -> Bool {
        switch tag {
        case .event: return receiveEvent(&from, of: source, feeds, on: &shard)
        case .page: return receivePage(&from, of: source, feeds, on: &shard)
        case .postponed:
            feeds.router.postponeRequest(
                ticket: from.read(UInt32.self), from: source, at: shard.turn.nowMs)
        case .dropped:
            let groups = from.read(UInt128.self)
            let shards = from.read(UInt16.self)
            guard shards > 0 else { return false }
            feeds.router.dropGroups(
                GroupSet(rawValue: groups), of: source, shards: Int(shards), at: shard.turn.nowMs)
        default: return false
        }
        return true
    }

    private static func receiveEvent(
        _ from: inout Unpacker, of source: FeedSource, _ feeds: Feeds, on shard: inout Shard
    ) -> Bool {
        guard let table = shard.unpackTable(from: &from, adding: true),
            let owner = shard.unpackOwner(from: &from),
            let kind = Change.Kind(rawValue: from.read(UInt8.self))
        else { return false }
        let stamp = from.readStamp()
        let skipped = from.read(UInt32.self)
        let key = from.readBytes()
        let text = from.readBytes()
        guard from.isValid, key.count <= Key.bytesMax else { return false }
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
        _ from: inout Unpacker, of source: FeedSource, _ feeds: Feeds, on shard: inout Shard
    ) -> Bool {
        let ticket = from.read(UInt32.self)
        let seq = shard.store.events.recent.countUnrecordedChange()
        guard var request = feeds.router.acceptPage(ticket: ticket, from: source, seq: seq) else {
            return true
        }
        // The replica has filtered the page by rules that may have changed here meanwhile.
        let caller = request.ask.caller
        request.ask.checkExpiry(atMs: shard.turn.wallMs)
        let reach = shard.store.readAccess(to: request.ask.table, for: caller).reach
        let hasSameRights = reach == request.reach && caller == request.ask.caller
        guard hasSameRights, shard.clientMemory.hasCapacity(for: from.remainingBytes) else {
            if hasSameRights { shard.replyMemory.signalMemoryPressure() }
            request.ask.routedMs = 0
            feeds.router.park(request, at: shard.turn.nowMs)
            return true
        }
        var page = EventPage(Publishing.head(answering: request.ask, on: shard))
        page.head.wantsEntries = request.ask.log != nil
        page.head.isLast = from.readFlag()
        page.head.isRefused = from.readFlag()
        page.head.endsStream = from.readFlag()
        if from.readFlag() { page.head.logEnd = from.takeOffset() }
        page.head.place = from.takeListPlace()
        for _ in 0..<from.readCount(bytesMin: 12) {
            let key = from.readBytes()
            let text = from.readBytes()
            let long = from.readBytes()
            let event = long.isEmpty ? nil : shared(long, on: shard)
            page.add(EventPage.Entry(seq: page.head.seq, key: key, text: text, long: event))
        }
        let last = from.readBytes()
        // The subscriber waits for an answer, even if the page is damaged.
        page.head.isUnavailable = !from.isValid
        queue(&page, after: last, for: request.shard, on: &shard)
        return from.isValid
    }

    private static func shared(_ bytes: [UInt8], on shard: borrowing Shard) -> SharedBytes {
        SharedBytes(bytes.count, countedIn: shard.clientMemory) { writer in
            writer.write(bytes.bytes)
        }
    }

    // MARK: Changes of the source

    /// Tells every shard, in order with the events.
    private static func announce(_ change: SourceChange, on shard: inout Shard) {
        guard !shard.store.events.interest.isEmpty else { return }
        for index in 0..<shard.shardCount {
            var page = EventPage(
                EventPage.Head(
                    connection: 0, stream: 0, subscription: .null, serial: 0,
                    from: UInt16(shard.shardIndex),
                    missing: .records))
            page.head.sourceChange = change
            queue(&page, after: [], for: index, on: &shard)
        }
    }

    /// Restarts the streams that have got something from the former source, from the page's
    /// `connection` on. False: it must go on in the next turn, before any later event.
    @inline(never)
    static func restartStreams(
        after page: inout EventPage.Head, _ budget: inout Int, on shard: inout Shard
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
            let isConcerned = shard[.subscribers].subscriptions(of: stream).contains {
                concerns(change, of: target, $0, on: &shard)
            }
            guard isConcerned else { continue }
            SlowSubscribers.restart(stream, keepsMessages: true, on: &shard)
            CatchUps.askNext(stream, on: &shard)
            budget -= 1
        }
        return true
    }

    private static func concerns(
        _ change: SourceChange, of target: Int, _ subscription: SubscriptionID,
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
        return part.place?.hasBegunListing(groups) ?? (part.state == .live || !part.after.isEmpty)
    }
}
