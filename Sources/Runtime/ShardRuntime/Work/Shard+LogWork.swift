package import HTTPAPI
import Identity
package import Keyspace
import Storage
import Wire

/// Work on a log: an append, and the offset at which a reader would begin.
extension Shard {
    /// The table's rules, the owner and `If-Match` are checked by now. `command` has the key, the
    /// writer's rights and the expiry.
    @inline(never)
    mutating func appendToLog(
        _ work: TableWork, command: borrowing Command, record: Record?
    ) -> Outcome {
        let options = unsafe work.appendOptions
        var write = unsafe LogWrite(
            command.key, by: command.principal, writableOwners: command.writableOwners)
        var retention = LogRetention()
        if let record = unsafe record {
            if options.isOnlyIfAbsent { return unsafe preconditionFailed(work, record: record) }
            guard unsafe record.kind == .log else { return Self.noLog }
            let log = unsafe Log(record)
            guard unsafe log.holdsJSON else {
                return .error(.conflict, "This is not a JSON log: append to it at /TABLE/log/KEY")
            }
            retention = unsafe log.retention
        }
        let type: StaticString = "application/json"
        unsafe write.contentType = UnsafeRawBufferPointer(
            start: type.utf8Start, count: type.utf8CodeUnitCount)
        write.retention = options.retention(replacing: retention)
        if work.ttlMs > 0 { write.expiry = command.expiry }
        let digest = options.idempotencyKey
        // A plain append releases nothing, not even an empty change.
        let reply =
            unsafe work.hasEntryOptions
            ? append(work.entry, write, change: work.entryOptions.change, digest: digest)
            : append(UnwrittenLogEntry(work.value), write, change: .none, digest: digest)
        return refusal(ofLogWrite: reply.status)
            ?? Outcome(status: .created, body: .offset(reply.end), position: reply.position)
    }

    @unsafe @inline(always)
    private mutating func append(
        _ entry: UnwrittenLogEntry, _ write: LogWrite, change: EntryChange, digest: Identifier?
    ) -> LogReply {
        guard let digest else { return unsafe store.writeLog(write, entry, change: change) }
        return unsafe store.writeLog(write, entry, change: change, remembering: digest)
    }

    /// nil: the write is done.
    @inline(always)
    mutating func refusal(ofLogWrite status: LogReply.Status) -> Outcome? {
        switch status {
        case .done: nil
        case .wrongKind: Self.noLog
        case .closed: .error(.conflict, "The log is closed: it takes no more entries")
        case .idTooSmall, .idsExhausted:
            .error(.conflict, "The log has used the last possible Redis stream ID")
        case .timeTooEarly: refusalOfEarlyTime()
        case .timeInFuture:
            .error(.conflict, "time lies in the future: give Unix milliseconds, or leave it out")
        case .notOwnRetention: Self.notOwnRetention
        case .missingPage: Self.incompleteLog
        case .notAnInbox: .error(.conflict, Self.notAnInbox)
        case .inboxInDatabase: .error(.conflict, Self.inboxInDatabase)
        case .tooLargeToRewrite: .error(.contentTooLarge, Self.tooLargeToRewrite)
        case .rewritePostponed: Self.rewritePostponed
        case .refused(let status): refusalOutcome(for: status)
        }
    }

    /// An import that repeats an entry takes this for the sign that the entry is stored. So it waits for
    /// the journal as the first reply did, and is withheld if the disk has refused that write.
    @inline(never)
    private mutating func refusalOfEarlyTime() -> Outcome {
        var outcome = Outcome.error(
            .conflict,
            "time must be later than that of every entry that the log has had: import the oldest entries first, and before any new one"
        )
        outcome.position = store.keyspace.position
        return outcome
    }

    /// The reply to an append whose `Idempotency-Key` the log knows; nil for any other.
    @inline(never)
    mutating func outcomeOfRepeatedAppend(_ work: TableWork) -> Outcome? {
        let key = unsafe Key(work.table, work.key, hash: work.hash)
        guard let digest = unsafe work.appendOptions.idempotencyKey,
            let first = unsafe store.rememberedAppend(digest, to: key)
        else { return nil }
        guard unsafe first.matches(work.entry, change: work.entryOptions.change) else {
            return .error(
                .conflict,
                "This Idempotency-Key was used with another value, id, quiet, hooks, state or time")
        }
        // The first append may not be on the disk yet.
        var outcome = Outcome(
            status: .created, body: .offset(first.offset), position: store.keyspace.position)
        outcome.extras.isReplayed = true
        return outcome
    }

    /// A record, and for a log also the offset at which a subscription with `from` would begin, or
    /// the number of entries after an offset.
    @inline(never)
    mutating func readWithLogOffset(_ work: TableWork, key: Key) -> Outcome {
        let stored = unsafe store.keyspace.get(key, at: turn.wallMs)
        if let refusal = unsafe readRefusal(work, record: stored) { return refusal }
        guard let record = unsafe stored else { return .keyNotFound }
        var found = unsafe Outcome.record(.ok, record)
        found.isInbox = unsafe store.isInbox(record, in: work.table)
        if unsafe store.commitPoint.mustDelayReply(revealing: record) {
            found.position = store.keyspace.position
        }
        guard unsafe record.kind == .log, let text = unsafe work.from else { return found }
        if let offset = unsafe LogStart.parseAfterOffset(text.bytes) {
            guard let count = unsafe store.keyspace.entryCount(in: Log(record), after: offset)
            else {
                return Self.incompleteLog
            }
            found.body = unsafe .logWithCount(record, count)
            return found
        }
        guard let from = unsafe LogStart(text.bytes) else { return found }
        let cursor = unsafe store.seek(Log(record), from: from)
        if cursor.state == .gone || cursor.state == .ahead {
            found.body = unsafe .logWithOffset(
                record, store.recoveryOffset(forMissing: cursor.offset, in: Log(record)))
            return found
        }
        guard cursor.state == .ready else { return Self.incompleteLog }
        found.body = unsafe .logWithOffset(record, cursor.offset)
        return found
    }

    /// The error for an id, a state or a mark on a log that can't have them.
    static var notAnInbox: StaticString {
        "Ids and states need a JSON log that keeps at most 1000 entries: set keep on the log or on its table"
    }

    /// The same error where no `keep` would help.
    static var inboxInDatabase: StaticString {
        "A stream in one of Redis' databases has no ids or states: keep inboxes in a table of your own, such as /inbox"
    }

    /// The error for an append to a log that has too much dead space.
    static var tooLargeToRewrite: StaticString {
        "The inbox has over 2 MiB of entries, so it can't free those that were replaced or removed: append with a keep that leaves less than 2 MiB"
    }

    private static var rewritePostponed: Outcome {
        var outcome = Outcome.error(
            .serviceUnavailable, "The log must first free its removed entries: try again")
        outcome.extras.retryAfterS = 1
        return outcome
    }

    static var notOwnRetention: Outcome {
        .error(.forbidden, "Only the log's owner, a backend or the admin may loosen its retention")
    }

    private static var noLog: Outcome {
        .error(.conflict, "The key holds a value that is not a log: delete it, or use another key")
    }

    static var incompleteLog: Outcome {
        var outcome = Outcome.error(
            .serviceUnavailable, "A part of the log has not reached this node yet: try again")
        outcome.extras.retryAfterS = 1
        return outcome
    }
}

extension Store {
    /// Where a reader stands whose offset the log does not have. It never goes back, because lost
    /// entries can return with their node. But no node has issued an offset from the future.
    package mutating func recoveryOffset(forMissing offset: LogOffset, in log: Log) -> LogOffset {
        let isFromFuture =
            unsafe offset > log.end && offset.stamp.milliseconds > wallMs + HybridClock.driftMaxMs
        return unsafe isFromFuture ? log.end : max(offset, log.start)
    }

    package func seek(_ log: Log, from: LogStart) -> LogCursor {
        switch from {
        case .start: unsafe keyspace.seek(log, to: .start)
        case .end: unsafe keyspace.seek(log, to: .end)
        case .last(let count): unsafe keyspace.seek(log, to: .last(count))
        case .after(let offset): unsafe keyspace.seek(log, to: .after(offset))
        }
    }
}
