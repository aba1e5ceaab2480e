package import Keyspace
import Pools
import Storage
import Wire

/// Sends the writes to strong logs of eventual tables through the strong log.
///
/// The first shard knows that of an append. Whether a PUT or a DELETE meets such a log, only the
/// key's shard knows, and it diverts them. The store refuses whatever comes another way.
extension Shard {
    package var hasDivertedWrites: Bool { mutating get { peers.logOrder.hasDivertedWrites } }

    /// Diverted requests hold reply slots for as long as other strong requests do.
    package var mayDivert: Bool {
        mutating get { peers.requests.count <= replySlots.limit(for: .clusterRequest) }
    }

    mutating func writesStrongLog(_ work: TableWork) -> Bool {
        unsafe work.writesLog && store.hasStrongLogs(work.table)
    }

    /// Whether a request that writes no strong log must wait for the connection's earlier ones.
    package func hasPendingLogWrite(_ connection: Connection) -> Bool {
        if connection.pendingCount == 0 { connection.flags.remove(.writesStrongLog) }
        return connection.flags.contains(.writesStrongLog)
    }

    /// Whether an eventual request for a key of this shard has to go through the strong log.
    package mutating func mustDivertToStrongLog(_ key: Key, writes: Bool) -> Bool {
        unsafe peers.logOrder.followsDivertedRequest(keyHash: key.hash, writes: writes)
            || (writes && store.holdsStrongLog(key))
    }

    @inline(never)
    mutating func mustDivertToStrongLog(_ work: TableWork) -> Bool {
        guard !work.isDraft, store.hasStrongLogs(work.table) else { return false }
        let key = unsafe Key(work.table, work.key, hash: work.hash)
        switch work.kind {
        case .check, .publish, .addUse, .listeners: return false
        case .get: return unsafe mustDivertToStrongLog(key, writes: false)
        case .put, .patch, .delete, .append, .logStep, .deleteEntry:
            if unsafe work.writesLog { return true }
            let record = unsafe store.keyspace.get(key, at: turn.wallMs)
            // A WebSocket does not wait for the append that makes the log.
            let followsAppend =
                unsafe record == nil && !work.isReadModifyWrite
                && peers.logOrder.isLastRequest(keyHash: work.hash, from: Tenant(work.caller))
            guard unsafe followsAppend || mustDivertToStrongLog(key, writes: true) else {
                return false
            }
            return unsafe writeAccessRefusal(work, record: record) == nil
        }
    }

    /// Takes work that `runWork` has put off. False: it waits for something else.
    @inline(never)
    mutating func divertToStrongLog(_ work: TableWork, ticket: UInt64, from shard: Int) -> Bool {
        guard unsafe !followsWaitingWrite(work), unsafe mustDivertToStrongLog(work) else {
            return false
        }
        let key = unsafe Key(work.table, work.key, hash: work.hash)
        if unsafe work.isReadModifyWrite, unsafe !work.writesLog, unsafe !store.holdsStrongLog(key)
        {
            // Only the write leader may decide that on a plain value.
            let refusal = Outcome.error(
                .serviceUnavailable, "The key's log is being replaced: try again")
            unsafe postOutcome(refusal, to: shard, ticket: ticket)
        } else if mayDivert, unsafe hasMemoryToCopy(bytes: work.value.count) {
            unsafe proposeWork(work, ticket: ticket, divertedFrom: shard)
        } else {
            let busy = Outcome.error(
                .serviceUnavailable, "Too many requests wait for other nodes: try again")
            unsafe postOutcome(busy, to: shard, ticket: ticket)
        }
        return true
    }
}
