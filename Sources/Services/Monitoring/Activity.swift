public import Cluster
import Pools

/// What went wrong lately, by client: see `GET /admin/activity`.
///
/// A client is a user, or else a network. Each has a few rows, so a flood replaces only its own.
/// A client is forgotten after a quiet week, or earlier when memory is used up. Anybody can have
/// many addresses, so users and anonymous clients have separate memory.
public struct Activity: Sendable {
    private static let userBytesMax = 4 << 20
    private static let anonymousBytesMax = 1 << 20
    /// Long enough for a complaint to reach the operator.
    private static let quietMsMax: Int64 = 7 * 24 * 3_600_000
    /// A sweep visits every client.
    private static let sweepEveryMs: Int64 = 3_600_000

    private var users = Clients<String>(bytesMax: userBytesMax)
    private var anonymous = Clients<Tenant>(bytesMax: anonymousBytesMax)
    private var nextSweepMs: Int64 = 0

    public init() {}

    public var byteCount: Int { users.byteCount + anonymous.byteCount }

    public mutating func add(_ event: ActivityEvent, atMs nowMs: Int64) {
        if nowMs >= nextSweepMs {
            nextSweepMs = nowMs + Self.sweepEveryMs
            users.forget(quietSinceMs: nowMs - Self.quietMsMax)
            anonymous.forget(quietSinceMs: nowMs - Self.quietMsMax)
        }
        var event = event
        event.timeMs = nowMs
        if let user = event.user {
            users.add(event, of: user)
        } else {
            anonymous.add(event, of: event.network)
        }
    }

    /// The newest come first.
    public func events(matching search: ClientSearch, limit: Int) -> [ActivityEvent] {
        let clients =
            search.names.isEmpty
            ? Array(users.all.values) + anonymous.all.values
            : search.names.compactMap { users.all[$0] }
        let found = clients.flatMap { client in
            client.rows.reversed().filter {
                search.topic.isEmpty || $0.topics.contains(where: search.matches(topic:))
            }
        }
        let order = found.indices.sorted { found[$0].timeMs > found[$1].timeMs }
        return order.prefix(limit).map { found[$0] }
    }

    /// One line of JSON for each event, as far as `bytesMax` allows.
    public func jsonLines(matching search: ClientSearch, limit: Int, node: String, bytesMax: Int)
        -> [UInt8]
    {
        var text: [UInt8] = []
        for event in events(matching: search, limit: limit) where text.count < bytesMax {
            let topic = event.topics.first(where: search.matches(topic:))
            text += event.json(node: node, topic: topic).utf8
            text += "\n".utf8
        }
        return text
    }

    /// The newest of several nodes' `jsonLines`, separated by commas.
    public static func mergeLines(_ lines: [UInt8], limit: Int) -> [UInt8] {
        func time(_ line: ArraySlice<UInt8>) -> ArraySlice<UInt8> {
            line.prefix { $0 != UInt8(ascii: ",") }
        }
        let sorted = lines.split(separator: UInt8(ascii: "\n"))
            .sorted { time($1).lexicographicallyPrecedes(time($0)) }
        return Array(sorted.prefix(limit).joined(separator: ",".utf8))
    }
}

extension ClientSearch {
    public func matches(user: String?) -> Bool { names.isEmpty || names.contains { $0 == user } }

    public func matches(topic other: String) -> Bool {
        topic.isEmpty || TopicText.overlap(topic, other)
    }
}

private struct Clients<Name: Hashable & Sendable> {
    let bytesMax: Int
    private(set) var all: [Name: ClientRows] = [:]
    private(set) var byteCount = 0

    init(bytesMax: Int) { self.bytesMax = bytesMax }

    mutating func add(_ event: ActivityEvent, of name: Name) {
        var client = all.removeValue(forKey: name) ?? ClientRows()
        byteCount -= client.byteCount
        client.add(event)
        byteCount += client.byteCount
        all[name] = client
        if byteCount > bytesMax { evictOldest() }
    }

    mutating func forget(quietSinceMs: Int64) {
        all = all.filter { $0.value.lastMs > quietSinceMs }
        byteCount = all.values.reduce(0) { $0 + $1.byteCount }
    }

    /// Frees a sixteenth at once, so that sorting is rare.
    private mutating func evictOldest() {
        let times = all.map { (name: $0.key, lastMs: $0.value.lastMs) }
        for (name, _) in times.sorted(by: { $0.lastMs < $1.lastMs }) {
            guard byteCount > bytesMax - bytesMax / 16 else { return }
            byteCount -= all.removeValue(forKey: name)?.byteCount ?? 0
        }
    }
}

/// One client's events, oldest first. Many people may share an address, so a frequent cause does
/// not replace a rare one.
private struct ClientRows {
    private static let rowsMax = 16
    /// Older events of the same cause are counted in one more row, which has no topic.
    private static let rowsOfCauseMax = 6

    private(set) var rows: [ActivityEvent] = []
    private(set) var byteCount = 0

    var lastMs: Int64 { rows.last?.timeMs ?? 0 }

    mutating func add(_ event: ActivityEvent) {
        insertOrMerge(event)
        let similar = rows.indices.filter {
            rows[$0].hasSameCause(as: event)
                && (rows[$0].request != nil || !rows[$0].topics.isEmpty)
        }
        if similar.count > Self.rowsOfCauseMax {
            var oldest = remove(at: similar[0])
            oldest.request = nil
            oldest.topics = []
            insertOrMerge(oldest)
        }
        while rows.count > Self.rowsMax { remove(at: oldestOfCommonestStatus) }
    }

    private mutating func insertOrMerge(_ event: ActivityEvent) {
        var row = event
        if let index = rows.lastIndex(where: event.repeats) {
            let earlier = remove(at: index)
            row.count += earlier.count
            row.timeMs = max(row.timeMs, earlier.timeMs)
        }
        rows.insert(row, at: rows.firstIndex { $0.timeMs > row.timeMs } ?? rows.count)
        byteCount += row.byteCount
    }

    @discardableResult
    private mutating func remove(at index: Int) -> ActivityEvent {
        byteCount -= rows[index].byteCount
        return rows.remove(at: index)
    }

    private var oldestOfCommonestStatus: Int {
        let statuses = rows.map { ($0.kind, $0.status) }
        let counts = statuses.map { status in statuses.count { $0 == status } }
        return counts.firstIndex(of: counts.max() ?? 0) ?? 0
    }
}
