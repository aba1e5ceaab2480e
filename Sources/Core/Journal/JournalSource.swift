public import Keyspace

/// One journal as an earlier run left it: the segments of one shard of one epoch.
///
/// The journal is read twice. `examine` checks every byte and finds the valid end, without changing
/// anything. `read` then delivers the records. Any thread may call either, and several journals can
/// be read at once.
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
        public internal(set) var cuts: [Cut] = []
        /// The highest stamp of any record.
        public internal(set) var stampMax = Stamp(rawValue: 0)
        /// The total size of the frames read.
        public internal(set) var bytesRead = 0
        /// The valid length of each segment that belongs to the journal.
        var segmentBytes: [Int] = []
        var transactions = TransactionsSeen()
    }

    func segment(_ sequence: UInt32) -> Segment {
        Segment(epoch, shard: shard, sequence: sequence)
    }

    // MARK: Examining

    /// Reads the journal to its end. Throws on damage that a power cut cannot explain.
    public func examine(_ disk: any Disk) throws(JournalFailure) -> Verdict {
        var verdict = Verdict(last: start)
        try follow(disk, &verdict)
        return verdict
    }

    /// Like `examine`. If this throws, `verdict` describes the journal up to the damage.
    func follow(_ disk: any Disk, _ verdict: inout Verdict) throws(JournalFailure) {
        guard firstSegment > 0 else {
            verdict.last = max(start, end ?? start)
            return
        }
        guard sequences.first == firstSegment else {
            throw .damage(Damage(segment(firstSegment).path, 0, "the file is missing"))
        }
        /// The position the next frame has to begin with; nil before the first.
        var next: CommitPosition?
        for place in sequences.indices {
            if try examine(disk, place, &next, &verdict) { break }
        }
    }

    /// Examines one segment. Returns true if the journal ends in it.
    private func examine(
        _ disk: any Disk, _ place: Int, _ next: inout CommitPosition?, _ verdict: inout Verdict
    ) throws(JournalFailure) -> Bool {
        var reader = try SegmentReader(disk, segment(sequences[place]))
        try require(reader.header, reader.segment)
        var isLeft = false
        while !isLeft, let frame = try reader.head(), isNext(frame, next),
            try reader.loadRecords(of: frame, isChecked: false)
        {
            if frame.first > (next ?? start + 1) {
                throw .damage(
                    Damage(
                        reader.segment.path, reader.offset,
                        "changes \(start + 1) to \(frame.first - 1) are missing before it"))
            }
            guard let changes = survey(reader.records(of: frame), &verdict) else {
                throw .damage(
                    Damage(
                        reader.segment.path, reader.offset,
                        "it holds a record of a kind this version does not know",
                        remedy: Damage.newer))
            }
            next = frame.first + changes
            verdict.last = max(start, frame.first + changes - 1)
            verdict.bytesRead += frame.bytes
            isLeft = frame.isLast
            reader.step(over: frame)
        }
        verdict.segmentBytes.append(reader.offset)
        if let end, verdict.last >= end { return true }
        if isLeft {
            // The next segment was durable, though empty, before this frame was written.
            let following = segment(reader.segment.sequence + 1)
            if place + 1 < sequences.count, sequences[place + 1] == following.sequence {
                return false
            }
            throw .damage(Damage(following.path, 0, "the file is missing"))
        }
        if try goesOn(disk, in: place + 1, at: next) { return false }
        try judgeEnd(disk, &reader, place, next, &verdict)
        return true
    }

    private func isNext(_ frame: Frame, _ next: CommitPosition?) -> Bool {
        guard let next else { return true }
        return frame.first == next && frame.first - 1 < end ?? .max
    }

    private func require(
        _ header: Segment.HeaderVerdict, _ segment: Segment
    ) throws(JournalFailure) {
        switch header {
        case .good: return
        case .otherVersion(let version):
            throw .damage(Damage(segment.path, version: version, expected: Segment.version))
        case .bad:
            throw .damage(Damage(segment.path, 0, "its header is corrupt"))
        }
    }

    /// Counts a frame's changes. Returns nil if the frame has content unknown to this version.
    private func survey(_ bytes: RawSpan, _ verdict: inout Verdict) -> UInt64? {
        var changes: UInt64 = 0
        var steps = RecordSteps(bytes)
        while true {
            switch steps.next() {
            case .record(let record):
                if record.kind == .cut { return nil }
                changes += record.takesPosition ? 1 : 0
                verdict.stampMax = max(verdict.stampMax, record.stamp)
                verdict.transactions.note(record)
            case .transaction(let end):
                guard end.others.allSatisfy({ $0.shard < epoch.shards }) else { return nil }
                verdict.transactions.note(end)
                changes += 1
            case .end: return changes
            case .unknown: return nil
            }
        }
    }

    /// Whether a segment continues the journal at the expected position.
    private func goesOn(
        _ disk: any Disk, in place: Int, at next: CommitPosition?
    ) throws(JournalFailure) -> Bool {
        guard place < sequences.count, sequences[place] == sequences[place - 1] + 1
        else { return false }
        var reader = try SegmentReader(disk, segment(sequences[place]))
        guard reader.header == .good, let frame = try reader.head() else { return false }
        return next.map { frame.first == $0 } ?? (frame.first <= start + 1)
    }

    /// The journal ends here. The bytes that follow decide whether that is a torn tail or damage.
    private func judgeEnd(
        _ disk: any Disk, _ reader: inout SegmentReader, _ place: Int, _ next: CommitPosition?,
        _ verdict: inout Verdict
    ) throws(JournalFailure) {
        var watermark: CommitPosition = 0
        func note(_ path: String, _ offset: Int, _ rest: SegmentReader.Rest) {
            watermark = max(watermark, rest.watermark)
            if rest.bytes > 0 {
                verdict.cuts.append(Cut(file: path, offset: offset, bytes: rest.bytes))
            }
        }
        note(reader.segment.path, reader.offset, try reader.rest())
        for sequence in sequences[(place + 1)...] {
            var later = try SegmentReader(disk, segment(sequence))
            let rest = try later.rest()
            // A header is durable before the first frame is written. So frames without a header
            // mean damage, not a torn write. A segment with neither was still being created.
            if rest.frames > 0 || later.header != .bad {
                try require(later.header, later.segment)
            }
            note(later.segment.path, later.offset, rest)
        }
        let wanted = max(watermark, max(reached, end ?? 0))
        if verdict.last >= wanted {
            // The file's length was durable before anything was written to it.
            guard !mayBeCut, reader.missingBytes > 0 else { return }
            throw .damage(
                Damage(
                    reader.segment.path, reader.offset,
                    "the file is truncated here: \(reader.missingBytes) bytes are missing"))
        }
        let from = verdict.last + 1
        throw .damage(
            Damage(
                reader.segment.path, reader.offset,
                "changes \(from) to \(wanted) were synced to disk, but are unreadable from here on")
        )
    }

    // MARK: Reading

    /// Passes each valid change after `start` to `body`, in order, if it belongs to `shard` under
    /// the current shard `count`. The journal must have been examined. `verdicts` covers all
    /// journals of the epoch, by shard. `undone` lists the epoch's incomplete transactions. Their
    /// records go to `passedOver`, because a later list change may build on one (see `Replay`).
    ///
    /// When the number of shards is what it was in that epoch, a journal belongs to one shard entirely.
    /// When it isn't, each shard's thread reads every journal that has something for it
    /// (`hasRecords(for:of:)`) and skips the rest, at some nanoseconds a record: cheaper than
    /// forwarding records through a mailbox.
    public func read(
        _ disk: any Disk, for shard: Int, of count: Int, verdicts: [Verdict], undone: Set<UInt64>,
        passedOver: (borrowing JournalRecord) -> Void, _ body: (borrowing JournalRecord) -> Void
    ) throws(JournalFailure) {
        let verdict = verdicts[self.shard]
        let routes = count != epoch.shards
        for (sequence, end) in zip(sequences, verdict.segmentBytes) {
            var reader = try SegmentReader(disk, segment(sequence))
            while reader.offset < end, let frame = try reader.head(),
                try reader.loadRecords(of: frame, isChecked: true)
            {
                var position = frame.first - 1
                var steps = RecordSteps(reader.records(of: frame))
                frame: while true {
                    switch steps.next() {
                    case .record(var record):
                        if record.takesPosition { position += 1 }
                        guard position > start, record.takesPosition else { continue frame }
                        if routes,
                            Slot.shard(ofGroup: Slot.group(record.slot), shards: count) != shard
                        {
                            continue frame
                        }
                        // A snapshot never ends during a transaction. So if it holds part of one,
                        // the transaction's other parts and its end record are durable too.
                        record.isOvertaken = position <= reached
                        if record.transaction != 0, !record.isOvertaken,
                            undone.contains(record.transaction)
                        {
                            passedOver(record)
                        } else {
                            body(record)
                        }
                    case .transaction: position += 1
                    case .end, .unknown: break frame
                    }
                }
                reader.step(over: frame)
            }
        }
    }

    /// Whether the journal may have records for a shard of `count`.
    public func hasRecords(for shard: Int, of count: Int) -> Bool {
        Placement.meet(old: self.shard, of: epoch.shards, new: shard, of: count)
    }

    // MARK: Settling

    /// Syncs the data that was read. After a kill the last writes may be only in the page cache,
    /// and the node relies on them from now on. The files keep their length: until the next
    /// manifest records the journal's end, a truncated file would look damaged.
    func settle(_ disk: any Disk, _ verdict: Verdict) throws(DiskFailure) {
        // A journal of an earlier epoch was already synced when the next epoch began.
        guard end == nil else { return }
        try each(verdict, disk) { file, _ throws(DiskFailure) in try disk.sync(file) }
    }

    /// Frees the space after the journal's end, which a manifest now records. Anything left over is
    /// freed at the next start, or when a snapshot covers the journal.
    func trim(_ disk: any Disk, _ verdict: Verdict) throws(DiskFailure) {
        for sequence in sequences[verdict.segmentBytes.count...].reversed() {
            try disk.remove(segment(sequence).path)
        }
        try each(verdict, disk) { file, end throws(DiskFailure) in
            if try disk.size(file) > end { try disk.truncate(file, bytes: end) }
        }
    }

    /// Visits each valid segment, with the offset where its frames end.
    private func each(
        _ verdict: Verdict, _ disk: any Disk,
        _ body: (DiskFile, Int) throws(DiskFailure) -> Void
    ) throws(DiskFailure) {
        for (sequence, end) in zip(sequences, verdict.segmentBytes) {
            let file = try disk.open(segment(sequence).path, forWriting: true)
            defer { disk.close(file) }
            try body(file, end)
        }
    }
}
