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

    @usableFromInline private(set) var isEmpty = true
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

/// Who must be notified of a shard's changes, and the changed keys that they have yet to get.
public struct ChangeWatchers {
    /// They share a byte, so that a write checks them at once.
    fileprivate struct Kinds: OptionSet {
        let rawValue: UInt8

        static var blockedClients: Kinds { Kinds(rawValue: 1) }
        static var hooks: Kinds { Kinds(rawValue: 2) }
        static var files: Kinds { Kinds(rawValue: 4) }
    }

    fileprivate var kinds: Kinds = []
    @usableFromInline fileprivate(set) var changedKeys = ChangedKeys()
    /// Gets the changes of the table `files`, once the node has any.
    fileprivate var files: (table: TableNumber, handler: (RecordCopy) -> Void)? = nil
    /// Some of the blocked clients may be in XREADGROUP, which fails when its stream is gone.
    public private(set) var hasBlockedConsumers = false
    /// The owner of the record that changed last. A command names the event of that change later.
    fileprivate var lastOwner = RecordOwner.anonymous
    /// See `commandClient`. Only `beginCommand` and `endCommand` change it, and SET inlines them.
    @usableFromInline var client = UInt64.max

    /// The id of the connection whose Redis command is running; `.max`: none is. It is state, because
    /// an argument would pass through every write of the store, and only watchers need it.
    @inlinable public var commandClient: UInt64 { client }
    fileprivate var isInCommand: Bool { client != .max }

    /// Until `endCommand`, changes are this connection's, and its command names their events.
    @inlinable public mutating func beginCommand(of id: UInt64) { client = id }
    @inlinable public mutating func endCommand() { client = .max }

    public mutating func clientDidBlock(isConsumer: Bool) {
        kinds.insert(.blockedClients)
        if isConsumer { hasBlockedConsumers = true }
    }

    /// Clients stop waiting without a word. So the server says whether any are left when a key changes.
    public mutating func reviewBlockedClients(areLeft: Bool) {
        if areLeft { return clientDidBlock(isConsumer: false) }
        kinds.remove(.blockedClients)
        hasBlockedConsumers = false
    }

    mutating func watchForHooks(_ isOn: Bool) {
        kinds = isOn ? kinds.union(.hooks) : kinds.subtracting(.hooks)
    }

    mutating func announceHookedChanges(from change: HookedChange) {
        changedKeys.append(.hooked, for: RawSpan(), in: change.table, of: change.owner)
    }
}

extension Store {
    /// Whether clients may be waiting for elements of this shard's keys.
    public var hasBlockedClients: Bool { watchers.kinds.contains(.blockedClients) }

    /// The classes of events that `notify-keyspace-events` selects.
    public var keyEvents: KeyEventClasses {
        KeyEventClasses(rawValue: shared.keyEvents.load(ordering: .relaxed))
    }

    /// Whether keyspace notifications are on. Every write checks this and `hasTrackers`.
    @inlinable @inline(__always)
    public var notifies: Bool { shared.keyEvents.load(ordering: .relaxed) != 0 }

    @inlinable @inline(__always)
    public var hasTrackers: Bool { shared.trackers.load(ordering: .relaxed) != 0 }

    var isWatched: Bool { notifies || !watchers.kinds.isEmpty || hasTrackers }

    /// Passes every change of the table `files` to `handler`; a record that is gone has no value.
    /// Its records are not evicted: their bytes are not a cache.
    public mutating func watchFiles(
        in table: TableNumber, _ handler: @escaping (RecordCopy) -> Void
    ) {
        watchers.files = (table, handler)
        watchers.kinds.insert(.files)
        keyspace.setEvictionExempt(table, to: true)
    }

    @inlinable @inline(__always)
    public var hasChangedKeys: Bool { !watchers.changedKeys.isEmpty }

    public mutating func nextChangedKey() -> ChangedKey? { watchers.changedKeys.popFirst() }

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
        watchers.changedKeys.append(.event(event), for: key, in: table, of: watchers.lastOwner)
    }

    /// The same for a command that has changed only a side record of the key's log.
    public mutating func notifyConsumerGroupEvent(_ event: KeyEvent, for key: Key) {
        guard notifies, let head = unsafe keyspace.get(key, at: wallMs) else { return }
        watchers.lastOwner = unsafe head.owner
        unsafe enqueueKeyEvent(event, for: key.bytes.bytes, in: key.table)
    }

    @unsafe @inline(never)
    mutating func enqueueForWatchers(_ change: Change, of cause: ChangeCause) {
        let key = unsafe change.record.key
        let table = change.table
        let owner = unsafe change.record.owner
        if table == ReservedTable.logs { return }
        if watchers.kinds.contains(.hooks) { unsafe enqueueForHooks(change) }
        if table == watchers.files?.table {
            unsafe watchers.files?.handler(
                RecordCopy(change.record, withValue: change.kind == .updated))
        }
        if notifies { unsafe enqueueKeyEvents(of: change, cause: cause) }
        if hasBlockedClients, unsafe mayUnblockClients(change) {
            unsafe watchers.changedKeys.append(.filled, for: key.bytes, in: table, of: owner)
        }
        guard hasTrackers else { return }
        // An expiry is no change of the client whose command notices it.
        let isByClient =
            change.kind != .expired && change.kind != .evicted && cause != .expiredFields
        let writer = isByClient && watchers.isInCommand ? watchers.client : 0
        unsafe watchers.changedKeys.append(
            .changed(writer: writer), for: key.bytes, in: table, of: owner)
    }

    @unsafe private mutating func mayUnblockClients(_ change: Change) -> Bool {
        // The key may have held a stream until now.
        if watchers.hasBlockedConsumers { return true }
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
        watchers.changedKeys.append(.filled, for: key, in: table, of: watchers.lastOwner)
    }

    /// Notifies of a new key, and of a change that no Redis command will name: one made over another
    /// protocol, an expiry, or an eviction.
    @unsafe private mutating func enqueueKeyEvents(of change: Change, cause: ChangeCause) {
        watchers.lastOwner = unsafe change.record.owner
        let lostFields = cause == .expiredFields && change.position == 0
        let first: KeyEvent? =
            if lostFields { .hexpired } else if unsafe change.isCreation { .new } else { nil }
        let event: KeyEvent? =
            switch change.kind {
            case .updated where lostFields: nil
            case .updated: watchers.isInCommand ? nil : .set
            case .deleted: watchers.isInCommand ? nil : .del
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
