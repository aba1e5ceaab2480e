import Wire

/// What `needletail status` says: a verdict and a few lines of figures, from a node's answers.
public struct NodeStatus: Equatable, Sendable {
    public let lines: [String]
    public let isWell: Bool

    /// A member confirms changes within three seconds. deploy/alerts.yaml has the same bounds.
    private static let lagMsMax = 30_000
    private static let connectionsPercentMax = 90

    /// Takes the bodies of `/ready`, `/metrics` and `/membership?detail=1`. nil: they are not a
    /// node's.
    public init?(ready: [UInt8], metrics: [UInt8], membership: [UInt8]) {
        let (ready, metrics) = (Field(ready), Field(metrics))
        let members = Field(membership).members
        let id = metrics["node_id"].text
        guard !id.isEmpty, ready["status"].text == "ready" || !ready["error"].text.isEmpty,
            let own = members.first(where: { $0.value["node_id"].text == id })
        else { return nil }
        let trouble = Self.trouble(ready, metrics, members, own.value)
        isWell = trouble == nil

        let alive = members.filter { $0.value["status"].text != "dead" }
        let lagMs = alive.map { $0.value["lag_ms"].number }.max() ?? 0
        let connections = metrics["connections"]
        let size = { (field: Field) in Self.size(field.number) }
        lines =
            [
                trouble ?? "All is well.",
                "node     \(id) at \(own.name), version \(metrics["version"].text), "
                    + "up for \(Self.time(ms: metrics["uptime_seconds"].number * 1000))",
                "data     \(Self.count(metrics["key_count"].number, "key")) in "
                    + "\(Self.count(metrics["tables"].number, "table")), "
                    + "\(size(metrics["keyspace_bytes"])) of \(size(metrics["memory"]["limit_bytes"]))",
                "clients  \(connections["open"].number) of \(connections["limit"].number) connections, "
                    + Self.count(metrics["streams"]["open"].number, "listener"),
                members.count == 1
                    ? "cluster  this node runs alone"
                    : "cluster  \(alive.count) of \(members.count) nodes alive, "
                        + "at most \(Self.time(ms: lagMs)) behind",
            ] + Self.spread(own.value)
    }

    private static func spread(_ own: Field) -> [String] {
        let map = own["map"]
        guard map["number"].number > 0 else { return [] }
        let moving = map["moving"].number
        return [
            "spread   \(map["replicas"].number) copies, this node holds \(own["groups"].number) "
                + "of 128 groups, \(moving == 0 ? "none" : "\(moving)") moving"
        ]
    }

    /// The worst thing that is wrong, and what to do about it.
    private static func trouble(
        _ ready: Field, _ metrics: Field, _ members: [(name: String, value: Field)], _ own: Field
    ) -> String? {
        if ready["status"].text != "ready" { return "Not ready. \(ready["error"].text)." }
        if own["engine"].text == "away" {
            return "The node does not reach its engine. Read engine/engine.log in its --dir."
        }
        if case let lost = own["map"]["unreachable"].number, lost > 0 {
            return "\(count(lost, "group")) of 128 without a living holder. "
                + "Requests for those keys get 503. Start the silent nodes."
        }
        if ready["memory"].text.hasSuffix("refused") {
            return "Memory is full, so writes are refused. Reading goes on. "
                + "Delete keys, or raise --max-memory."
        }
        if let dead = members.first(where: { $0.value["status"].text == "dead" }) {
            let heardMs = dead.value["last_heartbeat"].number
            let since =
                heardMs > 0
                ? "for \(time(ms: metrics["timestamp"].number - heardMs))"
                : "since this node started"
            return
                "\(dead.name) has been silent \(since). Start it, or remove it with CLUSTER FORGET."
        }
        if let slow = members.first(where: { $0.value["lag_ms"].number > lagMsMax }) {
            return
                "\(slow.name) is \(time(ms: slow.value["lag_ms"].number)) behind. Look at its disk and its load."
        }
        let connections = metrics["connections"]
        if connections["open"].number * 100 > connections["limit"].number * connectionsPercentMax {
            return "Few connections are left. Raise --max-connections and the limit of open files."
        }
        return nil
    }

    private static func count(_ number: Int, _ noun: String) -> String {
        "\(number) \(noun)\(number == 1 ? "" : "s")"
    }

    private static func size(_ bytes: Int) -> String {
        bytes >= 10 << 30
            ? "\(bytes >> 30) GiB" : bytes >= 1 << 20 ? "\(bytes >> 20) MiB" : "\(bytes >> 10) KiB"
    }

    private static func time(ms: Int) -> String {
        let s = max(0, ms + 500) / 1000
        if s < 60 { return "\(s) s" }
        if s < 3600 { return "\(s / 60) min \(s % 60) s" }
        return s < 86400 ? "\(s / 3600) h \(s / 60 % 60) min" : "\(s / 86400) d \(s / 3600 % 24) h"
    }
}

/// A JSON value. What it lacks reads as empty, or as 0.
private struct Field {
    let bytes: [UInt8]

    init(_ bytes: some Sequence<UInt8>) { self.bytes = Array(bytes) }

    var members: [(name: String, value: Field)] {
        unsafe bytes.withUnsafeBytes { raw in
            var all: [(name: String, value: Field)] = []
            var walk = unsafe JSONMembers(raw)
            while case .member(let member) = walk.next() {
                all.append((Field(bytes[member.name]).text, Field(bytes[member.value])))
            }
            return all
        }
    }

    subscript(name: String) -> Field { members.first { $0.name == name }?.value ?? Field([]) }

    /// Escapes stay as they are, so that an answer cannot steer the terminal.
    var text: String {
        bytes.first == 0x22 ? String(decoding: bytes.dropFirst().dropLast(), as: UTF8.self) : ""
    }

    /// Bounded, so that no answer makes the arithmetic overflow.
    var number: Int { Int(min(UInt64(String(decoding: bytes, as: UTF8.self)) ?? 0, 1 << 50)) }
}
