import Safety

/// Removes expired fields from hashes.
///
/// As with a whole record, every replica and every replay comes to the same result by itself. So
/// the removal is not journaled, and the record keeps its stamp. Its version grows by one for each
/// field, however many steps the removal takes.
extension Keyspace {
    public var hasExpiringFields: Bool { nextFieldExpiryMs != .max }

    /// The hash record whose key hashes to `keyHash`, if it is visible and has an expiring field.
    public func hashWithExpiringFields(_ keyHash: UInt64, at now: Int64) -> Record? {
        let ref = findExpiringHash(keyHash)
        return unsafe ref != 0 && isVisible(records[ref], at: now) ? records[ref] : nil
    }

    /// The hash of a key that may have expired fields. The same hash is returned until
    /// `scheduleFieldExpiry` is called for it.
    public func nextKeyHashWithExpiredFields(at now: Int64) -> UInt64? {
        nextFieldExpiryMs <= now ? unsafe fieldSchedule.pointee.first?.hash : nil
    }

    /// Schedules a key for its earliest field, but not before `notBeforeMs`.
    public mutating func scheduleFieldExpiry(_ keyHash: UInt64, notBeforeMs: Int64, at now: Int64) {
        let fieldSchedule = unsafe fieldSchedule
        if let record = unsafe hashWithExpiringFields(keyHash, at: now) {
            let dueMs = max(notBeforeMs, unsafe Members(record.value).earliestExpiryMs)
            unsafe fieldSchedule.pointee.set(keyHash, dueMs: dueMs)
        } else {
            unsafe fieldSchedule.pointee.remove(keyHash)
        }
        updateScheduleSummary()
    }

    /// Removes fields that the caller has found expired; `removals` names each of them once. The key's
    /// bytes must not lie in the arena. False: there was no memory for the smaller hash.
    public mutating func expireFields(
        of key: Key, removals: borrowing MemberEdits, at now: Int64
    ) -> Bool {
        beginWrite(expecting: 0)
        let ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        unsafe invariant(
            ref != 0 && !records[ref].isTombstone, "fields expire in a hash that is missing")
        var head = unsafe records[ref].head
        head.version = min(head.version + UInt64(removals.count), Record.versionMax)
        let result = unsafe writeEdits(
            removals.bytes.bytes, head: head, key: key, over: ref, live: records[ref])
        guard result.ref != 0 else { return false }
        if result.isEmpty {
            let tombstone = unsafe replaceWithTombstone(
                result.ref, hash: key.hash, version: head.version, stamp: head.stamp, at: now)
            unsafe recordChange(
                .expired, tombstone, version: head.version, stamp: head.stamp, journaled: false)
            return true
        }
        unsafe recordChange(
            .updated, records[result.ref], version: head.version, stamp: head.stamp,
            journaled: false)
        var splice = ListSplice.none
        unsafe splice.inserted = removals.bytes
        spliced = SplicedChange(position: 0, base: head.stamp, splice: splice)
        return true
    }

    /// Removes the fields of a loaded hash that had expired at `timeMs`. With `keepsHash` one field
    /// stays, so that a later edit finds the hash.
    public mutating func dropLoadedFields(
        of key: Key, expiredAt timeMs: Int64, keepsHash: Bool, at now: Int64
    ) {
        while let record = unsafe recordOrTombstone(for: key), unsafe record.hasExpiringFields {
            let fields = unsafe Members(record.value)
            let countMax = min(MemberBuffer.flatCountMax, fields.count - (keepsHash ? 1 : 0))
            var names: [[UInt8]] = []
            unsafe fields.forEachExpired(at: timeMs) {
                if names.count < countMax { names.append(Array($0.name)) }
                return names.count < countMax
            }
            guard !names.isEmpty else { return }
            let bytes = names.reduce(0) { $0 + MemberEdits.bytesMax(name: $1.count) }
            var buffer = [UInt8](repeating: 0, count: bytes)
            let isDone = unsafe buffer.withUnsafeMutableBytes { buffer in
                var removals = unsafe MemberEdits(in: buffer)
                for name in names { removals.remove(name.bytes) }
                return unsafe expireFields(of: key, removals: removals, at: now)
            }
            guard isDone else { return }
        }
    }

    /// Replaces a hash with one whose only field has expired. That stands for the fields that
    /// `dropLoadedFields` has removed sooner than the earlier run did.
    mutating func storeExpiredHash(_ head: Record.Head, key: Key, over ref: Ref) -> EditResult {
        var buffer = [UInt8](repeating: 0, count: MemberEdits.bytesMax(name: 1, value: 1))
        return unsafe buffer.withUnsafeMutableBytes { buffer in
            let text: [UInt8] = [UInt8(ascii: "-")]
            var edits = unsafe MemberEdits(in: buffer)
            edits.put(text.bytes, value: text.bytes, expiresAtMs: 1)
            return unsafe writeEdits(edits.bytes.bytes, head: head, key: key, over: ref, live: nil)
        }
    }

    /// Called after every write of a hash.
    @unsafe @inline(never)
    mutating func scheduleEarliestField(of ref: Ref, keyHash: UInt64) {
        let fieldSchedule = unsafe fieldSchedule
        let dueMs = unsafe Members(records[ref].value).earliestExpiryMs
        guard dueMs != 0 else { return }
        if let known = unsafe fieldSchedule.pointee.dueMs(of: keyHash) {
            if known <= dueMs { return }
        } else {
            // A deleted or overwritten hash leaves a stale entry. Check several entries per
            // insertion, so that stale ones are removed faster than they are added.
            for _ in 0..<3 {
                guard let other = unsafe fieldSchedule.pointee.nextInRotation() else { break }
                if findExpiringHash(other.hash) == 0 {
                    unsafe fieldSchedule.pointee.remove(other.hash)
                }
            }
        }
        unsafe fieldSchedule.pointee.set(keyHash, dueMs: dueMs)
        updateScheduleSummary()
    }

    private func findExpiringHash(_ keyHash: UInt64) -> Ref {
        unsafe index.find(hash: keyHash) { unsafe $0.hasExpiringFields }
    }

    private mutating func updateScheduleSummary() {
        nextFieldExpiryMs = unsafe fieldSchedule.pointee.first?.dueMs ?? .max
        nextTaskMs = min(nextFieldExpiryMs, sweepDueMs)
        scheduleBytes = unsafe fieldSchedule.pointee.count * FieldSchedule.entryBytes
    }
}

extension Record {
    /// Each node expires fields by its own clock, so equal stamps do not imply equal fields.
    public var hasExpiringFields: Bool {
        unsafe !isTombstone && kind == .hash && Members(value).earliestExpiryMs != 0
    }
}
