import Glibc

/// Splices into byte values, in place if the block has room. The cost of an append depends on the
/// appended bytes, not on the value's length.
extension Keyspace {
    /// Applies `command.splice` to the key's byte value. The caller has checked that the value
    /// exists and that the splice is in range.
    @unsafe mutating func spliceBytes(_ command: borrowing Command, at now: Int64) -> Reply {
        let splice = command.splice
        let before = unsafe get(command.key, at: now)?.valueCount ?? 0
        guard unsafe before - splice.removed + splice.inserted.count <= writtenBytesMax
        else { return unsafe Reply(.grownTooLarge) }
        unsafe begin(expecting: roomExpected(splice, before: before))
        let ref = unsafe liveOrTombstone(command.key, at: now)
        guard ref != 0, case let live = unsafe records[ref], unsafe !live.isTombstone,
            unsafe live.kind == .bytes
        else { return unsafe Reply(.missing) }
        if let refusal = unsafe refusal(command, live) { return refusal }
        var head = unsafe live.head
        head.version = unsafe min(live.version + 1, Record.versionMax)
        head.stamp = clock.next(at: now)
        let base = unsafe live.stamp
        guard let record = unsafe makeBytes(splice, head, command.key, over: ref, live)
        else { return unsafe Reply(.outOfMemory) }
        let position = unsafe note(.updated, record, version: head.version, stamp: head.stamp)
        // Replay drops a short string that has expired, so a later expiry must not depend on one.
        // Therefore the change that makes a string roomy is journaled whole.
        if unsafe head.isRoomy(before) == head.isRoomy(record.valueCount) {
            spliced = SplicedChange(position: position, base: base, splice: splice)
        }
        return unsafe Reply(.updated, record, position: position)
    }

    /// How many bytes cleaning should free before a change. A long value usually grows in place; if
    /// it cannot, the write requests room again.
    @unsafe func roomExpected(_ splice: ListSplice, before: Int) -> Int {
        let inserted = unsafe splice.inserted.count
        return Record.fixedBytes + 32 + Key.bytesMax + inserted
            + (before > arena.largeFrom ? 0 : before)
    }

    /// Applies the splice, in place or in a new block. Returns the record, or nil if memory is
    /// short.
    mutating func makeBytes(
        _ splice: ListSplice, _ head: Record.Head, _ key: Key, over ref: Ref, _ live: Record
    ) -> Record? {
        let inserted = unsafe splice.inserted.count
        let growth = inserted - splice.removed
        let count = unsafe live.valueCount + growth
        let old = unsafe live.blockBytes
        let new = unsafe head.blockBytes(key.bytes.count, count)
        // A record that was never updated has no creation stamp field, so it cannot change in
        // place. Nor can one that now needs an expiry field.
        let mayStay =
            unsafe growth >= 0 && live.has(Record.Flag.created)
            && live.has(Record.Flag.expires) == (head.expiresAt != 0 || head.isRoomy(count))
        // Cleaning frees memory that this call's changes point to, so it must run before the first
        // change. It moves no large block, so `live` stays valid.
        if settings.memoryBytesMax > 0, unsafe arena.isLarge(ref),
            unsafe !mayStay || !arena.canExtend(ref, from: old, to: new, limit: writeLimit)
        {
            cleanForRoom(new)
        }
        // Make room before extending: `makeRoom` may put a tombstone right after the block.
        guard unsafe makeRoom(new - old, in: live.table, sparing: ref) else { return nil }
        if mayStay, unsafe extend(ref, from: old, to: new) {
            let tail = count - splice.place - inserted
            let place = unsafe UnsafeMutableRawPointer(
                mutating: live.value.baseAddress.unsafelyUnwrapped + splice.place)
            if growth > 0, tail > 0 {
                unsafe memmove(place + inserted, place + splice.removed, tail)
            }
            if let bytes = unsafe splice.inserted.baseAddress {
                unsafe memcpy(place, bytes, inserted)
            }
            unsafe settings.quota?.replace(live, owner: live.owner, valueBytes: count)
            unsafe live.write(0, UInt32(truncatingIfNeeded: count))
            unsafe live.renew(head.stamp, head.version, recency)
            age(inserted + Record.fixedBytes)
            return unsafe live
        }
        let copy: Ref
        if isLarge(head, keyBytes: unsafe key.bytes.count, valueBytes: count) {
            copy = unsafe storeLarge(
                head, key.hash, key.bytes, valueBytes: count, over: ref
            ) { unsafe live.copyValue(with: splice, to: $0) }
        } else {
            let room = UnsafeMutableRawBufferPointer.allocate(byteCount: count, alignment: 8)
            defer { unsafe room.deallocate() }
            if let start = room.baseAddress { unsafe live.copyValue(with: splice, to: start) }
            copy = unsafe store(head, key.hash, key.bytes, UnsafeRawBufferPointer(room), over: ref)
        }
        return unsafe copy == 0 ? nil : records[copy]
    }

    /// Extends a record's block in place. Returns false if that is not possible.
    @unsafe private mutating func extend(_ ref: Ref, from old: Int, to new: Int) -> Bool {
        // Only a large block uses more resident memory as it grows.
        let limit = unsafe arena.isLarge(ref) ? writeLimit : Int.max
        return unsafe arena.extend(ref, from: old, to: new, limit: limit)
    }
}

extension Record {
    /// Copies the value to `start` with the splice applied.
    fileprivate func copyValue(with splice: ListSplice, to start: UnsafeMutableRawPointer) {
        let old = unsafe value
        let inserted = unsafe splice.inserted.count
        let from = splice.place + splice.removed
        if let bytes = old.baseAddress {
            unsafe memcpy(start, bytes, splice.place)
            unsafe memcpy(start + splice.place + inserted, bytes + from, old.count - from)
        }
        if let bytes = unsafe splice.inserted.baseAddress {
            unsafe memcpy(start + splice.place, bytes, inserted)
        }
    }
}
