import HTTPAPI
import Keyspace
import Outbox
import Safety
import ShardRuntime
import Storage
import Wire

/// Applies a run of appends and withdrawals to its log, each exactly once.
///
/// Consecutive plain appends are one write, and any other call is a write of its own. Each write
/// stores the number of its last call, so the log knows which calls of a repeated run it has.
struct LogCalls {
    /// No client's `Producer-Id` gives a side record of this name.
    private static var side: [UInt8] { Array("outbox".utf8) }
    /// A step ends after so many writes, so that other requests get their turn.
    private static var writesMax: Int { 100 }
    /// It also ends by its cost, because a write may rewrite the log. The other calls then need
    /// another round with the database, so the time is generous.
    private static var stepNs: UInt64 { 10_000_000 }

    private let run: CallRun
    private let isNodeFull: Bool
    /// The number of the last call that the log has.
    private var applied: UInt64 = 0

    init(run: CallRun, isNodeFull: Bool) {
        self.run = run
        self.isNodeFull = isNodeFull
    }

    /// Applies the first calls. The reader sends the others again.
    mutating func apply(at key: borrowing LentKey, on shard: inout Shard) -> RunResult {
        applied = lastAppliedNumber(at: key, on: &shard)
        var result = RunResult()
        // Repeated calls are confirmed before new ones follow, so only the last write can be lost.
        result.failures = run.calls.prefix { $0.number <= applied }.map { _ in nil }
        guard result.failures.isEmpty else { return result }

        let budget = shard.makeStepBudget(ns: Self.stepNs)
        var rest = run.calls[...]
        var writeCount = 0
        // No call may be applied until the database knows of a failure: see `Batch.finishRound`.
        var isTrial = false
        while let first = rest.first, writeCount < Self.writesMax {
            let calls: ArraySlice<CallRun.Call> =
                first.isPlainAppend ? rest.prefix(while: \.isPlainAppend) : rest.prefix(1)
            rest = rest.dropFirst(calls.count)
            var failure: String?
            do throws(DurableReply) {
                if first.valueRange.isEmpty {
                    try withdraw(first, from: key, isTrial: isTrial, on: &shard)
                } else {
                    try append(calls, to: key, isTrial: isTrial, on: &shard)
                }
                if isTrial { return result }
                applied = calls.last?.number ?? applied
                writeCount += 1
            } catch {
                failure = error.error?.string ?? "Refused"
                guard error.status.isFinal else {
                    result.delayReason = failure ?? ""
                    return result
                }
                isTrial = true
            }
            result.failures += Array(repeating: failure, count: calls.count)
            if shard.hasUsedUp(budget) { break }
        }
        return result
    }

    // MARK: The calls

    private func append(
        _ calls: ArraySlice<CallRun.Call>, to key: borrowing LentKey, isTrial: Bool,
        on shard: inout Shard
    ) throws(DurableReply) {
        let log = try findLog(at: key, on: &shard)
        if let log { try checkAppend(to: log, under: shard.store.rules(of: key.table)) }
        let first = calls[calls.startIndex]
        let ranges = calls.map(\.valueRange)
        var options = AppendOptions()
        options.count = run.keep
        var creation = LogUpdate()
        creation.contentType = Array("application/json".utf8)
        var update = creation
        update.retention = options.retention(replacing: log?.retention ?? LogRetention())
        update.isMuted = first.isMuted
        if first.isReplacing {
            update.change = .replace(EntryName(first.id.bytes), isQuiet: first.isQuiet)
        }
        if isTrial || log == nil {
            // A call that fails must leave no empty log behind.
            var trial = update
            trial.isTrial = true
            try key.writeLog(trial, at: ranges, of: key.value, on: &shard)
            if isTrial { return }
            try key.writeLog(creation, on: &shard)
        }
        let number = calls.last?.number ?? applied
        update.markers = [(Self.side, lastWrite(number, end: .zero), chargesWriter: false)]
        try remembering(number, at: key, on: &shard) { (shard: inout Shard) throws(DurableReply) in
            _ = try key.writeLog(update, at: ranges, of: key.value, on: &shard)
        }
    }

    /// It is remembered even if it finds nothing, because the entry may come before a repeat.
    private func withdraw(
        _ call: CallRun.Call, from key: borrowing LentKey, isTrial: Bool, on shard: inout Shard
    ) throws(DurableReply) {
        guard let name = EntryName(call.id.bytes) else { return }
        guard try findLog(at: key, on: &shard) != nil else {
            // The memory limit refuses no number, and absent logs have no other bound.
            if isTrial || isNodeFull { return }
            return try remembering(call.number, at: key, on: &shard) { _ in }
        }
        var update = LogUpdate()
        update.creates = false
        update.change = .remove(name)
        update.isTrial = isTrial
        if isTrial {
            try key.writeLog(update, on: &shard)
            return
        }
        var end = LogOffset.zero
        try remembering(call.number, at: key, on: &shard) {
            (shard: inout Shard) throws(DurableReply) in
            end = try key.writeLog(update, on: &shard)
        }
        // The side follows the removal, because the log's end would not show that a failover has
        // lost it. A full node may refuse the side, and then knows the number for five minutes.
        try? key.setSide(Self.side, to: lastWrite(call.number, end: end).stored, on: &shard)
    }

    // MARK: The log

    private func findLog(at key: borrowing LentKey, on shard: inout Shard) throws(DurableReply)
        -> LogHead?
    {
        if key.isFree(on: &shard) { return nil }
        guard let log = key.log(on: &shard) else {
            throw .error(.conflict, "The key holds a value that is not a log")
        }
        return log
    }

    private func checkAppend(to log: LogHead, under rules: TableRules) throws(DurableReply) {
        // A log keeps its owner. Where that decides who reads, a user who made the log first
        // would see entries that are not meant for them.
        let goesByOwner =
            rules.read == .owner
            || !rules.isReadSet && (rules.read == .open || rules.read == .authenticated)
        guard log.owner.isHidden || !goesByOwner else {
            throw .error(
                .conflict,
                "The log has another owner, so the wrong clients could read this entry: set the table's read rule to granted, or delete the log. Then repeat the call"
            )
        }
        guard log.holdsJSON else { throw .error(.conflict, "This is not a JSON log") }
    }

    // MARK: The numbers

    private func lastAppliedNumber(at key: borrowing LentKey, on shard: inout Shard) -> UInt64 {
        // The log that has got the calls may have expired since, or been replaced.
        let remembered = key.lastOutboxCall(on: &shard)
        guard let last = key.lastAppend(inSide: Self.side, on: &shard) else { return remembered }
        return max(remembered, last.isLost ? last.epoch : last.sequence)
    }

    /// The side has the last number, and as its epoch the one before that write.
    private func lastWrite(_ number: UInt64, end: LogOffset) -> LastAppend {
        var last = LastAppend(end: end, closes: false, nil)
        last.epoch = applied
        last.sequence = number
        return last
    }

    /// Writes, and stores the number in the record that outlasts the log, as one transaction.
    private func remembering(
        _ number: UInt64, at key: borrowing LentKey, on shard: inout Shard,
        _ write: (inout Shard) throws(DurableReply) -> Void
    ) throws(DurableReply) {
        let journalBytes = Store.journalBytesMax(changes: 1)
        guard shard.store.reserveJournalSpace(journalBytes) else {
            throw .retryLater("The disk refuses writes: see /ready")
        }
        let began = shard.store.beginLogTransaction()
        var isWritten = false
        defer {
            shard.store.releaseJournalSpace(journalBytes)
            if isWritten { key.rememberOutboxCall(number, on: &shard) }
            shard.store.endLogTransaction(hasBegun: began)
        }
        try write(&shard)
        isWritten = true
    }
}
