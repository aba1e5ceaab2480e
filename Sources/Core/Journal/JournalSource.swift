public import Keyspace

/// One journal as an earlier run left it: the segments of one shard of one epoch.
///
/// The journal is read twice. `scanAndValidate` checks every byte and finds the valid end, without
/// changing anything. `readRecords` then delivers the records. Any thread may call either, and
/// several journals can be read at once.
public struct JournalSource: Hashable, Sendable {
    public let epoch: Epoch
    public let shard: Int
    /// Changes up to here are in the snapshot.
    public let start: CommitPosition
    /// The journal's last position, fixed when a later epoch began; nil for the last epoch.
    let end: CommitPosition?
    /// The journal must reach at least this position, which was relied on as durable.
    let reached: CommitPosition
    /// The first segment that must exist; 0 if the journal is not needed.
    let firstSegment: UInt32
    /// The sequence numbers of the existing segments, in order.
    let sequences: [UInt32]
    /// Whether the last file may be shorter than when it was created, because the journal's end has
    /// been recorded.
    let mayBeCut: Bool

    /// The result of examining a journal: where its valid part ends.
    public struct Verdict: Sendable {
        /// The position of the last change.
        public internal(set) var last: CommitPosition
        /// The tails torn by a power cut.
        public internal(set) var tornTails: [TornTail] = []
        /// The highest stamp of any record.
        public internal(set) var stampMax = Stamp(rawValue: 0)
        /// The total size of the frames read.
        public internal(set) var bytesRead = 0
        /// The valid length of each segment that belongs to the journal.
        var segmentBytes: [Int] = []
        var transactions = TransactionsSeen()
        /// About how many keys the journal adds; negative if it removes more.
        var addedKeys = 0
        /// The stamps of the values that the journal's splices change, sorted. They take at most a
        /// seventh of the journal's size.
        var spliceBases: [Stamp] = []
    }

    func segment(_ sequence: UInt32) -> Segment {
        Segment(epoch, shard: shard, sequence: sequence)
    }

    // MARK: Examining

    /// Reads the journal to its end. Throws on damage that a power cut cannot explain.
    public func scanAndValidate(_ disk: any Disk) throws(JournalFailure) -> Verdict {
        var verdict = Verdict(last: start)
        try scanAndValidate(disk, into: &verdict)
        return verdict
    }

    /// Like `scanAndValidate(_:)`. If this throws, `verdict` describes the journal up to the
    /// damage.
    func scanAndValidate(_ disk: any Disk, into verdict: inout Verdict) throws(JournalFailure) {
        guard firstSegment > 0 else {
            verdict.last = max(start, end ?? start)
            return
        }
        guard sequences.first == firstSegment else {
            throw .damage(Damage(segment(firstSegment).path, at: 0, "the file is missing"))
        }
        defer { verdict.spliceBases.sort() }
        /// The position the next frame has to begin with; nil before the first.
        var next: CommitPosition?
        for index in sequences.indices {
            if try scanSegment(disk, index: index, next: &next, verdict: &verdict) { break }
        }
    }

    /// Examines one segment. Returns true if the journal ends in it.
    private func scanSegment(
        _ disk: any Disk, index: Int, next: inout CommitPosition?, verdict: inout Verdict
    ) throws(JournalFailure) -> Bool {
        var reader = try SegmentReader(disk, segment(sequences[index]))
        try validateHeader(reader.header, of: reader.segment)
        var isSegmentDone = false
        while !isSegmentDone, let frame = try reader.readFrameHead(), isNextFrame(frame, at: next),
            try reader.loadRecords(of: frame, isChecked: false)
        {
            if frame.first > (next ?? start + 1) {
                throw .damage(
                    Damage(
                        reader.segment.path, at: reader.offset,
                        "changes \(start + 1) to \(frame.first - 1) are missing before it"))
            }
            guard let changes = countChanges(in: reader.records(of: frame), verdict: &verdict)
            else {
                throw .damage(
                    Damage(
                        reader.segment.path, at: reader.offset,
                        "it holds a record of a kind this version does not know",
                        remedy: Damage.newer))
            }
            next = frame.first + changes
            verdict.last = max(start, frame.first + changes - 1)
            verdict.bytesRead += frame.bytes
            isSegmentDone = frame.isLast
            reader.advance(past: frame)
        }
        verdict.segmentBytes.append(reader.offset)
        if let end, verdict.last >= end { return true }
        if isSegmentDone {
            // The next segment was durable, though empty, before this frame was written.
            let following = segment(reader.segment.sequence + 1)
            if index + 1 < sequences.count, sequences[index + 1] == following.sequence {
                return false
            }
            throw .damage(Damage(following.path, at: 0, "the file is missing"))
        }
        if try continuesInSegment(disk, index: index + 1, at: next) { return false }
        try validateTail(disk, reader: &reader, index: index, next: next, verdict: &verdict)
        return true
    }

    private func isNextFrame(_ frame: Frame, at next: CommitPosition?) -> Bool {
        guard let next else { return true }
        return frame.first == next && frame.first - 1 < end ?? .max
    }

    private func validateHeader(
        _ header: Segment.HeaderVerdict, of segment: Segment
    ) throws(JournalFailure) {
        switch header {
        case .good: return
        case .otherVersion(let version):
            throw .damage(Damage(segment.path, version: version, expected: Segment.version))
        case .bad:
            throw .damage(Damage(segment.path, at: 0, "its header is corrupt"))
        }
    }

    /// Counts a frame's changes. Returns nil if the frame has content unknown to this version.
    private func countChanges(in bytes: RawSpan, verdict: inout Verdict) -> UInt64? {
        var changes: UInt64 = 0
        var steps = RecordIterator(bytes)
        while true {
            switch steps.next() {
            case .record(let record):
                if record.kind == .cut { return nil }
                changes += record.takesPosition ? 1 : 0
                verdict.stampMax = max(verdict.stampMax, record.stamp)
                verdict.transactions.add(record)
                verdict.addedKeys += record.addedKeys
                if record.kind == .spliced { verdict.spliceBases.append(record.base) }
            case .transaction(let end):
                guard end.others.allSatisfy({ $0.shard < epoch.shards }) else { return nil }
                verdict.transactions.add(end)
                changes += 1
            case .end: return changes
            case .unknown: return nil
            }
        }
    }

    /// Whether a segment continues the journal at the expected position.
    private func continuesInSegment(
        _ disk: any Disk, index: Int, at next: CommitPosition?
    ) throws(JournalFailure) -> Bool {
        guard index < sequences.count, sequences[index] == sequences[index - 1] + 1
        else { return false }
        var reader = try SegmentReader(disk, segment(sequences[index]))
        guard reader.header == .good, let frame = try reader.readFrameHead() else { return false }
        return next.map { frame.first == $0 } ?? (frame.first <= start + 1)
    }

    /// The journal ends here. The bytes that follow decide whether that is a torn tail or damage.
    private func validateTail(
        _ disk: any Disk, reader: inout SegmentReader, index: Int, next: CommitPosition?,
        verdict: inout Verdict
    ) throws(JournalFailure) {
        var watermark: CommitPosition = 0
        func recordTail(in path: String, at offset: Int, _ rest: SegmentReader.TailSummary) {
            watermark = max(watermark, rest.watermark)
            if rest.bytes > 0 {
                verdict.tornTails.append(TornTail(file: path, offset: offset, bytes: rest.bytes))
            }
        }
        recordTail(in: reader.segment.path, at: reader.offset, try reader.scanTail())
        for sequence in sequences[(index + 1)...] {
            var later = try SegmentReader(disk, segment(sequence))
            let rest = try later.scanTail()
            // A header is durable before the first frame is written. So frames without a header
            // mean damage, not a torn write. A segment with neither was still being created.
            if rest.frames > 0 || later.header != .bad {
                try validateHeader(later.header, of: later.segment)
            }
            recordTail(in: later.segment.path, at: later.offset, rest)
        }
        let wanted = max(watermark, max(reached, end ?? 0))
        if verdict.last >= wanted {
            // The file's length was durable before anything was written to it.
            guard !mayBeCut, reader.missingBytes > 0 else { return }
            throw .damage(
                Damage(
                    reader.segment.path, at: reader.offset,
                    "the file is truncated here: \(reader.missingBytes) bytes are missing"))
        }
        let from = verdict.last + 1
        throw .damage(
            Damage(
                reader.segment.path, at: reader.offset,
                "changes \(from) to \(wanted) were synced to disk, but are unreadable from here on")
        )
    }

    // MARK: Reading

    /// Passes each valid change after `start` to `body`, in order, if it belongs to `shard` under
    /// the current shard `count`. The journal must have been examined. `verdicts` covers all
    /// journals of the epoch, by shard. `incomplete` lists the epoch's incomplete transactions.
    /// Their records go to `skipped`, because a later list change may build on one (see `Replay`).
    ///
    /// When the number of shards is what it was in that epoch, a journal belongs to one shard entirely.
    /// When it isn't, each shard's thread reads every journal that has something for it
    /// (`mayHaveRecords(for:of:)`) and skips the rest, at some nanoseconds a record: cheaper than
    /// forwarding records through a mailbox.
    public func readRecords(
        _ disk: any Disk, for shard: Int, of count: Int, verdicts: [Verdict],
        incomplete: Set<UInt64>, skipped: (borrowing JournalRecord) -> Void,
        _ body: (borrowing JournalRecord) -> Void
    ) throws(JournalFailure) {
        let verdict = verdicts[self.shard]
        let routes = count != epoch.shards
        for (sequence, end) in zip(sequences, verdict.segmentBytes) {
            var reader = try SegmentReader(disk, segment(sequence))
            while reader.offset < end, let frame = try reader.readFrameHead(),
                try reader.loadRecords(of: frame, isChecked: true)
            {
                var position = frame.first - 1
                var steps = RecordIterator(reader.records(of: frame))
                frame: while true {
                    switch steps.next() {
                    case .record(var record):
                        if record.takesPosition { position += 1 }
                        guard position > start, record.takesPosition else { continue frame }
                        if routes,
                            Slot.shard(ofGroup: Slot.group(of: record.slot), shards: count) != shard
                        {
                            continue frame
                        }
                        // A snapshot never ends during a transaction. So if it holds part of one,
                        // the transaction's other parts and its end record are durable too.
                        record.isOvertaken = position <= reached
                        if record.transaction != 0, !record.isOvertaken,
                            incomplete.contains(record.transaction)
                        {
                            skipped(record)
                        } else {
                            body(record)
                        }
                    case .transaction: position += 1
                    case .end, .unknown: break frame
                    }
                }
                reader.advance(past: frame)
            }
        }
    }

    /// Whether the journal may have records for a shard of `count`.
    public func mayHaveRecords(for shard: Int, of count: Int) -> Bool {
        Resharding.shardsOverlap(old: self.shard, of: epoch.shards, new: shard, of: count)
    }

    // MARK: Syncing and trimming

    /// Syncs the data that was read. After a kill the last writes may be only in the page cache,
    /// and the node relies on them from now on. The files keep their length: until the next
    /// manifest records the journal's end, a truncated file would look damaged.
    func syncSegments(_ disk: any Disk, verdict: Verdict) throws(DiskFailure) {
        // A journal of an earlier epoch was already synced when the next epoch began.
        guard end == nil else { return }
        try forEachSegmentFile(of: verdict, on: disk) { file, _ throws(DiskFailure) in
            try disk.sync(file)
        }
    }

    /// Frees the space after the journal's end, which a manifest now records. Anything left over is
    /// freed at the next start, or when a snapshot covers the journal.
    func trimSegments(_ disk: any Disk, verdict: Verdict) throws(DiskFailure) {
        for sequence in sequences[verdict.segmentBytes.count...].reversed() {
            try disk.remove(segment(sequence).path)
        }
        try forEachSegmentFile(of: verdict, on: disk) { file, end throws(DiskFailure) in
            if try disk.size(file) > end { try disk.truncate(file, bytes: end) }
        }
    }

    /// Visits each valid segment, with the offset where its frames end.
    private func forEachSegmentFile(
        of verdict: Verdict, on disk: any Disk,
        _ body: (DiskFile, Int) throws(DiskFailure) -> Void
    ) throws(DiskFailure) {
        for (sequence, end) in zip(sequences, verdict.segmentBytes) {
            let file = try disk.open(segment(sequence).path, forWriting: true)
            defer { disk.close(file) }
            try body(file, end)
        }
    }
}

extension JournalRecord {
    /// What this record adds to an estimate of the number of keys. A high estimate wastes memory. So
    /// a key with an expiry does not count, because no record tells of its end.
    fileprivate var addedKeys: Int {
        switch kind {
        case .updated: created == stamp && expiresAt == 0 ? 1 : 0
        case .deleted, .evicted: -1
        case .note, .cut, .spliced: 0
        }
    }
}
