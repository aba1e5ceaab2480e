/// Parameters of Redis that `CONFIG SET` takes while the node runs. They hold until it restarts.
///
/// Some affect the replies of OBJECT ENCODING, SLOWLOG and LATENCY, or limit the writes of Redis
/// clients. The others tune features that do not exist here. Setup scripts send them, so they are
/// accepted and shown, but do nothing; docs/reference/differences-from-redis.md says which.
public struct Tunables: Sendable {
    public enum Kind: Sendable {
        case number(ClosedRange<Int64>)
        case flag
        case text
    }

    public struct Parameter: Sendable {
        public let name: String
        let defaultValue: String
        public let kind: Kind
    }

    private static let counts = 0...Int64.max

    /// Names that mean the same parameter.
    private static let aliases = [
        "hash-max-ziplist-entries": "hash-max-listpack-entries",
        "hash-max-ziplist-value": "hash-max-listpack-value",
        "zset-max-ziplist-entries": "zset-max-listpack-entries",
        "zset-max-ziplist-value": "zset-max-listpack-value",
        "list-max-ziplist-size": "list-max-listpack-size", "lua-time-limit": "busy-reply-threshold",
        "repl-ping-slave-period": "repl-ping-replica-period",
        "slave-serve-stale-data": "replica-serve-stale-data",
        "slave-read-only": "replica-read-only", "slave-priority": "replica-priority",
        "min-slaves-to-write": "min-replicas-to-write",
        "min-slaves-max-lag": "min-replicas-max-lag",
    ]

    private static let numbers: [(String, Int64, ClosedRange<Int64>)] = [
        ("hash-max-listpack-entries", 512, counts), ("hash-max-listpack-value", 64, counts),
        ("zset-max-listpack-entries", 128, counts), ("zset-max-listpack-value", 64, counts),
        ("set-max-listpack-entries", 128, counts), ("set-max-listpack-value", 64, counts),
        ("set-max-intset-entries", 512, counts), ("slowlog-max-len", 128, counts),
        ("slowlog-log-slower-than", 10_000, -1...Int64.max),
        ("latency-monitor-threshold", 0, counts),
        ("list-max-listpack-size", -2, -5...Int64.max), ("list-compress-depth", 0, counts),
        ("stream-node-max-bytes", 4096, counts), ("stream-node-max-entries", 100, counts),
        ("hll-sparse-max-bytes", 3000, counts), ("hz", 10, 1...500),
        ("busy-reply-threshold", 5000, counts), ("active-expire-effort", 1, 1...10),
        ("tracking-table-max-keys", 1_000_000, counts), ("maxmemory-samples", 5, 1...64),
        ("client-query-buffer-limit", 1 << 30, counts), ("tcp-keepalive", 300, counts),
        ("repl-ping-replica-period", 10, counts), ("repl-timeout", 60, counts),
        ("repl-backlog-size", 1 << 20, counts), ("repl-backlog-ttl", 3600, counts),
        ("repl-diskless-sync-delay", 5, counts), ("min-replicas-to-write", 0, counts),
        ("min-replicas-max-lag", 10, counts), ("replica-priority", 100, counts),
        ("auto-aof-rewrite-percentage", 100, counts),
        ("auto-aof-rewrite-min-size", 64 << 20, counts), ("acllog-max-len", 128, counts),
        ("key-load-delay", 0, Int64.min...Int64.max),
        ("rdb-key-save-delay", 0, Int64.min...Int64.max),
    ]

    private static let flags: [(String, Bool)] = [
        ("activedefrag", false), ("activerehashing", true), ("dynamic-hz", true),
        ("lazyfree-lazy-eviction", false), ("lazyfree-lazy-expire", false),
        ("lazyfree-lazy-server-del", false), ("lazyfree-lazy-user-del", false),
        ("lazyfree-lazy-user-flush", false), ("repl-diskless-sync", true),
        ("replica-serve-stale-data", true), ("replica-read-only", true),
        ("aof-use-rdb-preamble", true), ("aof-load-truncated", true),
        ("no-appendfsync-on-rewrite", false), ("rdb-save-incremental-fsync", true),
        ("aof-rewrite-incremental-fsync", true),
    ]

    private static let texts: [(String, String)] = [
        ("client-output-buffer-limit", "normal 0 0 0 slave 0 0 0 pubsub 4194304 0 0"),
        ("masteruser", ""), ("masterauth", ""), ("maxmemory-clients", "0"),
        ("sanitize-dump-payload", "yes"),
    ]

    public static let all: [Parameter] =
        numbers.map { Parameter(name: $0.0, defaultValue: "\($0.1)", kind: .number($0.2)) }
        + flags.map { Parameter(name: $0.0, defaultValue: $0.1 ? "yes" : "no", kind: .flag) }
        + texts.map { Parameter(name: $0.0, defaultValue: $0.1, kind: .text) }

    private var values = Dictionary(uniqueKeysWithValues: all.map { ($0.name, $0.defaultValue) })

    /// Delays that Redis' own tests set. They are shown only when requested by name.
    public static let hidden = ["key-load-delay", "rdb-key-save-delay"]

    public init() {}

    /// Every name with its value, aliases included.
    public var shown: [(String, String)] {
        Self.all.map { ($0.name, values[$0.name] ?? "") }
            + Self.aliases.sorted { $0.key < $1.key }.map { ($0.key, values[$0.value] ?? "") }
    }

    public static func isKnown(_ name: String) -> Bool {
        let name = aliases[name] ?? name
        return all.contains { $0.name == name }
    }

    public func integerValue(of name: String) -> Int64 { Int64(values[name] ?? "") ?? 0 }

    /// Validates a value. Returns its stored form, or the reason for refusing it.
    public static func validate(_ name: String, value: String) -> Result<String, Refusal> {
        let name = aliases[name] ?? name
        guard let parameter = all.first(where: { $0.name == name }) else {
            return .failure(Refusal(text: "unknown parameter"))
        }
        switch parameter.kind {
        case .text: return .success(value)
        case .flag:
            let flag = value.lowercased()
            guard flag == "yes" || flag == "no" else {
                return .failure(Refusal(text: "argument must be 'yes' or 'no'"))
            }
            return .success(flag)
        case .number(let range):
            guard let number = parseQuantity(value) else {
                return .failure(Refusal(text: "argument couldn't be parsed into an integer"))
            }
            guard range.contains(number) else {
                return .failure(
                    Refusal(
                        text:
                            "argument must be between \(range.lowerBound) and \(range.upperBound) inclusive"
                    ))
            }
            return .success("\(number)")
        }
    }

    public struct Refusal: Error { public let text: String }

    /// Parses a number with an optional unit: `100`, `64mb`, `1k`.
    public static func parseQuantity(_ text: String) -> Int64? {
        let text = text.lowercased()
        let digits = text.prefix { $0 == "-" || $0.isNumber }
        let units: [String: Int64] = [
            "": 1, "b": 1, "k": 1000, "kb": 1 << 10, "m": 1_000_000, "mb": 1 << 20,
            "g": 1_000_000_000, "gb": 1 << 30,
        ]
        guard let number = Int64(digits), let unit = units[String(text.dropFirst(digits.count))],
            case let (value, overflows) = number.multipliedReportingOverflow(by: unit), !overflows
        else { return nil }
        return value
    }

    public mutating func set(_ name: String, to value: String) {
        values[Self.aliases[name] ?? name] = value
    }
}
