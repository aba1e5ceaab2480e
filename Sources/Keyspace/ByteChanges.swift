import Glibc

/// Replacing a part of a value that is bytes: in place where its block has room. So an append costs what
/// it appends, however long the value is.
extension Keyspace {
    /// Carries out `command.splice` on the key's bytes. The caller has checked that there are some, and
    /// that the splice lies within them.
    mutating func spliceBytes(_ command: borrowing Command, at now: Int64) -> Reply {
        let splice = command.splice
        let before = get(command.key, at: now)?.valueCount ?? 0
        guard unsafe before - splice.removed + splice.inserted.count <= writtenBytesMax
        else { return Reply(.tooLarge) }
        begin(expecting: roomExpected(splice, before: before))
        let ref = liveOrTombstone(command.key, at: now)
        guard ref != 0, case let live = records[ref], !live.isTombstone, live.kind == .bytes
        else { return Reply(.missing) }
        if let refusal = refusal(command, live) { return refusal }
        var head = live.head
        head.version = min(live.version + 1, Record.versionMax)
        head.stamp = clock.next(at: now)
        let base = live.stamp
        guard let record = makeBytes(splice, head, command.key, over: ref, live)
        else { return Reply(.outOfMemory) }
        let position = note(.updated, record, version: head.version, stamp: head.stamp)
        spliced = SplicedChange(position: position, base: base, splice: splice)
        return Reply(.updated, record, position: position)
    }

    /// How many bytes cleaning should free before a change. A long value usually grows in place; if
    /// it cannot, it asks for room again.
    func roomExpected(_ splice: ListSplice, before: Int) -> Int {
        let inserted = unsafe splice.inserted.count
        return Record.fixedBytes + 32 + Key.bytesMax + inserted
            + (before > arena.largeFrom ? 0 : before)
    }

    /// The record with the change made, in place or elsewhere; nil when there is no memory for it.
    mutating func makeBytes(
        _ splice: ListSplice, _ head: Record.Head, _ key: Key, over ref: Ref, _ live: Record
    ) -> Record? {
        let inserted = unsafe splice.inserted.count
        let growth = inserted - splice.removed
        let count = live.valueCount + growth
        let old = live.blockBytes
        let new = unsafe head.blockBytes(key.bytes.count, count)
        // A record that was written once has no room for a second stamp.
        let mayStay = growth >= 0 && live.has(Record.Flag.created)
        // Cleaning gives back what the changes of this call name, so it comes before the first of them.
        // It moves no large block: `live` stays where it is.
        if settings.memoryBytesMax > 0, arena.isLarge(ref),
            !mayStay || !arena.canExtend(ref, from: old, to: new, limit: writeLimit)
        {
            cleanForRoom(new)
        }
        // Only now is it certain what lies behind the block: a tombstone made here may.
        guard makeRoom(new - old, in: live.table, sparing: ref) else { return nil }
        if mayStay, extend(ref, from: old, to: new) {
            let tail = count - splice.place - inserted
            let place = unsafe UnsafeMutableRawPointer(
                mutating: live.value.baseAddress.unsafelyUnwrapped + splice.place)
            if growth > 0, tail > 0 {
                unsafe memmove(place + inserted, place + splice.removed, tail)
            }
            if let bytes = unsafe splice.inserted.baseAddress {
                unsafe memcpy(place, bytes, inserted)
            }
            settings.quota?.replace(live, owner: live.owner, valueBytes: count)
            live.write(0, UInt32(truncatingIfNeeded: count))
            live.renew(head.stamp, head.version, recency)
            age(inserted + Record.fixedBytes)
            return live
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
        return copy == 0 ? nil : records[copy]
    }

    /// Makes a record's block longer where it is. False: it can't be.
    private mutating func extend(_ ref: Ref, from old: Int, to new: Int) -> Bool {
        // Only a large block takes more of the machine as it grows.
        let limit = arena.isLarge(ref) ? writeLimit : Int.max
        return arena.extend(ref, from: old, to: new, limit: limit)
    }
}

extension Record {
    /// Writes the value with a change made elsewhere.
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
