import HTTPAPI
import Keyspace
import Machine
import Outbox
import ShardRuntime
import Storage
import Wire

extension HTTPStatus {
    /// Whether a call from PostgreSQL would get this refusal at any later time, too.
    var isFinal: Bool { self == .conflict || self == .contentTooLarge }
}

/// Executes the stored calls from PostgreSQL on the shard of their key. No rule of a table binds
/// them.
extension CallRun {
    /// No client's `Producer-Id` gives a side record of this name.
    private static var outboxSide: [UInt8] { Array("outbox".utf8) }

    /// `work.value` has the run's values. A draft may call this twice.
    func execute(_ work: TableWork, _ key: Key, deadlineMs: UInt64, on shard: inout Shard)
        -> RunResult
    {
        // The clock is read after the turn's, which makes the stamps. So a process that freezes
        // below this line writes with old stamps, and they lose to those of the next reader.
        guard Clock.monotonicMs() < deadlineMs else {
            return RunResult(delayReason: "The write did not begin in time")
        }
        shard.store.keyspace.sparesReserve = true
        defer { shard.store.keyspace.sparesReserve = false }
        var result = RunResult()
        if kind == .entries {
            do throws(DurableReply) {
                result.failures = unsafe Array(
                    repeating: nil, count: try appendIdempotently(work, key, on: &shard))
            } catch {
                let reason = error.error?.string ?? ""
                guard error.status.isFinal else { return RunResult(delayReason: reason) }
                result.failures = Array(repeating: reason, count: calls.count)
            }
            return result
        }
        for call in calls {
            let outcome = unsafe Self.applyCall(call, work: work, key: key, on: &shard)
            let isApplied = outcome.status.rawValue < 300 || outcome.status == .notFound
            guard isApplied || outcome.status.isFinal else {
                result.delayReason = unsafe outcome.error?.string ?? ""
                break
            }
            unsafe result.failures.append(isApplied ? nil : outcome.error?.string ?? "Refused")
        }
        return result
    }

    private static func applyCall(
        _ call: CallRun.Call, work: TableWork, key: Key, on shard: inout Shard
    ) -> Outcome {
        var command = unsafe Command(
            call.valueRange.isEmpty ? .delete : .put, key, by: .postgres, writableOwners: .all,
            value: Value(.json, UnsafeRawBufferPointer(rebasing: work.value[call.valueRange])))
        if call.ttlMs > 0 { command.expiry = .at(shard.turn.wallMs + call.ttlMs) }
        return unsafe shard.executeCommand(command)
    }

    /// Appends as an idempotent producer, and returns how many calls are in the log.
    private func appendIdempotently(_ work: TableWork, _ key: Key, on shard: inout Shard)
        throws(DurableReply) -> Int
    {
        // The log that has got these calls may have expired since, or been replaced.
        let remembered = unsafe shard.store.lastOutboxCall(at: key)
        let rememberedCount = calls.prefix { $0.number <= remembered }.count
        guard rememberedCount == 0 else { return rememberedCount }

        let record = try unsafe Self.findOrCreateLog(key, on: &shard)
        // The side has the last number, and as its epoch the one before that run.
        let last = unsafe shard.lastAppend(inSideRecord: Self.outboxSide, of: record)
        let applied = last.map { $0.isLost ? $0.epoch : $0.sequence } ?? 0
        // Repeated calls are confirmed before new ones follow, so only the last run can be lost.
        let repeatedCount = calls.prefix { $0.number <= applied }.count
        guard repeatedCount == 0 else { return repeatedCount }

        // A log keeps its owner. Where that decides who reads, a user who made the log first
        // would see entries that are not meant for them.
        let rules = shard.store.rules(of: key.table)
        let goesByOwner =
            rules.read == .owner
            || !rules.isReadSet && (rules.read == .open || rules.read == .authenticated)
        guard unsafe record.owner.isHidden || !goesByOwner else {
            throw .error(
                .conflict,
                "The log has another owner, so the wrong clients could read this entry: set the table's read rule to granted, or delete the log. Then repeat the call"
            )
        }
        let log = unsafe Log(record)
        guard unsafe log.holdsJSON else { throw .error(.conflict, "This is not a JSON log") }
        var options = AppendOptions()
        options.count = keep
        var write = unsafe LogWrite(key, by: .postgres, writableOwners: .all)
        write.retention = unsafe options.retention(replacing: log.retention)
        var next = unsafe LastAppend(end: log.end, closes: false, nil)
        next.epoch = applied
        next.sequence = calls.last?.number ?? applied
        let journalBytes = Store.journalBytesMax(changes: 1)
        guard shard.store.reserveJournalSpace(journalBytes) else {
            throw .retryLater("The disk refuses writes: see /ready")
        }
        let began = shard.store.beginLogTransaction()
        var isAppended = false
        defer {
            shard.store.releaseJournalSpace(journalBytes)
            if isAppended { unsafe shard.store.rememberOutboxCall(next.sequence, at: key) }
            shard.store.endLogTransaction(hasBegun: began)
        }
        _ = try unsafe shard.writeLogEntries(
            write, at: calls.map(\.valueRange), of: work.value.bytes,
            recording: [(Self.outboxSide, next, chargesWriter: false)])
        isAppended = true
        return calls.count
    }

    /// The log at a key, which is made if there is none.
    private static func findOrCreateLog(_ key: Key, on shard: inout Shard) throws(DurableReply)
        -> Record
    {
        if let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs) {
            guard unsafe record.kind == .log else {
                throw .error(.conflict, "The key holds a value that is not a log")
            }
            return unsafe record
        }
        let type: StaticString = "application/json"
        var write = unsafe LogWrite(key, by: .postgres, writableOwners: .all)
        unsafe write.contentType = UnsafeRawBufferPointer(
            start: type.utf8Start, count: type.utf8CodeUnitCount)
        try unsafe shard.writeLogEntries(write)
        guard let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs) else {
            throw .incomplete
        }
        return unsafe record
    }
}
