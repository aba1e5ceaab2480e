import CBytes
import Safety

/// The per-user limits on keys and bytes, and each user's current usage.
///
/// A user's records are spread over all shards, so their keyspaces share the counters and add to
/// them atomically. A check and its write are two steps: each other shard may pass one write in
/// between. The counters are not stored. They follow from the records, also from those that are
/// loaded or come from another node.
///
/// It is safe because each owner has counters in the reserved range, and `destroy` is marked.
@safe public struct Quota: @unchecked Sendable {
    public struct Amount: Equatable, Sendable {
        public var keys: Int
        /// The size of keys and values, and `recordOverheadBytes` for each record. A collection
        /// counts with the capacity that it keeps for growth.
        public var bytes: Int

        public init(keys: Int, bytes: Int) {
            self.keys = keys
            self.bytes = bytes
        }
    }

    /// Bytes that count as an owner's for as long as this object lives. They keep room for a write in
    /// several parts, which must not be refused halfway.
    public final class Reservation {
        private let quota: Quota
        private let owner: Principal
        private let bytes: Int

        public init(bytes: Int, of owner: Principal, in quota: Quota) {
            self.quota = quota
            self.owner = owner
            self.bytes = bytes
            quota.addBytes(bytes, for: owner)
        }

        deinit { quota.addBytes(-bytes, for: owner) }
    }

    /// About what a record's header, index entries and expiry take. They are most of a tiny record.
    public static var recordOverheadBytes: Int { 64 }

    /// The limits, each owner's usage, and each owner's mark as a backend. Copying a keyspace copies
    /// only this pointer.
    private let counters: UnsafeMutablePointer<Int>
    private static let ownersMax = 1 << 24
    private static let addressBytes = 24 * ownersMax

    /// `Int.max` means no limit. Each owner takes 16 bytes, which become resident on first use.
    public init(_ limit: Amount) {
        let memory = unsafe Region.reserve(Self.addressBytes)
        let isOpen =
            unsafe memory.map { unsafe Region.makeAccessible($0, bytes: Self.addressBytes) }
            ?? false
        invariant(isOpen, "no address space for the counters of quotas")
        unsafe counters = memory!.bindMemory(to: Int.self, capacity: Self.addressBytes / 8)
        unsafe counters[0] = limit.keys
        unsafe counters[1] = limit.bytes
    }

    /// Frees the counters, once no keyspace uses them.
    @unsafe public func destroy() {
        _ = unsafe Region(owning: UnsafeMutableRawPointer(counters), bytes: Self.addressBytes)
    }

    public var limit: Amount { unsafe Amount(keys: counters[0], bytes: counters[1]) }

    /// Returns nil for the admin and for ownerless records, which have no quota.
    public func usage(of owner: Principal) -> Amount? {
        guard let usage = unsafe usageCounters(of: owner) else { return nil }
        return unsafe Amount(
            keys: keyspace_counter_load(usage), bytes: keyspace_counter_load(usage + 1))
    }

    /// Whether an owner may grow by `more`. An owner who is over a limit may still shrink.
    public func allowsGrowth(_ more: Amount, for owner: Principal, by writer: Caller = .nobody)
        -> Bool
    {
        guard let used = limitedUsage(of: owner, by: writer) else { return true }
        return (more.keys <= 0 || used.keys + more.keys <= limit.keys)
            && (more.bytes <= 0 || used.bytes + more.bytes <= limit.bytes)
    }

    /// The size of a value that would like spare capacity. Spare capacity counts too, so it takes at
    /// most half of what is free, and never the 2 KiB that a request's other records may need.
    static func capacity(needed: Int, wanted: Int, valueBytesMax: Int) -> Int {
        min(wanted, needed + max(0, valueBytesMax - needed - 2048) / 2)
    }

    /// nil: the limits do not hold for this write.
    fileprivate func limitedUsage(of owner: Principal, by writer: Caller) -> Amount? {
        // An application's token can make an admin of a named user.
        if writer.isAdmin || writer.isBackend, writer.principal == owner { return nil }
        // Users may write to a backend's records. A user with the backend's name is still a user.
        if writer.principal != owner, isBackend(owner) { return nil }
        return usage(of: owner)
    }

    /// Whether nothing is counted or marked for an owner.
    public func isUnused(by owner: Principal) -> Bool {
        usage(of: owner) == Amount(keys: 0, bytes: 0) && !isBackend(owner)
    }

    public func isBackend(_ owner: Principal) -> Bool {
        unsafe backendFlag(of: owner).map { unsafe keyspace_counter_load($0) != 0 } ?? false
    }

    public func markBackend(_ owner: Principal) {
        if let mark = unsafe backendFlag(of: owner) { unsafe keyspace_counter_add(mark, 1) }
    }

    private func backendFlag(of owner: Principal) -> UnsafeMutablePointer<Int>? {
        guard unsafe usageCounters(of: owner) != nil else { return nil }
        return unsafe counters + 2 * Self.ownersMax + owner.slot
    }

    @inline(never)
    func charge(for record: Record) {
        unsafe addUsage(
            Amount(keys: 1, bytes: record.keyCount + record.valueCount), for: record.owner,
            record: record)
    }

    @inline(never)
    func refund(for record: Record) {
        unsafe addUsage(
            Amount(keys: -1, bytes: -record.keyCount - record.valueCount), for: record.owner,
            record: record
        )
    }

    /// Accounts for a new value over a record or a tombstone. This is one step, so that no other
    /// shard sees free quota in between.
    @inline(never)
    func chargeReplacement(of old: Record, owner: Principal, valueBytes: Int) {
        if unsafe !old.isTombstone, unsafe old.owner == owner {
            return unsafe addUsage(
                Amount(keys: 0, bytes: valueBytes - old.valueCount), for: owner, record: old)
        }
        if unsafe !old.isTombstone { unsafe refund(for: old) }
        unsafe addUsage(Amount(keys: 1, bytes: old.keyCount + valueBytes), for: owner, record: old)
    }

    /// Adds the overhead of each record. The parts of a log count with their bytes, but not as keys.
    private func addUsage(_ more: Amount, for owner: Principal, record: Record) {
        guard let usage = unsafe usageCounters(of: owner) else { return }
        if more.keys != 0, unsafe record.table != LogParts.table {
            unsafe keyspace_counter_add(usage, more.keys)
        }
        let bytes = more.bytes + more.keys * Self.recordOverheadBytes
        if bytes != 0 { unsafe keyspace_counter_add(usage + 1, bytes) }
    }

    private func addBytes(_ bytes: Int, for owner: Principal) {
        if let usage = unsafe usageCounters(of: owner) {
            unsafe keyspace_counter_add(usage + 1, bytes)
        }
    }

    private func usageCounters(of owner: Principal) -> UnsafeMutablePointer<Int>? {
        guard owner.isNamed else { return nil }
        return unsafe counters + 2 * owner.slot
    }
}

extension Keyspace {
    public var quota: Quota? { settings.quota }

    /// The longest value that the owner's quota allows in place of one with `oldBytes`, or in a new
    /// record. Only a command is bound by it: a replayed or replicated change must be applied.
    @inline(always)
    mutating func valueBytesMax(for owner: Principal, keyBytes: Int, oldBytes: Int?) -> Int {
        guard let quota = settings.quota, quota.limit.bytes < .max,
            let used = quota.limitedUsage(of: owner, by: writer)
        else { return .max }
        let freeBytes = max(0, quota.limit.bytes - used.bytes)
        return freeBytes + (oldBytes ?? -(keyBytes + Quota.recordOverheadBytes))
    }

    /// Whether a command's own bytes would take the record's owner over the quota. What a collection
    /// needs besides them is checked against `valueBytesMax` when it is known.
    @unsafe @inline(never)
    mutating func exceedsQuota(_ quota: Quota, command: borrowing Command, at now: Int64) -> Bool {
        let kind = command.kind
        guard kind == .put || kind == .splice, !command.isContinuation else {
            return false
        }
        let live = unsafe get(command.key, at: now)
        // Other refusals take priority, so that another user cannot learn the owner's usage.
        guard unsafe refusal(for: command, live: live) == nil else { return false }
        var more = Quota.Amount(keys: 0, bytes: 0)
        if kind == .put {
            more.bytes = unsafe command.value.bytes.count - (live?.valueCount ?? 0)
        } else {
            more.bytes = unsafe Self.growthBytes(of: command.splice, kind: command.value.kind)
            if more.bytes <= 0 { return false }
        }
        if unsafe live == nil {
            if kind == .splice, unsafe !command.value.kind.hasMembers {
                more.bytes += ListEncoding.headBytes
            }
            more.keys = unsafe command.key.table == LogParts.table ? 0 : 1
            more.bytes += unsafe command.key.bytes.count + Quota.recordOverheadBytes
        }
        var owner = command.principal
        if let live = unsafe live, !owner.isPartOfNode { owner = unsafe live.owner }
        return !quota.allowsGrowth(more, for: owner, by: writer)
    }

    /// The bytes that a splice may add. Every written member counts as new.
    @unsafe private static func growthBytes(of splice: ListSplice, kind: ValueKind) -> Int {
        guard kind.hasMembers else { return unsafe splice.inserted.count - splice.removed }
        var offset = 0
        var bytes = 0
        while let edit = unsafe MemberEdits.decodeEdit(
            splice.inserted.bytes, kind: kind, at: &offset)
        {
            if !edit.isRemoval { bytes += edit.bytes.count }
        }
        return bytes
    }

    /// What each owner has in this keyspace, by a walk over all records. Tests compare it with the
    /// counters and with the limits.
    public func measureUsage() -> [Principal: Quota.Amount] {
        var owned: [Principal: Quota.Amount] = [:]
        var cursor: UInt64 = 0
        var isMore = true
        while isMore {
            isMore = unsafe index.scanPage(&cursor) { ref in
                guard case let record = unsafe records[ref], unsafe !record.isTombstone else {
                    return
                }
                let (head, bytes) = unsafe (record.head, record.keyCount + record.valueCount)
                var amount = owned[head.owner] ?? Quota.Amount(keys: 0, bytes: 0)
                if head.table != LogParts.table { amount.keys += 1 }
                amount.bytes += bytes + Quota.recordOverheadBytes
                owned[head.owner] = amount
            }
        }
        return owned
    }
}
