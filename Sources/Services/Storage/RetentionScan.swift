import Cluster
import Keyspace

/// Finds the short logs of a shard that their table's `keep` or `keep_for` has to trim.
///
/// An append applies these rules by itself, so this is for logs that nobody writes to. A log with
/// pages has an anchor, and `LogSweep` finds it by that. A short one is only a record of its table.
struct RetentionScan {
    /// With `LogSweep.slicePauseMs`, a shard examines about 25,000 records a second.
    private static var recordsPerSlice: Int { 256 }
    /// A log that another node should clean up waits for up to `LogSweep.takeoverRounds` rounds.
    /// They must fit into the ten minutes within which a rule reaches every log.
    private static var pauseMsMax: Int64 { 30_000 }

    /// The tables that have a retention.
    private var tables: [TableNumber] = []
    /// The tables that this round has yet to examine. The last one has begun.
    private var walks: [PrefixWalk] = []
    private var round = 0
    private var nextRoundMs = Int64.max
    /// When `scanNextSlice` has work again.
    private(set) var dueMs = Int64.max

    var isRunning: Bool { !walks.isEmpty }

    /// Examines these tables from now on. A running round ends first, so that no stream of changes
    /// to the rules can keep the scan from a table's last records.
    mutating func setTables(_ tables: [TableNumber]) {
        self.tables = tables
        nextRoundMs = tables.isEmpty ? .max : 0
    }

    /// Examines the next slice, and returns the logs in it that this node has to trim.
    mutating func scanNextSlice(in store: inout Store) -> [RecordName] {
        if !isRunning, nextRoundMs <= store.wallMs { beginRound(in: &store) }
        var due: [RecordName] = []
        var stepsLeft = Self.recordsPerSlice
        while stepsLeft > 0, var walk = walks.popLast() {
            let steps = min(stepsLeft, store.keyspace.recordCount(of: walk.table) + 1)
            due += findLogsToTrim(&walk, steps: steps, in: &store)
            stepsLeft -= steps
            if !walk.isAtEnd { walks.append(walk) }
        }
        dueMs = isRunning ? store.wallMs + LogSweep.slicePauseMs : nextRoundMs
        return due
    }

    /// An entry outlives `keep_for` by a tenth of it at most, or by the shortest pause.
    private mutating func beginRound(in store: inout Store) {
        round += 1
        walks = tables.map { PrefixWalk($0) }
        let ages = tables.map { store.retention(of: $0).ageMs }.filter { $0 > 0 }
        let pauseMs = min((ages.min() ?? .max) / 10, Self.pauseMsMax)
        nextRoundMs = store.wallMs + max(pauseMs, LogSweep.roundPauseMs)
    }

    private func findLogsToTrim(_ walk: inout PrefixWalk, steps: Int, in store: inout Store)
        -> [RecordName]
    {
        let table = walk.table
        var heads: [Record] = unsafe []
        unsafe walk.advance(in: &store, steps: steps) { record in
            if unsafe record.kind == .log && !Log(record).hasParts { unsafe heads.append(record) }
        }
        let includesAll = !store.isInCluster || round.isMultiple(of: LogSweep.takeoverRounds)
        return unsafe heads.compactMap { head in
            guard
                unsafe includesAll
                    || store.isFirstToClean(head.key.bytes, in: table, writtenAt: head.stamp),
                unsafe store.retentionDueMs(of: Log(head), in: table) <= store.wallMs,
                unsafe store.location(of: head.key.bytes, in: table) == .here
            else { return nil }
            return unsafe RecordName(table: table, key: Array(head.key))
        }
    }
}
