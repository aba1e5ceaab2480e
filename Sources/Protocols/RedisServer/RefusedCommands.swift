import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Logs refused commands at `debug`; see `Shard+RefusalLog`.
enum RefusedCommands {
    /// Runs a command as `command` does. Earlier replies are flushed first, so that the output
    /// holds only this command's.
    @inline(never)
    static func notedCommand(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return true }
        var note = LoggedRequest(
            principal: shard.principalName(shard[.sessions][session].context.caller))
        if let facts = shard[.redis].lookup.find(words[0]), facts.acceptsArgumentCount(words.count)
        {
            note.method = LoggedRequest.printable(Array(words[0])).uppercased()
            let key = Int(facts.firstKey)
            if key > 0, key < words.count {
                note.path = LoggedRequest.printable(Array(words[key]))
            }
        }
        shard.rememberRequestForLog(note, on: connection)
        let isTaken = Dispatch.command(connection, session, words, on: &shard)
        unsafe write(note, connection, reply: shard[.redis].out.written.bytes, on: &shard)
        shard.attachLoggedRequestToReply(on: connection)
        return isTaken
    }

    /// A ticket without a note belongs to replies that only waited for the disk.
    @inline(never)
    static func logRefusal(
        _ connection: Connection, _ ticket: UInt64, reply: RawSpan, on shard: inout Shard
    ) {
        guard let all = shard.metrics.loggedRequests.byConnection[connection.number],
            let note = all.first(where: { $0.ticket == ticket })
                ?? (shard.metrics.loggedRequests.isOpen ? all.last : nil)
        else { return }
        write(note, connection, reply: reply, on: &shard)
    }

    static func logRefusal(
        _ connection: Connection, _ session: RESPSessionID, ofUnparsed error: StaticString,
        on shard: inout Shard
    ) {
        let note = LoggedRequest(
            principal: shard.principalName(shard[.sessions][session].context.caller))
        "-\(error)".withBytes { write(note, connection, reply: $0, on: &shard) }
    }

    private static func write(
        _ note: LoggedRequest, _ connection: Connection, reply: RawSpan, on shard: inout Shard
    ) {
        guard reply.first == UInt8(ascii: "-"),
            let (code, reason) = RESPText.parseError(Array(reply.extracting(first: 1024))),
            ["NOPERM", "DENIED", "OOM"].contains(code)
        else { return }
        shard.logRefusal(
            note, on: connection, status: code, reason: LoggedRequest.printable(reason))
    }
}
