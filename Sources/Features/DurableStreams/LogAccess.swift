import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// What the protocol makes of the state of a key.
extension LentKey {
    /// The log that a client asks for; nil if the key is free.
    func finishedLog(on shard: inout Shard) throws(DurableReply) -> LogHead? {
        guard let log = log(on: &shard) else {
            if isFree(on: &shard) { return nil }
            throw .error(.conflict, "The key does not hold a log")
        }
        guard log.status != .unfinished else {
            throw .retryLater("The fork is still being created")
        }
        return log
    }

    /// The same for a request that needs a log.
    func requireLog(on shard: inout Shard) throws(DurableReply) -> LogHead {
        guard let log = try finishedLog(on: &shard) else { throw .noLog }
        guard log.status != .deleted else { throw .deleted(.gone) }
        return log
    }
}

extension LogHead {
    var lifetime: DurableRequest.Lifetime? {
        idleMs > 0 ? .sliding(ms: idleMs) : expiresAt > 0 ? .until(ms: expiresAt) : nil
    }
}

extension LogCursor.State {
    func check() throws(DurableReply) {
        switch self {
        case .ready, .paused: return
        case .missing: throw .incomplete
        case .gone, .ahead:
            throw .error(.gone, "This offset is not in the log, or was trimmed: read from -1")
        }
    }
}

extension LogName {
    /// nil: this node does not know the table.
    func tableNumber(on shard: inout Shard) -> TableNumber? {
        shard.store.table(table.bytes, adding: false)
    }
}
