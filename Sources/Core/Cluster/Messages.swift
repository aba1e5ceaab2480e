public import Keyspace

// The values that `Replica` exchanges with other nodes and with its host. The comment on `Replica`
// explains how they work together.

/// The number that identifies a member of the cluster, 1 to 254. Every stamp carries the origin of
/// the node that issued it. A node with a new disk is a new member, and gets a new origin.
public typealias Origin = UInt8

/// A position in a node's *chain*, which is the numbered sequence of all changes that the node
/// sends to the others. Each start of the node begins a new *epoch*, whose positions count from 1.
/// For example, `Mark(3, 10)` is the tenth change of epoch 3.
public struct Mark: Comparable, Hashable, Sendable {
    public var epoch: UInt32
    public var position: UInt64

    public init(_ epoch: UInt32, _ position: UInt64) {
        self.epoch = epoch
        self.position = position
    }

    public static func < (one: Mark, other: Mark) -> Bool {
        (one.epoch, one.position) < (other.epoch, other.position)
    }
}

/// A record as sent between nodes. The value is in the journal's encoding and is opaque to this
/// module.
public struct Entry: Equatable, Sendable {
    /// Identifies the record in the simulator. A real node has the table and the key inside
    /// `value`, and uses this field only for hints, such as `guardMark` or the table that a part of
    /// a log belongs to.
    public var key: [UInt8]
    public var value: [UInt8]
    public var stamp: Stamp
    public var isTombstone: Bool
    /// The value is a partial update of the previous version, and a member that lacks that version
    /// ignores it. So the host must not let its claim (see `Replica`) cover such a write until all
    /// members have confirmed that they have the result on disk, or until it has sent the whole
    /// record.
    public var isSplice = false

    /// The `key` of an entry that holds a guard, such as an access rule or a revocation.
    public static let guardMark = Array("guard".utf8)

    /// Whether the record can travel between nodes. Only one from before the first join can be too long.
    public var fitsInMessage: Bool { value.count <= Keyspace.clusterValueBytesMax + (1 << 20) }

    /// Whether the record must be in effect before any later one is merged. See `GuardOrder`.
    public var isGuard: Bool { key == Self.guardMark }

    /// Whether the record was committed through the strong log. A node that has already read the
    /// log that far ignores the record when it comes in a chain or a copy, because a later message
    /// of the log may have deleted it.
    public var isAgreed: Bool { stamp.isAgreed }

    /// Makes `isAgreed` true for a record that went through the strong log but has a member's
    /// stamp. Only the entry's stamp changes. The record in `value` keeps its own.
    public mutating func markAgreed() {
        stamp = Stamp(
            milliseconds: stamp.milliseconds, counter: stamp.counter, origin: Stamp.agreedOrigin)
    }

    /// The approximate size in a message, in bytes.
    var size: Int { key.count + value.count }

    public init(key: [UInt8], value: [UInt8], stamp: Stamp, isTombstone: Bool = false) {
        self.key = key
        self.value = value
        self.stamp = stamp
        self.isTombstone = isTombstone
    }
}

/// How a node's new epoch connects to its previous one. Every `Batch` carries it.
public struct Start: Equatable, Sendable {
    /// The new epoch sends every change after this mark again. A member whose cursor has not
    /// reached the mark has a gap.
    public var after: Mark
    /// The last own change that the node found on its disk when it started. A member whose cursor
    /// is past this mark has changes that the node lost in a crash.
    public var recovered: Mark

    public init(after: Mark, recovered: Mark) {
        self.after = after
        self.recovered = recovered
    }
}

/// A run of consecutive changes from a node's chain. Batches are sent as live messages, which may
/// be lost, and are also stored in the NATS stream `E`. A batch without entries is a heartbeat.
public struct Batch: Equatable, Sendable {
    public var origin: Origin
    public var epoch: UInt32
    public var start: Start
    /// The position before the first entry.
    public var previous: UInt64
    public var entries: [Entry]
    /// The sender's promise that each of its own writes up to this stamp is on its disk, and is in
    /// this batch or an earlier one.
    public var claim: Stamp
    /// The sender has the writes of all members on its disk, up to this stamp.
    public var complete: Stamp
    /// For each other member, the epoch of that member's chain that the sender reads. See
    /// `Replica.hasRecoveredLostChanges`.
    public var following: [Origin: UInt32]
    /// How far the stream `E` has stored the sender's chain, and the sequence of that message in
    /// `E`. A receiver that has reached this mark remembers the sequence, and reads `E` from there
    /// when it later finds a gap.
    public var stored: Mark
    public var storedSequence: UInt64
    /// Marks the end of a removed member's chain. Another member appends this batch to `E` on
    /// behalf of the removed one, so that all members agree on where the chain ends.
    public var isEnd = false
    /// Says which entries the sender has left out for this receiver; nil if the sender has no map.
    public var filter: Filter?

    public struct Filter: Equatable, Sendable {
        /// The `tablesDigest` of the sender's map. It tells whether both nodes spread the same
        /// tables.
        public var tables: UInt64
        /// The groups of the entries that were left out. `omittedCount` is the number of those
        /// entries.
        public var omitted: GroupSet = []
        public var omittedCount: UInt32 = 0

        var omits: Bool { omittedCount > 0 }
    }

    public var last: UInt64 {
        previous + UInt64(entries.count) + UInt64(filter?.omittedCount ?? 0)
    }
}

/// The header of a copy, which says which changes the copy covers. A copy is a transfer of records,
/// like a snapshot in Raft. A node needs one if it is new, if it has missed changes that NATS no
/// longer has, or if it gains groups.
///
/// The sender makes the header before it reads the first record. The records follow in slices, each
/// as it was when the sender read it. So they may be newer than the header says.
public struct CopyHead: Equatable, Sendable {
    public var complete: Stamp
    /// The sender has dropped its tombstones up to this stamp.
    public var horizon: Stamp
    /// How far the sender has applied each member's chain, including its own.
    public var cursors: [Origin: Cursor]
    /// Which records the copy contains; nil if the sender has no map, and so sends all records.
    public var part: Part?

    /// What a sender with a map puts into its copy.
    public struct Part: Equatable, Sendable {
        public var source: Origin
        public var map: Placement
        /// The copy has the sender's records of these groups. That includes records which the
        /// sender hides from clients because their group has moved away.
        public var requested: GroupSet
        /// The receiver is gaining the groups, so the copy leaves out the tables that are not
        /// spread.
        public var isGain: Bool
        /// For records with a stamp up to this one, the copy has only the keys and no values.
        public var after: Stamp
        var ticket: UInt64
        /// The requested groups that are whole on the sender (see `Inventory`). The header's
        /// cursors are valid only for these groups.
        var whole: GroupSet
        /// See `Inventory.firm`.
        var firm: [Origin: Mark]
    }

    public init(complete: Stamp, horizon: Stamp, cursors: [Origin: Cursor]) {
        self.complete = complete
        self.horizon = horizon
        self.cursors = cursors
    }
}

/// A request for a copy, from a node that has a map.
public struct CopyRequest: Equatable, Sendable {
    var groups: GroupSet
    var isGain = false
    var after = Stamp(rawValue: 0)
    /// The sender returns this number in the `CopyHead`. For a gain it identifies the attempt.
    /// Otherwise it is the sequence up to which the requester knew the strong log to be trimmed.
    var ticket: UInt64
    /// For a gain, the sender replies only if it has at least this map, has applied the strong log
    /// up to `sequence`, and has applied the members' chains up to `marks`.
    var map: UInt64
    var sequence: UInt64 = 0
    var marks: [Origin: Mark] = [:]
}

/// A node's read position in another node's chain of changes.
public struct Cursor: Equatable, Sendable {
    public var mark = Mark(0, 0)
    /// Entries up to this mark may be on disk. A node journals `begun` before it merges a batch,
    /// and `mark` afterwards. If it crashes in between, it still knows that it may have those
    /// entries.
    public var begun = Mark(0, 0)
    /// The next read of this chain from the stream `E` begins after this sequence.
    public var sequence: UInt64 = 0
    public var claim = Stamp(rawValue: 0)

    /// The last change that this node may have.
    public var reached: Mark { max(mark, begun) }

    public init() {}
}

/// The reply of NATS to a conditional append, which names the sequence that it expects to be the
/// subject's last. All subjects of a stream share one counter, so the sequences of one subject
/// increase but are not consecutive.
public enum Appended: Equatable, Sendable {
    /// A majority of the NATS servers has synced the message, at this sequence.
    case stored(UInt64)
    /// Another message was stored first. `last` is the subject's last sequence.
    case refused(last: UInt64)
    /// The outcome is unknown. The message may still be stored.
    case unknown
}

/// The node's records and its journal, as `Replica` sees them. The host implements this protocol.
/// It must journal the calls in their order, so that a crash loses only the last ones.
public protocol Records {
    /// Stores an entry unless the existing record is as new or newer.
    mutating func merge(_ entry: Entry)
    /// Merges an entry, and keeps it as a change of this node's own chain until `E` has stored it.
    /// Both must be one record of the journal. Otherwise a crash could keep the write but lose the
    /// duty to send it, or the reverse.
    mutating func commitOwnChange(_ entry: Entry)
    mutating func persist(_ cursor: Cursor, of origin: Origin)
    /// Deletes the cursor of a removed member.
    mutating func dropCursor(of origin: Origin)
    /// Records that the first full copy is complete. It covers every write up to this stamp.
    mutating func persistFirstCopyComplete(upTo complete: Stamp)
    /// Records that the stream `E` has stored this node's chain up to this mark.
    mutating func persistStoredMark(_ mark: Mark, sequence: UInt64)
    /// Records whether a relay is pending, so that a restart does not forget it. This node must
    /// write the relay into its chain before it reports that it follows a member's new epoch.
    mutating func persistRelay(isPending: Bool)
    /// Drops the tombstones up to a stamp. Every member has seen these deletions, so the deleted
    /// records cannot come back. Tombstones from the strong log stay until `Replica.agreedHorizon`
    /// has passed them.
    mutating func dropTombstones(upTo stamp: Stamp)
    /// The group that an entry belongs to; nil if its table is not spread, so that every member
    /// keeps the entry.
    func group(of entry: Entry, under map: Placement) -> Int?
    mutating func persist(_ inventory: Inventory)
}

/// Actions for the host to execute, in order.
public enum Output: Sendable {
    /// Sends the batch to all members, with no delivery guarantee.
    case publish(Batch)
    /// Sends the batch to one member, with no delivery guarantee. Only under a map.
    case send(Batch, to: Origin)
    /// Appends the batch to its origin's subject in `E`, if `expecting` is still that subject's
    /// last sequence.
    case append(Batch, expecting: UInt64)
    /// Reads a member's chain from `E`, after this sequence. See `Replica.receiveStoredBatches`.
    case read(Origin, after: UInt64)
    /// Asks a member for a full copy of its records. See `Replica.beginReceivingCopy`.
    case requestCopy(of: Origin)
    /// Starts a relay. The host writes every record and tombstone that is newer than the stamp into
    /// this node's chain, in any order and in its current state. Then it calls `didWriteRelay`.
    case relay(after: Stamp)
}
