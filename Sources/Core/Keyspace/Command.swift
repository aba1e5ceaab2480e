/// The identity behind a command: the interned number of a name, or a built-in value. 28 bits.
public struct Principal: RawRepresentable, Hashable, Sendable, BitwiseCopyable {
    public var rawValue: UInt32

    @inlinable public init(rawValue: UInt32) { self.rawValue = rawValue }

    /// No user. This is the owner of ownerless records.
    @inlinable public static var anonymous: Principal { Principal(rawValue: 0) }
    /// The node itself and its admin. May overwrite any record; the record keeps its owner.
    @inlinable public static var system: Principal { Principal(rawValue: 1) }
    /// Owns what the admin creates over RESP. It has the highest number that a record can store.
    @inlinable public static var hiddenAdmin: Principal { Principal(rawValue: 0xFFF_FFFF) }
    /// `node:postgres` and `node:pusher`: parts of the node that write as backends. No token can
    /// name them. Until a table has a `read` rule, only the admin and backends read what they own.
    @inlinable public static var postgres: Principal { Principal(rawValue: 0xFFF_FFFE) }
    @inlinable public static var pusher: Principal { Principal(rawValue: 0xFFF_FFFD) }
    /// Names are numbered from here.
    @inlinable public static var firstNamed: UInt32 { 2 }

    /// Whether it is a user's number, and no built-in one.
    @inlinable public var isNamed: Bool { rawValue >= Principal.firstNamed && !isHidden }
    /// Whether it is one of the three owners whose records need a `read` rule to be public.
    @inlinable public var isHidden: Bool { rawValue >= Principal.pusher.rawValue }
    /// Whether it is `postgres` or `pusher`.
    @inlinable public var isPartOfNode: Bool { self == .postgres || self == .pusher }
}

/// What is kept for each user lies in a **slot**. Users have a slot one after another, each under a
/// new number, so no number ever names two users.
///
/// The numbers form eight ranges of 2^25. The first has 2^16 slots, with 512 numbers each. Each further
/// range has twice the slots. So a node with few users needs few slots, and a large one has enough.
extension Principal {
    @inlinable static var rangeBits: UInt32 { 25 }
    @inlinable static var slotsOfFirstRange: UInt32 { 1 << 16 }
    @inlinable static var lastRange: UInt32 { 7 }
    @inlinable public static var slotCount: Int { Int(slotsOfFirstRange) * 255 }

    @inlinable var range: UInt32 { rawValue >> Self.rangeBits & Self.lastRange }
    @inlinable var slotsOfRange: UInt32 { Self.slotsOfFirstRange &<< range }

    /// The slot of a number that `isNamed`.
    @inlinable public var slot: Int {
        Int(slotsOfRange &- Self.slotsOfFirstRange &+ rawValue & (slotsOfRange &- 1))
    }

    /// The number of a slot's first user.
    public init(firstIn slot: Int) {
        let shifted = UInt32(slot) + Self.slotsOfFirstRange
        let range = UInt32(
            Self.slotsOfFirstRange.leadingZeroBitCount - shifted.leadingZeroBitCount)
        rawValue = range << Self.rangeBits + shifted - Self.slotsOfFirstRange << range
    }

    /// The number of the slot's next user; nil if the slot has had all its numbers.
    public var nextInSlot: Principal? {
        let next = Principal(rawValue: rawValue + slotsOfRange)
        return mayBeForgotten && next.range == range ? next : nil
    }

    /// The users of the last range stay, so that users who keep returning can't use up the numbers.
    public var mayBeForgotten: Bool { range < Self.lastRange }
}

/// Names a record: its table, its key and their hash.
///
/// The caller owns the bytes and must keep them valid during the call. The hash comes from
/// `KeyHash`, so that a pipeline can prefetch its records and no key is hashed twice.
@unsafe public struct Key {
    @safe public var table: TableNumber
    @safe public var hash: UInt64
    public var bytes: UnsafeRawBufferPointer

    /// A key has 1 to 1024 bytes (docs/reference/differences-from-redis.md).
    @safe public static let bytesMax = 1024

    @inlinable @inline(__always)
    public init(_ table: TableNumber, _ bytes: UnsafeRawBufferPointer, hasher: KeyHash) {
        self.table = table
        self.hash = unsafe hasher.hash(table, bytes.bytes)
        unsafe self.bytes = bytes
    }

    /// A key whose hash was already computed (on the shard where the request arrived).
    @inlinable @inline(__always)
    public init(_ table: TableNumber, _ bytes: UnsafeRawBufferPointer, hash: UInt64) {
        self.table = table
        self.hash = hash
        unsafe self.bytes = bytes
    }
}

/// A value to be stored. Its bytes are the caller's and must not lie in the arena.
@unsafe public struct Value {
    @safe public var kind: ValueKind
    /// The number of the content type of a `.bytes` value.
    public var contentType: UInt16
    public var bytes: UnsafeRawBufferPointer

    @inlinable
    public init(_ kind: ValueKind, _ bytes: UnsafeRawBufferPointer, contentType: UInt16 = 0) {
        self.kind = kind
        unsafe self.contentType = contentType
        unsafe self.bytes = bytes
    }

    @inlinable public static var none: Value {
        unsafe Value(.json, UnsafeRawBufferPointer(start: nil, count: 0))
    }
}

/// How a write changes a record's expiry.
public enum Expiry: Equatable, Sendable, BitwiseCopyable {
    /// The record never expires, and loses any expiry that it had.
    case never
    /// The record keeps its expiry.
    case keep
    /// The record expires at this time, in milliseconds since 1970. A time in the past is allowed:
    /// the record is written and expires at once.
    case at(Int64)
}

/// The precondition of a write.
public enum Condition: Equatable, Sendable, BitwiseCopyable {
    case none
    /// There is no record (`If-None-Match: *`, NX).
    case absent
    /// The record exists (`If-Match: *`, XX).
    case present
    /// The record exists with this version (`If-Match: "3"`).
    case version(UInt64)
    /// The record exists with this version and stamp (`If-Match` with our ETag).
    case exactly(UInt64, Stamp)
}

/// A request to the shard that owns a key. It is plain data, independent of the protocol.
///
/// PATCH, INCR, APPEND and their like are a `get` and a `put` in the same turn of the shard:
/// nothing runs between the two calls.
///
/// It is safe because each call that reads its borrowed bytes needs an `unsafe` mark.
@safe public struct Command {
    public enum Kind: UInt8, Sendable {
        /// Reads a record.
        case get
        /// Creates or overwrites a record.
        case put
        /// Deletes a record.
        case delete
        /// Changes a record's expiry and keeps its value.
        case expire
        /// Marks a record as used without reading it (TOUCH).
        case touch
        /// Changes part of a list or of a byte value, depending on `value.kind`; see `ListSplice`.
        case splice
        /// Counts a table's records and returns the count in `Reply.number`. The key's bytes are
        /// ignored.
        case count
    }

    public var kind: Kind
    @inlinable public var writes: Bool { kind != .get && kind != .touch && kind != .count }
    public var key: Key
    /// The owner of a record that the command creates.
    public var principal: Principal
    /// The owners whose records the command may change, from `TableRules.writableOwners`.
    public var writableOwners: OwnerSet
    public var value: Value
    public var expiry: Expiry
    public var condition: Condition
    /// The command is part of a write that fits the quota as a whole, so the quota does not refuse it.
    public var isContinuation = false
    /// A put into one of the node's own tables leaves half of their reserve to the admin.
    public var sparesReserve = false
    public var splice = ListSplice.none

    @inlinable
    public init(
        _ kind: Kind, _ key: Key, by principal: Principal = .anonymous,
        writableOwners: OwnerSet? = nil, value: Value = unsafe .none, expiry: Expiry = .never,
        condition: Condition = .none
    ) {
        self.kind = kind
        unsafe self.key = key
        self.principal = principal
        self.writableOwners =
            writableOwners
            ?? TableRules().writableOwners(for: Caller(principal, [.ownerless, .writesAsNobody]))
        unsafe self.value = value
        self.expiry = expiry
        self.condition = condition
    }
}

/// The number of a journaled change in its shard's sequence. A write's reply and its event are sent
/// only once the journal reports that position as safe. 0 precedes all positions.
public typealias CommitPosition = UInt64

/// A shard's result for a command, as plain data.
///
/// It is safe because each call that reads its record needs an `unsafe` mark.
@safe public struct Reply {
    public enum Status: UInt8, Sendable {
        /// The result is in `record`, or in `number` for `count`.
        case found
        /// There is no such record.
        case missing
        /// The record is new (201).
        case created
        /// The record has a new version (200).
        case updated
        /// The record is gone; `record` is its tombstone when it left one.
        case deleted
        /// Another principal owns the record.
        case notOwner
        /// The condition failed. `record` is the current record, if any.
        case conditionFailed
        /// The memory limit is reached and nothing may or could be evicted (507, `-OOM`).
        case outOfMemory
        /// The write would exceed the quota of the record's owner (507, `-OOM`).
        case overQuota
        /// The key or the value is longer than can be stored.
        case tooLarge
        /// The change would make a list or a string longer than can be stored.
        case grownTooLarge
        /// The journal cannot accept the write, so it was not applied. The shard sets this status,
        /// not the keyspace.
        case unwritable
        /// The table has become ordered since the write was accepted as a plain one. The shard sets
        /// this status and the next two.
        case needsMajority
        /// A cluster has to order the table before it takes a log.
        case notOrdered
        /// The admin has made the table eventual, so it takes no log.
        case eventualTable
    }

    /// The reply to a write that the journal cannot accept.
    public static var unwritable: Reply { unsafe Reply(.unwritable) }

    public var status: Status
    /// Valid until the next call that changes the keyspace.
    public var record: Record?
    /// For a write: its position in the journal.
    public var position: CommitPosition
    public var number: Int

    @inlinable
    public init(
        _ status: Status, _ record: Record? = nil, position: CommitPosition = 0, number: Int = 0
    ) {
        self.status = status
        unsafe self.record = record
        self.position = position
        self.number = number
    }
}

/// A change to a record. Changes are journaled, replicated and published to subscribers.
///
/// Changes are results, not commands: applying one by its stamp, once or twice, gives the same
/// record.
///
/// It is safe because each call that reads its record needs an `unsafe` mark.
@safe public struct Change {
    public enum Kind: UInt8, Sendable, BitwiseCopyable {
        case updated, deleted, expired, evicted
    }

    public var kind: Kind
    public var table: TableNumber
    public var version: UInt64
    public var stamp: Stamp
    /// 0 for an expiry: it follows from the record's absolute time and is not journaled.
    public var position: CommitPosition
    /// Holds the key and, for an update, the whole record. Valid until the next call that changes
    /// the keyspace.
    public var record: Record

    /// Whether the key had no record before. An update without a position only removes expired fields.
    @unsafe @inlinable @inline(__always)
    public var isCreation: Bool {
        unsafe kind == .updated && record.created == record.stamp && position > 0
    }

    @inlinable
    public init(
        kind: Kind, table: TableNumber, version: UInt64, stamp: Stamp, position: CommitPosition,
        record: Record
    ) {
        self.kind = kind
        self.table = table
        self.version = version
        self.stamp = stamp
        self.position = position
        unsafe self.record = record
    }
}
