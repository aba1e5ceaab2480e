import HTTPAPI
import Keyspace
import Pools
import Safety
import Storage
import Wire

/// Carries out `/{t}/entries/{k}` and `/{t}/mark/{k}` on the shard of the log.
enum EntryWork {
    @inline(never)
    static func readPage(_ work: TableWork, key: Key, for tenant: Tenant, on shard: inout Shard)
        -> Outcome
    {
        let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)
        if let refusal = unsafe shard.readRefusal(work, record: record) { return refusal }
        guard let head = unsafe record, let log = unsafe log(in: head) else { return noLog }
        guard unsafe log.durableStatus != .unfinished else { return Shard.incompleteLog }
        let query = unsafe work.entryQuery
        let isInbox = unsafe shard.store.isInbox(log, in: work.table)
        guard isInbox || query.states == nil && query.name == nil else {
            let isAllowed = shard.store.allowsInboxes(in: work.table)
            return .error(.conflict, isAllowed ? Shard.notAnInbox : Shard.inboxInDatabase)
        }
        let page = shard.mail.entryPage
        do {
            try unsafe page.unsafeValue.load(
                from: log, isInbox: isInbox, before: query.offset, states: query.states ?? .all,
                name: query.name, limit: query.limit, mayWait: !work.isDraft, for: tenant,
                in: &shard.store)
        } catch {
            return outcome(of: error, on: &shard)
        }
        var found = unsafe Outcome(
            status: .ok, body: .entries(page), tag: (head.version, head.stamp))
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
        let query = unsafe work.entryQuery
        var write = unsafe changingWrite(to: key, by: work.caller)
        if query.name == nil {
            var cursor = unsafe shard.store.keyspace.seek(log, to: .after(query.offset))
            cursor.holesLeft = 1
            guard let entry = unsafe shard.store.keyspace.previousEntry(&cursor),
                entry.offset == query.offset
            else {
                return cursor.state == .missing ? Shard.incompleteLog : noEntry
            }
            write.deleted = entry.id
        }
        let reply = unsafe shard.store.writeLog(
            write, change: query.name.map { .remove($0) } ?? .none)
        if let refusal = shard.refusal(ofLogWrite: reply.status) { return refusal }
        guard reply.hasDeleted else { return noEntry }
        return Outcome(status: .ok, body: .text("{\"deleted\":1}"), position: reply.position)
    }

    @inline(never)
    static func mark(_ work: TableWork, key: Key, on shard: inout Shard) -> Outcome {
        let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)
        if let refusal = unsafe accessRefusal(of: work, record: record, on: &shard) {
            return refusal
        }
        guard let log = unsafe record.flatMap(log) else { return noLog }
        guard unsafe log.durableStatus != .unfinished else { return Shard.incompleteLog }
        guard case .marked(let mark) = unsafe EntryNotice(packed: work.value.bytes) else {
            return .error(.badRequest, "Another node has sent a malformed mark")
        }
        if shard.store.isThrottled(work.caller), !work.isDraft { return Shard.throttled }
        let write = unsafe changingWrite(to: key, by: work.caller)
        let reply = unsafe shard.store.writeLog(write, change: .mark(mark))
        if reply.status == .refused(.tooLarge) {
            return .error(.contentTooLarge, "In a cluster, mark at most 14 MiB of entries at once")
        }
        if let refusal = shard.refusal(ofLogWrite: reply.status) { return refusal }
        let unread = unsafe reply.record.map { unsafe Log($0).summary.unread } ?? 0
        return Outcome(status: .ok, body: .unread(unread), position: reply.position)
    }

    /// Why the client may not do this write. A mark needs either of two rights.
    static func accessRefusal(of work: TableWork, record: Record?, on shard: inout Shard)
        -> Outcome?
    {
        guard let refusal = unsafe shard.writeAccessRefusal(work, record: record) else {
            return nil
        }
        guard work.kind == .mark, work.caller.grants != 0 else { return refusal }
        if unsafe shard.store.mayMark(work.key.bytes, in: work.table, as: work.caller) {
            return nil
        }
        return .error(
            .forbidden,
            "A mark needs the right to write the log, or a token whose mark list names it in a table that is not closed"
        )
    }

    /// The rights are checked by now. The change renews no expiry.
    private static func changingWrite(to key: Key, by caller: Caller) -> LogWrite {
        var write = unsafe LogWrite(key, by: caller.principal, writableOwners: .all)
        write.creates = false
        write.renews = false
        return write
    }

    /// A log that was deleted may keep its head for its forks.
    private static func log(in record: Record) -> Log? {
        unsafe record.kind == .log && Log(record).durableStatus != .deleted ? Log(record) : nil
    }

    private static var noLog: Outcome { .error(.notFound, "There is no log at this key") }

    private static var noEntry: Outcome { .error(.notFound, "The log has no such entry") }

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
