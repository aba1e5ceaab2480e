import Cluster
import Hooks
import Keyspace
import Storage

/// The groups whose hooks one node sends under a map, and its checkpoint for them.
///
/// A checkpoint stays true when a group goes to another sender. So the next sender joins all
/// checkpoints that any node has stored for the group. Each record has one writer, and none can
/// undo another's.
struct HookAssignment {
    var groups: GroupSet
    var checkpoint = Checkpoint()

    var encoded: [UInt8] {
        var packer = Packer()
        packer.put(groups.rawValue)
        packer.put(checkpoint.encoded)
        return packer.bytes
    }
}

/// A sender's last steps before its groups change. It begins no attempt, and stores what is
/// pending, so that the next sender repeats little. If the groups leave the node within a period,
/// the checkpoint stays where it is, and the changes of the last two periods are sent again.
struct HookHandover {
    /// A receiver that takes longer to answer gets the change again.
    static let timeoutMs: Int64 = 5000

    let sinceMs: Int64
    /// What was dispatched when it began.
    let seen: Checkpoint
    /// The checkpoint follows a change two periods later. These count from the end of the last
    /// attempt.
    var periodsLeft = 2
    /// Set once the node no longer gets all changes of its groups: the checkpoint goes no further.
    var checkpointMax: Checkpoint?
}

extension Store {
    mutating func hookAssignment(of origin: Origin) -> HookAssignment? {
        hookRecordValue(.assignment(origin)).map {
            var reader = Unpacker($0)
            let groups = GroupSet(rawValue: reader.read(UInt128.self))
            return HookAssignment(
                groups: groups, checkpoint: Checkpoint(encoded: reader.readBytes()))
        }
    }

    /// The groups whose hooks this node is to send: those of which it is the first living replica.
    /// It takes no group that a living node has not given up.
    mutating func hookGroupsToSend(under mapView: MapView, having present: GroupSet) -> GroupSet {
        var taken: GroupSet = []
        let single = unsafe hookRecord(.checkpoint)?.stamp
        for other in mapView.living where other != mapView.me {
            taken.formUnion(hookAssignment(of: other)?.groups ?? [])
            // The node that sent for all groups before the map has not handed them over.
            if let single, single.origin == other,
                unsafe hookRecord(.assignment(other)).map({ unsafe $0.stamp < single }) ?? true
            {
                taken = .all
            }
        }
        return GroupSet { mapView.firstReplica(of: $0) == mapView.me }
            .subtracting(taken.subtracting(present))
    }

    /// Replaces this node's assignment, and keeps its checkpoint. False: that could not be stored.
    mutating func storeHookAssignment(of groups: GroupSet) -> Bool {
        let me = pendingChanges.origin
        if let old = hookAssignment(of: me), old.checkpoint != Checkpoint() {
            for group in old.groups {
                let name = HookRecord.formerCheckpoint(group: group, me)
                let checkpoint = old.checkpoint.maximum(
                    with: Checkpoint(encoded: hookRecordValue(name) ?? []))
                guard writeHookRecord(name, checkpoint.encoded).isStored else { return false }
            }
        }
        return writeHookRecord(.assignment(me), HookAssignment(groups: groups).encoded).isStored
    }

    /// For each of the groups, how far any node has come.
    mutating func hookCheckpoints(of groups: GroupSet) -> [Checkpoint] {
        var checkpoints = Array(
            repeating: Checkpoint(encoded: hookRecordValue(.checkpoint) ?? []), count: Slot.groups)
        for origin in hookRecordOrigins(withPrefix: HookRecord.assignments) {
            guard let assignment = hookAssignment(of: origin) else { continue }
            for group in assignment.groups.intersection(groups) {
                checkpoints[group] = checkpoints[group].maximum(with: assignment.checkpoint)
            }
        }
        for group in groups {
            for origin in hookRecordOrigins(withPrefix: HookRecord.formerCheckpoint(group: group)) {
                let former = Checkpoint(
                    encoded: hookRecordValue(.formerCheckpoint(group: group, origin)) ?? [])
                checkpoints[group] = checkpoints[group].maximum(with: former)
            }
        }
        return checkpoints
    }

    private mutating func hookRecordOrigins(withPrefix prefix: [UInt8]) -> [Origin] {
        var after: [UInt8] = []
        return (nextHookKeys(withPrefix: prefix, after: &after, count: 256) ?? []).compactMap {
            Origin(String(decoding: $0.dropFirst(prefix.count), as: UTF8.self))
        }
    }
}
