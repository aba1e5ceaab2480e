import Cluster
import Hooks
import Keyspace
import Storage

/// The groups whose hooks one node sends under a map, and its marks for them.
///
/// Marks stay true when a group goes to another sender. So the next sender joins all marks that any
/// node has stored for the group. Each record has one writer, and none can undo another's.
struct HookClaim {
    var groups: GroupSet
    var marks = Marks()

    var encoded: [UInt8] {
        var packer = Packer()
        packer.put(groups.rawValue)
        packer.put(marks.encoded)
        return packer.bytes
    }
}

/// A sender's last steps before its groups change. It begins no attempt, and stores what it owes,
/// so that the next sender repeats nothing.
struct HookHandover {
    /// A receiver that takes longer to answer gets the change again.
    static let patienceMs: Int64 = 5000

    let sinceMs: Int64
    /// What was dealt out when it began.
    let seen: Marks
    /// Marks follow a change two periods later. They count from the end of the last attempt.
    var periodsLeft = 2
    /// Set once the node no longer gets all changes of its groups: the marks go no further.
    var marksMax: Marks?
}

extension Store {
    mutating func hookClaim(of origin: Origin) -> HookClaim? {
        value(.claim(origin)).map {
            var read = Unpacker($0)
            let groups = GroupSet(rawValue: read.take(UInt128.self))
            return HookClaim(groups: groups, marks: Marks(encoded: read.takeBytes()))
        }
    }

    /// The groups whose hooks this node is to send: those of which it is the first living holder.
    /// It takes no group that a living node has not given up.
    mutating func hookGroups(under share: Share, having present: GroupSet) -> GroupSet {
        var taken: GroupSet = []
        let single = record(.marks)?.stamp
        for other in share.living where other != share.me {
            taken.formUnion(hookClaim(of: other)?.groups ?? [])
            // The node that sent for all groups before the map has not handed them over.
            if let single, single.origin == other,
                record(.claim(other)).map({ $0.stamp < single }) ?? true
            {
                taken = .all
            }
        }
        return GroupSet { share.firstHolder(of: $0) == share.me }
            .subtracting(taken.subtracting(present))
    }

    /// Replaces this node's claim, and keeps its marks. False: they could not be stored.
    mutating func claimHooks(of groups: GroupSet) -> Bool {
        let me = outbox.origin
        if let old = hookClaim(of: me), old.marks != Marks() {
            for group in old.groups {
                let name = HookRecord.formerMarks(group: group, me)
                let marks = old.marks.joined(with: Marks(encoded: value(name) ?? []))
                guard write(name, marks.encoded).isStored else { return false }
            }
        }
        return write(.claim(me), HookClaim(groups: groups).encoded).isStored
    }

    /// For each of the groups, how far any node has come.
    mutating func hookMarks(of groups: GroupSet) -> [Marks] {
        var marks = Array(repeating: Marks(encoded: value(.marks) ?? []), count: Slot.groups)
        for origin in origins(after: HookRecord.claims) {
            guard let claim = hookClaim(of: origin) else { continue }
            for group in claim.groups.intersection(groups) {
                marks[group] = marks[group].joined(with: claim.marks)
            }
        }
        for group in groups {
            for origin in origins(after: HookRecord.formerMarks(group: group)) {
                let former = Marks(encoded: value(.formerMarks(group: group, origin)) ?? [])
                marks[group] = marks[group].joined(with: former)
            }
        }
        return marks
    }

    private mutating func origins(after prefix: [UInt8]) -> [Origin] {
        var after: [UInt8] = []
        return (hookKeys(prefix, after: &after, count: 256) ?? []).compactMap {
            Origin(String(decoding: $0.dropFirst(prefix.count), as: UTF8.self))
        }
    }
}
