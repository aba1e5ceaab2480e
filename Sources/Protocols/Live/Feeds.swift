import Buffers
import Cluster
import Keyspace
import Safety
import ShardRuntime
import Storage

/// Publishes the changes of groups that other nodes hold, as if they were this shard's. A shard has
/// no feeds while the cluster has no map.
///
/// A key's events come from the shard that would have the key. That shard forwards catch-up
/// requests to a replica, and puts the replica's events and pages among its own, in the order of
/// their arrival. So event ids, replay, conflation and the access check of each event work as for
/// any change. `FeedRouter` has the rules.
final class Feeds {
    /// A subscription's catch-up request, and what its caller could read when it was routed.
    private typealias Forwarded = (request: PageRequest, reach: OwnerSet)

    /// A stream ends when no replica has answered one of its requests for this long.
    private static let sourceWaitMs: UInt64 = 5000

    /// This shard's ends of the feeds of other nodes.
    let outlets: FeedOutlets
    private let router: FeedRouter<Forwarded>
    private var flows: [FeedSource: Flow] = [:]

    init(for store: borrowing Store) {
        router = FeedRouter(shard: store.shard, of: store.shardCount)
        outlets = FeedOutlets(of: router.groups, hashing: store.keyspace.hasher)
    }

    /// Called when `store.mapView` has replaced `former`.
    func adoptMap(after former: MapView?, on shard: inout Shard) {
        let mapView = shard.store.mapView
        outlets.dropUnservedGroups(on: &shard)
        router.adoptMap(mapView, seq: shard.store.events.recent.countUnrecordedChange())
        executeRouterOutputs(under: former?.map ?? mapView?.map, on: &shard)
        if mapView?.served != former?.served {
            PresentKey.refreshClusterView(restartingLingers: true, on: &shard)
        }
        guard let old = former?.map, let new = mapView?.map else { return }
        for name in old.exceptions.symmetricDifference(new.exceptions) {
            guard let table = shard.store.catalog.number(includingAwaited: name.bytes) else {
                continue
            }
            shard.states[.live].publisher.announceNewSource(
                of: router.groups.subtracting(router.local), for: .table(table),
                in: &shard.storage.store)
        }
    }

    @inline(never)
    func poll(on shard: inout Shard) {
        outlets.removeEndedTopics(from: &shard.store)
        router.tick(at: shard.turn.nowMs) { topic in
            shard.store.events.interest.contains(
                Topic(topic.table, isKey: topic.isKey, hash: topic.id, topic.bytes))
        }
        executeRouterOutputs(on: &shard)
    }

    /// `map` says which tables a reset concerns, if the present map does not.
    private func executeRouterOutputs(under map: Placement? = nil, on shard: inout Shard) {
        while let output = router.nextOutput() {
            switch output {
            case .setGroups(let groups, let source):
                if flows[source] == nil { flows[source] = openFeed(to: source, on: &shard) }
                flows[source]?.send(.want, Packer(groups.rawValue), on: &shard)
            case .subscribe(let topic, let source):
                var packer = Packer(topic.id)
                packer.put(topic.space.rawValue)
                packer.put(topic.tableName)
                packer.put(topic.isKey)
                packer.put(topic.bytes)
                flows[source]?.send(.subscribe, packer, on: &shard)
            case .unsubscribe(let id, let source):
                flows[source]?.send(.unsubscribe, Packer(id), on: &shard)
            case .request(let forwarded, let ticket, let groups, let source):
                var packer = Packer(ticket)
                pack(forwarded, for: groups, into: &packer, in: &shard.store)
                shard.packCaller(forwarded.request.head.caller, into: &packer)
                flows[source]?.send(.request, packer, on: &shard)
            case .close(let source):
                if let flow = flows.removeValue(forKey: source) { shard.closeFlow(flow) }
            case .reset(let groups):
                let tables = SourceChange.Tables.spread(under: map ?? shard.store.mapView?.map)
                shard.states[.live].publisher.announceNewSource(
                    of: groups, for: tables, in: &shard.storage.store)
            case .retry(let forwarded): forwarded.request.answer(on: &shard)
            }
        }
        shard.store.events.scheduleFeeds(
            atMs: outlets.hasEndedTopics ? shard.turn.nowMs : router.dueMs)
    }

    private func openFeed(to source: FeedSource, on shard: inout Shard) -> Flow {
        shard.openFlow(to: source.node, shard: source.shard, kind: .feed, first: []) {
            [self] shard, _, event in
            switch event {
            case .writable: return
            case .ended: router.feedDidEnd(source, at: shard.turn.nowMs)
            case .message(let bytes, let tag):
                let isUsable = receive(
                    FeedTag(rawValue: tag), Unpacker(bytes), from: source,
                    for: &shard.states[.live].publisher, in: &shard.storage.store)
                if isUsable, tag == FeedTag.event.rawValue { return }
                if !isUsable { router.feedDidEnd(source, at: shard.turn.nowMs) }
            }
            executeRouterOutputs(on: &shard)
        }
    }

    // MARK: Requests

    /// True: this shard answers the request from what it has, for the groups that the request's
    /// list position names.
    @inline(never)
    func route(_ request: inout PageRequest, on shard: inout Shard) -> Bool {
        guard request.sender < FeedOutlets.firstNumber else {
            return outlets.admit(request, on: &shard)
        }
        let (head, nowMs) = (request.head, shard.turn.nowMs)
        guard shard.store.isSpread(head.table) else {
            request.listHere(nil)
            return true
        }
        let groups = request.topic.groups(in: &shard.store).intersection(router.groups)
        if head.missing == .replay {
            if !router.canReplay(topic: head.hash, in: groups, after: head.seq) {
                request.forbidReplay()
            }
            return true
        }
        if head.isKey, groups.isSubset(of: router.local) { return true }
        let position = request.beginRouting(among: groups, at: nowMs)
        guard nowMs < request.head.routedMs + Self.sourceWaitMs, !router.isFull else {
            var page = EventPage(answering: head, in: shard.store)
            page.finish(.unavailable, of: request, countedIn: shard.clientMemory)
            shard.states[.live].publisher.enqueue(
                page, for: request.sender, in: &shard.storage.store)
            return false
        }
        let reach = shard.store.readAccess(to: head.table, for: head.caller).reach
        let topic = unsafe FeedTopic(
            id: head.hash, table: head.table, space: shard.store.space(of: head.table),
            tableName: Array(shard.store.tableName(head.table)), isKey: head.isKey,
            bytes: request.topic.key)
        let localGroups = router.route(
            (request, reach), topic: head.isKeyUnderPrefix ? nil : topic, position: position,
            at: nowMs)
        if let localGroups {
            request.listHere(ListPosition(left: position.left, current: localGroups))
            request.endRouting()
        }
        executeRouterOutputs(on: &shard)
        return localGroups != nil
    }

    private func pack(
        _ forwarded: Forwarded, for groups: GroupSet, into packer: inout Packer,
        in store: inout Store
    ) {
        let head = forwarded.request.head
        packer.put(head.hash)
        store.packTable(head.table, into: &packer)
        packer.put(head.isKey)
        packer.put(forwarded.request.topic.key)
        packer.put(forwarded.request.after)
        packer.put(head.isKeyUnderPrefix)
        packer.put(head.missing.rawValue)
        packer.put(forwarded.reach.rawValue)
        packer.put(
            listPosition: head.listPosition.map { ListPosition(left: $0.left, current: groups) })
        packer.put(logRequest: head.log)
    }

    // MARK: What a feed brings

    /// False: the message can't be used, so the feed has a gap.
    private func receive(
        _ tag: FeedTag?, _ unpacker: consuming Unpacker, from source: FeedSource,
        for publisher: inout Publisher<EventPage>, in store: inout Store
    ) -> Bool {
        switch tag {
        case .event: return receiveEvent(&unpacker, from: source, in: &store)
        case .page: return receivePage(&unpacker, from: source, for: &publisher, in: &store)
        case .postponed:
            router.postponeRequest(
                ticket: unpacker.read(UInt32.self), from: source, at: store.nowMs)
        case .dropped:
            let groups = GroupSet(rawValue: unpacker.read(UInt128.self))
            let shards = Int(unpacker.read(UInt16.self))
            guard shards > 0 else { return false }
            router.dropGroups(groups, of: source, shards: shards, at: store.nowMs)
        default: return false
        }
        return true
    }

    private func receiveEvent(
        _ unpacker: inout Unpacker, from source: FeedSource, in store: inout Store
    ) -> Bool {
        guard let table = store.unpackTable(from: &unpacker, adding: true),
            let owner = store.unpackOwner(from: &unpacker),
            let kind = Change.Kind(rawValue: unpacker.read(UInt8.self))
        else { return false }
        let stamp = unpacker.readStamp()
        let skipped = unpacker.read(UInt32.self)
        let key = unpacker.readBytes()
        let text = unpacker.readBytes()
        guard unpacker.isValid, key.count <= Key.bytesMax else { return false }
        let group = store.group(of: key.bytes, in: table)
        guard store.isSpread(table),
            router.acceptEvent(in: group, from: source, seq: store.events.recent.lastSeq + 1)
        else { return true }
        store.recordRemoteEvent(
            kind, of: key.bytes, in: table, owner: owner, stamp: stamp, skipped: skipped, text: text
        )
        return true
    }

    private func receivePage(
        _ unpacker: inout Unpacker, from source: FeedSource,
        for publisher: inout Publisher<EventPage>, in store: inout Store
    ) -> Bool {
        let ticket = unpacker.read(UInt32.self)
        let seq = store.events.recent.countUnrecordedChange()
        guard
            case (var request, let reach)? = router.acceptPage(
                ticket: ticket, from: source, seq: seq)
        else {
            return true
        }
        // The replica has filtered the page by rules that may have changed here meanwhile.
        let caller = request.head.caller
        request.dropCallerIfExpired(atMs: store.wallMs)
        let hasSameRights =
            store.readAccess(to: request.head.table, for: caller).reach == reach
            && caller == request.head.caller
        let memory = store.replyMemory.client
        guard hasSameRights, memory.hasCapacity(for: unpacker.remainingBytes) else {
            if hasSameRights { store.replyMemory.signalMemoryPressure() }
            request.endRouting()
            router.park((request, reach), at: store.nowMs)
            return true
        }
        var page = EventPage(answering: request.head, in: store)
        page.unpack(from: &unpacker, countedIn: memory)
        publisher.enqueue(page, for: request.sender, in: &store)
        return unpacker.isValid
    }
}
