public import Keyspace

/// Applies recovered records to a shard's keyspace: whole values, and splices of lists and bytes.
///
/// A splice applies only to the value whose stamp it names. That value can be missing for these
/// reasons:
///
/// - The snapshot has a newer value, or found the key deleted. The splice is then obsolete.
/// - An uncommitted transaction last changed the value. Its records were kept (`stashUncommitted`) and are
///   applied now: a write includes the writes that it builds on, just as when whole values are
///   journaled.
/// - The record was evicted.
/// - Otherwise something is wrong, and the result is `baseMismatch`.
///
/// It is safe because it keeps copies of the bytes, and each call that applies a record needs an
/// `unsafe` mark.
@safe public struct Replay {
    @unsafe private struct UncommittedChange {
        var record: IncomingRecord
        var splice: ListSplice?
        var base: Stamp
        var key: [UInt8]
        var value: [UInt8]
    }

    /// Records of uncommitted transactions, by key hash, in journal order.
    private var uncommitted: [UInt64: [UncommittedChange]] = unsafe [:]

    /// See `JournalSource.Verdict.spliceBases`; one list for each journal.
    private let spliceBases: [[Stamp]]
    /// When the last change in the journals was made.
    private let lastChangeMs: Int64

    /// `verdicts` are those of all journals whose records will be applied.
    public init(verdicts: [JournalSource.Verdict] = []) {
        spliceBases = verdicts.map(\.spliceBases)
        lastChangeMs = verdicts.map(\.stampMax.milliseconds).max() ?? 0
    }

    /// Keeps an uncommitted transaction's change to a value that a later splice may build on.
    @unsafe public mutating func stashUncommitted(
        _ record: borrowing JournalRecord, key: Key, owner: Principal, contentType: UInt16 = 0,
        at now: Int64
    ) {
        let isSplice = record.kind == .spliced
        let isUpdate = record.kind == .updated
        let isShortString = record.isShortString
        let hasParts = record.valueKind != .json || !isShortString
        let isExpired = record.isExpired(at: now) && isShortString
        guard isSplice || isUpdate && hasParts, !isExpired else { return }
        let one = unsafe UncommittedChange(
            record: Replay.makeIncoming(record, key: key, owner: owner, contentType: contentType),
            splice: isSplice ? record.splice : nil,
            base: record.base, key: Array(record.key), value: Array(record.value))
        unsafe uncommitted[key.hash, default: []].append(one)
    }

    /// Applies a record to the keyspace. `contentType` is this run's number for the record's
    /// content type.
    @unsafe public mutating func apply(
        _ record: borrowing JournalRecord, key: Key, owner: Principal, contentType: UInt16 = 0,
        at now: Int64, into keyspace: inout Keyspace
    ) -> Keyspace.ApplyResult {
        if record.kind == .evicted {
            unsafe keyspace.dropEvicted(key, upTo: record.stamp)
            return .applied
        }
        var incoming = unsafe Replay.makeIncoming(
            record, key: key, owner: owner, contentType: contentType)
        let isExpired = record.isExpired(at: now)
        if isExpired, record.isExpired(at: keyspace.agreedTimeMs), mayDropExpired(record) {
            unsafe incoming.convertToTombstone()
        }
        guard record.kind == .spliced, unsafe !incoming.isTombstone else {
            let applied = unsafe keyspace.apply(incoming, at: now, isJournaled: false)
            if applied == .applied {
                unsafe dropExpiredFields(of: record, key: key, at: now, in: &keyspace)
            }
            return applied
        }
        let splice = record.splice
        var applied = unsafe keyspace.apply(incoming, splicing: splice, on: record.base, at: now)
        if applied == .baseMismatch,
            unsafe applyUncommitted(of: key, upTo: record.base, at: now, into: &keyspace)
        {
            applied = unsafe keyspace.apply(incoming, splicing: splice, on: record.base, at: now)
        }
        if applied == .baseMismatch, isExpired {
            unsafe incoming.convertToTombstone()
            return unsafe keyspace.apply(incoming, at: now, isJournaled: false)
        }
        if applied == .baseMismatch, record.isOvertaken || keyspace.evicts { return .stale }
        if applied == .applied {
            unsafe dropExpiredFields(of: record, key: key, at: now, in: &keyspace)
        }
        return applied
    }

    /// Whether an expired value need not be loaded. No journal records an expiry, so the values that
    /// an earlier run had already removed may together be far more than fits into memory.
    ///
    /// A splice may extend an expiry without repeating the value, so the value that it changes is
    /// loaded in any case. It is invisible, and the keyspace removes it later.
    private func mayDropExpired(_ record: borrowing JournalRecord) -> Bool {
        if record.isShortString { return true }
        guard record.isExpired(at: lastChangeMs) else { return false }
        return !isSpliceBase(record.stamp)
    }

    /// No journal records the expiry of a field either, so a hash would get back all fields that it
    /// has had since the snapshot. An edit that extends a field's expiry repeats its value.
    @inline(always)
    private func dropExpiredFields(
        of record: borrowing JournalRecord, key: Key, at now: Int64, in keyspace: inout Keyspace
    ) {
        guard record.valueKind == .hash, keyspace.hasExpiringFields, lastChangeMs > 0 else {
            return
        }
        unsafe keyspace.dropLoadedFields(
            of: key, expiredAt: min(lastChangeMs, now, keyspace.agreedTimeMs),
            keepsHash: isSpliceBase(record.stamp), at: now)
    }

    private func isSpliceBase(_ stamp: Stamp) -> Bool {
        spliceBases.contains { $0.containsWhenSorted(stamp) }
    }

    private static func makeIncoming(
        _ record: borrowing JournalRecord, key: Key, owner: Principal, contentType: UInt16
    ) -> IncomingRecord {
        unsafe IncomingRecord(
            key, Value(record.valueKind, record.value, contentType: contentType),
            version: record.version,
            stamp: record.stamp, created: record.created, owner: owner,
            expiresAt: record.expiresAt, isTombstone: record.kind == .deleted)
    }

    /// Applies the kept records that led to the list with this stamp, and returns whether there
    /// were any. Ignores other records of the list, which an earlier run may have abandoned.
    private mutating func applyUncommitted(
        of key: Key, upTo stamp: Stamp, at now: Int64, into keyspace: inout Keyspace
    ) -> Bool {
        guard let all = unsafe uncommitted[key.hash] else { return false }
        var steps: [Int] = []
        var wanted = stamp
        for index in unsafe all.indices.reversed() where unsafe all[index].record.stamp == wanted {
            guard unsafe all[index].record.key.table == key.table,
                unsafe all[index].key.elementsEqual(key.bytes)
            else { continue }
            steps.append(index)
            if unsafe all[index].splice == nil { break }
            wanted = unsafe all[index].base
        }
        for index in steps.reversed() {
            var record = unsafe all[index].record
            unsafe record.key = key
            unsafe all[index].value.withUnsafeBytes { bytes in
                if var splice = unsafe all[index].splice {
                    unsafe splice.inserted = bytes
                    _ = unsafe keyspace.apply(
                        record, splicing: splice, on: all[index].base, at: now)
                } else {
                    unsafe record.value.bytes = bytes
                    _ = unsafe keyspace.apply(record, at: now, isJournaled: false)
                }
            }
        }
        return !steps.isEmpty
    }
}

extension JournalRecord {
    /// Whether this is a whole string that is journaled again whenever its expiry changes.
    fileprivate var isShortString: Bool {
        unsafe kind == .updated && valueKind.isString && value.count < Record.fullHeaderThreshold
    }
}

extension IncomingRecord {
    /// Turns an expired record into the tombstone that the keyspace would have left.
    fileprivate mutating func convertToTombstone() {
        unsafe value = .none
        unsafe version += 1
        unsafe created = Record.expiryStamp(of: stamp, atMs: expiresAt)
        unsafe expiresAt = 0
        unsafe isTombstone = true
    }
}

extension [Stamp] {
    fileprivate func containsWhenSorted(_ stamp: Stamp) -> Bool {
        var low = 0
        var high = count
        while low < high {
            let middle = (low + high) / 2
            if self[middle] < stamp { low = middle + 1 } else { high = middle }
        }
        return low < count && self[low] == stamp
    }
}
