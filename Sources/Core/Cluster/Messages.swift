public import Keyspace

/// The number of a node in its stamps, 1 to 254. A node with a new disk gets a new one.
public typealias Origin = UInt8

/// A position in the chain of changes that a node sends. Each start of the node begins a new epoch,
/// whose positions count from 1.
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
    /// Table and key.
    public var key: [UInt8]
    public var value: [UInt8]
    public var stamp: Stamp
    public var isTombstone: Bool
    /// The value is a partial update of the previous version, and a member without that version
    /// ignores it. So a host includes such a write in its claim (see `Replica`) only after all
    /// members have confirmed that they have it on disk, or after it has written the whole record.
    public var isSplice = false

    /// The `key` of a guard's record.
    public static let guardMark = Array("guard".utf8)

    /// Whether the record must be in effect before any later one is merged. See `GuardOrder`.
    public var isGuard: Bool { key == Self.guardMark }

    /// Whether the record has reached all members through the strong log. A node that has passed it
    /// there ignores it in a chain or a copy, because the log may have deleted it since.
    public var isAgreed: Bool { stamp.isAgreed }

    /// For an agreed record whose own stamp does not show that. The record in `value` keeps its stamp.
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

/// How an epoch of a node continues the one before.
public struct Start: Equatable, Sendable {
    /// The epoch repeats every change after this mark. A member that has not reached it has a gap.
    public var after: Mark
    /// The last change that the node found on its disk. A member that is past this mark has changes
    /// that the node lost.
    public var recovered: Mark

    public init(after: Mark, recovered: Mark) {
        self.after = after
        self.recovered = recovered
    }
}

/// A run of consecutive changes from a node's chain. Batches are sent as live messages, which may
/// be lost, and are also stored in the stream `E`. A batch without entries is a heartbeat.
public struct Batch: Equatable, Sendable {
    public var origin: Origin
    public var epoch: UInt32
    public var start: Start
    /// The position before the first entry.
    public var previous: UInt64
    public var entries: [Entry]
    /// Every write of this node up to this stamp is on its disk and comes before the end of this
    /// batch.
    public var claim: Stamp
    /// Every write of every member up to this stamp is on this node's disk.
    public var complete: Stamp
    /// The epochs of the other members that this node follows.
    public var following: [Origin: UInt32]
    /// How much of the chain the stream `E` has stored, and at which sequence. A reader with a gap
    /// begins there.
    public var stored: Mark
    public var storedSequence: UInt64
    /// The origin is gone for good. Another member wrote this batch on its behalf, so that all
    /// members see the same end of its chain.
    public var isEnd = false
    /// nil: the origin has no map.
    public var filter: Filter?

    public struct Filter: Equatable, Sendable {
        /// A digest of the tables that the origin's map spreads.
        public var tables: UInt64
        /// The groups of the entries that were left out, and how many they were.
        public var omitted: GroupSet = []
        public var omittedCount: UInt32 = 0

        var omits: Bool { omittedCount > 0 }
    }

    public var last: UInt64 {
        previous + UInt64(entries.count) + UInt64(filter?.omittedCount ?? 0)
    }
}

/// Describes the changes that a full copy covers. A node gets a copy if it missed more than the log
/// still holds. This header is made before the first record is read. The records follow in slices,
/// each in its state when read.
public struct CopyHead: Equatable, Sendable {
    public var complete: Stamp
    /// Tombstones up to this stamp have been dropped.
    public var horizon: Stamp
    /// How far the sender has followed each member, itself included.
    public var cursors: [Origin: Cursor]
    /// nil: the sender has no map, and sends all records.
    public var part: Part?

    /// What a sender with a map puts into its copy.
    public struct Part: Equatable, Sendable {
        public var source: Origin
        public var map: Placement
        /// The copy has the sender's records of these groups, also those that it hides.
        public var requested: GroupSet
        /// The copy has no record of a table that is not spread.
        public var isGain: Bool
        /// Of the records up to this stamp, the copy has only the keys.
        public var after: Stamp
        var ticket: UInt64
        /// The requested groups that are whole on the sender. The cursors are true only for them.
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

/// What a node with a map wants in a copy.
public struct CopyRequest: Equatable, Sendable {
    var groups: GroupSet
    var isGain = false
    var after = Stamp(rawValue: 0)
    /// The head repeats it. It names the gain, or how far the strong log was known to be trimmed.
    var ticket: UInt64
    /// The sender must have this map, this much of the strong log, and these marks.
    var map: UInt64
    var sequence: UInt64 = 0
    var marks: [Origin: Mark] = [:]
}

/// A node's read position in another node's chain of changes.
public struct Cursor: Equatable, Sendable {
    public var mark = Mark(0, 0)
    /// Entries up to here may be on disk. `begun` is journaled before the entries, and `mark` after
    /// them.
    public var begun = Mark(0, 0)
    /// The sequence in `E` after which reading begins.
    public var sequence: UInt64 = 0
    public var claim = Stamp(rawValue: 0)

    /// The last change that this node may have.
    public var reached: Mark { max(mark, begun) }

    public init() {}
}

/// The engine's reply to an append. Sequences count the messages of all subjects of a stream, so
/// those of one subject grow and have holes.
public enum Appended: Equatable, Sendable {
    /// A majority has synced it, at this sequence.
    case stored(UInt64)
    /// Another message came first; this is the last sequence of the subject.
    case refused(last: UInt64)
    /// The outcome is unknown. The message may still be stored.
    case unknown
}

/// The records of a node, and its journal. Calls are journaled in their order, so a prefix of them
/// survives a crash.
public protocol Records {
    /// Stores an entry unless the existing record is as new or newer.
    mutating func merge(_ entry: Entry)
    /// Merges an entry, and remembers it as a change of this node's own chain until `E` has it.
    /// Both are one record of the journal, or a crash could keep the one without the other.
    mutating func commitOwnChange(_ entry: Entry)
    mutating func persist(_ cursor: Cursor, of origin: Origin)
    /// The cursor of a member that is gone for good is no longer needed.
    mutating func dropCursor(of origin: Origin)
    /// Records that the first full copy is complete. It covers every write up to this stamp.
    mutating func persistFirstCopyComplete(upTo complete: Stamp)
    /// Records that the stream `E` has stored this node's chain up to this mark.
    mutating func persistStoredMark(_ mark: Mark, sequence: UInt64)
    /// Records whether a relay is due. This node must then write records into its chain again
    /// before it reports following a member.
    mutating func persistRelay(isPending: Bool)
    /// Drops the tombstones up to a stamp. Every member has them, so the deleted records cannot
    /// come back. Agreed tombstones stay until `Replica.agreedHorizon` has passed them.
    mutating func dropTombstones(upTo stamp: Stamp)
    /// The group of an entry of a spread table; nil: every member keeps the entry.
    func group(of entry: Entry, under map: Placement) -> Int?
    mutating func persist(_ inventory: Inventory)
}

/// Actions for the host to execute, in order.
public enum Output: Sendable {
    /// Sends the batch to all members, with no delivery guarantee.
    case publish(Batch)
    /// Sends the batch to one member, with no delivery guarantee. Only under a map.
    case send(Batch, to: Origin)
    /// Appends the batch to its origin's subject in `E`.
    case append(Batch, expecting: UInt64)
    /// Asks `E` for the chain of an origin.
    case read(Origin, after: UInt64)
    /// Asks a member for a full copy of its records. See `Replica.beginReceivingCopy`.
    case requestCopy(of: Origin)
    /// The host writes all newer records and tombstones into this node's chain, in any order and in
    /// their current state. Then it calls `didWriteRelay`.
    case relay(after: Stamp)
}
