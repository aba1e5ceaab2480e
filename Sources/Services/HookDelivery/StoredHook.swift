public import Hooks
import Identity
public import Keyspace
import Pools
import Safety
public import Storage

/// A hook as shard 0 has it.
struct StoredHook {
    let id: [UInt8]
    /// The hash of its record's key.
    let number: UInt64
    let hook: Hook
    /// Orders the puts of all nodes.
    var stamp = Stamp(rawValue: 0)
    /// 0: never.
    var expiresAtMs: Int64 = 0
}

/// Why a hook has ended. The words are for the activity.
public enum HookEnd: String, Sendable {
    case gone = "the service no longer knows the subscription"
    case revoked = "its credential was revoked"
    case sharedBrowser = "another user has subscribed in the same browser"
    case expired = "it was not renewed in time"
    case deleted = "its owner or the admin has deleted it"
}

/// A hook that has ended without a request.
public struct EndedHook {
    let stored: StoredHook
    /// As far as this node knew.
    let cause: HookEnd
    /// The reply of the receiver, if that has ended it.
    let status: Int?

    public var recordName: RecordName { HookRecord.hook(id: stored.id).recordName }
}

extension Store {
    mutating func hookRecord(_ name: HookRecord) -> Record? {
        unsafe record(named: name.recordName)
    }

    mutating func hookRecordValue(_ name: HookRecord) -> [UInt8]? { value(of: name.recordName) }

    /// Writes a record; nil deletes it. One with an owner counts for their quota.
    @discardableResult
    mutating func writeHookRecord(
        _ name: HookRecord, _ value: [UInt8]?, of owner: RecordOwner = .system,
        expiry: Expiry = .never
    ) -> Reply.Status {
        writeInternalRecord(
            name.recordName, value, of: owner, expiry: expiry, sparesReserve: owner != .system)
    }

    mutating func hookNumber(_ id: [UInt8]) -> UInt64 {
        let key = HookRecord.hook(id: id).key
        return keyspace.hasher.hash(ReservedTable.hooks, key.bytes)
    }

    mutating func hook(_ id: [UInt8]) -> StoredHook? { hook(number: hookNumber(id)) }

    mutating func hook(number: UInt64) -> StoredHook? {
        guard let record = unsafe keyspace.record(withHash: number, at: wallMs),
            unsafe record.table == ReservedTable.hooks,
            case .hook(let id) = unsafe HookRecord(Array(record.key)),
            let hook = unsafe Hook(encoded: Array(record.value))
        else { return nil }
        return unsafe StoredHook(
            id: id, number: number, hook: hook, stamp: record.stamp, expiresAtMs: record.expiresAt)
    }

    mutating func hasPushHook() -> Bool {
        let prefix = HookRecord.hook(id: []).key
        var after: [UInt8] = []
        while let keys = nextHookKeys(withPrefix: prefix, after: &after, count: 1) {
            guard case .hook(let id) = HookRecord(keys.first ?? []) else { continue }
            if hook(id)?.hook.isPush == true { return true }
        }
        return false
    }

    mutating func lastPush(of stored: StoredHook) -> LastPush? {
        hookRecordValue(.lastPush(id: stored.id)).flatMap { LastPush(encoded: $0, of: stored.hook) }
    }

    mutating func deleteLastPush(ofHook id: [UInt8]) {
        if hookRecordValue(.lastPush(id: id)) != nil { writeHookRecord(.lastPush(id: id), nil) }
    }

    mutating func ownerName(ofHook id: [UInt8]) -> [UInt8]? {
        guard let user = Identifier(id.bytes, 0..<Identifier.textCount),
            let number = owners.number(adding: user, name: RawSpan())
        else { return nil }
        return Array(owners.name(of: number))
    }

    /// The next keys of `ReservedTable.hooks` with a prefix. nil: there are no more.
    mutating func nextHookKeys(withPrefix prefix: [UInt8], after: inout [UInt8], count: Int)
        -> [[UInt8]]?
    {
        var keys: [[UInt8]] = []
        let last = unsafe prefix.withUnsafeBytes { prefix in
            var page = unsafe keyspace.beginListing(
                ReservedTable.hooks, prefix: prefix.bytes, after: after.bytes, steps: count)
            while let record = unsafe keyspace.nextRecord(&page, at: wallMs) {
                keys.append(unsafe Array(record.key))
            }
            return unsafe page.last.map { unsafe Array($0.key) }
        }
        guard let last else { return nil }
        after = last
        return keys
    }

    /// The table of a key, if it exists, and the key.
    public mutating func withTableAndKey<Result>(
        _ subject: Subject, asTopic: Bool = false,
        _ body: (inout Store, TableNumber?, RawSpan) -> Result
    ) -> Result {
        subject.withParts(asTopic: asTopic) { name, key in
            let table = table(name, adding: false)
            return body(&self, table, key)
        }
    }

    public mutating func isReadable(_ subject: Subject, by caller: Caller) -> Bool {
        withTableAndKey(subject) { store, table, key in
            let key = unsafe table.map {
                unsafe Key($0, key.unsafeBuffer, hasher: store.keyspace.hasher)
            }
            let record = unsafe key.flatMap { unsafe store.keyspace.get($0, at: store.wallMs) }
            return unsafe record.map { unsafe store.isVisible($0, to: caller) } ?? false
        }
    }

    /// Hooks store their tenants, and the number of a name holds only in this process.
    mutating func hookTenant(for owner: RecordOwner) -> Tenant {
        if owner.rawValue < Principal.firstNamed || owner.isHidden { return .user(owner.rawValue) }
        let identifier = owners.identifier(of: owner.rawValue)
        return .user(identifiedBy: identifier.high ^ identifier.low)
    }

    mutating func hookTrigger(for change: HookedChange) -> HookTrigger {
        let key = change.key
        let subject = unsafe Subject(table: tableName(change.table).bytes, key: key.bytes)
        let entries = change.entries.map {
            HookEvent.Entries(
                after: $0.after, end: $0.end, count: $0.count, closes: $0.closes,
                mayHaveMuted: $0.hasMuted)
        }
        var trigger = HookTrigger(
            subject,
            HookEvent(
                change.kind, revision: change.revision, version: change.version, entries: entries),
            owner: change.owner.rawValue, stamp: change.stamp, expiry: change.expiry,
            isFromScan: change.isFound)
        trigger.sinceMs = change.sinceMs
        trigger.tenant =
            change.owner == .pusher
            ? Tenant(ofPusherKey: change.key) : hookTenant(for: change.owner)
        return trigger
    }
}

extension HookRecord {
    public var recordName: RecordName { RecordName(table: ReservedTable.hooks, key: key) }
}
