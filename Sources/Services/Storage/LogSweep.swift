import Cluster
import Keyspace
import Safety

/// The value of an anchor: u64 space, u8 length of the table's name, that name, the key of the head.
enum LogAnchor {
    static func value(_ space: Space, _ table: RawSpan, _ key: RawSpan) -> [UInt8] {
        let start = unsafe withUnsafeBytes(of: space.rawValue) { unsafe Array($0) }
        return start + [UInt8(table.count)] + Array(table) + Array(key)
    }

    /// The space and the name of the table.
    static func table(in value: RawSpan) -> [UInt8] {
        Array(value.extracting(0..<8)) + Array(value.extracting(9..<9 + Int(value[8])))
    }
}

/// Work that a log needs although nobody writes to it.
public struct LogChore {
    public let head: RecordName
    /// The head must be trimmed, or deleted. Otherwise only parts must be deleted.
    public let trims: Bool
    /// No client has asked for it, and another node may have appended to the log or renewed it.
    public let needsMajority: Bool
    /// nil: the log has only its head.
    let parts: LogParts?
    /// This shard saw the head go.
    let hasEnded: Bool
}

/// The place of a scan over all anchors of a shard. The scan finds heads that were overwritten,
/// which costs SET nothing, and entries that have become too old.
public struct LogSweep {
    /// The key of the last anchor that was examined; empty between two rounds.
    var after: [UInt8] = []
    var round = 0
    /// The next round begins if the journal has passed this position, or at this time.
    var position: CommitPosition = 0
    var dueMs: Int64 = 0
    /// The pages that were written since they last hastened the sweep.
    var pageCount = 0

    static var anchorsPerSlice: Int { 128 }
    /// About 4 MiB.
    static var hasteningPages: Int { 256 }
    public static var slicePauseMs: Int64 { 10 }
    public static var roundPauseMs: Int64 { 1000 }
    /// A chore is left to the node that wrote the log last, except in one of so many rounds.
    static var patienceRounds: Int { 8 }
}

extension Store {
    public var isSweeping: Bool {
        mutating get { !logs.sweep.after.isEmpty || logs.retentionScan.isRunning }
    }

    /// Call when the tables' rules may have changed. All logs are then examined again.
    public mutating func reviewRetention() {
        let limited = (0..<TableNumber(tables.count)).filter {
            tables[$0].retention != LogRetention()
        }
        logs.retentionScan.cover(limited)
        guard !limited.isEmpty else { return }
        logs.sweep.dueMs = 0
        scheduleSweep()
    }

    /// Makes sure that a sweep comes. Called when a log gets parts.
    public mutating func scheduleSweep() {
        keyspace.sweepDueMs = min(keyspace.sweepDueMs, wallMs + LogSweep.roundPauseMs)
    }

    /// Makes the sweep keep up with a writer that overwrites a log and fills it again.
    mutating func hastenSweep(afterPages count: Int) {
        logs.sweep.pageCount += count
        guard logs.sweep.pageCount >= LogSweep.hasteningPages else { return }
        logs.sweep.pageCount = 0
        keyspace.sweepDueMs = min(keyspace.sweepDueMs, wallMs)
    }

    /// The chores of the next slice of the sweep. Schedules the slice after it.
    public mutating func findLogChores() -> [LogChore] {
        var chores: [LogChore] = []
        for _ in 0..<LogSweep.anchorsPerSlice {
            guard let parts = keyspace.nextEndedLog() else {
                return chores + scanAnchors() + scanHeads()
            }
            if let chore = chore(for: parts, hasEnded: true) { chores.append(chore) }
        }
        keyspace.sweepDueMs = wallMs
        return chores
    }

    private mutating func scanAnchors() -> [LogChore] {
        keyspace.sweepDueMs =
            keyspace.count(of: LogParts.table) == 0 ? .max : wallMs + LogSweep.roundPauseMs
        if logs.sweep.after.isEmpty {
            guard keyspace.position != logs.sweep.position || logs.sweep.dueMs <= wallMs else {
                return []
            }
            logs.sweep.position = keyspace.position
            logs.sweep.dueMs = .max
            logs.sweep.round += 1
        }
        var found: [LogParts] = []
        let after = logs.sweep.after
        let prefix = [LogParts.Kind.anchor.rawValue]
        var page = keyspace.list(
            LogParts.table, prefix: prefix.bytes, after: after.bytes,
            steps: LogSweep.anchorsPerSlice)
        while let anchor = unsafe keyspace.next(&page, at: wallMs) {
            unsafe found.append(LogParts(ofKey: anchor.key.bytes))
        }
        logs.sweep.after = unsafe page.isAtEnd ? [] : page.last.map { unsafe Array($0.key) } ?? []
        if !logs.sweep.after.isEmpty { keyspace.sweepDueMs = wallMs + LogSweep.slicePauseMs }
        return found.compactMap { chore(for: $0, hasEnded: false) }
    }

    private mutating func scanHeads() -> [LogChore] {
        var scan = logs.retentionScan
        let heads = scan.advance(in: &self)
        logs.retentionScan = scan
        keyspace.sweepDueMs = min(keyspace.sweepDueMs, scan.dueMs)
        return heads.map {
            LogChore(head: $0, trims: true, needsMajority: true, parts: nil, hasEnded: false)
        }
    }

    /// When a log has to be trimmed or deleted, even if nobody writes to it.
    mutating func retentionDueMs(of log: Log, in table: TableNumber) -> Int64 {
        let trimMs = unsafe keyspace.trimDueMs(of: log, tableRetention: retention(of: table))
        return unsafe min(trimMs, deletionDueMs(of: log, in: table))
    }

    /// An empty log ends when its last entry would have left by the table's `keep_for`. So one that
    /// its user has emptied ends too, and one that never had an entry stays.
    private mutating func deletionDueMs(of log: Log, in table: TableNumber) -> Int64 {
        let ageMs = retention(of: table).ageMs
        // A log with a status belongs to a fork, which decides when it ends.
        guard ageMs > 0, unsafe log.count == 0 && log.end != .zero && log.durableStatus == nil
        else { return .max }
        return unsafe log.end.stamp.milliseconds + ageMs
    }

    private mutating func chore(for parts: LogParts, hasEnded: Bool) -> LogChore? {
        guard let anchor = unsafe keyspace.firstPart(.anchor, of: parts) else { return nil }
        let value = unsafe RawSpan(unsafeBuffer: anchor.value)
        let keyAt = 9 + Int(value[8])
        let space = Space(rawValue: value.integer(at: 0))
        guard let table = table(space, value.extracting(9..<keyAt)) else { return nil }
        let key = unsafe Key(table, value.extracting(keyAt...).unsafeBuffer, keyspace.hashing)
        // A node that does not serve the log may have its parts and lack its head.
        guard unsafe place(of: key.bytes.bytes, in: table) == .here else { return nil }
        let last = unsafe keyspace.lastVersion(of: key)
        var trims = false
        if let last = unsafe last, let log = unsafe log(last, with: parts) {
            let dueMs = unsafe retentionDueMs(of: log, in: table)
            logs.sweep.dueMs = min(logs.sweep.dueMs, dueMs)
            trims = dueMs <= wallMs
            guard unsafe trims || keyspace.needlessPart(of: parts, before: log.firstPage) != nil
            else {
                return nil
            }
        }
        logs.sweep.dueMs = 0
        let isMine =
            unsafe !isInCluster
            || last.map { unsafe $0.stamp.origin == pendingChanges.origin } ?? hasEnded
        guard isMine || logs.sweep.round % LogSweep.patienceRounds == 0 else { return nil }
        let name = unsafe RecordName(table: table, key: Array(key.bytes))
        let mayHaveExpired = unsafe last.map { unsafe $0.expiry != nil } ?? true
        let chore = LogChore(
            head: name, trims: trims, needsMajority: trims || mayHaveExpired, parts: parts,
            hasEnded: hasEnded)
        return unsafe last.flatMap { unsafe log($0, with: parts) } != nil || isOver(chore, last)
            ? chore : nil
    }

    private func log(_ record: Record, with parts: LogParts) -> Log? {
        unsafe record.kind == .log && Log(record).parts == parts ? Log(record) : nil
    }

    /// Whether a log whose head is not there has ended. In a cluster the head may be on its way.
    private mutating func isOver(_ chore: LogChore, _ last: Record?) -> Bool {
        guard isInCluster, !chore.hasEnded, let parts = chore.parts else { return true }
        if keyspace.isSettled(parts.id) { return true }
        // A later write may still lose to a strong log. See `LogConflicts`.
        guard !hasStrongLogs(chore.head.table) else { return false }
        return unsafe last.map { unsafe $0.stamp >= parts.id } == true
    }

    /// Applies the retention of the log and of its table. False: more entries must go.
    public mutating func trim(for chore: LogChore) -> Bool {
        let name = chore.head.key
        let table = chore.head.table
        let key = unsafe Key(table, name.bytes.unsafeBuffer, keyspace.hashing)
        defer { extendLifetime(name) }
        var write = unsafe LogWrite(key, by: .system, reach: .all)
        write.creates = false
        write.renews = false
        let reply = unsafe writeLog(write)
        if reply.status == .done, let head = unsafe reply.record,
            unsafe deletionDueMs(of: Log(head), in: table) <= wallMs
        {
            _ = unsafe change(Command(.delete, key, by: .system, reach: .all))
        }
        return !reply.isTrimUnfinished
    }

    /// Deletes the parts that the log does not need now. False: `budget` did not suffice.
    public mutating func dropParts(for chore: LogChore, budget: inout Int) -> Bool {
        let table = chore.head.table
        guard let parts = chore.parts, place(of: chore.head.key.bytes, in: table) == .here else {
            return true
        }
        let last = unsafe lastVersion(of: chore.head)
        let log = unsafe last.flatMap { unsafe self.log($0, with: parts) }
        guard unsafe log != nil || isOver(chore, last) else { return true }
        return unsafe dropParts(parts, before: log?.firstPage, budget: &budget)
    }

    mutating func dropParts(_ parts: LogParts, before page: UInt64?, budget: inout Int) -> Bool {
        while let part = unsafe keyspace.needlessPart(of: parts, before: page) {
            guard budget > 0 else { return false }
            budget -= 1
            let status = unsafe withUnsafeTemporaryAllocation(
                byteCount: part.keyCount, alignment: 1
            ) {
                unsafe $0.copyMemory(from: part.key)
                let key = unsafe Key(LogParts.table, .init($0), keyspace.hashing)
                return unsafe change(Command(.delete, key, by: .system, reach: .all)).status
            }
            // On a full disk the next round tries again.
            guard status == .deleted else { break }
        }
        return true
    }
}
