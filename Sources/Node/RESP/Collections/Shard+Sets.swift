import Storage
import Keyspace
import Machine
import Wire

/// Set commands, as in Redis.
extension Shard {
    mutating func set(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        switch facts.command {
        case .sadd: addMembers(words, context, into: &out)
        case .srem: removeMembers(words, .set, context, .srem, into: &out)
        case .spop: popMembers(words, context, into: &out)
        case .smove: moveMember(words, context, into: &out)
        case .srandmember: randomMembers(words, .set, context, into: &out)
        case .sscan: scanMembers(words, .set, context, into: &out)
        case .smembers, .sinter, .sunion, .sdiff, .sinterstore, .sunionstore, .sdiffstore,
            .sintercard:
            walkMembers(facts, words, context, into: &out)
        default: readSet(facts.command, words, context, into: &out)
        }
    }

    private mutating func readSet(
        _ command: RESPCommand, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        guard let members = unsafe lookMembers(words[1], .set, context, into: &out) else { return }
        switch command {
        case .scard: out.integer(members.count)
        case .sismember: out.boolean(unsafe members.contains(words[2]))
        default:
            out.array(words.count - 2)
            for place in 2..<words.count { out.boolean(unsafe members.contains(words[place])) }
        }
    }

    private mutating func addMembers(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard let members = unsafe lookMembers(words[1], .set, context, into: &out) else { return }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsRoom(words, from: 2))
        for place in 2..<words.count where unsafe !members.contains(words[place]) {
            unsafe edits.put(words[place])
        }
        guard edits.count > 0 else {
            return unsafe replyUnchanged(words[1], context, into: &out)
        }
        guard let after = unsafe edit(words[1], context, .set, edits, .sadd, into: &out)
        else { return }
        out.integer(after - before)
    }

    private mutating func popMembers(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard words.count <= 3 else { return out.error(Self.syntaxError) }
        var wanted: Int64? = nil
        if words.count == 3 {
            guard let number = unsafe RESPNumber.integer(words[2]), number >= 0 else {
                return out.error("ERR value is out of range, must be positive")
            }
            wanted = number
        }
        guard let members = unsafe lookMembers(words[1], .set, context, into: &out) else { return }
        guard !members.isEmpty, wanted != 0 else {
            return wanted == nil ? out.null() : out.set(0)
        }
        let count = Int(min(wanted ?? 1, Int64(members.count)))
        let ranks = Self.randomRanks(count, of: members.count)
        var bytes = 0
        for rank in ranks {
            bytes += unsafe MemberEdits.bytesMax(name: members.member(at: rank).name.count)
        }
        let before = out.count
        guard ensureRoomToCopy(bytes, into: &out, from: before) else { return }
        if wanted != nil { out.set(count) }
        var edits = unsafe MemberEdits(in: editsRoom(bytes))
        for rank in ranks {
            let name = unsafe members.member(at: rank).name
            unsafe out.bulk(name)
            unsafe edits.remove(name)
        }
        let written = out.count
        // If the members could not be removed, the reply must not contain them.
        if unsafe edit(words[1], context, .set, edits, .spop, into: &out) == nil {
            out.remove(from: before, to: written)
        }
    }

    private mutating func moveMember(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard let source = unsafe lookMembers(words[1], .set, context, into: &out) else { return }
        guard !source.isEmpty else { return out.integer(0) }
        guard let target = unsafe lookMembers(words[2], .set, context, into: &out) else { return }
        guard unsafe source.contains(words[3]) else { return out.integer(0) }
        if unsafe words[1].isSame(as: words[2]) { return out.integer(1) }
        guard unsafe mayOverwrite(words[1], context), unsafe mayOverwrite(words[2], context) else {
            return out.error(Self.noPermission)
        }
        guard store.hasLogRoom(changes: 2, valueBytes: unsafe words[3].count * 2) else {
            return writeFailure(.unwritable, into: &out)
        }
        let isThere = unsafe target.contains(words[3])
        // Add the member to the target first, so that it is not lost if memory runs out.
        if !isThere {
            var addition = unsafe MemberEdits(in: editsRoom(words, from: 3))
            unsafe addition.put(words[3])
            guard unsafe edit(words[2], context, .set, addition, .sadd, into: &out) != nil
            else { return }
        }
        var removal = unsafe MemberEdits(in: editsRoom(words, from: 3))
        unsafe removal.remove(words[3])
        if unsafe edit(words[1], context, .set, removal, .srem, into: &out) != nil {
            out.integer(1)
        }
    }
}
