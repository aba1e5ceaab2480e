import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// Finds a log on its own shard, and checks that the client may use it.
enum LogAccess {
    static func table(named name: LogName, on shard: inout Shard) -> TableNumber? {
        shard.store.table(name.table.bytes, adding: false)
    }

    /// The record that a client asks for, if it may read or write it.
    static func authorizedRecord(for work: TableWork, _ key: Key, on shard: inout Shard)
        throws(DurableReply)
        -> Record?
    {
        let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)
        let refusal =
            unsafe work.kind == .get
            ? shard.readRefusal(work, record: record)
            : shard.writeAccessRefusal(work, record: record)
        if let refusal { throw unsafe DurableReply(shard.addingKeyToRefusal(of: work, refusal)) }
        if work.grows, !work.isDraft, shard.store.isThrottled(work.caller) {
            throw .retryLater(
                "Writes arrive faster than snapshots can compact the journal: try again")
        }
        return unsafe record
    }

    /// The log that a client asks for, if it may; nil if the key is free.
    static func authorizedLog(for work: TableWork, _ key: Key, on shard: inout Shard)
        throws(DurableReply)
        -> Record?
    {
        guard let record = try unsafe authorizedRecord(for: work, key, on: &shard) else {
            return nil
        }
        guard unsafe record.kind == .log else {
            throw .error(.conflict, "The key does not hold a log")
        }
        guard unsafe Log(record).durableStatus != .unfinished else {
            throw .retryLater("The fork is still being created")
        }
        return unsafe record
    }

    /// The same for a request that needs a log.
    static func requireLog(for work: TableWork, _ key: Key, on shard: inout Shard)
        throws(DurableReply) -> Record
    {
        guard let record = try unsafe authorizedLog(for: work, key, on: &shard) else {
            throw .noLog
        }
        guard unsafe Log(record).durableStatus != .deleted else { throw .deleted(.gone) }
        return unsafe record
    }

    static func makeLogWrite(by work: TableWork, _ key: Key, on shard: inout Shard) -> LogWrite {
        unsafe LogWrite(
            key, by: work.caller.principal,
            writableOwners: shard.store.writeAccess(to: work.table, for: work.caller)
                .writableOwners(at: work.key.bytes))
    }

    static func lifetime(of record: Record) -> DurableRequest.Lifetime? {
        let idleMs = unsafe Log(record).idleMs
        return unsafe idleMs > 0
            ? .sliding(ms: idleMs) : record.expiresAt > 0 ? .until(ms: record.expiresAt) : nil
    }

    static func checkState(of cursor: LogCursor) throws(DurableReply) {
        switch cursor.state {
        case .ready, .paused: return
        case .missing: throw .incomplete
        case .gone, .ahead:
            throw .error(.gone, "This offset is not in the log, or was trimmed: read from -1")
        }
    }
}
