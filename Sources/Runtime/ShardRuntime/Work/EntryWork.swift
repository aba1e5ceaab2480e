import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

/// Carries out `/{t}/entries/{k}` on the shard of the log.
enum EntryWork {
    @inline(never)
    static func readPage(_ work: TableWork, key: Key, on shard: inout Shard) -> Outcome {
        let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)
        if let refusal = unsafe shard.readRefusal(work, record: record) { return refusal }
        guard let head = unsafe record, let log = unsafe log(in: head) else { return noLog }
        guard unsafe log.durableStatus != .unfinished else { return Shard.incompleteLog }
        let query = unsafe work.entryQuery
        let page = shard.mail.entryPage
        do {
            try unsafe page.unsafeValue.load(
                from: log, before: query.offset, limit: query.limit, mayWait: !work.isDraft,
                in: &shard.store)
        } catch {
            return outcome(of: error, on: &shard)
        }
        var found = Outcome(status: .ok, body: .entries(page))
        if unsafe shard.store.commitPoint.mustDelayReply(revealing: head) {
            found.position = shard.store.keyspace.position
        }
        return found
    }

    @inline(never)
    static func deleteEntry(_ work: TableWork, key: Key, on shard: inout Shard) -> Outcome {
        let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)
        if let refusal = unsafe shard.writeAccessRefusal(work, record: record) { return refusal }
        guard let log = unsafe record.flatMap(log) else { return noLog }
        guard unsafe log.durableStatus != .unfinished else { return Shard.incompleteLog }
        let offset = unsafe work.entryQuery.offset
        var cursor = unsafe shard.store.seek(log, to: .after(offset))
        cursor.holesLeft = 1
        guard let entry = unsafe shard.store.previousEntry(&cursor), entry.offset == offset else {
            return cursor.state == .missing ? Shard.incompleteLog : entryNotFound(on: &shard)
        }
        let write = unsafe LogWrite(key, by: work.caller.principal, writableOwners: .all)
        let reply = unsafe shard.store.deleteLogEntry(entry.id, write)
        if case .refused(let status) = reply.status { return shard.refusalOutcome(for: status) }
        guard reply.hasDeleted else { return Shard.incompleteLog }
        return Outcome(status: .ok, body: .text("{\"deleted\":1}"), position: reply.position)
    }

    /// A log that was deleted may keep its head for its forks.
    private static func log(in record: Record) -> Log? {
        unsafe record.kind == .log && Log(record).durableStatus != .deleted ? Log(record) : nil
    }

    private static var noLog: Outcome { .error(.notFound, "There is no log at this key") }

    /// A client that repeats its request takes this as success, so it waits for the first one's sync.
    private static func entryNotFound(on shard: inout Shard) -> Outcome {
        var outcome = Outcome.error(.notFound, "The log has no entry at this offset")
        outcome.position = shard.store.keyspace.position
        return outcome
    }

    private static func outcome(of refusal: EntryPage.Refusal, on shard: inout Shard) -> Outcome {
        let message: String
        switch refusal {
        case .later: return .later
        case .missingPage: return Shard.incompleteLog
        case .tooLong(let offset):
            message = "The next entry is too large to be shown: skip it with before=\(offset.text)"
        case .onlyDeleted(let offset):
            message =
                "The next \(BackwardReadEnd.holesMax) entries are deleted: skip them with before=\(offset.text)"
        }
        return Outcome(status: .contentTooLarge, body: shard.mail.makeErrorBody(ErrorText(message)))
    }
}
