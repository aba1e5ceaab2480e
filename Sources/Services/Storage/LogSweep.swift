public import Cluster
import Keyspace
import Safety

/// The value of an anchor: u64 space, u8 length of the table's name, that name, the key of the head.
enum LogAnchor {
    static func encode(space: Space, table: RawSpan, key: RawSpan) -> [UInt8] {
        let start = unsafe withUnsafeBytes(of: space.rawValue) { unsafe Array($0) }
        return start + [UInt8(table.count)] + Array(table) + Array(key)
    }

    static func decode(_ value: [UInt8]) -> (space: Space, table: [UInt8], key: [UInt8]) {
        let keyAt = 9 + Int(value[8])
        let space = Space(rawValue: value.bytes.integer(at: 0))
        return (space, Array(value[9..<keyAt]), Array(value[keyAt...]))
    }

    /// The space and the name of the table.
    static func spaceAndTableName(in value: RawSpan) -> [UInt8] {
        Array(value.extracting(0..<8)) + Array(value.extracting(9..<9 + Int(value[8])))
    }
}

/// Work that a log needs although nobody writes to it.
public struct LogCleanupTask {
    public let head: RecordName
    /// The head must be trimmed, or deleted. Otherwise only parts must be deleted.
    public let trims: Bool
    /// No client has asked for it, and another node may have appended to the log or renewed it.
    public let needsMajority: Bool
    /// nil: the log has only its head.
    let parts: LogParts?
    /// This shard saw the head go.
    let hasEnded: Bool
    /// The log is eventual and has ended here. Another node may still continue it, and win.
    public fileprivate(set) var mayReturn = false
    /// Set if such a log still has more than its anchor, which must then be written anew.
    var anchorOwner: Principal?
}

/// The progress of a scan over all anchors of a shard. The scan finds heads that were overwritten,
/// which costs SET nothing, and entries that have become too old.
public struct LogSweep {
    /// The key of the last anchor that was examined; empty between two rounds.
    var after: [UInt8] = []
    var round = 0
    /// The next round begins if the journal has passed this position, or at this time.
    var position: CommitPosition = 0
    var dueMs: Int64 = 0
    /// The members that lived when this slice began, lowest first.
    var living: [Origin] = []
    /// The pages that were written since they last hastened the sweep.
    var pageCount = 0

    /// On a full node each anchor costs 8 µs of cache misses, and a request may meet a slice on
    /// two shards.
    static var anchorsPerSlice: Int { 32 }
    /// About 4 MiB.
    static var hasteningPages: Int { 256 }
    /// A node that gets writes sweeps all the time, so this keeps the sweep to a fortieth of a shard.
    static var slicePauseMs: Int64 { 10 }
    /// The pause after a slice that had work, as all have after a lower `keep`, and while memory is
    /// nearly full.
    public static var workingPauseMs: Int64 { 2 }
    public static var roundPauseMs: Int64 { 1000 }
    /// One node cleans a log up. In every n-th round, the others do so too.
    static var takeoverRounds: Int { 8 }
}

extension Keyspace {
    fileprivate var isNearlyFull: Bool { freeBytes < liveBytes / 4 }
}

extension Store {
    public var isSweeping: Bool { !logs.sweep.after.isEmpty || logs.retentionScan.isRunning }

    /// Call when the tables' rules may have changed. All logs are then examined again.
    public mutating func scheduleRetentionScan() {
        let limited = (0..<TableNumber(tables.count)).filter {
            tables[$0].retention != LogRetention()
        }
        logs.retentionScan.setTables(limited)
        guard !limited.isEmpty else { return }
        logs.sweep.dueMs = 0
        scheduleLogSweep()
    }

    /// Moves the next slice of the sweep to this time, which may be later than before.
    package mutating func rescheduleLogSweep(atMs dueMs: Int64) { keyspace.sweepDueMs = dueMs }

    /// Makes sure that a sweep comes. Called when a log gets parts.
    public mutating func scheduleLogSweep() {
        keyspace.sweepDueMs = min(keyspace.sweepDueMs, wallMs + LogSweep.roundPauseMs)
    }

    /// Makes the sweep keep up with a writer that overwrites a log and fills it again.
    mutating func speedUpLogSweep(afterPages count: Int) {
        logs.sweep.pageCount += count
        guard logs.sweep.pageCount >= LogSweep.hasteningPages else { return }
        logs.sweep.pageCount = 0
        keyspace.sweepDueMs = min(keyspace.sweepDueMs, wallMs)
    }

    /// The tasks of the next slice of the sweep. Schedules the slice after it.
    public mutating func findLogCleanupTasks(living: [Origin]) -> [LogCleanupTask] {
        logs.sweep.living = living.sorted()
        var tasks: [LogCleanupTask] = []
        for _ in 0..<LogSweep.anchorsPerSlice {
            guard let parts = keyspace.popEndedLog() else {
                return tasks + scanLogAnchors() + scanLogHeads()
            }
            if let task = cleanupTask(for: parts, hasEnded: true) { tasks.append(task) }
        }
        keyspace.sweepDueMs = wallMs
        return tasks
    }

    private mutating func scanLogAnchors() -> [LogCleanupTask] {
        keyspace.sweepDueMs =
            keyspace.recordCount(of: LogParts.table) == 0 ? .max : wallMs + LogSweep.roundPauseMs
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
        var page = keyspace.beginListing(
            LogParts.table, prefix: prefix.bytes, after: after.bytes,
            steps: LogSweep.anchorsPerSlice)
        while let anchor = unsafe keyspace.nextRecord(&page, at: wallMs) {
            unsafe found.append(LogParts(ofKey: anchor.key.bytes))
        }
        logs.sweep.after = unsafe page.isAtEnd ? [] : page.last.map { unsafe Array($0.key) } ?? []
        // Writers may be refused until the sweep reaches the pages of an overwritten log.
        let pauseMs = keyspace.isNearlyFull ? LogSweep.workingPauseMs : LogSweep.slicePauseMs
        if !logs.sweep.after.isEmpty { keyspace.sweepDueMs = wallMs + pauseMs }
        return found.compactMap { cleanupTask(for: $0, hasEnded: false) }
    }

    private mutating func scanLogHeads() -> [LogCleanupTask] {
        var scan = logs.retentionScan
        let heads = scan.scanNextSlice(in: &self)
        logs.retentionScan = scan
        keyspace.sweepDueMs = min(keyspace.sweepDueMs, scan.dueMs)
        return heads.map {
            LogCleanupTask(head: $0, trims: true, needsMajority: true, parts: nil, hasEnded: false)
        }
    }

    /// When a log has to be trimmed or deleted, even if nobody writes to it.
    mutating func retentionDueMs(of log: Log, in table: TableNumber) -> Int64 {
        let trimMs = unsafe keyspace.nextTrimTimeMs(of: log, tableRetention: retention(of: table))
        return unsafe min(trimMs, deletionDueMs(of: log, in: table))
    }

    /// An empty log ends when its last entry would have left by the table's `keep_for`. So one that
    /// its user has emptied ends too, and one that never had an entry stays.
    private mutating func deletionDueMs(of log: Log, in table: TableNumber) -> Int64 {
        let ageMs = retention(of: table).ageMs
        // A log with a status belongs to a fork, which decides when it ends.
        guard ageMs > 0, unsafe log.count == 0 && log.end != .zero && log.durableStatus == nil
        else { return .max }
        return unsafe log.lastTimeMs + ageMs
    }

    private mutating func cleanupTask(for parts: LogParts, hasEnded: Bool) -> LogCleanupTask? {
        guard let anchor = unsafe keyspace.firstPart(.anchor, of: parts) else { return nil }
        let (anchorStamp, anchorOwner) = unsafe (anchor.stamp, anchor.owner)
        let value = unsafe RawSpan(unsafeBuffer: anchor.value)
        let keyAt = 9 + Int(value[8])
        let space = Space(rawValue: value.integer(at: 0))
        guard let table = findOrAddTable(in: space, named: value.extracting(9..<keyAt)) else {
            return nil
        }
        let key = unsafe Key(
            table, value.extracting(keyAt...).unsafeBuffer, hasher: keyspace.hasher)
        // A node that does not serve the log may have its parts and lack its head.
        guard unsafe location(of: key.bytes.bytes, in: table) == .here else { return nil }
        let last = unsafe keyspace.recordOrTombstone(for: key)
        let (lastStamp, mayHaveExpired) = unsafe (last?.stamp, last == nil || last?.expiry != nil)
        var isGone = true
        var trims = false
        if let last = unsafe last, let log = unsafe matchingLog(last, with: parts) {
            isGone = false
            let dueMs = unsafe retentionDueMs(of: log, in: table)
            logs.sweep.dueMs = min(logs.sweep.dueMs, dueMs)
            trims = dueMs <= wallMs
            guard
                unsafe trims || keyspace.oldestObsoletePart(of: parts, before: log.firstPage) != nil
            else {
                return nil
            }
        }
        logs.sweep.dueMs = 0
        let mayReturn = isGone && mayLoseEntries(in: table)
        let dropsAnchor = mayReturn && hasOnlyAnchor(parts)
        if dropsAnchor, !keyspace.hasAllWrites(upTo: anchorStamp) { return nil }
        let name = unsafe RecordName(table: table, key: Array(key.bytes))
        let lastWrite = dropsAnchor ? anchorStamp : lastStamp
        let isMine =
            !isInCluster
            || lastWrite.map { isFirstToClean(name.key.bytes, in: table, writtenAt: $0) }
                ?? hasEnded
        guard isMine || logs.sweep.round % LogSweep.takeoverRounds == 0 else { return nil }
        let task = LogCleanupTask(
            head: name, trims: trims, needsMajority: trims || mayHaveExpired, parts: parts,
            hasEnded: hasEnded, mayReturn: mayReturn,
            anchorOwner: mayReturn && !dropsAnchor ? anchorOwner : nil)
        return !isGone || hasLogEnded(task, lastStamp: lastStamp) ? task : nil
    }

    private mutating func hasOnlyAnchor(_ parts: LogParts) -> Bool {
        [.page, .side].allSatisfy { unsafe keyspace.firstPart($0, of: parts) == nil }
    }

    /// The node that wrote a log last cleans it up. An agreed record names no node, so the first of
    /// its living replicas does.
    mutating func isFirstToClean(_ key: RawSpan, in table: TableNumber, writtenAt stamp: Stamp)
        -> Bool
    {
        guard stamp.isAgreed else { return stamp.origin == pendingChanges.origin }
        var nodes = logs.sweep.living
        if let mapView, isSpread(table) {
            let replicas = mapView.map.replicas(of: group(of: key, in: table))
            nodes = replicas.filter(nodes.contains)
        }
        return nodes.first == pendingChanges.origin
    }

    private func matchingLog(_ record: Record, with parts: LogParts) -> Log? {
        unsafe record.kind == .log && Log(record).parts == parts ? Log(record) : nil
    }

    /// Whether a log whose head is not there has ended. In a cluster the head may be on its way.
    private mutating func hasLogEnded(_ task: LogCleanupTask, lastStamp: Stamp?) -> Bool {
        guard isInCluster, !task.hasEnded, let parts = task.parts else { return true }
        // A restore writes the anchor long after the time in its name.
        let anchorStamp = unsafe keyspace.anchorRecord(of: parts)?.stamp ?? parts.id
        if keyspace.hasAllWrites(upTo: anchorStamp) { return true }
        return lastStamp.map { !anchorStamp.replaces($0) } == true
    }

    /// Applies the retention of the log and of its table. False: more entries must go.
    public mutating func trimLog(for task: LogCleanupTask) -> Bool {
        let name = task.head.key
        let table = task.head.table
        let key = unsafe Key(table, name.bytes.unsafeBuffer, hasher: keyspace.hasher)
        defer { extendLifetime(name) }
        var write = unsafe LogWrite(key, by: .system, writableOwners: .all)
        write.creates = false
        write.renews = false
        let reply = unsafe writeLog(write)
        if reply.status == .done, let head = unsafe reply.record,
            unsafe deletionDueMs(of: Log(head), in: table) <= wallMs
        {
            _ = unsafe execute(Command(.delete, key, by: .system, writableOwners: .all))
        }
        return !reply.isTrimUnfinished
    }

    /// Deletes the parts that the log does not need now. False: `budget` did not suffice.
    public mutating func dropLogParts(for task: LogCleanupTask, budget: inout Int) -> Bool {
        let table = task.head.table
        guard let parts = task.parts, location(of: task.head.key.bytes, in: table) == .here else {
            return true
        }
        let last = unsafe lastVersion(of: task.head)
        let log = unsafe last.flatMap { unsafe self.matchingLog($0, with: parts) }
        let (isGone, lastStamp) = unsafe (log == nil, last?.stamp)
        guard !isGone || hasLogEnded(task, lastStamp: lastStamp) else { return true }
        if isGone, mayLoseEntries(in: table) {
            // If it has ended since the task was found, no replica has confirmed that.
            return !task.mayReturn || dropEventualLog(parts, for: task, budget: &budget)
        }
        return unsafe dropLogParts(parts, before: log?.firstPage, budget: &budget)
    }

    /// If a head without its pages wins after all, the sweep must find it, and make it begin after
    /// them. So the anchor is written anew, and stays until all members have passed that write.
    private mutating func dropEventualLog(
        _ parts: LogParts, for task: LogCleanupTask, budget: inout Int
    ) -> Bool {
        let keepsAnchor = task.anchorOwner != nil
        guard dropLogParts(parts, before: nil, keepsAnchor: keepsAnchor, budget: &budget) else {
            return false
        }
        if let owner = task.anchorOwner {
            _ = writeAnchor(of: parts, table: task.head.table, key: task.head.key.bytes, by: owner)
        }
        return true
    }

    mutating func dropLogParts(
        _ parts: LogParts, before page: UInt64?, keepsAnchor: Bool = false, budget: inout Int
    ) -> Bool {
        while let part = unsafe keyspace.oldestObsoletePart(of: parts, before: page) {
            if keepsAnchor, hasOnlyAnchor(parts) { break }
            guard budget > 0 else { return false }
            budget -= 1
            let status = unsafe withUnsafeTemporaryAllocation(
                byteCount: part.keyCount, alignment: 1
            ) {
                unsafe $0.copyMemory(from: part.key)
                let key = unsafe Key(LogParts.table, .init($0), hasher: keyspace.hasher)
                return unsafe execute(Command(.delete, key, by: .system, writableOwners: .all))
                    .status
            }
            // On a full disk the next round tries again.
            guard status == .deleted else { break }
        }
        return true
    }
}
