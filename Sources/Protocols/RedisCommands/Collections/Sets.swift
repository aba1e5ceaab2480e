import Keyspace
import Safety
import Storage
import Wire

/// Set commands, as in Redis.
extension Call {
    func readSet() {
        guard let members = lookMembers(words[1], .set) else { return }
        switch facts.command {
        case .scard: out.writeInteger(members.count)
        case .sismember: out.writeBoolean(unsafe members.contains(words[2]))
        default:
            out.beginArray(words.count - 2)
            for place in 2..<words.count {
                out.writeBoolean(unsafe members.contains(words[place]))
            }
        }
    }

    func addMembers() {
        guard let members = lookMembers(words[1], .set) else { return }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsRoom(from: 2))
        for place in 2..<words.count where unsafe !members.contains(words[place]) {
            edits.put(words[place])
        }
        guard edits.count > 0 else {
            return replyUnchanged(words[1])
        }
        guard let after = edit(words[1], .set, edits, .sadd) else { return }
        out.writeInteger(after - before)
    }

    func popMembers() {
        guard words.count <= 3 else { return out.writeError(RedisError.syntax) }
        var wanted: Int64? = nil
        if words.count == 3 {
            guard let number = RESPNumber.parseInteger(words[2]), number >= 0 else {
                return out.writeError("ERR value is out of range, must be positive")
            }
            wanted = number
        }
        guard let members = lookMembers(words[1], .set) else { return }
        guard !members.isEmpty, wanted != 0 else {
            return wanted == nil ? out.writeNull() : out.beginSet(0)
        }
        let count = Int(min(wanted ?? 1, Int64(members.count)))
        let ranks = Self.randomRanks(count, of: members.count)
        var bytes = 0
        for rank in ranks {
            bytes += unsafe MemberEdits.bytesMax(name: members.member(at: rank).name.count)
        }
        guard ensureRoomToCopy(bytes) else { return }
        if wanted != nil { out.beginSet(count) }
        var edits = unsafe MemberEdits(in: editsRoom(bytes))
        for rank in ranks {
            let name = unsafe members.member(at: rank).name
            out.writeBulk(name)
            edits.remove(name)
        }
        edit(words[1], .set, edits, .spop)
    }

    func moveMember() {
        guard let source = lookMembers(words[1], .set) else { return }
        guard !source.isEmpty else { return out.writeInteger(0) }
        guard let target = lookMembers(words[2], .set) else { return }
        guard unsafe source.contains(words[3]) else { return out.writeInteger(0) }
        if words[1].equals(words[2]) { return out.writeInteger(1) }
        guard mayOverwrite(words[1]), mayOverwrite(words[2]) else {
            return out.writeError(RedisError.noPermission)
        }
        guard store.hasJournalCapacity(changes: 2, valueBytes: words[3].count * 2) else {
            return refuse(.unwritable)
        }
        let isThere = unsafe target.contains(words[3])
        // Add the member to the target first, so that it is not lost if memory runs out.
        if !isThere {
            var addition = unsafe MemberEdits(in: editsRoom(from: 3))
            addition.put(words[3])
            guard edit(words[2], .set, addition, .sadd) != nil else { return }
        }
        var removal = unsafe MemberEdits(in: editsRoom(from: 3))
        removal.remove(words[3])
        if edit(words[1], .set, removal, .srem) != nil {
            out.writeInteger(1)
        }
    }
}
