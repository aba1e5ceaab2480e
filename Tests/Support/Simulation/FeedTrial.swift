public import Cluster
import Keyspace

/// Subscribers on one shard, while the replicas of their keys lag behind each other, gain and lose
/// groups, learn of maps late, and lose their feeds.
///
/// Between two resets a subscriber must get each key's state once, and then every change of that
/// key's source. In the end it must have the true state.
public struct FeedTrial {
    private struct Request {
        var subscriber: Int
        var serial: Int
        var position: ListPosition
        var after: [UInt8]
    }

    private enum Message {
        case want(GroupSet)
        case listen(UInt64)
        case forget(UInt64)
        case requestPage(Request, UInt32)
        case dropped(GroupSet)
        case event(key: UInt8, from: Int, to: Int)
        case page(UInt32, Page)
    }

    private struct Page {
        var records: [(key: UInt8, stamp: Int)]
        var position: ListPosition
    }

    private struct Link {
        var up: [Message] = []
        var down: [Message] = []
        var groups: GroupSet = []
        var topics: Set<UInt64> = []
    }

    private struct Member {
        var shards: Int
        var served = GroupSet.all
        var stamps = [Int](repeating: 0, count: FeedTrial.keyCount)
        var unmerged: [(key: UInt8, stamp: Int)] = []
    }

    private struct Subscriber {
        /// A key, or `FeedTrial.table`.
        var topic: UInt64
        var serial = 0
        var position = ListPosition(left: [])
        var after: [UInt8] = []
        var stamps: [UInt8: Int] = [:]
    }

    private static let keyCount = 12
    private static let groupCount = 4
    private static let table = UInt64.max
    private static let me: Origin = 1

    private let seed: UInt64
    private var random: Random
    private let router: FeedRouter<Request>
    private var map: Placement
    /// By origin; the first is unused.
    private var members: [Member]
    private var links: [FeedSource: Link] = [:]
    private var subscribers: [Subscriber] = []
    /// Requests on their way from the subscribers to the router.
    private var requests: [Request] = []
    private var truth = [Int](repeating: 0, count: keyCount)
    private var nowMs: UInt64 = 0

    public static func run(seed: UInt64, flaw: Flaw? = nil) throws(Finding) {
        var trial = FeedTrial(seed: seed, flaw: flaw)
        for _ in 0..<400 { try trial.step(isCalm: false) }
        for origin in 1...4 { trial.adopt(on: Origin(origin), living: [2, 3, 4]) }
        for _ in 0..<5000 where !trial.isIdle { try trial.step(isCalm: true) }
        for subscriber in trial.subscribers {
            for key in keys(of: subscriber.topic)
            where subscriber.stamps[key] != trial.truth[Int(key)] {
                throw Finding(seed: seed, what: "a subscriber does not end at the state of \(key)")
            }
        }
    }

    private init(seed: UInt64, flaw: Flaw?) {
        var random = Random(seed: seed)
        members = (0...4).map { _ in Member(shards: 1 + random.below(3)) }
        (self.seed, self.random) = (seed, random)
        router = FeedRouter(shard: 0, of: 1, flaw: flaw)
        let group = Placement.Group(
            primary: 1, roles: [1: .serves, 2: .serves, 3: .serves, 4: .serves])
        map = Placement(number: 1, replicas: 2, groups: .init(repeating: group, count: Slot.groups))
    }

    private static func group(of key: UInt8) -> Int { Int(key) % groupCount }

    private static func keys(of topic: UInt64) -> [UInt8] {
        topic == table ? Array(0..<UInt8(keyCount)) : [UInt8(topic)]
    }

    private var isIdle: Bool {
        requests.isEmpty && members.allSatisfy(\.unmerged.isEmpty)
            && links.values.allSatisfy { $0.up.isEmpty && $0.down.isEmpty }
            && subscribers.allSatisfy(\.position.left.isEmpty)
    }

    private mutating func step(isCalm: Bool) throws(Finding) {
        nowMs += 10
        let origin = Origin(1 + random.below(4))
        let sources = links.keys.sorted { ($0.node, $0.shard) < ($1.node, $1.shard) }
        let source = sources.isEmpty ? nil : sources[random.below(sources.count)]
        switch isCalm ? -1 : random.below(40) {
        case 0:
            let replicas = [origin, Origin(1 + random.below(4))]
            map.groups[random.below(Self.groupCount)] = Placement.Group(
                primary: origin, roles: Dictionary(replicas.map { ($0, .serves) }) { one, _ in one }
            )
        case 1, 2: adopt(on: origin, living: Set([2, 3, 4].filter { _ in !random.once(in: 6) }))
        case 3: if let source, random.once(in: 2) { router.feedDidEnd(source, at: nowMs) }
        case 4, 5: subscribe()
        case 6..<20:
            let key = random.below(Self.keyCount)
            truth[key] += 1
            for origin in 1...4 { members[origin].unmerged.append((UInt8(key), truth[key])) }
        default: break
        }
        execute()
        for _ in 0..<random.below(4) { try merge(on: origin) }
        if !requests.isEmpty, !random.once(in: 3) { try route(requests.removeFirst()) }
        if let source {
            for _ in 0..<random.below(4) { serve(source) }
            for _ in 0..<random.below(4) { try receive(source) }
        }
        let wanted = Set(subscribers.map(\.topic))
        router.tick(at: nowMs) { wanted.contains($0.id) }
        execute()
    }

    private mutating func adopt(on origin: Origin, living: Set<Origin>) {
        members[Int(origin)].served = map.groups(servedBy: origin)
        if origin == Self.me {
            router.adoptMap(MapView(map, me: origin, living: living), seq: nowMs)
        }
        for (source, link) in links where source.node == origin { serve(link.groups, to: source) }
        execute()
    }

    // MARK: Replicas

    private mutating func merge(on origin: Origin) throws(Finding) {
        guard !members[Int(origin)].unmerged.isEmpty else { return }
        let (key, stamp) = members[Int(origin)].unmerged.removeFirst()
        let (former, group) = (members[Int(origin)].stamps[Int(key)], Self.group(of: key))
        members[Int(origin)].stamps[Int(key)] = stamp
        if origin == Self.me, router.local.has(group) { try deliver(key, from: former, to: stamp) }
        for (source, link) in links
        where source.node == origin && link.groups.has(group)
            && !link.topics.isDisjoint(with: [UInt64(key), Self.table])
        {
            links[source]?.down.append(.event(key: key, from: former, to: stamp))
        }
    }

    private mutating func serve(_ groups: GroupSet, to source: FeedSource) {
        let member = members[Int(source.node)]
        let own = GroupSet { $0 % member.shards == source.shard % member.shards }
        let served = groups.intersection(member.served).intersection(own)
        links[source]?.groups = served
        if served != groups { links[source]?.down.append(.dropped(groups.subtracting(served))) }
    }

    private mutating func serve(_ source: FeedSource) {
        guard links[source]?.up.isEmpty == false else { return }
        switch links[source]?.up.removeFirst() {
        case .want(let groups): serve(groups, to: source)
        case .listen(let topic): links[source]?.topics.insert(topic)
        case .forget(let topic): links[source]?.topics.remove(topic)
        case .requestPage(let request, let ticket):
            let page = page(for: request, on: source.node)
            links[source]?.down.append(.page(ticket, page))
        default: break
        }
    }

    private func page(for request: Request, on origin: Origin) -> Page {
        let keys = Self.keys(of: subscribers[request.subscriber].topic).filter {
            request.position.current.has(Self.group(of: $0))
                && request.after.lexicographicallyPrecedes([$0])
        }
        return Page(
            records: keys.prefix(2).map { ($0, members[Int(origin)].stamps[Int($0)]) },
            position: keys.count > 2 ? request.position : request.position.finishingCurrent)
    }

    // MARK: The subscribers' shard

    private mutating func execute() {
        while let output = router.nextOutput() {
            switch output {
            case .setGroups(let groups, let source):
                links[source, default: Link()].up.append(.want(groups))
            case .subscribe(let topic, let source): links[source]?.up.append(.listen(topic.id))
            case .unsubscribe(let id, let source): links[source]?.up.append(.forget(id))
            case .request(var request, let ticket, let groups, let source):
                request.position = ListPosition(left: request.position.left, current: groups)
                links[source]?.up.append(.requestPage(request, ticket))
            case .close(let source): links[source] = nil
            case .retry(let request): requests.append(request)
            case .reset(let groups):
                for (index, subscriber) in subscribers.enumerated()
                where subscriber.position.hasBegunListing(
                    groups.intersection(Self.groups(of: subscriber.topic)))
                {
                    restart(index)
                }
            }
        }
    }

    private mutating func receive(_ source: FeedSource) throws(Finding) {
        guard links[source]?.down.isEmpty == false else { return }
        switch links[source]?.down.removeFirst() {
        case .dropped(let groups):
            router.dropGroups(
                groups, of: source, shards: members[Int(source.node)].shards, at: nowMs)
        case .event(let key, let former, let stamp):
            guard router.acceptEvent(in: Self.group(of: key), from: source, seq: nowMs) else {
                break
            }
            try deliver(key, from: former, to: stamp)
        case .page(let ticket, let page):
            guard let request = router.acceptPage(ticket: ticket, from: source, seq: nowMs) else {
                break
            }
            try unsafe apply(page, request)
        default: break
        }
        execute()
    }

    private mutating func route(_ request: Request) throws(Finding) {
        let id = subscribers[request.subscriber].topic
        let topic = FeedTopic(
            id: id, table: 0, space: .shared, tableName: [], isKey: id != Self.table, bytes: [])
        let here = router.route(request, topic: topic, position: request.position, at: nowMs)
        execute()
        guard let here else { return }
        var request = request
        request.position = ListPosition(left: request.position.left, current: here)
        try unsafe apply(page(for: request, on: Self.me), request)
    }

    // MARK: Subscribers

    private static func groups(of topic: UInt64) -> GroupSet {
        topic == table ? GroupSet(rawValue: 1 << groupCount - 1) : [group(of: UInt8(topic))]
    }

    private mutating func subscribe() {
        let topic = random.once(in: 2) ? Self.table : UInt64(random.below(Self.keyCount))
        let index = random.below(min(4, subscribers.count + 1))
        if index == subscribers.count { subscribers.append(Subscriber(topic: topic)) }
        subscribers[index].topic = topic
        restart(index)
    }

    private mutating func restart(_ index: Int) {
        let old = subscribers[index]
        subscribers[index] = Subscriber(
            topic: old.topic, serial: old.serial,
            position: ListPosition(left: Self.groups(of: old.topic))
        )
        requestNextPage(index)
    }

    private mutating func requestNextPage(_ index: Int) {
        subscribers[index].serial += 1
        let subscriber = subscribers[index]
        guard !subscriber.position.left.isEmpty else { return }
        requests.append(
            Request(
                subscriber: index, serial: subscriber.serial, position: subscriber.position,
                after: subscriber.after))
    }

    @unsafe private mutating func apply(_ page: Page, _ request: Request) throws(Finding) {
        let index = request.subscriber
        guard subscribers[index].serial == request.serial else { return }
        for (key, stamp) in page.records
        where subscribers[index].stamps.updateValue(stamp, forKey: key) != nil {
            throw Finding(seed: seed, what: "key \(key) is listed twice")
        }
        subscribers[index].position = page.position
        subscribers[index].after =
            page.position.current.isEmpty ? [] : page.records.suffix(1).map(\.key)
        requestNextPage(index)
    }

    private mutating func deliver(_ key: UInt8, from former: Int, to stamp: Int) throws(Finding) {
        for (index, subscriber) in subscribers.enumerated()
        where [UInt64(key), Self.table].contains(subscriber.topic)
            && subscriber.position.hasListed(
                [key], in: Self.group(of: key), after: subscriber.after)
        {
            guard subscribers[index].stamps.updateValue(stamp, forKey: key) == former else {
                throw Finding(seed: seed, what: "a subscriber of \(key) misses or repeats a change")
            }
        }
    }
}
