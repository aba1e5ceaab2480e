import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// SAVE, BGSAVE and LASTSAVE work on dumps in the format of Redis. BGREWRITEAOF starts a snapshot,
/// which compacts the journal as a rewrite compacts Redis' append-only file.
enum SaveCommands {
    private static var alreadySavingError: StaticString {
        "ERR Background save already in progress"
    }

    /// SAVE: requests a dump, and replies once the dump is written. Other clients are served
    /// meanwhile. Later commands on this connection wait, as in Redis.
    static func handleSave(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        guard let slot = shard.replySlots.reserve(for: .request) else {
            return shard[.redis].out.writeError(RedisError.busy)
        }
        guard
            let dump = shard.store.durability.dumper?.requestDump(
                at: shard.turn.nowMs, libraries: shard[.redis].shared.scripts.libraryTexts)
        else {
            return shard[.redis].out.writeError(alreadySavingError)
        }
        // Without a reply, SAVE is the same as BGSAVE.
        if shard[.redis].sessions[session].mode.isMuted { return }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return }
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        shard.allowAnyTime(forReply: ticket)
        shard[.redis].saves.add(ticket, waitingFor: dump)
    }

    /// The replies to the clients whose dumps have ended.
    static func takeReplies(for saves: inout SaveWaiters, in store: inout Store) -> [(
        UInt64, String
    )] {
        guard let dumper = store.durability.dumper else { return [] }
        let ended = store.durability.signals.dumpsEnded.load(ordering: .acquiring)
        let reply = dumper.metrics.lastFailed ? "-ERR\r\n" : "+OK\r\n"
        return saves.takeTickets(ofDumpsThrough: ended).map { ($0, reply) }
    }

    /// BGSAVE and BGREWRITEAOF, which reply immediately.
    static func handleBackgroundSaveCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, libraries: [[UInt8]],
        isInTransaction: Bool, at nowMs: UInt64, into out: inout RESPWriter, in store: inout Store
    ) {
        if metadata.command == .bgsave, arguments.count > 1,
            arguments.count > 2 || !arguments[1].equalsOption("schedule")
        {
            return out.writeError(RedisError.syntax)
        }
        if metadata.command == .bgsave {
            guard
                store.durability.dumper?.requestDump(
                    at: nowMs, libraries: libraries) != nil
            else {
                return out.writeError(alreadySavingError)
            }
            // Redis waits for the end of a transaction before it forks, and its reply says so.
            return out.writeSimpleString(
                isInTransaction
                    ? "Background saving scheduled" : "Background saving started")
        }
        guard !store.durability.signals.isRunning else {
            return out.writeError("ERR Background append only file rewriting already in progress")
        }
        guard store.durability.snapshotter?.requestSnapshot(at: nowMs) == true
        else {
            return out.writeError(
                "ERR Can't execute an AOF background rewriting. Please check the server logs for more information."
            )
        }
        out.writeSimpleString(
            isInTransaction
                ? "Background append only file rewriting scheduled"
                : "Background append only file rewriting started")
    }
}

/// The connections of a shard that wait for the reply to SAVE.
package struct SaveWaiters {
    private var waiters: [(ticket: UInt64, dump: UInt64)] = []

    package init() {}

    package var isEmpty: Bool { waiters.isEmpty }

    package mutating func add(_ ticket: UInt64, waitingFor dump: UInt64) {
        waiters.append((ticket, dump))
    }

    package mutating func takeTickets(ofDumpsThrough ended: UInt64) -> [UInt64] {
        defer { waiters.removeAll { $0.dump <= ended } }
        return waiters.filter { $0.dump <= ended }.map(\.ticket)
    }
}
