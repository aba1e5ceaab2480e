public import Keyspace
import Safety
public import Synchronization

/// A key that has changed, and who has to learn of it. The key is a copy; the value is not kept.
public struct ChangedKey {
    public enum Reason: Equatable {
        /// For keyspace notifications.
        case event(KeyEvent)
        /// For blocked clients: a list, a sorted set or a log was written.
        case filled
        /// For tracking. `writer` is the id of the connection that changed the key; 0: none.
        case changed(writer: UInt64)
        /// `Store.hooked` has changes. This entry has no key.
        case hooked
        /// The queue was full, so any key may have changed. This entry has no key.
        case overflow
    }

    public let reason: Reason
    public let table: TableNumber
    public let key: [UInt8]
    public let owner: RecordOwner
}

/// The changed keys that the node has not read yet, oldest first. The node empties the queue after
/// each command, so only a command that changes very many keys can fill it.
@usableFromInline struct ChangedKeys {
    /// Enough for about 200,000 short keys.
    static let bytesMax = 16 << 20
    private static let entryBytes = 72
    private static let keptCountMax = 1024

    @usableFromInline var isEmpty = true
    private var entries: [ChangedKey] = []
    private var first = 0
    private var bytes = 0

    mutating func append(
        _ reason: ChangedKey.Reason, for key: RawSpan, in table: TableNumber, of owner: RecordOwner
    ) {
        guard bytes <= Self.bytesMax else { return }
        bytes += Self.entryBytes + key.count
        isEmpty = false
        entries.append(
            bytes <= Self.bytesMax
                ? ChangedKey(reason: reason, table: table, key: Array(key), owner: owner)
                : ChangedKey(reason: .overflow, table: table, key: [], owner: owner))
    }

    mutating func popFirst() -> ChangedKey? {
        guard !isEmpty else { return nil }
        let entry = entries[first]
        first += 1
        if first == entries.count {
            entries.removeAll(keepingCapacity: first <= Self.keptCountMax)
            first = 0
            bytes = 0
            isEmpty = true
        }
        return entry
    }
}

/// Who must be notified of a shard's changes. They share a byte, so that a write checks them at
/// once.
struct Watchers: OptionSet {
    let rawValue: UInt8

    static var blockedClients: Watchers { Watchers(rawValue: 1) }
    static var hooks: Watchers { Watchers(rawValue: 2) }
    static var files: Watchers { Watchers(rawValue: 4) }
}

extension Store {
    /// Whether clients may be waiting for elements of this shard's keys.
    public var hasBlockedClients: Bool {
        get { watchers.contains(.blockedClients) }
        set {
            watchers =
                newValue ? watchers.union(.blockedClients) : watchers.subtracting(.blockedClients)
        }
    }

    /// The value of `commandClient` between Redis commands.
    @inlinable public static var noCommand: UInt64 { .max }

    /// The classes of events that `notify-keyspace-events` selects.
    public var keyEvents: KeyEventClasses {
        KeyEventClasses(rawValue: shared.keyEvents.load(ordering: .relaxed))
    }

    /// Whether keyspace notifications are on. Every write checks this and `hasTrackers`.
    @inlinable @inline(__always)
    public var notifies: Bool { shared.keyEvents.load(ordering: .relaxed) != 0 }

    @inlinable @inline(__always)
    public var hasTrackers: Bool { shared.trackers.load(ordering: .relaxed) != 0 }

    var isWatched: Bool { notifies || !watchers.isEmpty || hasTrackers }

    /// Passes every change of the table `files` to `handler`; a record that is gone has no value.
    /// Its records are not evicted: their bytes are not a cache.
    public mutating func watchFiles(
        in table: TableNumber, _ handler: @escaping (RecordCopy) -> Void
    ) {
        fileWatcher = (table, handler)
        watchers.insert(.files)
        keyspace.setEvictionExempt(table, to: true)
    }

    @inlinable @inline(__always)
    public var hasChangedKeys: Bool { !changedKeys.isEmpty }

    public mutating func nextChangedKey() -> ChangedKey? { changedKeys.popFirst() }

    /// A command names the event of the change that it has just made. The event joins the same
    /// queue as the changes, so their order holds.
    @inlinable @inline(__always)
    public mutating func notifyKeyEvent(_ event: KeyEvent, for key: RawSpan, in table: TableNumber)
    {
        if notifies { enqueueKeyEvent(event, for: key, in: table) }
    }

    @usableFromInline @inline(never)
    mutating func enqueueKeyEvent(_ event: KeyEvent, for key: RawSpan, in table: TableNumber) {
        // A strong write is announced when it is merged. Key names in a user's private space must
        // not be revealed to others.
        guard !isDrafting, !keyEvents.isDisjoint(with: event.classes), space(of: table) == .shared
        else { return }
        changedKeys.append(.event(event), for: key, in: table, of: changedOwner)
    }

    /// The same for a command that has changed only a side record of the key's log.
    public mutating func notifyConsumerGroupEvent(_ event: KeyEvent, for key: Key) {
        guard notifies, let head = unsafe keyspace.get(key, at: wallMs) else { return }
        changedOwner = unsafe head.owner
        unsafe enqueueKeyEvent(event, for: key.bytes.bytes, in: key.table)
    }

    @unsafe @inline(never)
    mutating func enqueueForWatchers(_ change: Change) {
        let key = unsafe change.record.key
        let table = change.table
        let owner = unsafe change.record.owner
        if table == ReservedTable.logs { return }
        if watchers.contains(.hooks) { unsafe enqueueForHooks(change) }
        if table == fileWatcher?.table {
            unsafe fileWatcher?.handler(
                RecordCopy(change.record, withValue: change.kind == .updated))
        }
        if notifies { unsafe enqueueKeyEvents(of: change) }
        if hasBlockedClients, unsafe mayUnblockClients(change) {
            unsafe changedKeys.append(.filled, for: key.bytes, in: table, of: owner)
        }
        guard hasTrackers else { return }
        // An expiry is no change of the client whose command notices it.
        let isByClient = change.kind != .expired && change.kind != .evicted && !expiresFields
        let writer = isByClient && commandClient != Self.noCommand ? commandClient : 0
        unsafe changedKeys.append(.changed(writer: writer), for: key.bytes, in: table, of: owner)
    }

    @unsafe private mutating func mayUnblockClients(_ change: Change) -> Bool {
        // The key may have held a stream until now.
        if hasBlockedConsumers { return true }
        guard change.kind == .updated else { return false }
        // A client that blocked before its table became strong or ordered would pop without
        // consensus.
        let kind = unsafe change.record.kind
        return kind == .log
            || (kind == .list || kind == .sortedSet) && !writesNeedMajority(in: change.table)
    }

    /// Makes the clients that wait for a key check it again, although its record is unchanged.
    public mutating func wakeBlockedClients(of key: RawSpan, in table: TableNumber) {
        guard hasBlockedClients, !isDrafting else { return }
        changedKeys.append(.filled, for: key, in: table, of: changedOwner)
    }

    /// Notifies of a new key, and of a change that no Redis command will name: one made over another
    /// protocol, an expiry, or an eviction.
    @unsafe private mutating func enqueueKeyEvents(of change: Change) {
        changedOwner = unsafe change.record.owner
        let lostFields = expiresFields && change.position == 0
        let first: KeyEvent? =
            if lostFields { .hexpired } else if unsafe change.isCreation { .new } else { nil }
        let event: KeyEvent? =
            switch change.kind {
            case .updated where lostFields: nil
            case .updated: commandClient == Self.noCommand ? .set : nil
            case .deleted: commandClient == Self.noCommand ? .del : nil
            case .expired: lostFields ? .del : .expired
            case .evicted: .evicted
            }
        if let first {
            unsafe enqueueKeyEvent(first, for: change.record.key.bytes, in: change.table)
        }
        if let event {
            unsafe enqueueKeyEvent(event, for: change.record.key.bytes, in: change.table)
        }
    }
}
