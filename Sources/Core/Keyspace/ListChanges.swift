import Glibc
import Safety

/// A change to part of a value: it replaces a range of bytes. In a list, the old and the new bytes
/// are whole elements.
///
/// It is safe because each call that reads its borrowed bytes needs an `unsafe` mark.
@safe public struct ListSplice {
    public var offset: Int
    public var removed: Int
    /// The new bytes, which must not lie in the arena. List elements are encoded by
    /// `ListEncoding.write`.
    public var inserted: UnsafeRawBufferPointer
    /// The change in the list's element count; negative if the list shrinks.
    public var countChange: Int

    @inlinable
    public init(
        offset: Int, removed: Int, inserted: UnsafeRawBufferPointer, countChange: Int
    ) {
        self.offset = offset
        self.removed = removed
        unsafe self.inserted = inserted
        self.countChange = countChange
    }

    @inlinable public static var none: ListSplice {
        unsafe ListSplice(
            offset: 0, removed: 0, inserted: UnsafeRawBufferPointer(start: nil, count: 0),
            countChange: 0)
    }
}

/// The splice that produced the change at a position, if it changed part of a list. It is enough to
/// update a copy of the old list.
public struct SplicedChange {
    /// The change's position; 0 is none.
    public var position: CommitPosition
    /// The stamp of the list that was changed.
    public var base: Stamp
    /// The inserted bytes point into the command's memory.
    public var splice: ListSplice

    static var none: SplicedChange {
        SplicedChange(position: 0, base: Stamp(rawValue: 0), splice: .none)
    }
}

/// Lists are changed in place where that is possible.
extension Keyspace {
    /// Applies `command.splice` to the key's list. Creates a missing list, and deletes a list that
    /// loses its last element. The caller has checked that the key holds no other kind of value.
    @unsafe mutating func spliceList(_ command: borrowing Command, at now: Int64) -> Reply {
        let splice = command.splice
        let keyCount = unsafe command.key.bytes.count
        guard keyCount > 0, keyCount <= Key.bytesMax else { return unsafe Reply(.tooLarge) }
        let before = unsafe get(command.key, at: now).map { unsafe ListEncoding($0.value) }
        let inserted = unsafe splice.inserted.count
        let used = (before?.used ?? 0) - splice.removed + inserted
        let count = (before?.count ?? 0) + splice.countChange
        if count == 0 { return unsafe delete(command, at: now) }
        guard used <= writtenBytesMax / 2 else { return unsafe Reply(.grownTooLarge) }

        beginWrite(expecting: Record.fixedBytes + 32 + keyCount + 2 * used)
        let ref = unsafe findLiveOrTombstone(command.key, at: now)
        let live = unsafe ref == 0 || records[ref].isTombstone ? nil : records[ref]
        if let refusal = unsafe refusal(for: command, live: live) { return refusal }
        // The list may have been evicted since the caller measured it.
        let usedNow =
            unsafe live.map { unsafe $0.kind == .list ? ListEncoding($0.value).used : -1 } ?? 0
        guard splice.offset + splice.removed <= usedNow else { return unsafe Reply(.outOfMemory) }
        let old = unsafe ref == 0 ? nil : records[ref]
        var head = Record.Head()
        head.kind = .list
        head.version = unsafe min((old?.version ?? 0) + 1, Record.versionMax)
        head.owner = command.principal
        if let live = unsafe live { head.owner = unsafe live.owner }
        head.table = unsafe command.key.table
        head.expiresAt = unsafe live?.expiresAt ?? 0
        head.stamp = clock.next(at: now)
        head.created = unsafe live?.created ?? head.stamp
        let base = unsafe live?.stamp
        guard
            let record = unsafe writeSplicedList(
                splice, head: head, key: command.key, over: ref, live: live, obeysQuota: true)
        else { return unsafe Reply(.outOfMemory) }
        let position = unsafe recordChange(
            .updated, record, version: head.version, stamp: head.stamp)
        if let base {
            spliced = SplicedChange(position: position, base: base, splice: splice)
        }
        return unsafe Reply(base == nil ? .created : .updated, record, position: position)
    }

    /// Updates a list or byte value by a splice, ignoring `incoming.value`. Returns `baseMismatch`
    /// if the current value's stamp is not `base`.
    public mutating func apply(
        _ incoming: borrowing IncomingRecord, splicing splice: ListSplice, on base: Stamp,
        at now: Int64, isJournaled: Bool = false
    ) -> ApplyResult {
        let key = unsafe incoming.key
        let before = unsafe get(key, at: now)?.valueCount ?? 0
        let kind = unsafe incoming.value.kind
        let isOfBytes = kind.isString
        let inserted = unsafe splice.inserted.count
        let bytesNeeded =
            switch kind {
            case .bytes, .json: unsafe expectedBytes(for: splice, oldValueBytes: before)
            case .list: unsafe Record.fixedBytes + 32 + key.bytes.count + 2 * (before + inserted)
            case .log: unsafe expectedBytes(forLogEdit: splice)
            default: expectedBytes(forEdits: inserted, oldValueBytes: before)
            }
        beginWrite(expecting: bytesNeeded)
        unsafe clock.advance(to: incoming.stamp)
        var ref = unsafe index.find(key.hash, table: key.table, key: key.bytes)
        if ref != 0, unsafe !records[ref].isReplaced(by: incoming.stamp) { return .stale }
        guard ref != 0, unsafe !records[ref].isTombstone, unsafe records[ref].stamp == base,
            unsafe records[ref].kind == kind
        else { return .baseMismatch }
        if unsafe records[ref].expiresAt != incoming.expiresAt {
            ref = unsafe setExpiry(ref, of: key, to: incoming.expiresAt)
            guard ref != 0 else { return .outOfMemory }
        }
        if kind == .log {
            return unsafe applyLogEdit(
                incoming, splice: splice, over: ref, isJournaled: isJournaled)
        }
        if kind.hasMembers {
            return unsafe applyEdits(
                incoming, edits: splice.inserted.bytes, over: ref, isJournaled: isJournaled)
        }
        let live = unsafe records[ref]
        let fits =
            unsafe isOfBytes
            ? splice.offset + splice.removed <= live.valueCount
            : unsafe ListEncoding(live.value).canApply(splice)
        guard fits else { return .baseMismatch }
        var head = unsafe live.head
        head.stamp = unsafe incoming.stamp
        head.version = unsafe min(incoming.version, Record.versionMax)
        let written =
            unsafe isOfBytes
            ? writeSplicedBytes(splice, head: head, key: key, over: ref, live: live)
            : writeSplicedList(
                splice, head: head, key: key, over: ref, live: live, obeysQuota: false)
        guard let record = unsafe written else { return .outOfMemory }
        unsafe recordChange(
            .updated, record, version: head.version, stamp: head.stamp, journaled: isJournaled)
        return .applied
    }

    /// Applies the splice, in place or in a new block. Returns the list, or nil if memory is short.
    private mutating func writeSplicedList(
        _ splice: ListSplice, head: Record.Head, key: Key, over ref: Ref, live: Record?,
        obeysQuota: Bool
    ) -> Record? {
        if let live = unsafe live {
            unsafe invariant(live.kind == .list, "a splice into something that is no list")
            if unsafe live.hasFlag(Record.Flag.created), unsafe spliceInPlace(live, with: splice) {
                unsafe live.update(stamp: head.stamp, version: head.version, recency: recency)
                advanceRecency(writtenBytes: unsafe splice.inserted.count + Record.fixedBytes)
                return unsafe live
            }
        }
        return unsafe rebuildList(
            splice, head: head, key: key, over: ref, live: live,
            valueBytesMax: obeysQuota
                ? valueBytesMax(
                    for: head.owner, keyBytes: key.bytes.count, oldBytes: live?.valueCount) : .max)
    }

    /// Applies the splice in place by moving the shorter side. Returns false if the block is too
    /// small, or would be mostly empty.
    private func spliceInPlace(_ record: Record, with splice: ListSplice) -> Bool {
        let list = unsafe ListEncoding(record.value)
        let inserted = unsafe splice.inserted.count
        let growth = inserted - splice.removed
        let used = list.used + growth
        let capacity = unsafe record.valueCount
        let spareMax = 1024
        if capacity > spareMax, used < capacity / 4 { return false }
        let head = splice.offset
        let tail = list.used - splice.offset - splice.removed
        let fitsFront = list.front - growth >= ListEncoding.headBytes
        let fitsBack = list.front + used <= capacity
        let start = unsafe UnsafeMutableRawPointer(
            mutating: record.value.baseAddress.unsafelyUnwrapped)
        var front = list.front
        if fitsFront, head <= tail {
            front -= growth
            unsafe memmove(start + front, start + list.front, head)
        } else if fitsBack, tail <= head {
            let from = list.front + head + splice.removed
            unsafe memmove(start + from + growth, start + from, tail)
        } else {
            // All elements must move. That pays off only if enough spare capacity remains
            // afterwards.
            let spare = capacity - ListEncoding.headBytes - used
            guard spare >= max(used / 4, 1) else { return false }
            front = ListEncoding.headBytes + spare / 2
            let from = list.front + head + splice.removed
            let to = front + head + inserted
            // Order the two moves so that neither overwrites the other's source.
            if to > from {
                unsafe memmove(start + to, start + from, tail)
                unsafe memmove(start + front, start + list.front, head)
            } else {
                unsafe memmove(start + front, start + list.front, head)
                unsafe memmove(start + to, start + from, tail)
            }
        }
        if let bytes = unsafe splice.inserted.baseAddress {
            unsafe memcpy(start + front + head, bytes, inserted)
        }
        unsafe ListEncoding.writeHead(
            count: list.count + splice.countChange, front: front, used: used, to: start)
        return true
    }

    /// Rewrites the list, with spare capacity at the end that grows.
    private mutating func rebuildList(
        _ splice: ListSplice, head: Record.Head, key: Key, over ref: Ref, live: Record?,
        valueBytesMax: Int
    ) -> Record? {
        let empty = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        let list = unsafe ListEncoding(live?.value ?? empty)
        let inserted = unsafe splice.inserted.count
        let used = list.used - splice.removed + inserted
        let needed = ListEncoding.headBytes + used
        let capacity = Quota.capacity(
            needed: needed, wanted: needed + ListEncoding.spareBytes(forUsed: used),
            valueBytesMax: valueBytesMax)
        let spare = capacity - needed
        let growsAtFront = splice.offset == 0 && list.used > splice.removed
        let front = ListEncoding.headBytes + (growsAtFront ? spare : 0)
        let new: Ref
        if isLarge(head, keyBytes: unsafe key.bytes.count, valueBytes: capacity) {
            new = unsafe storeLarge(
                head, hash: key.hash, key: key.bytes, valueBytes: capacity, over: ref
            ) { unsafe list.copySpliced(splice, front: front, to: $0) }
        } else {
            let buffer = UnsafeMutableRawBufferPointer.allocate(byteCount: capacity, alignment: 8)
            defer { unsafe buffer.deallocate() }
            let start = unsafe buffer.baseAddress.unsafelyUnwrapped
            unsafe memset(start, 0, front)
            unsafe memset(start + front + used, 0, capacity - front - used)
            unsafe list.copySpliced(splice, front: front, to: start)
            new = unsafe store(
                head, hash: key.hash, key: key.bytes, value: UnsafeRawBufferPointer(buffer),
                over: ref)
        }
        return unsafe new == 0 ? nil : records[new]
    }
}

extension ListEncoding {
    /// Copies the list to `start` with the splice applied. Its elements begin at offset `front`.
    fileprivate func copySpliced(
        _ splice: ListSplice, front newFront: Int, to start: UnsafeMutableRawPointer
    ) {
        let tail = used - splice.offset - splice.removed
        var at = newFront
        func put(_ bytes: UnsafeRawPointer?, _ count: Int) {
            guard count > 0, let bytes = unsafe bytes else { return }
            unsafe memcpy(start + at, bytes, count)
            at += count
        }
        let old = unsafe value.baseAddress.map { unsafe $0 + front }
        unsafe put(old, splice.offset)
        unsafe put(splice.inserted.baseAddress, splice.inserted.count)
        unsafe put(old.map { unsafe $0 + splice.offset + splice.removed }, tail)
        unsafe ListEncoding.writeHead(
            count: count + splice.countChange, front: newFront, used: at - newFront, to: start)
    }
}
