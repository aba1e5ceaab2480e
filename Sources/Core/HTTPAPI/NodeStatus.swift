import Wire

/// What `needletail status` says: the problems of all members and a few lines of metrics, from one
/// node's replies.
public struct NodeStatus: Equatable, Sendable {
    public let lines: [String]
    public let isHealthy: Bool
    /// The node's records are at or near `--max-memory`.
    public let isShortOfMemory: Bool

    private static let memoryProblems = ["memory_full", "memory_nearly_full"]

    /// Every member reports these with the same text, so one line is enough.
    private static let clusterProblems = [
        "node_dead", "node_behind", "groups_unreachable", "copies_missing", "files_missing",
        "two_nodes", "outbox_behind", "outbox_failed",
    ]

    /// Takes the bodies of `/ready`, `/metrics` and `/membership?detail=1`. nil: they are not a
    /// node's. `memoryAdvice` names tables, which these public replies don't.
    public init?(
        ready: [UInt8], metrics: [UInt8], membership: [UInt8], memoryAdvice: String? = nil
    ) {
        let ready = JSONText(unchecked: ready)
        let metrics = JSONText(unchecked: metrics)
        let members = JSONText(unchecked: membership).fields
        let id = metrics.field("node_id").displayText
        guard !id.isEmpty,
            ready.field("status").displayText == "ready"
                || !ready.field("error").displayText.isEmpty,
            let own = members.first(where: { $0.value.field("node_id").displayText == id })
        else { return nil }
        let problems = Self.problemLines(
            metrics, members: members.map(\.value), memoryAdvice: memoryAdvice)
        isHealthy = problems.isEmpty
        isShortOfMemory = metrics.field("problems").list.contains {
            Self.memoryProblems.contains($0.field("name").displayText)
        }

        let alive = members.filter { $0.value.field("status").displayText != "dead" }
        let lagMs = alive.map { $0.value.field("lag_ms").number }.max() ?? 0
        let connections = metrics.field("connections")
        let size = { (field: JSONText) in Self.formatSize(field.number) }
        let verdict = problems.isEmpty ? ["All is well."] : problems
        let stats: [String] =
            [
                "node     \(id) at \(own.name.displayText), version \(metrics.field("version").displayText), "
                    + "up for \(Self.formatDuration(ms: metrics.field("uptime_seconds").number * 1000))",
                "data     \(Self.pluralized(metrics.field("key_count").number, "key")) in "
                    + "\(Self.pluralized(metrics.field("tables").number, "table")), "
                    + "\(size(metrics.field("data_bytes"))) of \(size(metrics.field("memory").field("limit_bytes")))",
                "clients  \(connections.field("open").number) of \(connections.field("limit").number) connections, "
                    + Self.pluralized(
                        metrics.field("subscribers").field("open").number, "subscriber"),
                members.count == 1
                    ? "cluster  this node runs alone"
                    : "cluster  \(alive.count) of \(members.count) nodes alive, "
                        + "at most \(Self.formatDuration(ms: lagMs)) behind",
            ]
        let files = metrics.field("files")
        lines =
            verdict + stats + Self.replicaLines(for: own.value, metrics: metrics)
            + Self.spreadLines(for: own.value, files: files)
    }

    /// Takes the body of `/admin/problems`, which lists the node's own problems first.
    public static func memoryAdvice(inAdminProblems body: [UInt8]) -> String? {
        let problem = JSONText(unchecked: body).field("problems").list.first {
            memoryProblems.contains($0.field("name").displayText)
        }
        return problem?.field("remedy").displayText
    }

    private static func replicaLines(for own: JSONText, metrics: JSONText) -> [String] {
        let copies = own.field("copies")
        let files = metrics.field("files")
        guard !copies.bytes.isEmpty else { return [] }
        let groups = copies.field("short_groups").number
        let short = copies.field("short_files").number
        let refusing = copies.field("refusing_groups").number
        let missing = files.field("missing").number
        var parts =
            copies.field("counted").bytes == Array("false".utf8) ? ["still counting files"] : []
        if groups + short > 0 {
            parts.append(
                "too few of \(pluralized(groups, "group")) and \(pluralized(short, "file"))")
        }
        if refusing > 0 {
            parts.append("read-modify-writes refused in \(pluralized(refusing, "group"))")
        }
        if missing > 0 { parts.append("this node lacks \(pluralized(missing, "file"))") }
        let stale = copies.field("stale_nats").number
        if stale > 0 { parts.append("NATS is not up to date on \(pluralized(stale, "node"))") }
        let problems = metrics.field("problems").list.map { $0.field("name").displayText }
        if problems.contains("node_behind") || problems.contains("disk_refuses_writes") {
            parts.append("a node is not storing new writes")
        }
        return ["copies   " + (parts.isEmpty ? "complete" : parts.joined(separator: ", "))]
    }

    private static func spreadLines(for own: JSONText, files: JSONText) -> [String] {
        let map = own.field("map")
        guard map.field("number").number > 0 else { return [] }
        let moving = map.field("moving").number
        // Operators stop a node once it "holds 0 of 128 groups", so it must have nothing else then.
        let held = own.field("groups").number + map.field("leaving").number
        let left = files.field("to_hand_over").number
        let rest = held == 0 && left > 0 ? "\(pluralized(left, "file")) and " : ""
        return [
            "spread   \(map.field("replicas").number) copies, this node holds \(rest)\(held) "
                + "of 128 groups, \(moving == 0 ? "none" : "\(moving)") moving"
        ]
    }

    /// One line for each problem: what is wrong, and what to do about it.
    private static func problemLines(
        _ metrics: JSONText, members: [JSONText], memoryAdvice: String?
    ) -> [String] {
        guard !metrics.field("problems").bytes.isEmpty else {
            return ["This node is too old to list its problems. Use its own needletail binary."]
        }
        func line(_ problem: JSONText, isOwn: Bool) -> String {
            let age = formatDuration(
                ms: metrics.field("timestamp").number - problem.field("since").number)
            let name = problem.field("name").displayText
            let advice = isOwn && memoryProblems.contains(name) ? memoryAdvice : nil
            let remedy = advice ?? problem.field("remedy").displayText
            return "\(problem.field("message").displayText) \(remedy) (\(name), for \(age))"
        }
        let own = metrics.field("problems").list
        let others = members.flatMap { $0.field("problems").list }.filter { problem in
            let isReported = own.contains {
                $0.field("message").displayText == problem.field("message").displayText
            }
            return !isReported || !clusterProblems.contains(problem.field("name").displayText)
        }
        return own.map { line($0, isOwn: true) }
            + others.map { "On \($0.field("node").displayText): \(line($0, isOwn: false))" }
    }

    private static func pluralized(_ number: Int, _ noun: String) -> String {
        "\(number) \(noun)\(number == 1 ? "" : "s")"
    }

    private static func formatSize(_ bytes: Int) -> String {
        if bytes >= 10 << 30 { return "\(bytes >> 30) GiB" }
        return bytes >= 1 << 20 ? "\(bytes >> 20) MiB" : "\(bytes >> 10) KiB"
    }

    private static func formatDuration(ms: Int) -> String {
        let s = max(0, ms + 500) / 1000
        if s < 60 { return "\(s) s" }
        if s < 3600 { return "\(s / 60) min \(s % 60) s" }
        return s < 86400 ? "\(s / 3600) h \(s / 60 % 60) min" : "\(s / 86400) d \(s / 3600 % 24) h"
    }
}

/// A field that a reply lacks reads as empty, or as 0.
extension JSONText {
    fileprivate func field(_ name: String) -> JSONText {
        fields.first { $0.name.displayText == name }?.value ?? JSONText(unchecked: [])
    }

    fileprivate var list: [JSONText] { elements ?? [] }

    /// Escapes stay as they are, so that a reply cannot steer the terminal.
    fileprivate var displayText: String {
        bytes.first == 0x22 ? String(decoding: bytes.dropFirst().dropLast(), as: UTF8.self) : ""
    }

    /// Bounded, so that no reply makes the arithmetic overflow.
    fileprivate var number: Int {
        Int(min(UInt64(String(decoding: bytes, as: UTF8.self)) ?? 0, 1 << 50))
    }
}
