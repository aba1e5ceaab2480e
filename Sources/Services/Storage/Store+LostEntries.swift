package import Keyspace
import Machine
import Safety

/// Why a log has lost entries that no retention, trim, deletion or eviction has taken.
package enum LossCause: String {
    case lostPages = "no node has its oldest pages"
    case lostHead = "no node has its end"
    case restore = "a restore has replaced it"
}

/// The logs whose losses a shard has reported within the last minute.
struct RecentLosses {
    private static var windowMs: UInt64 { 60_000 }
    /// A damaged disk may hit every log at once.
    private static var linesMax: Int { 20 }
    private static var namesMax: Int { 1024 }

    private var names: Set<RecordName> = []
    private var lineCount = 0
    private var endMs: UInt64 = 0

    /// False: the log is known already.
    mutating func add(_ name: RecordName, nowMs: UInt64) -> Bool {
        if nowMs >= endMs {
            self = RecentLosses()
            endMs = nowMs + Self.windowMs
        }
        if names.count == Self.namesMax { names = [] }
        return names.insert(name).inserted
    }

    mutating func admitLine() -> Bool {
        lineCount += 1
        return lineCount <= Self.linesMax
    }
}

extension Store {
    /// Counts and logs entries that are gone although nobody has asked for that. All code that gives
    /// up entries calls this.
    @inline(never)
    package mutating func reportLostEntries(_ count: Int, of name: RecordName, cause: LossCause) {
        guard count > 0 else { return }
        let isNews = logs.losses.add(name, nowMs: nowMs)
        // A draft runs again if another node's proposal comes first.
        guard isNews || !isDrafting else { return }
        counts.lostEntries &+= UInt64(count)
        guard logs.losses.admitLine() else { return }
        let table = String(decoding: self.name(of: name.table), as: UTF8.self)
        log.warn(
            "log lost entries", ("table", table),
            ("key", String(decoding: name.key, as: UTF8.self)),
            ("entries", count), ("cause", cause.rawValue))
    }

    /// Lets a test lose a page. nil: the log has no such page.
    package func nameForTest(ofPage number: UInt64, ofLog head: RecordName) -> RecordName? {
        let key = keyspace.keyForTest(ofPage: number, ofLog: head.key.bytes, in: head.table)
        return key.map { RecordName(table: ReservedTable.logs, key: $0) }
    }

    /// Whether a restore has brought this log, and it has lost no entry since.
    package mutating func hasLog(_ expected: LogExpectation, in table: TableNumber) -> Bool {
        let retention = retention(of: table)
        return keyspace.hasLog(expected, in: table, tableRetention: retention, at: wallMs)
    }
}
