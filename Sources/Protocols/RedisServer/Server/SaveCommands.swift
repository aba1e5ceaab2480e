import Monitoring
import RedisCommands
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
            return shard[.redis].out.writeError(TransactionJournal.busyError)
        }
        guard
            let dump = shard.store.durability.dumper?.requestDump(
                at: shard.turn.nowMs, libraries: FunctionCommand.libraryTexts(on: shard))
        else {
            return shard[.redis].out.writeError(alreadySavingError)
        }
        // Without a reply, SAVE is the same as BGSAVE.
        if shard[.redis].isReplyMuted { return }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return }
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        shard[.redis].saves.append(SaveWaiter(ticket: ticket, dump: dump))
    }

    /// Replies to the clients whose dumps have ended.
    static func replyToFinishedSaves(on shard: inout Shard) {
        guard !shard[.redis].saves.isEmpty, let dumper = shard.store.durability.dumper else {
            return
        }
        let ended = shard.store.durability.signals.dumpsEnded.load(ordering: .acquiring)
        let waiters = shard[.redis].saves
        shard[.redis].saves.removeAll()
        let reply = dumper.metrics.lastFailed ? "-ERR\r\n" : "+OK\r\n"
        for waiter in waiters {
            guard waiter.dump <= ended else {
                shard[.redis].saves.append(waiter)
                continue
            }
            Blocking.sendReply(ticket: waiter.ticket, reply, on: &shard)
        }
    }

    /// BGSAVE, LASTSAVE and BGREWRITEAOF, which reply immediately.
    static func handleBackgroundSaveCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        if metadata.command == .lastsave {
            let startedS = shard.nodeState.info.startedMs / 1000
            return out.writeInteger(shard.store.durability.dumper?.metrics.lastSaveS ?? startedS)
        }
        if metadata.command == .bgsave, arguments.count > 1,
            arguments.count > 2 || !arguments[1].equalsOption("schedule")
        {
            return out.writeError(RedisError.syntax)
        }
        if metadata.command == .bgsave {
            guard
                shard.store.durability.dumper?.requestDump(
                    at: shard.turn.nowMs, libraries: FunctionCommand.libraryTexts(on: shard)) != nil
            else {
                return out.writeError(alreadySavingError)
            }
            // Redis waits for the end of a transaction before it forks, and its reply says so.
            return out.writeSimpleString(
                shard[.redis].scratch.isInTransaction
                    ? "Background saving scheduled" : "Background saving started")
        }
        guard !shard.store.durability.signals.isRunning else {
            return out.writeError("ERR Background append only file rewriting already in progress")
        }
        guard shard.store.durability.snapshotter?.requestSnapshot(at: shard.turn.nowMs) == true
        else {
            return out.writeError(
                "ERR Can't execute an AOF background rewriting. Please check the server logs for more information."
            )
        }
        out.writeSimpleString(
            shard[.redis].scratch.isInTransaction
                ? "Background append only file rewriting scheduled"
                : "Background append only file rewriting started")
    }
}

/// A connection that waits for the reply to SAVE, and the dump it asked for.
struct SaveWaiter: BitwiseCopyable {
    var ticket: UInt64
    var dump: UInt64
}
