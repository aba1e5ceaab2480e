import Wire

/// What `needletail status` says: the problems of all members and a few lines of metrics, from one
/// node's answers.
public struct NodeStatus: Equatable, Sendable {
    public let lines: [String]
    public let isWell: Bool

    /// Every member reports these in the same words, so one line is enough.
    private static let clusterProblems = [
        "member_dead", "member_behind", "groups_unreachable", "copies_missing", "files_missing",
        "outbox_behind", "outbox_failed",
    ]

    /// Takes the bodies of `/ready`, `/metrics` and `/membership?detail=1`. nil: they are not a
    /// node's.
    public init?(ready: [UInt8], metrics: [UInt8], membership: [UInt8]) {
        let (ready, metrics) = (Field(ready), Field(metrics))
        let members = Field(membership).members
        let id = metrics["node_id"].text
        guard !id.isEmpty, ready["status"].text == "ready" || !ready["error"].text.isEmpty,
            let own = members.first(where: { $0.value["node_id"].text == id })
        else { return nil }
        let problems = Self.problems(metrics, members: members.map(\.value))
        isWell = problems.isEmpty

        let alive = members.filter { $0.value["status"].text != "dead" }
        let lagMs = alive.map { $0.value["lag_ms"].number }.max() ?? 0
        let connections = metrics["connections"]
        let size = { (field: Field) in Self.size(field.number) }
        let verdict = problems.isEmpty ? ["All is well."] : problems
        let figures: [String] =
            [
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
            ]
        let files = metrics["files"]
        lines = verdict + figures + Self.copies(own.value, metrics) + Self.spread(own.value, files)
    }

    private static func copies(_ own: Field, _ metrics: Field) -> [String] {
        let (copies, files) = (own["copies"], metrics["files"])
        guard !copies.bytes.isEmpty else { return [] }
        let (groups, short) = (copies["short_groups"].number, copies["short_files"].number)
        let (refusing, missing) = (copies["refusing_groups"].number, files["missing"].number)
        var parts = copies["counted"].bytes == Array("false".utf8) ? ["still counting files"] : []
        if groups + short > 0 {
            parts.append("too few of \(count(groups, "group")) and \(count(short, "file"))")
        }
        if refusing > 0 {
            parts.append("read-modify-writes refused in \(count(refusing, "group"))")
        }
        if missing > 0 { parts.append("this node lacks \(count(missing, "file"))") }
        let problems = metrics["problems"].elements.map { $0["name"].text }
        if problems.contains("member_behind") || problems.contains("disk_refuses_writes") {
            parts.append("a node is not storing new writes")
        }
        return ["copies   " + (parts.isEmpty ? "complete" : parts.joined(separator: ", "))]
    }

    private static func spread(_ own: Field, _ files: Field) -> [String] {
        let map = own["map"]
        guard map["number"].number > 0 else { return [] }
        let moving = map["moving"].number
        // Operators stop a node once it "holds 0 of 128 groups", so it must have nothing else then.
        let (held, left) = (
            own["groups"].number + map["leaving"].number, files["to_hand_over"].number
        )
        let rest = held == 0 && left > 0 ? "\(count(left, "file")) and " : ""
        return [
            "spread   \(map["replicas"].number) copies, this node holds \(rest)\(held) "
                + "of 128 groups, \(moving == 0 ? "none" : "\(moving)") moving"
        ]
    }

    /// One line for each problem: what is wrong, and what to do about it.
    private static func problems(_ metrics: Field, members: [Field]) -> [String] {
        guard !metrics["problems"].bytes.isEmpty else {
            return ["This node is too old to list its problems. Use its own needletail binary."]
        }
        func line(_ problem: Field) -> String {
            let age = time(ms: metrics["timestamp"].number - problem["since"].number)
            return "\(problem["message"].text) \(problem["remedy"].text) "
                + "(\(problem["name"].text), for \(age))"
        }
        let own = metrics["problems"].elements
        let others = members.flatMap { $0["problems"].elements }.filter { problem in
            let isSaid = own.contains { $0["message"].text == problem["message"].text }
            return !isSaid || !clusterProblems.contains(problem["name"].text)
        }
        return own.map(line) + others.map { "On \($0["node"].text): \(line($0))" }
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

    var elements: [Field] {
        unsafe bytes.withUnsafeBytes { raw in
            var all: [Field] = []
            var walk = unsafe JSONElements(raw)
            while case .element(let range) = walk.next() { all.append(Field(bytes[range])) }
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
