import Wire

/// What `needletail status` says: the problems of all members and a few lines of metrics, from one
/// node's answers.
public struct NodeStatus: Equatable, Sendable {
    public let lines: [String]
    public let isWell: Bool

    /// Every member reports these in the same words, so one line is enough.
    private static let clusterProblems = [
        "member_dead", "member_behind", "groups_unreachable", "copies_missing", "files_missing",
        "two_members", "outbox_behind", "outbox_failed",
    ]

    /// Takes the bodies of `/ready`, `/metrics` and `/membership?detail=1`. nil: they are not a
    /// node's.
    public init?(ready: [UInt8], metrics: [UInt8], membership: [UInt8]) {
        let ready = JSONText(unchecked: ready)
        let metrics = JSONText(unchecked: metrics)
        let members = JSONText(unchecked: membership).fields
        let id = metrics.at("node_id").shown
        guard !id.isEmpty, ready.at("status").shown == "ready" || !ready.at("error").shown.isEmpty,
            let own = members.first(where: { $0.value.at("node_id").shown == id })
        else { return nil }
        let problems = Self.problems(metrics, members: members.map(\.value))
        isWell = problems.isEmpty

        let alive = members.filter { $0.value.at("status").shown != "dead" }
        let lagMs = alive.map { $0.value.at("lag_ms").number }.max() ?? 0
        let connections = metrics.at("connections")
        let size = { (field: JSONText) in Self.size(field.number) }
        let verdict = problems.isEmpty ? ["All is well."] : problems
        let stats: [String] =
            [
                "node     \(id) at \(own.name.shown), version \(metrics.at("version").shown), "
                    + "up for \(Self.time(ms: metrics.at("uptime_seconds").number * 1000))",
                "data     \(Self.count(metrics.at("key_count").number, "key")) in "
                    + "\(Self.count(metrics.at("tables").number, "table")), "
                    + "\(size(metrics.at("keyspace_bytes"))) of \(size(metrics.at("memory").at("limit_bytes")))",
                "clients  \(connections.at("open").number) of \(connections.at("limit").number) connections, "
                    + Self.count(metrics.at("streams").at("open").number, "listener"),
                members.count == 1
                    ? "cluster  this node runs alone"
                    : "cluster  \(alive.count) of \(members.count) nodes alive, "
                        + "at most \(Self.time(ms: lagMs)) behind",
            ]
        let files = metrics.at("files")
        lines = verdict + stats + Self.copies(own.value, metrics) + Self.spread(own.value, files)
    }

    private static func copies(_ own: JSONText, _ metrics: JSONText) -> [String] {
        let copies = own.at("copies")
        let files = metrics.at("files")
        guard !copies.bytes.isEmpty else { return [] }
        let groups = copies.at("short_groups").number
        let short = copies.at("short_files").number
        let refusing = copies.at("refusing_groups").number
        let missing = files.at("missing").number
        var parts =
            copies.at("counted").bytes == Array("false".utf8) ? ["still counting files"] : []
        if groups + short > 0 {
            parts.append("too few of \(count(groups, "group")) and \(count(short, "file"))")
        }
        if refusing > 0 {
            parts.append("read-modify-writes refused in \(count(refusing, "group"))")
        }
        if missing > 0 { parts.append("this node lacks \(count(missing, "file"))") }
        let stale = copies.at("stale_engines").number
        if stale > 0 { parts.append("NATS is not up to date on \(count(stale, "node"))") }
        let problems = metrics.at("problems").list.map { $0.at("name").shown }
        if problems.contains("member_behind") || problems.contains("disk_refuses_writes") {
            parts.append("a node is not storing new writes")
        }
        return ["copies   " + (parts.isEmpty ? "complete" : parts.joined(separator: ", "))]
    }

    private static func spread(_ own: JSONText, _ files: JSONText) -> [String] {
        let map = own.at("map")
        guard map.at("number").number > 0 else { return [] }
        let moving = map.at("moving").number
        // Operators stop a node once it "holds 0 of 128 groups", so it must have nothing else then.
        let held = own.at("groups").number + map.at("leaving").number
        let left = files.at("to_hand_over").number
        let rest = held == 0 && left > 0 ? "\(count(left, "file")) and " : ""
        return [
            "spread   \(map.at("replicas").number) copies, this node holds \(rest)\(held) "
                + "of 128 groups, \(moving == 0 ? "none" : "\(moving)") moving"
        ]
    }

    /// One line for each problem: what is wrong, and what to do about it.
    private static func problems(_ metrics: JSONText, members: [JSONText]) -> [String] {
        guard !metrics.at("problems").bytes.isEmpty else {
            return ["This node is too old to list its problems. Use its own needletail binary."]
        }
        func line(_ problem: JSONText) -> String {
            let age = time(ms: metrics.at("timestamp").number - problem.at("since").number)
            return "\(problem.at("message").shown) \(problem.at("remedy").shown) "
                + "(\(problem.at("name").shown), for \(age))"
        }
        let own = metrics.at("problems").list
        let others = members.flatMap { $0.at("problems").list }.filter { problem in
            let isSaid = own.contains { $0.at("message").shown == problem.at("message").shown }
            return !isSaid || !clusterProblems.contains(problem.at("name").shown)
        }
        return own.map(line) + others.map { "On \($0.at("node").shown): \(line($0))" }
    }

    private static func count(_ number: Int, _ noun: String) -> String {
        "\(number) \(noun)\(number == 1 ? "" : "s")"
    }

    private static func size(_ bytes: Int) -> String {
        if bytes >= 10 << 30 { return "\(bytes >> 30) GiB" }
        return bytes >= 1 << 20 ? "\(bytes >> 20) MiB" : "\(bytes >> 10) KiB"
    }

    private static func time(ms: Int) -> String {
        let s = max(0, ms + 500) / 1000
        if s < 60 { return "\(s) s" }
        if s < 3600 { return "\(s / 60) min \(s % 60) s" }
        return s < 86400 ? "\(s / 3600) h \(s / 60 % 60) min" : "\(s / 86400) d \(s / 3600 % 24) h"
    }
}

/// What an answer lacks reads as empty, or as 0.
extension JSONText {
    fileprivate func at(_ name: String) -> JSONText {
        fields.first { $0.name.shown == name }?.value ?? JSONText(unchecked: [])
    }

    fileprivate var list: [JSONText] { elements ?? [] }

    /// Escapes stay as they are, so that an answer cannot steer the terminal.
    fileprivate var shown: String {
        bytes.first == 0x22 ? String(decoding: bytes.dropFirst().dropLast(), as: UTF8.self) : ""
    }

    /// Bounded, so that no answer makes the arithmetic overflow.
    fileprivate var number: Int {
        Int(min(UInt64(String(decoding: bytes, as: UTF8.self)) ?? 0, 1 << 50))
    }
}
