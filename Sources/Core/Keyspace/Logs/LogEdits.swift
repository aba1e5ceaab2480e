import Glibc
import Safety

/// A change to the head of a log, as the journal and the cluster carry it in a splice.
///
/// ```
/// offset       1 + the position in the tail of an entry that becomes a hole; 0: none
/// removed      bytes that leave the front of the tail
/// countChange  1 + the length of a new note; 0: the note stays
/// inserted     u32 with a bit for each word of `LogState` that changes, these words, the note,
///              the entries that join the tail. Empty: only the expiry has changed.
///              With bit 31, a packed `EntryNotice` follows the words, after its length as a u16
/// ```
///
/// An edit is a result and not a command, so applying it needs no page and no clock.
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe struct LogEdit {
    private let splice: ListSplice
    private var mask: UInt32 = 0
    private var note: UnsafeRawBufferPointer
    private var entries: UnsafeRawBufferPointer

    /// The most bytes before the entries.
    static var headBytesMax: Int {
        unsafe 4 + 8 * LogState.wordCount + 2 + EntryNotice.packedBytesMax + Log.storedNoteBytesMax
    }

    private static var noticeBit: UInt32 { 1 << 31 }

    /// Where the notice lies in an edit's bytes, after its length. nil: it has none.
    @inline(always)
    static func noticeRange(in edit: RawSpan) -> Range<Int>? {
        guard edit.count >= 4, case let mask:UInt32 = edit.integer(at: 0), mask & noticeBit != 0
        else { return nil }
        let start = 4 + 8 * (mask.nonzeroBitCount - 1) + 2
        guard start <= edit.count else { return nil }
        return start..<start + Int(edit.integer(at: start - 2, as: UInt16.self))
    }

    /// nil: the splice does not fit the log.
    @unsafe init?(_ splice: ListSplice, of log: Log) {
        self.splice = splice
        let bytes = unsafe splice.inserted
        if bytes.count >= 4 { mask = unsafe bytes.bytes.integer(at: 0) }
        var noteAt = unsafe bytes.isEmpty ? 0 : 4 + 8 * mask.nonzeroBitCount
        if let notice = unsafe Self.noticeRange(in: bytes.bytes) {
            mask ^= Self.noticeBit
            noteAt = notice.upperBound
        }
        let entriesAt = noteAt + max(0, splice.countChange - 1)
        guard entriesAt <= bytes.count, mask >> LogState.wordCount == 0,
            unsafe splice.countChange <= Log.storedNoteBytesMax + 1,
            unsafe max(splice.offset, splice.removed) <= log.tailBytes
        else { return nil }
        unsafe note = UnsafeRawBufferPointer(rebasing: bytes[noteAt..<entriesAt])
        unsafe entries = UnsafeRawBufferPointer(rebasing: bytes[entriesAt...])
    }

    /// Writes the changed words, the packed notice and the note so that they end at `end`. Returns
    /// their length.
    static func writeHead(
        from old: LogState, to new: LogState, notice: RawSpan, note: UnsafeRawBufferPointer?,
        before end: UnsafeMutableRawPointer
    ) -> Int {
        var pointer = unsafe end - (note?.count ?? 0)
        if let note = unsafe note { unsafe pointer.copyBytes(from: note) }
        if !notice.isEmpty {
            unsafe pointer -= 2 + notice.count
            unsafe pointer.storeBytes(of: UInt16(notice.count), as: UInt16.self)
            unsafe (pointer + 2).copyBytes(from: notice.unsafeBuffer)
        }
        var mask: UInt32 = 0
        let (oldCopy, newCopy) = (old.words, new.words)
        // A subscript of the array itself would copy all of it.
        let oldWords = oldCopy.span
        let newWords = newCopy.span
        for word in (0..<LogState.wordCount).reversed() {
            mask = mask &<< 1 | (oldWords[word] == newWords[word] ? 0 : 1)
        }
        var left = mask
        while left != 0 {
            let word = UInt32.bitWidth - 1 - left.leadingZeroBitCount
            unsafe pointer -= 8
            unsafe pointer.storeBytes(of: newWords[word], as: UInt64.self)
            left ^= 1 &<< UInt32(word)
        }
        if !notice.isEmpty { mask |= noticeBit }
        unsafe (pointer - 4).storeBytes(of: mask, as: UInt32.self)
        return unsafe end - pointer + 4
    }

    private func newNoteBytes(for log: Log) -> Int {
        unsafe splice.countChange > 0 ? note.count : log.storedNoteBytes
    }

    /// The length of all entries of the log, which is word 1 of its state.
    @unsafe func newEntryBytes(for log: Log) -> Int {
        guard mask & 2 != 0 else { return unsafe log.bytes }
        return unsafe splice.inserted.bytes.integer(at: 4 + 8 * Int(mask & 1))
    }

    func newUsedBytes(for log: Log) -> Int {
        unsafe log.noteAt + newNoteBytes(for: log) + log.tailBytes - splice.removed + entries.count
    }

    /// The capacity that the changed head would like, and the most that it keeps. A long log will
    /// soon fill its capacity again, and a short one gives it back.
    @inline(always)
    func sizes(for log: Log) -> (used: Int, wanted: Int, kept: Int) {
        let (used, entryBytes, state) = unsafe (
            newUsedBytes(for: log), newEntryBytes(for: log), log.state
        )
        if state.hasSmallPages, state.hasPages {
            let pageBytes = LogPlan.smallPageBytes(forLiveBytes: entryBytes + 16 * state.count)
            let wanted = unsafe max(used, log.tailAt + pageBytes)
            return (used, wanted, wanted + wanted / 2)
        }
        let wanted = max(used + used / 2, min(entryBytes / 16, LogPlan.pageBytes))
        return (used, wanted, 2 * wanted)
    }

    /// By how much the head must grow, or at least shrinks.
    func growthBytes(of log: Log) -> Int {
        let ((used, wanted, kept), old) = unsafe (sizes(for: log), log.value.count)
        return old > kept ? wanted - old : max(0, used - old)
    }

    /// Writes the changed head to `start`, which may be where it is.
    func writeEdited(_ log: Log, to start: UnsafeMutableRawPointer) {
        let old = unsafe log.value.baseAddress.unsafelyUnwrapped
        let noteAt = unsafe log.noteAt
        let noteBytes = unsafe newNoteBytes(for: log)
        let kept = unsafe log.tailBytes - splice.removed
        let keptAt = unsafe log.tailAt + splice.removed
        let tail = unsafe start + noteAt + noteBytes
        if unsafe old != UnsafeRawPointer(start) {
            unsafe memcpy(start, old, noteAt + (splice.countChange > 0 ? 0 : noteBytes))
        }
        if unsafe old + keptAt != UnsafeRawPointer(tail) {
            unsafe memmove(tail, old + keptAt, kept)
        }
        if splice.offset > splice.removed {
            let flags = unsafe tail + (splice.offset - 1 - splice.removed)
            unsafe flags.storeBytes(
                of: flags.load(as: UInt8.self) | LogEntry.Flag.hole, as: UInt8.self)
        }
        unsafe (start + noteAt).copyBytes(from: note)
        unsafe (tail + kept).copyBytes(from: entries)
        unsafe Log.writeLengths(
            type: noteAt - Log.fixedBytes, note: noteBytes, tail: kept + entries.count, to: start)
        var left = mask
        var position = 4
        while left != 0 {
            unsafe start.storeBytes(
                of: splice.inserted.bytes.integer(at: position, as: UInt64.self),
                toByteOffset: Log.stateAt + 8 * left.trailingZeroBitCount, as: UInt64.self)
            left = left & (left - 1)
            position = position + 8
        }
    }
}

extension UnsafeMutableRawPointer {
    func copyBytes(from bytes: UnsafeRawBufferPointer) {
        guard let start = bytes.baseAddress else { return }
        unsafe copyMemory(from: start, byteCount: bytes.count)
    }
}

/// The head of a log is changed in place while its block has space.
extension Keyspace {
    /// Applies an edit that `planLogWrite` has made.
    @unsafe @inline(never)
    mutating func editLog(_ command: borrowing Command, at now: Int64) -> Reply {
        unsafe beginWrite(expecting: expectedBytes(forLogEdit: command.splice))
        let ref = unsafe findLiveOrTombstone(command.key, at: now)
        // Freeing memory for a page may have evicted the head.
        guard ref != 0, case let live = unsafe records[ref], unsafe live.kind == .log,
            let edit = unsafe LogEdit(command.splice, of: Log(live))
        else { return unsafe Reply(.outOfMemory) }
        var head = unsafe live.head
        let base = head.stamp
        head.version = min(head.version + 1, Record.versionMax)
        head.stamp = clock.next(at: now)
        head.expiresAt = unsafe resolveExpiry(command.expiry, live: live)
        guard
            let record = unsafe writeLogEdit(
                edit, head: head, key: command.key, over: ref, obeysQuota: true)
        else { return unsafe Reply(.outOfMemory) }
        let position = unsafe recordChange(
            .updated, record, version: head.version, stamp: head.stamp)
        unsafe logBookkeeping.pointee.before.position = position
        spliced = SplicedChange(position: position, base: base, splice: command.splice)
        return unsafe Reply(.updated, record, position: position)
    }

    @unsafe func expectedBytes(forLogEdit splice: ListSplice) -> Int {
        unsafe 2 * (LogPlan.pageBytes + splice.inserted.count)
    }

    /// Applies an edit from the journal or from another node.
    mutating func applyLogEdit(
        _ incoming: borrowing IncomingRecord, splice: ListSplice, over ref: Ref, isJournaled: Bool
    ) -> ApplyResult {
        guard let edit = unsafe LogEdit(splice, of: Log(records[ref])) else { return .baseMismatch }
        var head = unsafe records[ref].head
        head.stamp = unsafe incoming.stamp
        head.version = unsafe min(incoming.version, Record.versionMax)
        guard
            let record = unsafe writeLogEdit(
                edit, head: head, key: incoming.key, over: ref, obeysQuota: false)
        else {
            return .outOfMemory
        }
        unsafe logBookkeeping.pointee.before.position = recordChange(
            .updated, record, version: head.version, stamp: head.stamp, journaled: isJournaled)
        return .applied
    }

    private mutating func writeLogEdit(
        _ edit: LogEdit, head: Record.Head, key: Key, over ref: Ref, obeysQuota: Bool
    ) -> Record? {
        let live = unsafe records[ref]
        let log = unsafe Log(live)
        unsafe saveLogState(beforeChangeOf: log)
        let ((used, wanted, kept), oldBytes) = unsafe (edit.sizes(for: log), live.valueCount)
        let keepsExpiry = unsafe head.expiresAt == live.expiresAt
        if used <= oldBytes, oldBytes <= kept,
            unsafe keepsExpiry ? live.hasFlag(Record.Flag.created) : live.hasExpiryFields
        {
            if !keepsExpiry { _ = unsafe setExpiry(ref, of: key, to: head.expiresAt) }
            unsafe advanceRecency(writtenBytes: max(0, used - log.usedBytes) + Record.fixedBytes)
            unsafe edit.writeEdited(
                log, to: .init(mutating: live.value.baseAddress.unsafelyUnwrapped))
            unsafe live.update(stamp: head.stamp, version: head.version, recency: recency)
            return unsafe live
        }
        var capacity = unsafe min(wanted, max(used + used / 8, log.tailAt + LogPlan.pageBytes))
        if used <= oldBytes {
            capacity = min(capacity, oldBytes)
        } else if obeysQuota, settings.quota != nil {
            let bytesMax = valueBytesMax(for: head.owner, keyBytes: 0, oldBytes: oldBytes)
            capacity = Quota.capacity(needed: used, wanted: capacity, valueBytesMax: bytesMax)
        }
        let new = unsafe storeUsingFill(
            head, hash: key.hash, key: key.bytes, valueBytes: capacity, over: ref
        ) {
            unsafe edit.writeEdited(log, to: $0)
        }
        return unsafe new == 0 ? nil : records[new]
    }

    /// Remembers a log that is about to change, for `logState(before:)`.
    mutating func saveLogState(beforeChangeOf log: Log?) {
        unsafe logBookkeeping.pointee.before = (0, log.map(LogProgress.init) ?? LogProgress())
    }

    /// Brackets a put of a whole log. `logState(before:)` could not tell it from a change of
    /// expiry.
    public mutating func setCopyingLog(_ isCopying: Bool) {
        unsafe logBookkeeping.pointee.isCopying = isCopying
    }

    /// A log as it was before the last change, which has updated it.
    @unsafe public mutating func logState(before change: Change) -> LogProgress {
        let before = unsafe logBookkeeping.pointee.before
        if before.position == change.position { return before.log }
        let isCopy = unsafe logBookkeeping.pointee.isCopying
        return unsafe change.isCreation || isCopy ? LogProgress() : LogProgress(Log(change.record))
    }

    /// The notice of the last change, which has updated a log. nil: it has none, or has come as a
    /// whole head.
    @unsafe public mutating func notice(of change: Change) -> EntryNotice? {
        guard spliced.position == change.position else { return nil }
        let edit = unsafe RawSpan(unsafeBuffer: spliced.splice.inserted)
        guard let range = LogEdit.noticeRange(in: edit) else { return nil }
        return EntryNotice(packed: edit.extracting(range))
    }
}

/// How far a log had come at some time.
public struct LogProgress {
    public var end = LogOffset.zero
    public var wasClosed = false
    public var changeCount: UInt32 = 0
}

extension LogProgress {
    @inline(always)
    init(_ log: Log) {
        unsafe self.init(end: log.end, wasClosed: log.isClosed, changeCount: log.changeCount)
    }
}
