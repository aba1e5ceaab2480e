import Monitoring
import RedisCommands
import Storage
import Synchronization
import Wire

/// SAVE, BGSAVE and LASTSAVE work on dumps in the format of Redis. BGREWRITEAOF starts a snapshot,
/// which compacts the journal as a rewrite compacts Redis' append-only file.
extension Shard {
    private static var isSaving: StaticString { "ERR Background save already in progress" }

    /// SAVE: requests a dump, and replies once the dump is written. Other clients are served
    /// meanwhile. Later commands on this connection wait, as in Redis.
    mutating func save(_ connection: Connection, _ session: RESPSessionID) {
        guard let slot = replySlots.reserve(for: .request) else { return resp.out.error(Self.busy) }
        guard let dump = store.durability.dumper?.request(at: turn.nowMs, libraries: libraryTexts)
        else {
            return resp.out.error(Self.isSaving)
        }
        // Without a reply, SAVE is the same as BGSAVE.
        if resp.mutes { return }
        flushReplies(connection)
        guard connection.state == .open else { return }
        let ticket = awaitAnswer(connection, [], in: slot, pauses: true)
        resp.saves.append(SaveWaiter(ticket: ticket, dump: dump))
    }

    /// Replies to the clients whose dumps have ended.
    mutating func answerSaves() {
        guard !resp.saves.isEmpty, let dumper = store.durability.dumper else {
            return
        }
        let ended = store.durability.signals.dumpsEnded.load(ordering: .acquiring)
        let waiters = resp.saves
        resp.saves.removeAll()
        let reply = dumper.metrics.lastFailed ? "-ERR\r\n" : "+OK\r\n"
        for waiter in waiters {
            guard waiter.dump <= ended else {
                resp.saves.append(waiter)
                continue
            }
            answerWaiting(waiter.ticket, reply)
        }
    }

    /// BGSAVE, LASTSAVE and BGREWRITEAOF, which reply immediately.
    mutating func saveCommand(
        _ facts: CommandFacts, _ words: RESPWords, into out: inout RESPWriter
    ) {
        if facts.command == .lastsave {
            let startedS = nodeState.facts.startedMs / 1000
            return out.integer(store.durability.dumper?.metrics.lastSaveS ?? startedS)
        }
        if facts.command == .bgsave, words.count > 1,
            words.count > 2 || !words[1].isOption("schedule")
        {
            return out.error(RedisError.syntax)
        }
        if facts.command == .bgsave {
            guard store.durability.dumper?.request(at: turn.nowMs, libraries: libraryTexts) != nil
            else {
                return out.error(Self.isSaving)
            }
            // Redis waits for the end of a transaction before it forks, and its reply says so.
            return out.simple(
                scratch.isInTransaction
                    ? "Background saving scheduled" : "Background saving started")
        }
        guard !store.durability.signals.isRunning else {
            return out.error("ERR Background append only file rewriting already in progress")
        }
        guard store.durability.snapshotter?.request(at: turn.nowMs) == true else {
            return out.error(
                "ERR Can't execute an AOF background rewriting. Please check the server logs for more information."
            )
        }
        out.simple(
            scratch.isInTransaction
                ? "Background append only file rewriting scheduled"
                : "Background append only file rewriting started")
    }
}

/// A connection that waits for the reply to SAVE, and the dump it asked for.
struct SaveWaiter: BitwiseCopyable {
    var ticket: UInt64
    var dump: UInt64
}
