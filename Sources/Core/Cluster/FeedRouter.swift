public import Keyspace

/// A key or a prefix whose changes this node gets from another node, for its own subscribers.
public struct FeedTopic: Equatable, Sendable {
    /// The topic's hash. Like `table`, it is the value that the subscribing node uses.
    public var id: UInt64
    public var table: TableNumber
    public var space: Space
    public var tableName: [UInt8]
    public var isKey: Bool
    public var bytes: [UInt8]

    public init(
        id: UInt64, table: TableNumber, space: Space, tableName: [UInt8], isKey: Bool,
        bytes: [UInt8]
    ) {
        self.id = id
        self.table = table
        self.space = space
        self.tableName = tableName
        self.isKey = isKey
        self.bytes = bytes
    }
}

/// A shard of another node.
public struct FeedSource: Hashable, Sendable {
    public var node: Origin
    public var shard: Int
}

/// Decides where one shard gets the changes for its subscribers in spread tables. For a group that
/// this node serves, they come from its own records. For any other group they come through a
/// *feed*, which is a flow from a shard of a replica. After each call, the shard takes the outputs
/// with `nextOutput` and executes them.
///
/// A feed carries both live events and the pages with which a subscriber catches up, in the
/// replica's order. So a subscriber sees the present state and then every change, as it does on a
/// single node. A group keeps its source for as long as that source serves it. Two replicas are
/// never exactly in step, so subscribers get a `reset` when the source changes.
public final class FeedRouter<Request> {
    public enum Output {
        /// From now on the feed shall carry these groups. Opens the feed if there is none.
        case setGroups(GroupSet, FeedSource)
        case subscribe(FeedTopic, FeedSource)
        case unsubscribe(id: UInt64, FeedSource)
        case request(Request, ticket: UInt32, GroupSet, FeedSource)
        case close(FeedSource)
        /// Subscribers of these groups must begin again, before any later event reaches them.
        case reset(GroupSet)
        /// Route the request again.
        case retry(Request)
    }

    private struct Pending {
        var request: Request
        var topic: UInt64?
        var groups: GroupSet
    }

    private final class Feed {
        var groups: GroupSet = []
        /// The topics that the feed carries. All changes of a topic after this shard's change
        /// number `since` have arrived. `since` is `.max` until the topic's first page has come.
        var topics: [UInt64: (topic: FeedTopic, since: UInt64)] = [:]
        /// The topics, in the order in which `tick` checks whether they still have subscribers.
        var round: ArraySlice<UInt64> = []
        var inFlight: [UInt32: Pending] = [:]
        var queued: ArraySlice<Pending> = []
    }

    /// The most requests in flight on a feed. The replica buffers a page for each.
    static var inFlightMax: Int { 32 }
    /// The most requests that may wait. It equals the most subscriptions that a shard can have.
    static var waitingMax: Int { 262_144 }
    /// How long a node is not chosen as a source after its feed has ended, or it has refused
    /// groups.
    static var avoidMs: UInt64 { 200 }
    static var retryMs: UInt64 { 20 }
    static var sweepMs: UInt64 { 250 }
    /// How many requests or topics one tick looks at.
    static var stepsPerTick: Int { 256 }

    /// The groups of this shard.
    public let groups: GroupSet
    /// The groups of this shard that this node serves itself.
    public private(set) var local: GroupSet
    private let shards: Int
    private let flaw: Flaw?
    private var mapView: MapView?
    private var feeds: [FeedSource: Feed] = [:]
    private var sources = [FeedSource?](repeating: nil, count: Slot.groups)
    /// For each group, this shard's change number since which the group has had its present source.
    /// It is `.max` while that source has sent nothing.
    private var since = [UInt64](repeating: 0, count: Slot.groups)
    private var shardCounts: [Origin: Int] = [:]
    private var avoidedUntilMs: [Origin: UInt64] = [:]
    private var parked: ArraySlice<(request: Request, dueMs: UInt64)> = []
    private var outputs: ArraySlice<Output> = []
    private var lastTicket: UInt32 = 0
    private var sweepDueMs: UInt64 = 0
    private var newTopics = 0

    public init(shard: Int, of shards: Int, flaw: Flaw? = nil) {
        groups = GroupSet { Slot.shard(ofGroup: $0, shards: shards) == shard }
        local = groups
        self.shards = shards
        self.flaw = flaw
    }

    public func nextOutput() -> Output? { outputs.popFirst() }

    public var isFull: Bool {
        feeds.values.reduce(parked.count) { $0 + $1.queued.count } >= Self.waitingMax
    }

    /// When `tick` must next be called; nil if it has nothing to do.
    public var dueMs: UInt64? {
        [parked.first?.dueMs, feeds.isEmpty ? nil : sweepDueMs].compactMap { $0 }.min()
    }

    // MARK: Sources

    /// Adopts a new map. `seq` is a change number that no subscriber has seen yet.
    public func adoptMap(_ mapView: MapView?, seq: UInt64) {
        self.mapView = mapView
        let served = groups.intersection(mapView?.served ?? .all)
        for (source, feed) in sortedFeeds {
            let kept = mapView?.groups(offeredBy: source.node) ?? []
            removeGroups(feed.groups.subtracting(kept.subtracting(served)), from: source)
        }
        resetSubscriptions(in: local.subtracting(served))
        for group in served.subtracting(local) { since[group] = seq }
        local = served
    }

    /// Call when a feed has ended. Its groups get a new source with the next request.
    public func feedDidEnd(_ source: FeedSource, at nowMs: UInt64) {
        avoidedUntilMs[source.node] = nowMs + Self.avoidMs
        removeGroups(.all, from: source)
    }

    /// Call when a source replies that it does not serve these groups, or has them on another
    /// shard. `shards` is the number of shards on the source's node.
    public func dropGroups(_ groups: GroupSet, of source: FeedSource, shards: Int, at nowMs: UInt64)
    {
        let wasKnown = shardCounts[source.node] ?? self.shards == shards
        shardCounts[source.node] = shards
        if wasKnown { avoidedUntilMs[source.node] = nowMs + Self.avoidMs }
        removeGroups(groups, from: source)
    }

    private func removeGroups(_ groups: GroupSet, from source: FeedSource) {
        guard let feed = feeds[source], case let lost = groups.intersection(feed.groups),
            !lost.isEmpty
        else { return }
        feed.groups.subtract(lost)
        for group in lost { sources[group] = nil }
        resetSubscriptions(in: lost)
        for (ticket, pending) in feed.inFlight.sorted(by: { $0.key < $1.key })
        where !pending.groups.isSubset(of: feed.groups) {
            feed.inFlight[ticket] = nil
            parked.append((pending.request, 0))
        }
        for pending in feed.queued where !pending.groups.isSubset(of: feed.groups) {
            parked.append((pending.request, 0))
        }
        let kept = feed.groups
        feed.queued.removeAll { !$0.groups.isSubset(of: kept) }
        if kept.isEmpty { feeds[source] = nil }
        outputs.append(kept.isEmpty ? .close(source) : .setGroups(kept, source))
        sendQueued(on: feed, to: source)
    }

    private func resetSubscriptions(in groups: GroupSet) {
        let active = GroupSet { groups.has($0) && since[$0] != .max }
        for group in groups { since[group] = .max }
        if !active.isEmpty, flaw != .feedGapSilent { outputs.append(.reset(active)) }
    }

    private var sortedFeeds: [(key: FeedSource, value: Feed)] {
        feeds.sorted { ($0.key.node, $0.key.shard) < ($1.key.node, $1.key.shard) }
    }

    /// Returns the sources of these groups, which this node does not serve. A group without a
    /// source gets the first replica that is not being avoided.
    private func assignSources(of groups: GroupSet, at nowMs: UInt64) -> [FeedSource] {
        var found: [FeedSource] = []
        var grown: Set<FeedSource> = []
        for group in groups {
            if sources[group] == nil, let source = firstSource(of: group, at: nowMs) {
                sources[group] = source
                if feeds[source] == nil { feeds[source] = Feed() }
                feeds[source]?.groups.insert(group: group)
                grown.insert(source)
            }
            if let source = sources[group], !found.contains(source) { found.append(source) }
        }
        for source in found where grown.contains(source) {
            outputs.append(.setGroups(feeds[source]?.groups ?? [], source))
        }
        return found
    }

    private func firstSource(of group: Int, at nowMs: UInt64) -> FeedSource? {
        guard let mapView else { return nil }
        let node = mapView.servers[group].first {
            $0 != mapView.me && avoidedUntilMs[$0] ?? 0 <= nowMs
        }
        // Assume that the node has as many shards as this one. If not, it says so: see
        // `dropGroups`.
        return node.map {
            FeedSource(
                node: $0, shard: Slot.shard(ofGroup: group, shards: shardCounts[$0] ?? shards))
        }
    }

    // MARK: Requests

    /// Routes the request for a subscription's next page, and registers its topic at all sources.
    /// If this node must make the page itself, it returns the page's groups. It returns nil if the
    /// request goes to a feed, or has to wait.
    public func route(
        _ request: Request, topic: FeedTopic?, position: ListPosition, at nowMs: UInt64
    ) -> GroupSet? {
        let found = assignSources(of: position.left.subtracting(local), at: nowMs)
        if let topic { for source in found { register(topic, at: source) } }
        let next = position.current.isEmpty ? position.left : position.current
        let here = next.intersection(local)
        guard here.isEmpty, !next.isEmpty else { return here }
        for source in found {
            guard let feed = feeds[source], case let groups = next.intersection(feed.groups),
                !groups.isEmpty
            else { continue }
            feed.queued.append(Pending(request: request, topic: topic?.id, groups: groups))
            sendQueued(on: feed, to: source)
            return nil
        }
        park(request, at: nowMs)
        return nil
    }

    /// Keeps a request that cannot be answered now. `tick` returns it in `Output.retry`.
    public func park(_ request: Request, at nowMs: UInt64) {
        parked.append((request, nowMs + Self.retryMs))
    }

    private func register(_ topic: FeedTopic, at source: FeedSource) {
        guard let feed = feeds[source], feed.topics[topic.id]?.topic != topic else { return }
        if feed.topics.updateValue((topic, .max), forKey: topic.id) == nil {
            feed.round.append(topic.id)
            newTopics += 1
        }
        // Look for unused topics early when many are new. Otherwise topics could be added faster
        // than they are removed.
        if 2 * newTopics >= Self.stepsPerTick { sweepDueMs = 0 }
        outputs.append(.subscribe(topic, source))
    }

    private func sendQueued(on feed: Feed, to source: FeedSource) {
        while feed.inFlight.count < Self.inFlightMax, let pending = feed.queued.popFirst() {
            lastTicket &+= 1
            feed.inFlight[lastTicket] = pending
            outputs.append(.request(pending.request, ticket: lastTicket, pending.groups, source))
        }
    }

    /// Whether this shard has received every change of a topic after its change number `seq`. If
    /// so, a subscriber can resume from there.
    public func canReplay(topic id: UInt64, in groups: GroupSet, after seq: UInt64) -> Bool {
        groups.allSatisfy { group in
            guard since[group] <= seq else { return false }
            guard let source = sources[group] else { return true }
            return feeds[source]?.topics[id]?.since ?? .max <= seq
        }
    }

    // MARK: What a feed brings

    /// Whether to deliver an event from a feed. It is refused if the feed is no longer the group's
    /// source. `seq` is the change number that the event would get on this shard.
    public func acceptEvent(in group: Int, from source: FeedSource, seq: UInt64) -> Bool {
        guard sources[group] == source else { return false }
        since[group] = min(since[group], seq)
        return true
    }

    /// Call when a page has arrived. Returns the request that it answers; nil if that request was
    /// routed again meanwhile. `seq` is a change number that no subscriber has seen yet.
    public func acceptPage(ticket: UInt32, from source: FeedSource, seq: UInt64) -> Request? {
        guard let feed = feeds[source], let pending = feed.inFlight.removeValue(forKey: ticket)
        else {
            return nil
        }
        for group in pending.groups { since[group] = min(since[group], seq) }
        if let id = pending.topic, feed.topics[id]?.since == .max { feed.topics[id]?.since = seq }
        sendQueued(on: feed, to: source)
        return pending.request
    }

    /// Call when the source cannot answer a request now. The request is retried later. The source
    /// may not have registered the topic either, so an unconfirmed topic is sent again.
    public func postponeRequest(ticket: UInt32, from source: FeedSource, at nowMs: UInt64) {
        guard let feed = feeds[source], let pending = feed.inFlight.removeValue(forKey: ticket)
        else {
            return
        }
        if let known = pending.topic.flatMap({ feed.topics[$0] }), known.since == .max {
            outputs.append(.subscribe(known.topic, source))
        }
        park(pending.request, at: nowMs)
        sendQueued(on: feed, to: source)
    }

    // MARK: Time

    /// Hands back parked requests, forgets topics that nobody wants, and closes idle feeds.
    public func tick(at nowMs: UInt64, isWanted: (FeedTopic) -> Bool) {
        for _ in 0..<Self.stepsPerTick {
            guard let first = parked.first, first.dueMs <= nowMs else { break }
            parked.removeFirst()
            outputs.append(.retry(first.request))
        }
        guard sweepDueMs <= nowMs else { return }
        sweepDueMs = nowMs + Self.sweepMs
        newTopics = 0
        for (source, feed) in sortedFeeds {
            for _ in 0..<min(Self.stepsPerTick, feed.round.count) {
                let id = feed.round.removeFirst()
                if let known = feed.topics[id], isWanted(known.topic) {
                    feed.round.append(id)
                } else {
                    feed.topics[id] = nil
                    outputs.append(.unsubscribe(id: id, source))
                }
            }
            if feed.topics.isEmpty, feed.inFlight.isEmpty { removeGroups(.all, from: source) }
        }
    }
}
