import Monitoring
import RedisCommands
import Safety
import Wire

/// Logs refused commands at `debug`; see `Shard+RefusalLog`.
extension Shard {
    /// Runs a command as `command` does. Earlier replies are flushed first, so that the output
    /// holds only this command's.
    @inline(never)
    mutating func notedCommand(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPWords
    ) -> Bool {
        flushReplies(connection)
        guard connection.state == .open else { return true }
        var note = RequestNote(principal: principalName(sessions[session].context.caller))
        if let facts = resp.lookup.find(words[0]), facts.takes(words.count) {
            note.method = RequestNote.shown(Array(words[0])).uppercased()
            let key = Int(facts.firstKey)
            if key > 0, key < words.count {
                note.path = RequestNote.shown(Array(words[key]))
            }
        }
        beginNote(note, connection)
        let isTaken = command(connection, session, words)
        unsafe write(note, connection, reply: resp.out.written.bytes)
        endNote(connection)
        return isTaken
    }

    /// A ticket without a note belongs to replies that only waited for the disk.
    @inline(never)
    mutating func logRefusal(_ connection: Connection, _ ticket: UInt64, reply: RawSpan) {
        guard let all = metrics.notes.byConnection[connection.number],
            let note = all.first(where: { $0.ticket == ticket })
                ?? (metrics.notes.isOpen ? all.last : nil)
        else { return }
        write(note, connection, reply: reply)
    }

    mutating func logRefusal(
        _ connection: Connection, _ session: RESPSessionID, ofUnparsed error: StaticString
    ) {
        let note = RequestNote(principal: principalName(sessions[session].context.caller))
        "-\(error)".withBytes { write(note, connection, reply: $0) }
    }

    private mutating func write(_ note: RequestNote, _ connection: Connection, reply: RawSpan) {
        guard reply.first == UInt8(ascii: "-"),
            let (code, reason) = RESPText.refusal(Array(reply.extracting(first: 1024))),
            ["NOPERM", "DENIED", "OOM"].contains(code)
        else { return }
        logRefusal(note, connection, status: code, reason: RequestNote.shown(reason))
    }
}
