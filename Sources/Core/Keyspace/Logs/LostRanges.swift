import Safety

/// The times in which a log may have had appends that a restore has undone.
///
/// In a log with gaps, an offset that names no entry passes for that of a removed one. A reader who
/// is ahead of the backup has such an offset too, and must be told. So the first append after a
/// restore stores two stamps in the head: that of the last append in the backup, and its own.
/// No entry of this log has ever had an offset between them.
enum LostRanges {
    static var bytesEach: Int { 16 }
    /// The head counts the ranges in three bits. Beyond that the two oldest become one, which may
    /// reset a reader who has missed nothing.
    static var bytesMax: Int { 7 * bytesEach }

    static func contain(_ stamp: Stamp, packed: RawSpan) -> Bool {
        for start in stride(from: 0, to: packed.count, by: bytesEach) {
            let after = Stamp(rawValue: packed.integer(at: start))
            let before = Stamp(rawValue: packed.integer(at: start + 8))
            if after < stamp, stamp < before { return true }
        }
        return false
    }

    /// The stamp of the first append after the last restore; 0 if there is no range.
    static func end(ofPacked packed: RawSpan) -> Stamp {
        Stamp(rawValue: packed.isEmpty ? 0 : packed.integer(at: packed.count - 8))
    }

    static func add(after: Stamp, before: Stamp, to packed: inout [UInt8]) {
        if packed.count == bytesMax { packed.removeSubrange(8..<8 + bytesEach) }
        var packer = Packer()
        packer.put(after)
        packer.put(before)
        packed += packer.bytes
    }
}

extension Log {
    /// A stamp by which the log's last restore had written all its pages; 0 if there was none.
    var restoredBy: Stamp {
        if unsafe state.isRestored, let stamp = unsafe record?.stamp { return stamp }
        return unsafe LostRanges.end(ofPacked: lostRanges.bytes)
    }
}

extension LogPlan {
    /// What a write to a restored log stores in place of `note`. nil: the stored bytes stay.
    @inline(never)
    mutating func planStoredNote(
        _ note: UnsafeRawBufferPointer?, ofRestored log: Log, state: inout LogState
    ) -> UnsafeRawBufferPointer? {
        let formerEnd = unsafe log.end
        let isFirstAppend = state.isRestored && state.end != formerEnd
        guard unsafe isFirstAppend || note != nil else { return nil }
        var ranges = unsafe Array(log.lostRanges)
        if isFirstAppend {
            LostRanges.add(after: formerEnd.stamp, before: state.end.stamp, to: &ranges)
            state.lostRangeCount = ranges.count / LostRanges.bytesEach
            state.isRestored = false
        }
        storedNote = unsafe Array(note ?? log.note) + ranges
        return unsafe storedNote.bytes.unsafeBuffer
    }
}
