import Foundation

extension Client {
    /// The present state of the topics, then every change. A topic is `table/key`, or `table/prefix*`.
    ///
    /// It connects again by itself, and then gives only what has changed meanwhile. It throws a `Refusal` if a topic
    /// may not be read. The keys in `holding` (`table/key`) stay alive while the watch lasts.
    public func watch(_ topics: String..., holding held: [String] = []) -> Events {
        watch(topics, holding: held)
    }

    public func watch(_ topics: [String], holding held: [String] = []) -> Events {
        let query = topics.map { "topic=\(escaped($0))" } + held.map { "hold=\(escaped($0))" }
        return Events(
            client: self, reader: Watch(path: "/subscribe?" + query.joined(separator: "&")))
    }

    /// Each entry of a log, once and in order, until the log is closed. It connects again by itself.
    public func follow(_ table: String, _ key: String, from start: Start = .end) -> Events {
        Events(client: self, reader: Follower(table: table, key: key, position: start))
    }
}

/// Where `follow` begins.
public enum Start: Sendable {
    case start, end
    case last(Int)
    /// After the entry with this offset.
    case after(String)

    var text: String {
        switch self {
        case .start: "start"
        case .end: "end"
        case .last(let count): "-\(count)"
        case .after(let offset): offset
        }
    }
}

/// Turns the messages of a stream into events, and knows where a new connection must begin.
protocol Reader: Sendable {
    mutating func prepare(_ client: Client) async throws -> (path: String, lastID: String?)
    mutating func take(_ message: Message) -> [Event]
    var isFinished: Bool { get }
}

struct Follower: Reader {
    var table: String
    var key: String
    var position: Start
    var isFinished = false
    var isCurrent = false

    mutating func prepare(_ client: Client) async throws -> (path: String, lastID: String?) {
        struct Position: Decodable { var offset: String? }
        switch position {
        case .end, .last:
            // The end moves, so a second connection must not begin there again.
            let found: Position? = try await client.find(
                client.path(table, "key", key, ["from": position.text]))
            position = found?.offset.map(Start.after) ?? .start
        case .start, .after: break
        }
        // Only with `states` does the node send the times of an inbox's entries.
        let query = ["from": position.text, "states": "true"]
        return (client.path(table, "subscribe", key, query), nil)
    }

    mutating func take(_ message: Message) -> [Event] {
        // The offset in `removed` is that of an older entry, and not the stream's position.
        guard message.name != "removed", let head = message.head else { return [] }
        if let offset = head.offset { position = .after(offset) }
        if message.name == "following" { isCurrent = true }
        guard var event = Event(message, head) else { return [] }
        switch event.kind {
        case .appended: event.isInitial = !isCurrent
        case .reset: break
        case .closed: isFinished = true
        case .deleted, .expired, .evicted:
            position = .start
            event.kind = .reset
        case .updated, .published: return []
        }
        return event.kind == .closed ? [] : [event]
    }
}

struct Watch: Reader {
    struct Name: Hashable {
        var table: String
        var key: String
    }

    var path: String
    var lastID: String?
    var known: [Name: EventHead.Stamp] = [:]
    var offsets: [Name: String] = [:]
    /// What must come again after a reset, or is gone.
    var doubted: Set<Name> = []
    var isCurrent = false
    var isFinished: Bool { false }

    mutating func prepare(_ client: Client) -> (path: String, lastID: String?) {
        if lastID == nil { doubted = Set(known.keys) }
        return (path, lastID)
    }

    mutating func take(_ message: Message) -> [Event] {
        var events: [Event] = []
        if let head = message.head, var event = Event(message, head) {
            event.isInitial = !isCurrent && event.kind == .updated
            if isNew(event, head) { events.append(event) }
        } else if message.name == "reset" {
            doubted = Set(known.keys)
        }
        guard message.name == nil else { return events }
        lastID = message.id ?? lastID
        // An id or a heartbeat comes when the present state is complete.
        guard message.id != nil || message.isHeartbeat else { return events }
        for name in doubted {
            known[name] = nil
            events.append(Event(kind: .deleted, table: name.table, key: name.key))
        }
        doubted = []
        isCurrent = true
        return events
    }

    private mutating func isNew(_ event: Event, _ head: EventHead) -> Bool {
        let name = Name(table: event.table, key: event.key)
        switch event.kind {
        case .published: return true
        case .reset:
            offsets[name] = nil
            return true
        case .appended, .closed:
            let position = (event.offset ?? "") + event.kind.rawValue
            guard position > offsets[name, default: ""] else { return false }
            offsets[name] = position
            return true
        case .updated:
            doubted.remove(name)
            // A long collection comes without its value.
            let stamp = head.value ?? EventHead.Stamp(version: head.version)
            let before = known.updateValue(stamp, forKey: name)
            return before != stamp && before != EventHead.Stamp(version: stamp.version)
        case .deleted, .expired, .evicted:
            doubted.remove(name)
            offsets[name] = nil
            return known.removeValue(forKey: name) != nil
        }
    }
}
