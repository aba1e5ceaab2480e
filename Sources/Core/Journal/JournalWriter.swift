import Safety
public import Keyspace

/// The writer of one shard's journal. It gathers a turn's records into a frame and tells the caller
/// which file operations to perform. It does no I/O itself.
///
/// A turn of the shard:
///
/// ```swift
/// guard case .ready = log.checkSpace(for: bytes) else { … }   // before the write is applied
/// log.append(record)                                    // for every change
/// while let write = log.pendingWrite { …; log.didWrite() } // at the end: one pwrite, rarely two
/// if let sync = log.beginSync() { … }                   // by policy; then log.didSync(sync)
/// ```
///
/// Records go into the open segment. A spare segment is requested in advance
/// (`requestSpareSegment`) and used when the open one is full. If a record fits neither (it is
/// large, or the spare is not ready), `checkSpace` tells the caller to extend the open segment
/// first. So every write applied in memory has space in the journal, and a full disk refuses a
/// write before it is executed.
///
/// Appending allocates nothing: one buffer, which grows to what a turn needs and is given back
/// after an unusually large one.
///
/// Getters are `mutating`, so that the writer is passed by address: see
/// docs/internals/compiler-workarounds.md.
///
/// It is safe because it owns its buffer and its ring, and `append`, which reads borrowed bytes, is
/// marked.
@safe
public struct JournalWriter: ~Copyable {
    public enum State: UInt8, Sendable {
        case healthy
        /// Disk space or a new file could not be allocated. Records that fit the existing space are
        /// still accepted. The node retries `requestSpareSegment` and `wantsGrowth` about once a
        /// second, and the first success makes the journal healthy again.
        case lowOnSpace
        /// A write ran out of space although the space was preallocated. It is retried about once a
        /// second, with the same bytes, in a range that no sync has covered.
        case writeOutOfSpace
        /// The disk was full at the start, so the journal has no file. See `didCreateFirstSegment`.
        case unopened
        /// A write or a sync failed. The state of the disk is unknown, so nothing is retried.
        case failed
    }

    /// The operation that failed.
    public enum Work: UInt8, Sendable { case segment, growth, write, sync }

    public enum SpaceStatus: Equatable, Sendable {
        case ready
        /// The caller must `allocate` the file to this size, then call `didGrow` or `didFail`.
        case afterGrowing(Growth)
        /// The write has to be refused.
        case refused
    }

    public struct Growth: Equatable, Sendable {
        public var file: DiskFile
        public var bytes: Int
    }

    /// It is safe because its bytes can be reached only through a pointer, and each use of that is
    /// marked.
    @safe
    public struct Write {
        public var file: DiskFile
        public var offset: Int
        /// Valid until `didWrite` is called.
        public var bytes: UnsafeRawBufferPointer
    }

    /// A request for a segment: create and allocate the file, write its header, then sync the file
    /// and its directory.
    public struct SegmentRequest: Equatable, Sendable {
        public var segment: Segment
        public var bytes: Int
        /// The smallest size that is still useful.
        var bytesMin: Int

        /// The same request, without the fallback to a smaller segment.
        public var atFullSize: SegmentRequest {
            var segment = segment
            segment.bytes = UInt32(clamping: bytes)
            return SegmentRequest(segment: segment, bytes: bytes, bytesMin: bytes)
        }

        /// Creates the segment, at a smaller size if the disk is short of space. The segment is
        /// then durable, whatever an earlier attempt left behind. This call blocks.
        ///
        /// Syncs are faster in `zeroed` space. In space that is only reserved, each sync that
        /// reaches a new block also has to update the file system's metadata.
        public func createSegment(
            on disk: any Disk, zeroed isZeroed: Bool = false
        ) throws(DiskFailure) -> ReadySegment {
            var bytes = bytes
            while true {
                do throws(DiskFailure) {
                    return try createSegment(on: disk, bytes: bytes, zeroed: isZeroed)
                } catch {
                    guard OutOfSpace.matches(errno: error.errno), bytes / 2 >= bytesMin
                    else { throw error }
                }
                bytes /= 2
            }
        }

        private func createSegment(
            on disk: any Disk, bytes: Int, zeroed isZeroed: Bool
        ) throws(DiskFailure) -> ReadySegment {
            var segment = segment
            segment.bytes = UInt32(clamping: bytes)
            try? disk.remove(segment.path)
            let file = try disk.create(segment.path)
            do throws(DiskFailure) {
                try disk.allocate(file, bytes: bytes)
                if isZeroed { try writeZeros(on: disk, to: file, bytes: bytes) }
                try disk.write(file, segment.header)
                try disk.sync(file)
                try disk.syncDirectory(FileNames.journals)
            } catch {
                disk.close(file)
                try? disk.remove(segment.path)
                throw error
            }
            return ReadySegment(segment: segment, bytes: bytes, file: file)
        }

        /// Writes and syncs one chunk at a time, so that a concurrent sync waits for at most one
        /// chunk.
        private func writeZeros(
            on disk: any Disk, to file: DiskFile, bytes: Int
        ) throws(DiskFailure) {
            let zeros = [UInt8](repeating: 0, count: min(bytes, 256 << 10))
            var at = 0
            while at < bytes {
                let isLast = at + zeros.count > bytes
                try disk.write(file, isLast ? Array(zeros.prefix(bytes - at)) : zeros, at: at)
                try disk.sync(file)
                at += zeros.count
            }
        }
    }

    /// A newly created segment, ready for writing.
    public struct ReadySegment: Sendable {
        public var segment: Segment
        public var bytes: Int
        public var file: DiskFile
    }

    /// The files to sync, and the position that is durable once all of them are synced.
    public struct Sync: Equatable, Sendable {
        public var position: CommitPosition
        /// The files are `fileToSync(0..<files)`; usually one, two after a rotation.
        public var files: Int
        /// The total bytes written when the sync began.
        var bytes: UInt64
        var last: UInt32
    }

    /// A full, synced segment to truncate to its used length and close. If the power fails before
    /// the truncation is durable, harmless zeros remain.
    public struct Trim: Equatable, Sendable {
        public var file: DiskFile
        public var sequence: UInt32
        public var bytes: Int
    }

    /// The size settings of segments.
    public struct Sizes: Sendable {
        /// The first segment is small, so that an idle node uses little disk. Each later one
        /// doubles in size.
        public var firstBytes = 1 << 20
        public var bytesMax = 16 << 20
        /// A segment grows to a multiple of this size. On a full disk, a new segment may be this
        /// small.
        public var growthBytes = 256 << 10

        public init() {}

        public init(firstBytes: Int, bytesMax: Int, growthBytes: Int) {
            self.firstBytes = firstBytes
            self.bytesMax = bytesMax
            self.growthBytes = growthBytes
        }
    }

    /// The most segments that may be unsynced at once. At this limit, the open segment grows
    /// instead. A power of two.
    static let unsyncedMax = 64
    /// A frame is closed at this size.
    static let frameBytesTarget = 256 << 10
    /// A larger buffer is released once it is empty.
    static let bufferBytesKept = 4 << 20

    private struct OpenSegment {
        var file: DiskFile
        var sequence: UInt32
        var allocated: Int
        /// The bytes used in the file, including those not written yet.
        var used: Int
        var written: Int
        var key: UInt32
        /// Where its pending bytes begin in the buffer.
        var pendingAt: Int
        /// The position of its last change that was written.
        var lastWritten: CommitPosition
        /// The last position of the segment's last closed frame.
        var lastClosed: CommitPosition
    }

    public let epoch: Epoch
    public let shard: Int
    private let sizes: Sizes
    public private(set) var state = State.healthy
    /// Why the state is not healthy.
    public private(set) var failure: DiskFailure?
    /// The position of the last record that was appended.
    public private(set) var appended: CommitPosition
    /// The last position that survives a kill.
    public private(set) var written: CommitPosition
    /// The last position that survives a power cut.
    public private(set) var synced: CommitPosition
    /// Bytes of all frames written so far. The snapshot policy uses this.
    public private(set) var bytesWritten: UInt64 = 0
    private var bytesSynced: UInt64 = 0
    /// The watermark in the last written frame.
    private var writtenWatermark: CommitPosition

    private var buffer: UnsafeMutableRawPointer
    private var capacity = 64 << 10
    private var fill = 0
    /// Where the open frame begins in the buffer; -1 when there is none.
    private var frameAt = -1
    private var frameFirst: CommitPosition = 0
    private var frameWatermark: CommitPosition = 0

    /// Segments with bytes that are not synced, oldest first, and last the open one.
    private let ring: UnsafeMutablePointer<OpenSegment>
    private var ringFirst = 0
    private var ringCount = 1
    /// All segments before this ring index are fully written.
    private var writing = 0
    /// All segments before this ring index are synced and wait to be trimmed.
    private var trimmable = 0
    private var spare: OpenSegment?
    private var requestedSpareSequence: UInt32 = 0
    private var isSyncing = false
    private var isRotationWanted = false

    /// Creates a shard's journal for a new epoch. The first segment must already exist. The first
    /// change gets position 1, as in a new keyspace.
    public init(_ first: ReadySegment, sizes: Sizes = Sizes()) {
        epoch = first.segment.epoch
        shard = first.segment.shard
        self.sizes = sizes
        let position: CommitPosition = 0
        appended = position
        written = position
        synced = position
        writtenWatermark = position
        unsafe buffer = .allocate(byteCount: capacity, alignment: 16)
        unsafe ring = .allocate(capacity: JournalWriter.unsyncedMax)
        unsafe ring.initialize(
            repeating: JournalWriter.makeOpenSegment(first, at: position),
            count: JournalWriter.unsyncedMax)
    }

    /// Creates a journal whose first segment could not be made. It has no space for any write.
    public init(awaiting first: SegmentRequest, after failure: DiskFailure, sizes: Sizes = Sizes())
    {
        self.init(ReadySegment(segment: first.segment, bytes: 0, file: DiskFile(-1)), sizes: sizes)
        state = .unopened
        self.failure = failure
    }

    /// Reports that the awaited segment exists, and that the manifest names it.
    public mutating func didCreateFirstSegment(_ first: ReadySegment) {
        // Evictions do not check for space. Their frames may already be sealed with this key.
        invariant(
            state == .unopened && first.segment.key == current.key,
            "a first segment came that was not awaited")
        current.file = first.file
        current.allocated = first.bytes
        clearFailure(ifIn: .unopened)
    }

    deinit {
        unsafe buffer.deallocate()
        unsafe ring.deallocate()
    }

    /// The segment that must be created before the writer.
    public static func firstSegmentRequest(
        _ epoch: Epoch, shard: Int, sizes: Sizes = Sizes()
    ) -> SegmentRequest {
        SegmentRequest(
            segment: Segment(epoch, shard: shard, sequence: 1), bytes: sizes.firstBytes,
            bytesMin: sizes.growthBytes)
    }

    private static func makeOpenSegment(
        _ ready: ReadySegment, at position: CommitPosition
    ) -> OpenSegment {
        OpenSegment(
            file: ready.file, sequence: ready.segment.sequence, allocated: ready.bytes,
            used: Segment.headerBytes, written: Segment.headerBytes, key: ready.segment.key,
            pendingAt: 0, lastWritten: position, lastClosed: position)
    }

    // MARK: Space

    /// Whether the journal has space for records whose `encodedBytes` add up to `bytes`. Called
    /// before the write is executed.
    public mutating func checkSpace(for bytes: Int) -> SpaceStatus {
        if state.rawValue >= State.writeOutOfSpace.rawValue { return .refused }
        let need = alignedToEight(bytes) + 2 * Frame.headBytes
        if alignedToEight(current.used) + need <= current.allocated { return .ready }
        return checkSpaceBeyondOpenSegment(for: need)
    }

    @inline(never)
    private mutating func checkSpaceBeyondOpenSegment(for need: Int) -> SpaceStatus {
        if let spare, Segment.headerBytes + need <= spare.allocated,
            ringCount < JournalWriter.unsyncedMax
        {
            return .ready
        }
        if state == .lowOnSpace { return .refused }
        guard need < Frame.bytesMax else { return .refused }
        return .afterGrowing(requiredGrowth(of: current, toFit: need))
    }

    /// Set when appends exceeded the allocated space, as after a write that evicted many records.
    /// Nothing more is written until the segment has grown. Also set in state `lowOnSpace` if a
    /// spare exists: growing is then the only way to test for free space.
    public var wantsGrowth: Growth? {
        mutating get {
            if state == .failed || state == .unopened { return nil }
            // An earlier segment that overflowed grows before the open one.
            for index in writing..<ringCount {
                let open = self[segment: index]
                if open.used > open.allocated {
                    return requiredGrowth(of: open, toFit: 0)
                }
            }
            return state == .lowOnSpace && spare != nil
                ? requiredGrowth(of: current, toFit: 0) : nil
        }
    }

    private mutating func requiredGrowth(of open: OpenSegment, toFit need: Int) -> Growth {
        let bytes = alignedToEight(open.used) + need + sizes.growthBytes
        return Growth(file: open.file, bytes: bytes / sizes.growthBytes * sizes.growthBytes)
    }

    /// Reports that the requested growth has succeeded.
    public mutating func didGrow(_ growth: Growth) {
        for index in writing..<ringCount {
            let open = self[segment: index]
            guard open.file == growth.file else { continue }
            self[segment: index].allocated = max(open.allocated, growth.bytes)
            clearFailure(ifIn: .lowOnSpace)
        }
    }

    /// Requests a spare segment once the open one is half full. Returns nil if a spare exists or is
    /// being created. After `didFail`, the request is repeated.
    public mutating func requestSpareSegment() -> SegmentRequest? {
        if state == .failed || state == .unopened { return nil }
        let open = current
        guard spare == nil, requestedSpareSequence <= open.sequence,
            open.used > open.allocated / 2 || state == .lowOnSpace || isRotationWanted
        else { return nil }
        requestedSpareSequence = open.sequence + 1
        let bytes = min(sizes.bytesMax, sizes.firstBytes << min(30, Int(open.sequence)))
        return SegmentRequest(
            segment: Segment(epoch, shard: shard, sequence: open.sequence + 1), bytes: bytes,
            bytesMin: sizes.growthBytes)
    }

    /// Requests a new segment before the open one is full, so that a snapshot starting there makes
    /// the open one obsolete. Returns true once the journal is on a fresh segment.
    public mutating func tryRotateSegment() -> Bool {
        if state == .unopened { return false }
        if current.used == Segment.headerBytes { return true }
        isRotationWanted = true
        guard spare != nil, ringCount < JournalWriter.unsyncedMax else { return false }
        closeFrame()
        switchToSpareSegment()
        return true
    }

    /// Reports that the spare segment has its header, and that the file and its directory are
    /// synced.
    public mutating func didCreateSpareSegment(_ ready: ReadySegment) {
        invariant(
            spare == nil && ready.segment.sequence == openSequence + 1,
            "a segment came that was not asked for")
        spare = JournalWriter.makeOpenSegment(ready, at: appended)
        clearFailure(ifIn: .lowOnSpace)
    }

    private mutating func clearFailure(ifIn failedState: State) {
        guard state == failedState else { return }
        state = .healthy
        failure = nil
    }

    // MARK: Appending

    /// Appends a change and returns its position, which equals the one that `Keyspace` assigned.
    @inline(__always)
    @discardableResult
    @unsafe public mutating func append(_ record: borrowing JournalRecord) -> CommitPosition {
        let bytes = unsafe record.encodedBytes
        let at = reserveInFrame(bytes)
        unsafe record.encode(bytes, at: buffer + at)
        if record.takesPosition { appended += 1 }
        return appended
    }

    /// Appends a transaction's end record, which has its own position.
    @discardableResult
    public mutating func append(_ end: TransactionEnd) -> CommitPosition {
        invariant(
            end.others.count <= Slot.shardsMax,
            "a transaction has more participants than there can be shards")
        let at = reserveInFrame(end.encodedBytes)
        unsafe end.encode(at: buffer + at)
        appended += 1
        return appended
    }

    /// Whether the journal does not yet record the latest sync, and no pending frame will. An idle
    /// journal then needs `appendWatermark`, a write and a sync. Otherwise damage to its last
    /// frames would look like a tail torn by a power cut.
    public var wantsWatermark: Bool {
        mutating get {
            if state == .failed { return false }
            guard synced > writtenWatermark, frameAt < 0, fill == 0, synced == appended else {
                return false
            }
            return state == .healthy || hasSpaceForFrameHead
        }
    }

    private var hasSpaceForFrameHead: Bool {
        mutating get {
            let open = current
            return alignedToEight(open.used) + 2 * Frame.headBytes <= open.allocated
        }
    }

    /// Appends a frame that only says how far the journal is synced. Afterwards, check `wantsGrowth`
    /// and `pendingWrite` as usual.
    public mutating func appendWatermark() {
        beginFrame(0)
    }

    /// Reserves `bytes` in the open frame. Starts a new frame or segment if needed.
    @inline(__always)
    private mutating func reserveInFrame(_ bytes: Int) -> Int {
        if frameAt < 0 || fill - frameAt + bytes > JournalWriter.frameBytesTarget {
            beginFrame(bytes)
        } else {
            let open = current
            if alignedToEight(open.used + bytes) > open.allocated - Frame.headBytes {
                beginFrame(bytes)
            }
        }
        let at = fill
        fill += bytes
        current.used += bytes
        if fill > capacity { growBuffer() }
        return at
    }

    @inline(never)
    private mutating func beginFrame(_ bytes: Int) {
        closeFrame()
        let open = current
        // Space for one more head is left at the end of each segment.
        let end = alignedToEight(open.used + Frame.headBytes + bytes) + Frame.headBytes
        if spare != nil, ringCount < JournalWriter.unsyncedMax,
            end > open.allocated || open.used >= sizes.bytesMax
        {
            switchToSpareSegment()
        }
        openFrame()
    }

    /// Ends the open segment with a frame marked as last, and switches to the spare.
    private mutating func switchToSpareSegment() {
        guard var next = spare else { return }
        // If appends exceeded the requested space and this frame does not fit, the segment grows
        // before the write. Without the frame, recovery could not notice that the next segment is
        // missing.
        openFrame()
        closeFrame(isLast: true)
        let open = current
        next.pendingAt = fill
        next.lastWritten = open.lastWritten
        next.lastClosed = open.lastClosed
        ringCount += 1
        current = next
        spare = nil
        isRotationWanted = false
        skipWrittenSegments()
    }

    /// Skips segments that are fully written.
    private mutating func skipWrittenSegments() {
        while writing < ringCount - 1 {
            let open = self[segment: writing]
            if open.used > open.written { break }
            writing += 1
        }
    }

    private mutating func openFrame() {
        frameAt = fill
        frameFirst = appended + 1
        frameWatermark = synced
        fill += Frame.headBytes
        current.used += Frame.headBytes
        if fill > capacity { growBuffer() }
    }

    /// Pads the open frame, and writes its head.
    private mutating func closeFrame(isLast: Bool = false) {
        guard frameAt >= 0 else { return }
        let bytes = fill - frameAt
        let end = frameAt + alignedToEight(bytes)
        while end > capacity { growBuffer() }
        unsafe (buffer + fill).initializeMemory(as: UInt8.self, repeating: 0, count: end - fill)
        current.used += end - fill
        current.lastClosed = appended
        fill = end
        unsafe Frame.write(
            bytes, first: frameFirst, watermark: frameWatermark, isLast: isLast,
            key: current.key, at: buffer + frameAt)
        frameAt = -1
    }

    @inline(never)
    private mutating func growBuffer() {
        var larger = capacity
        while larger < fill + 8 { larger *= 2 }
        if larger == capacity { larger *= 2 }
        let old = unsafe buffer
        unsafe buffer = .allocate(byteCount: larger, alignment: 16)
        unsafe buffer.copyMemory(from: old, byteCount: capacity)
        unsafe old.deallocate()
        capacity = larger
    }

    private var current: OpenSegment {
        @_transparent _read { yield self[segment: ringCount &- 1] }
        @_transparent _modify { yield &self[segment: ringCount &- 1] }
    }

    private subscript(segment index: Int) -> OpenSegment {
        @_transparent unsafeAddress {
            unsafe UnsafePointer(ring + (ringFirst &+ index) & Self.ringMask)
        }
        @_transparent unsafeMutableAddress { unsafe ring + (ringFirst &+ index) & Self.ringMask }
    }

    private static var ringMask: Int { unsyncedMax - 1 }

    // MARK: Writing

    /// The bytes that the buffer holds. It is emptied once all of them are written.
    public var bufferedBytes: Int { fill }

    /// The next bytes to write: the whole turn's, unless a segment ended during the turn. Nil if
    /// there are none, or if their space is not allocated yet.
    public mutating func pendingWrite() -> Write? {
        guard fill > 0 else { return nil }
        if state == .failed { return nil }
        closeFrame()
        while true {
            let open = self[segment: writing]
            // Pending bytes wait until their space is allocated.
            let count = open.used - open.written
            if count > 0 {
                guard open.used <= open.allocated else { return nil }
                return unsafe Write(
                    file: open.file, offset: open.written,
                    bytes: UnsafeRawBufferPointer(start: buffer + open.pendingAt, count: count))
            }
            if writing == ringCount - 1 { return nil }
            writing += 1
        }
    }

    /// Reports that the pending write has completed in full.
    public mutating func didWrite() {
        let open = self[segment: writing]
        bytesWritten += UInt64(open.used - open.written)
        self[segment: writing].written = open.used
        self[segment: writing].lastWritten = open.lastClosed
        written = open.lastClosed
        writtenWatermark = frameWatermark
        clearFailure(ifIn: .writeOutOfSpace)
        // A newly opened segment may have no pending bytes yet.
        skipWrittenSegments()
        guard writing == ringCount - 1, current.used == current.written else { return }
        fill = 0
        current.pendingAt = 0
        if capacity > JournalWriter.bufferBytesKept {
            unsafe buffer.deallocate()
            capacity = 64 << 10
            unsafe buffer = .allocate(byteCount: capacity, alignment: 16)
        }
    }

    // MARK: Syncing

    /// Whether a sync should begin: none is in flight, and there are unsynced bytes or a full
    /// segment not yet marked as synced.
    public var wantsSync: Bool {
        mutating get {
            if state == .failed { return false }
            return !isSyncing && (bytesWritten > bytesSynced || trimmable < writing)
        }
    }

    /// Begins a sync of all that was written; nil when there is nothing to sync, or one is under
    /// way.
    public mutating func beginSync() -> Sync? {
        guard wantsSync else { return nil }
        isSyncing = true
        let last = self[segment: writing].sequence
        return Sync(
            position: written, files: writing - trimmable + 1, bytes: bytesWritten, last: last)
    }

    /// A file of the sync just begun. The writer must not change between `beginSync` and this call.
    public mutating func fileToSync(at index: Int) -> DiskFile {
        self[segment: trimmable + index].file
    }

    /// Reports that all files of the sync are durable.
    public mutating func didSync(_ sync: Sync) {
        invariant(isSyncing, "a sync ended that never began")
        isSyncing = false
        synced = max(synced, sync.position)
        bytesSynced = sync.bytes
        while trimmable < ringCount - 1 {
            guard self[segment: trimmable].sequence < sync.last else { break }
            trimmable += 1
        }
    }

    /// The next full, synced segment to truncate and close. Each is returned once.
    public mutating func takeSegmentToTrim() -> Trim? {
        guard trimmable > 0 else { return nil }
        let open = self[segment: 0]
        ringFirst = (ringFirst + 1) % JournalWriter.unsyncedMax
        ringCount -= 1
        trimmable -= 1
        writing -= 1
        return Trim(file: open.file, sequence: open.sequence, bytes: open.used)
    }

    /// The length to truncate the open segment to at shutdown, after the last write and sync.
    public var lastTrim: Trim {
        mutating get {
            let open = current
            return Trim(file: open.file, sequence: open.sequence, bytes: open.written)
        }
    }

    /// The spare that was never used, to be closed and removed when the run ends.
    public mutating func takeSpareSegment() -> (file: DiskFile, sequence: UInt32)? {
        guard let spare else { return nil }
        self.spare = nil
        return (spare.file, spare.sequence)
    }

    /// The sequence number of the open segment. A snapshot that begins now must keep the journal from
    /// this segment on.
    public var openSequence: UInt32 { mutating get { current.sequence } }

    /// The oldest segment that a current or later sync may use. Only earlier segments may be
    /// removed once a snapshot covers them, because a removed file cannot be synced.
    private var unsyncedSequence: UInt32 {
        mutating get { self[segment: trimmable].sequence }
    }

    /// Whether the journal is ready for a snapshot that began at `segment` and ended at `end`: it is
    /// synced up to `end`, and no earlier segment is still in use.
    public mutating func isReadyForSnapshot(endingAt end: CommitPosition, from segment: UInt32)
        -> Bool
    {
        synced >= end && unsyncedSequence >= segment
    }

    // MARK: Failure

    /// Records a disk failure. No part of the failed operation counts as done.
    public mutating func didFail(_ failure: DiskFailure, during work: Work) {
        guard state != .failed else { return }
        self.failure = failure
        switch work {
        case .segment:
            requestedSpareSequence = 0
            if state == .healthy { state = .lowOnSpace }
        case .growth:
            if state == .healthy { state = .lowOnSpace }
        case .write: state = OutOfSpace.matches(errno: failure.errno) ? .writeOutOfSpace : .failed
        case .sync: state = .failed
        }
    }
}

/// The two errno values for a lack of space, which may be temporary.
enum OutOfSpace {
    static let noSpace: Int32 = 28
    static let quota: Int32 = 122

    static func matches(errno: Int32) -> Bool { errno == noSpace || errno == quota }
}
