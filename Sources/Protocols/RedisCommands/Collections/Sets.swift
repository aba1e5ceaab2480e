import Keyspace
import Safety
import Storage
import Wire

/// Set commands, as in Redis.
extension Call {
    func handleSetRead() {
        guard let members = lookUpMembers(arguments[1], .set) else { return }
        switch metadata.command {
        case .scard: out.writeInteger(members.count)
        case .sismember: out.writeBoolean(unsafe members.contains(arguments[2]))
        default:
            out.beginArray(arguments.count - 2)
            for index in 2..<arguments.count {
                out.writeBoolean(unsafe members.contains(arguments[index]))
            }
        }
    }

    func addSetMembers() {
        guard let members = lookUpMembers(arguments[1], .set) else { return }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsBuffer(from: 2))
        // The edit searches a paged set itself, and writes nothing if it finds the member. Of
        // several members only the new ones may go into the edit, because subscribers see it.
        let isSearchedByEdit = members.isPaged && arguments.count == 3
        for index in 2..<arguments.count
        where unsafe isSearchedByEdit || !members.contains(arguments[index]) {
            edits.put(arguments[index])
        }
        guard edits.count > 0 else {
            return replyUnchanged(arguments[1])
        }
        guard let after = applyEdits(to: arguments[1], kind: .set, edits: edits, event: .sadd)
        else { return }
        out.writeInteger(after - before)
    }

    func popSetMembers() {
        guard arguments.count <= 3 else { return out.writeError(RedisError.syntax) }
        var wanted: Int64? = nil
        if arguments.count == 3 {
            guard let number = RESPNumber.parseInteger(arguments[2]), number >= 0 else {
                return out.writeError("ERR value is out of range, must be positive")
            }
            wanted = number
        }
        guard let members = lookUpMembers(arguments[1], .set) else { return }
        guard !members.isEmpty, wanted != 0 else {
            return wanted == nil ? out.writeNull() : out.beginSet(0)
        }
        let count = Int(min(wanted ?? 1, Int64(members.count)))
        let ranks = Self.randomRanks(count, of: members.count)
        var bytes = 0
        for rank in ranks {
            bytes += unsafe MemberEdits.bytesMax(name: members.member(at: rank).name.count)
        }
        guard ensureMemoryToCopy(bytes) else { return }
        if wanted != nil { out.beginSet(count) }
        var edits = unsafe MemberEdits(in: editsBuffer(bytes: bytes))
        for rank in ranks {
            let name = unsafe members.member(at: rank).name
            out.writeBulk(name)
            edits.remove(name)
        }
        applyEdits(to: arguments[1], kind: .set, edits: edits, event: .spop)
    }

    func moveSetMember() {
        guard let source = lookUpMembers(arguments[1], .set) else { return }
        guard !source.isEmpty else { return out.writeInteger(0) }
        guard let target = lookUpMembers(arguments[2], .set) else { return }
        guard unsafe source.contains(arguments[3]) else { return out.writeInteger(0) }
        if arguments[1].equals(arguments[2]) { return out.writeInteger(1) }
        guard mayOverwrite(arguments[1]), mayOverwrite(arguments[2]) else {
            return out.writeError(RedisError.noPermission)
        }
        guard store.hasJournalCapacity(changes: 2, valueBytes: arguments[3].count * 2) else {
            return refuseWrite(.unwritable)
        }
        let exists = unsafe target.contains(arguments[3])
        // Add the member to the target first, so that it is not lost if memory runs out.
        if !exists {
            var addition = unsafe MemberEdits(in: editsBuffer(from: 3))
            addition.put(arguments[3])
            guard applyEdits(to: arguments[2], kind: .set, edits: addition, event: .sadd) != nil
            else { return }
        }
        var removal = unsafe MemberEdits(in: editsBuffer(from: 3))
        removal.remove(arguments[3])
        if applyEdits(to: arguments[1], kind: .set, edits: removal, event: .srem) != nil {
            out.writeInteger(1)
        }
    }
}
