import Buffers
import Cluster
import Keyspace
import Safety
import Storage
import Wire

/// Publishes the changes of groups that other nodes hold, as if they were this shard's.
///
/// A key's events come from the shard that would have the key. That shard forwards catch-up
/// requests to a replica, and puts the replica's events and pages among its own, in the order of
/// their arrival. So event ids, replay, conflation and the access check of each event work as for
/// any change.
extension Shard {
    /// A stream ends when no replica has answered one of its requests for this long.
    private static var sourceWaitMs: UInt64 { 5000 }
    /// How many connections one turn examines after a change of the source.
    private static var connectionsPerTurn: UInt32 { 1024 }

    mutating func makeFeeds() -> Feeds {
        if let feeds = live.feeds { return feeds }
        let feeds = Feeds(shard: number, of: store.shardCount, hashing: store.keyspace.hashing)
        live.feeds = feeds
        return feeds
    }

    /// Called when `store.mapView` has replaced `former`.
    mutating func adoptSources(after former: MapView?) {
        let mapView = store.mapView
        guard mapView != nil || live.feeds != nil else { return }
        let feeds = makeFeeds()
        for outlet in feeds.outlets.values { dropUnserved(outlet.groups, of: outlet, feeds) }
        feeds.router.adopt(mapView, seq: store.events.recent.passOver())
        carryOut(feeds, under: former?.map ?? mapView?.map)
        if mapView?.served != former?.served { reviewPresences() }
        guard let old = former?.map, let new = mapView?.map else { return }
        for name in old.exceptions.symmetricDifference(new.exceptions) {
            let table = store.registry.number(listenedTo: name.bytes, updating: &store.tables)
            guard let table else { continue }
            announce(
                SourceChange(feeds.router.groups.subtracting(feeds.router.local), table: table))
        }
    }

    @inline(never)
    mutating func pollFeeds() {
        guard let feeds = live.feeds else { return }
        removeEndedTopics(feeds)
        feeds.router.tick(at: turn.nowMs) { topic in
            store.events.interest.knows(
                Topic(topic.table, isKey: topic.isKey, hash: topic.id, topic.bytes))
        }
        carryOut(feeds)
    }

    /// `map` says which tables a reset concerns, if the present map does not.
    mutating func carryOut(_ feeds: Feeds, under map: Placement? = nil) {
        while let output = feeds.router.nextOutput() {
            var packer = Packer()
            switch output {
            case .want(let groups, let source):
                if feeds.flows[source] == nil { openFeed(to: source, feeds) }
                packer.put(groups.rawValue)
                send(.want, packer, on: feeds.flows[source])
            case .listen(let topic, let source):
                packer.put(topic.id)
                packer.put(topic.space.rawValue)
                packer.put(topic.tableName)
                packer.put(topic.isKey)
                packer.put(topic.bytes)
                send(.listen, packer, on: feeds.flows[source])
            case .forget(let id, let source):
                packer.put(id)
                send(.forget, packer, on: feeds.flows[source])
            case .ask(let request, let ticket, let groups, let source):
                packer.put(ticket)
                pack(request, for: groups, into: &packer)
                send(.ask, packer, on: feeds.flows[source])
            case .close(let source):
                if let flow = feeds.flows.removeValue(forKey: source) { close(flow) }
            case .reset(let groups): announce(SourceChange(groups, map: map ?? store.mapView?.map))
            case .again(let request):
                answer(request.ask, request.bytes, after: request.after, from: request.shard)
            }
        }
        store.events.feedsDueMs = feeds.ended.isEmpty ? feeds.router.dueMs : turn.nowMs
        if store.events.feedsDueMs != nil { store.events.hasSubscribers = true }
    }

    mutating func send(_ tag: Feeds.Tag, _ packer: Packer, on flow: Flow?) {
        if let flow { send(packer.bytes, tag: tag.rawValue, on: flow) }
    }

    private mutating func openFeed(to source: FeedSource, _ feeds: Feeds) {
        feeds.flows[source] = openFlow(to: source.node, shard: source.shard, kind: .feed, first: [])
        { shard, _, event in
            switch event {
            case .room: return
            case .ended: feeds.router.lose(source, at: shard.turn.nowMs)
            case .message(let bytes, let tag):
                var from = Unpacker(bytes)
                if !shard.receive(Feeds.Tag(rawValue: tag), &from, of: source, feeds) {
                    feeds.router.lose(source, at: shard.turn.nowMs)
                } else if tag == Feeds.Tag.event.rawValue {
                    return
                }
            }
            shard.carryOut(feeds)
        }
    }

    // MARK: Requests

    /// The groups that can have keys of a topic. A prefix with a whole hash tag has only one.
    mutating func groups(of topic: Topic) -> GroupSet {
        let tail = topic.key.drop { $0 != UInt8(ascii: "{") }
        let end = tail.firstIndex(of: UInt8(ascii: "}"))
        guard topic.isKey || end ?? 0 > tail.startIndex + 1 else { return .all }
        return GroupSet(group: store.group(of: topic.key.bytes, in: topic.table))
    }

    /// True: this shard answers the request from what it has, for the groups that `ask.place` names.
    @inline(never)
    mutating func route(
        _ ask: inout Message.Ask, _ topic: Topic, after: [UInt8], from shard: Int, _ feeds: Feeds
    ) -> Bool {
        guard shard < Feeds.firstOutlet else { return mayAnswer(ask, ofOutlet: shard, feeds) }
        guard store.isSpread(ask.table) else {
            ask.place = nil
            return true
        }
        let groups = groups(of: topic).intersection(feeds.router.groups)
        if ask.missing == .replay {
            // No replay begins after a change that is yet to come.
            if !feeds.router.canReplay(topic: ask.hash, in: groups, after: ask.seq) {
                ask.seq = .max
            }
            return true
        }
        if ask.isKey, groups.isSubset(of: feeds.router.local) { return true }
        if ask.routedMs == 0 { ask.routedMs = turn.nowMs }
        let place = ask.place ?? ListPlace(left: groups)
        if !ask.isKey { ask.place = place }
        guard turn.nowMs < ask.routedMs + Self.sourceWaitMs, !feeds.router.isFull else {
            var page = EventPage(head(answering: ask))
            page.head.isUnavailable = true
            queue(&page, after: ask.isKeyUnderPrefix ? topic.key : [], for: shard)
            return false
        }
        let request = Feeds.Request(
            ask: ask, bytes: topic.key, after: after, shard: shard,
            reach: store.reading(ask.table, ask.caller).reach)
        let wanted = unsafe FeedTopic(
            id: ask.hash, table: ask.table, space: store.space(of: ask.table),
            tableName: Array(store.tableName(ask.table)), isKey: ask.isKey, bytes: request.bytes)
        let here = feeds.router.route(
            request, ask.isKeyUnderPrefix ? nil : wanted, place, at: turn.nowMs)
        if let here {
            ask.place = ListPlace(left: place.left, current: here)
            ask.routedMs = 0
        }
        carryOut(feeds)
        return here != nil
    }

    private mutating func pack(
        _ request: Feeds.Request, for groups: GroupSet, into packer: inout Packer
    ) {
        let ask = request.ask
        packer.put(ask.hash)
        pack(table: ask.table, into: &packer)
        packer.put(ask.isKey)
        packer.put(request.bytes)
        packer.put(request.after)
        packer.put(ask.isKeyUnderPrefix)
        packer.put(ask.missing.rawValue)
        packer.put(request.reach.rawValue)
        packer.put(place: ask.place.map { ListPlace(left: $0.left, current: groups) })
        packer.put(logRequest: ask.log)
        pack(ask.caller, into: &packer)
    }

    /// Delivers a page after all changes so far.
    private mutating func queue(_ page: inout EventPage, after last: [UInt8], for shard: Int) {
        page.finish(after: last, countedIn: clientMemory)
        store.events.hasSubscribers = true
        live.publisher.answers.append(
            Publisher.PendingPage(
                target: shard, seq: store.events.recent.lastSeq, position: 0, page: page))
    }

    // MARK: What a feed brings

    /// False: the message can't be used, so the feed has a gap.
    private mutating func receive(
        _ tag: Feeds.Tag?, _ from: inout Unpacker, of source: FeedSource, _ feeds: Feeds
    ) -> Bool {
        switch tag {
        case .event: return receiveEvent(&from, of: source, feeds)
        case .page: return receivePage(&from, of: source, feeds)
        case .postponed: feeds.router.postpone(from.take(UInt32.self), from: source, at: turn.nowMs)
        case .dropped:
            let groups = from.take(UInt128.self)
            let shards = from.take(UInt16.self)
            guard shards > 0 else { return false }
            feeds.router.drop(
                GroupSet(rawValue: groups), of: source, shards: Int(shards), at: turn.nowMs)
        default: return false
        }
        return true
    }

    private mutating func receiveEvent(
        _ from: inout Unpacker, of source: FeedSource, _ feeds: Feeds
    ) -> Bool {
        guard let table = takeTable(&from, adding: true), let owner = takeOwner(&from),
            let kind = Change.Kind(rawValue: from.take(UInt8.self))
        else { return false }
        let stamp = from.takeStamp()
        let skipped = from.take(UInt32.self)
        let key = from.takeBytes()
        let text = from.takeBytes()
        guard from.isWhole, key.count <= Key.bytesMax else { return false }
        let group = store.group(of: key.bytes, in: table)
        guard store.isSpread(table),
            feeds.router.takeEvent(in: group, from: source, seq: store.events.recent.lastSeq + 1)
        else { return true }
        store.recordForeign(
            kind, of: key.bytes, in: table, owner: owner, stamp: stamp, skipped: skipped, text: text
        )
        return true
    }

    private mutating func receivePage(
        _ from: inout Unpacker, of source: FeedSource, _ feeds: Feeds
    ) -> Bool {
        let ticket = from.take(UInt32.self)
        let seq = store.events.recent.passOver()
        guard var request = feeds.router.takePage(ticket, from: source, seq: seq) else {
            return true
        }
        // The replica has filtered the page by rules that may have changed here meanwhile.
        let caller = request.ask.caller
        request.ask.checkExpiry(atMs: turn.wallMs)
        let reach = store.reading(request.ask.table, caller).reach
        let hasSameRights = reach == request.reach && caller == request.ask.caller
        guard hasSameRights, clientMemory.hasRoom(from.left) else {
            if hasSameRights { replyMemory.callForRoom() }
            request.ask.routedMs = 0
            feeds.router.park(request, at: turn.nowMs)
            return true
        }
        var page = EventPage(head(answering: request.ask))
        page.head.wantsEntries = request.ask.log != nil
        page.head.isLast = from.takeFlag()
        page.head.isRefused = from.takeFlag()
        page.head.endsStream = from.takeFlag()
        if from.takeFlag() { page.head.logEnd = from.takeOffset() }
        page.head.place = from.takeListPlace()
        for _ in 0..<from.takeCount(bytesMin: 12) {
            let key = from.takeBytes()
            let text = from.takeBytes()
            let long = from.takeBytes()
            let event = long.isEmpty ? nil : shared(long)
            page.add(EventPage.Entry(seq: page.head.seq, key: key, text: text, long: event))
        }
        let last = from.takeBytes()
        // The subscriber waits for an answer, even if the page is damaged.
        page.head.isUnavailable = !from.isWhole
        queue(&page, after: last, for: request.shard)
        return from.isWhole
    }

    private func shared(_ bytes: [UInt8]) -> SharedBytes {
        SharedBytes(bytes.count, countedIn: clientMemory) { writer in
            writer.write(bytes.bytes)
        }
    }

    // MARK: Changes of the source

    /// Tells every shard, in order with the events.
    private mutating func announce(_ change: SourceChange) {
        guard !store.events.interest.isEmpty else { return }
        for shard in 0..<store.shardCount {
            var page = EventPage(
                EventPage.Head(
                    connection: 0, stream: 0, subscription: .null, serial: 0, from: UInt16(number),
                    missing: .records))
            page.head.sourceChange = change
            queue(&page, after: [], for: shard)
        }
    }

    /// Restarts the streams that have got something from the former source, from the page's
    /// `connection` on. False: it must go on in the next turn, before any later event.
    @inline(never)
    mutating func restartStreams(after page: inout EventPage.Head, _ budget: inout Int) -> Bool {
        guard let change = page.sourceChange else { return true }
        let shard = Int(page.from)
        let first = page.connection
        for index in transport.connectionNumbers.dropFirst(Int(first)) {
            page.connection = index
            guard budget > 0, index - first < Self.connectionsPerTurn else { return false }
            guard case .events(let stream) = transport.connection(index).stream,
                transport.connection(index).state == .open
            else { continue }
            let isConcerned = subscribers.subscriptions(of: stream).contains {
                concerns(change, of: shard, $0)
            }
            guard isConcerned else { continue }
            restart(stream, keepsMessages: true)
            askNext(stream)
            budget -= 1
        }
        return true
    }

    private mutating func concerns(
        _ change: SourceChange, of shard: Int, _ subscription: SubscriptionID
    ) -> Bool {
        let topic = subscribers.topics.topic(of: subscription)
        let groups = groups(of: topic).intersection(change.groups)
        guard !groups.isEmpty else { return false }
        guard let map = change.map else { return topic.table == change.table }
        let space = store.space(of: topic.table)
        guard unsafe map.isSpread(space, table: store.tableName(topic.table)) else { return false }
        let state = subscribers.topics[subscription].state
        guard !state.isLive, state.missing == .records else { return true }
        // A request that is under way goes to the new source.
        guard let part = subscribers.catchUps[subscription]?.parts[shard] else { return false }
        return part.place?.hasBegun(groups) ?? (part.state == .live || !part.after.isEmpty)
    }
}
