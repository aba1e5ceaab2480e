import Keyspace
import Monitoring
import RedisCommands
import Safety
import Storage
import Wire

/// Logs refused commands at `debug`; see `Shard+RefusalLog`.
extension Shard {
    /// Runs a command as `command` does. Earlier replies are flushed first, so that the output
    /// holds only this command's.
    @inline(never)
    mutating func notedCommand(
        _ line: Line, _ session: RESPSessionID, _ words: RESPWords
    ) -> Bool {
        flushReplies(line)
        guard line.state == .open else { return true }
        var note = RequestNote(principal: principalName(sessions[session].context.caller))
        if let facts = resp.lookup.find(words[0]), facts.takes(words.count) {
            note.method = RequestNote.shown(Array(words[0])).uppercased()
            let key = Int(facts.firstKey)
            if key > 0, key < words.count {
                note.path = RequestNote.shown(Array(words[key]))
            }
        }
        beginNote(note, line)
        let isTaken = command(line, session, words)
        unsafe write(note, line, reply: resp.out.written.bytes)
        endNote(line)
        return isTaken
    }

    /// A ticket without a note belongs to replies that only waited for the disk.
    @inline(never)
    mutating func logRefusal(_ line: Line, _ ticket: UInt64, reply: RawSpan) {
        guard let all = metrics.notes.byLine[line.number],
            let note = all.first(where: { $0.ticket == ticket })
                ?? (metrics.notes.isOpen ? all.last : nil)
        else { return }
        write(note, line, reply: reply)
    }

    mutating func logRefusal(
        _ line: Line, _ session: RESPSessionID, ofUnparsed error: StaticString
    ) {
        let note = RequestNote(principal: principalName(sessions[session].context.caller))
        "-\(error)".withBytes { write(note, line, reply: $0) }
    }

    private mutating func write(_ note: RequestNote, _ line: Line, reply: RawSpan) {
        guard reply.first == UInt8(ascii: "-"),
            let (code, reason) = RESPText.refusal(Array(reply.extracting(first: 1024))),
            ["NOPERM", "DENIED", "OOM"].contains(code)
        else { return }
        logRefusal(note, line, status: code, reason: RequestNote.shown(reason))
    }
}
