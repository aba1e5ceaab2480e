import Buffers
import Glibc
import Identity
import Journal
import Keyspace
import Machine
import Wire

/// The path of a change, from the keyspace to the moment when it may be revealed.
extension Shard {
    /// The only way to run a command that may change the keyspace. Its changes are logged before
    /// anything else can use the keyspace.
    ///
    /// If the log has no room for a write, the write is refused before it is carried out.
    mutating func change(_ command: borrowing Command) -> Reply {
        guard hasLogRoom(for: command) else { return .unwritable }
        let reply = store.keyspace.run(command, at: turn.wallMs)
        if store.keyspace.changeCount > 0 { recordChanges() }
        if store.isJournalBehind || reply.status == .outOfMemory {
            countPressure(command, reply.status, hasWritten: reply.position > 0)
        }
        return reply
    }

    /// Kept apart, so that `change` is small enough to be inlined.
    @inline(never)
    private mutating func countPressure(
        _ command: borrowing Command, _ status: Reply.Status, hasWritten: Bool
    ) {
        if store.isJournalBehind, hasWritten { countLateWrite(command) }
        guard status == .outOfMemory else { return }
        figures.tally.refusedForMemory &+= 1
        unsafe reachMemoryLimit(for: command.value.bytes.count)
    }

    /// Passes each change of the last keyspace call to all its consumers, in the order below. Must
    /// be called after every call that can change the keyspace, before the next one.
    mutating func recordChanges() {
        if isDrafting { return }
        for place in 0..<store.keyspace.changeCount {
            let change = store.keyspace.change(place)
            if change.kind != .updated || change.isCreation {
                countOwnSpace(change)
            }
            if notifies { announce(change) }
            noteForWaiting(change)
            if hasTrackers { invalidate(change) }
            appendToLog(change)
            if store.hasStrongTables, change.position > 0 { syncIfStrong(change.table) }
            if store.peers.isSharing { share(change) }
            if streams.publisher.hasListeners { publish(change) }
        }
    }

    /// Updates `ownSpaceKeys` after a record was added or removed.
    @inline(never)
    private mutating func countOwnSpace(_ change: Change) {
        store.learn(change.table)
        guard store.tables[change.table].space != .shared else { return }
        store.ownSpaceKeys = max(0, store.ownSpaceKeys + (change.kind == .updated ? 1 : -1))
    }

    private mutating func appendToLog(_ change: Change) {
        // An expiry is not logged, because it follows from the record's own expiry time.
        guard change.position > 0, let keeper = unsafe store.keeper else {
            if change.kind == .expired { figures.tally.expired &+= 1 }
            return
        }
        if change.kind == .evicted {
            figures.tally.evicted &+= 1
            if !store.peers.isMergingEviction { reachMemoryLimit(for: 0) }
        }
        var record = logRecord(of: change)
        if change.position == store.keyspace.spliced.position {
            record.narrow(to: store.keyspace.spliced)
        }
        // Evictions that made room do not belong to the transaction.
        if store.logMark.transaction != 0, change.kind != .evicted {
            record.transaction = store.logMark.transaction
            if store.logMark.last == 0 { store.logMark.first = change.position }
            store.logMark.last = change.position
        }
        unsafe keeper.pointee.append(record)
    }

    /// Converts a change to a log record, replacing the keyspace's numbers with names.
    @inline(__always)
    mutating func logRecord(of change: Change) -> LogRecord {
        store.learn(change.table)
        let info = store.tables[change.table]
        let owner = store.owners.identifier(of: change.record.owner.rawValue)
        let nobody = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        return unsafe LogRecord(
            change, slot: Slot.of(change.record.key, offset: info.slotOffset),
            owner: OwnerID(high: owner.high, low: owner.low), space: info.space,
            table: store.tables.name(change.table) ?? nobody,
            contentType: store.contentTypes.stored(change.record))
    }

    private mutating func hasLogRoom(for command: borrowing Command) -> Bool {
        var bytes = unsafe command.key.bytes.count + command.value.bytes.count
        switch command.kind {
        case .get, .touch, .count: return true
        case .put: if command.value.contentType != 0 { bytes += ContentTypes.bytesMax }
        case .delete: break
        case .expire: bytes += store.keyspace.get(command.key, at: turn.wallMs)?.valueCount ?? 0
        case .splice:
            // A new list is logged as a whole, with its spare room, and a new collection with its pages.
            let inserted = unsafe command.splice.inserted.count
            bytes +=
                command.value.kind.hasMembers && inserted > MemberBuffer.flatBytesMin
                ? inserted * 6 + MemberBuffer.pagedBytesMin : inserted * 2 + ListForm.roomBytesMin
        }
        guard let keeper = unsafe store.keeper else { return false }
        return unsafe keeper.pointee.hasRoom(bytes + LogRecord.overheadBytesMax)
    }

    /// Whether the log has room for `count` changes together, with `valueBytes` bytes of values.
    mutating func hasLogRoom(changes count: Int, valueBytes: Int = 0) -> Bool {
        guard let keeper = unsafe store.keeper else { return false }
        return unsafe keeper.pointee.hasRoom(Self.logBytes(changes: count) + valueBytes)
    }

    /// The most log space that changes take, besides the values that they write.
    static func logBytes(changes count: Int) -> Int {
        count * (Key.bytesMax + LogRecord.overheadBytesMax + ListForm.roomBytesMin)
    }

    /// The reply to a write for which the log has no room.
    var logRefusal: Outcome {
        mutating get {
            guard let keeper = unsafe store.keeper else {
                return .error(.serviceUnavailable, "The node is still loading")
            }
            let trouble = unsafe keeper.pointee.trouble ?? .full
            return .error(.serviceUnavailable, trouble.sentence)
        }
    }

    /// The commit point of a turn: writes the log, and releases the replies that waited for the
    /// disk. No reply that reveals a write leaves before this.
    mutating func commit() {
        guard let keeper = unsafe store.keeper else { return }
        if unsafe keeper.pointee.write(at: turn.nowMs) {
            unsafe store.commitPoint.wrote(keeper.pointee.writer.written, store.keyspace.clock.last)
        } else {
            withholdTurn()
        }
        if unsafe !mail.revealingAnswers.isEmpty {
            unsafe mail.revealingAnswers.removeAll(keepingCapacity: true)
        }
        unsafe keeper.pointee.startWork(
            at: turn.nowMs, isSyncWanted: store.commitPoint.heldCount > 0,
            stamp: store.keyspace.clock.last)
        let isAwaited = unsafe keeper.pointee.isAwaited
        if isAwaited != store.isSyncing {
            store.isSyncing = isAwaited
            transport.driver.sendInSlices(isAwaited)
        }
        noteLogGrowth()
        noteTrouble()
        relieveDisk()
        guard store.commitPoint.heldCount > 0 else { return }
        let committed = store.keyspace.position
        releaseHeld()
        refuseHeld()
        // Releasing a held answer can resume a multi-key request, which may then write and reply.
        if store.keyspace.position != committed { commit() }
    }

    /// Collects the work that the disk's workers have finished.
    mutating func readDiskWork() {
        guard let keeper = unsafe store.keeper, unsafe keeper.pointee.hasFinishedWork else {
            return
        }
        if let (position, stamp) = unsafe keeper.pointee.takeFinished() {
            store.commitPoint.synced(position, stamp)
        }
    }

    /// Called between two parts of a turn: starts the next sync as soon as the last one has ended.
    /// With many clients a turn takes as long as a sync.
    @inline(__always)
    mutating func continueSync() {
        if store.isSyncing { startNextSync() }
    }

    @inline(never)
    private mutating func startNextSync() {
        guard let keeper = unsafe store.keeper, unsafe keeper.pointee.hasFinishedWork else {
            return
        }
        readDiskWork()
        unsafe keeper.pointee.syncNext(at: turn.nowMs, stamp: store.commitPoint.writtenStamp)
    }

    /// The log's file did not take the turn's writes, so no reply may confirm them. If the client
    /// is connected to this shard, its connection is closed, which correctly leaves open whether
    /// the write was made. On other shards the reply becomes an error.
    private mutating func withholdTurn() {
        closeRevealed()
        for place in unsafe mail.revealingAnswers.indices {
            unsafe refuse(mail.revealingAnswers[place])
        }
    }

    /// Closes the connections that have a reply which reveals a write of this turn.
    private mutating func closeRevealed() {
        for index in transport.lineNumbers {
            if transport.line(index).revealedTurn == turn.number {
                close(transport.line(index))
            }
        }
    }

    /// After the disk has failed, the writes that wait for it will never be durable. Their clients
    /// get an error.
    private mutating func refuseHeld() {
        guard let keeper = unsafe store.keeper, unsafe keeper.pointee.trouble == .failed else {
            return
        }
        while let (target, bytes) = unsafe store.commitPoint.nextHeld() {
            unsafe refuse(bytes.baseAddress.unsafelyUnwrapped)
            unsafe release(bytes, to: target)
        }
    }

    /// Replaces an answer that reveals a write with an error.
    private mutating func refuse(_ answer: UnsafeMutableRawPointer) {
        if unsafe answer.load(as: Message.Kind.self) == .commandReply {
            return unsafe withholdReply(answer)
        }
        let head = unsafe answer.assumingMemoryBound(to: Message.Answer.self)
        let body = ErrorText("The disk failed at this write: it may or may not have been made").body
        if let long = unsafe head.pointee.long { _ = unsafe SharedBytes.taken(long) }
        let text = SharedBytes(body.count, countedIn: clientMemory) { writer in
            unsafe body.withUnsafeBytes { unsafe writer.write($0) }
        }
        unsafe head.pointee.long = unsafe text.retained
        unsafe head.pointee.bodyCount = UInt32(body.count)
        unsafe head.pointee.hasTag = false
        unsafe head.pointee.status = HTTPStatus.serviceUnavailable.rawValue
    }

    private mutating func releaseHeld() {
        while let (target, bytes) = unsafe store.commitPoint.nextReleased() {
            unsafe release(bytes, to: target)
        }
    }

    /// Hands a message to a shard, which may be this one, and frees it.
    mutating func release(_ bytes: UnsafeMutableRawBufferPointer, to target: Int) {
        let message = UnsafeRawBufferPointer(bytes)
        if target == number {
            unsafe receive(message, from: number)
        } else {
            unsafe postCopy(message, to: target)
        }
        unsafe bytes.deallocate()
    }

    /// The log's own files may have filled the disk. A snapshot replaces them with a smaller file.
    private mutating func relieveDisk() {
        guard let keeper = unsafe store.keeper, unsafe keeper.pointee.isRetrying,
            unsafe keeper.pointee.trouble == .full, hasSnapshotWork
        else { return }
        requestSnapshot()
    }

    /// Reports a change of the disk's state: once in the node's log, and in the metrics.
    private mutating func noteTrouble() {
        guard let keeper = unsafe store.keeper else { return }
        let trouble = unsafe keeper.pointee.trouble
        unsafe figures.tally.logBytes = keeper.pointee.writer.bytesWritten
        unsafe figures.tally.syncs = keeper.pointee.syncs
        unsafe figures.tally.syncNs = keeper.pointee.syncNs
        guard (trouble?.rawValue ?? 0) != figures.tally.diskTrouble else { return }
        figures.tally.diskTrouble = trouble?.rawValue ?? 0
        switch trouble {
        case nil: log.info("disk takes writes again", ("shard", number))
        case .full:
            log.error(
                "disk full", ("shard", number), ("error", diskError),
                ("hint", "free space: writes are refused until there is some"))
        case .stuck:
            log.error(
                "log stuck", ("shard", number), ("error", diskError),
                ("hint", "it can't be made longer: writes are refused until it can"))
        case .failed:
            log.error(
                "disk failed", ("shard", number), ("error", diskError),
                ("hint", "look at the disk, then start the node again: it takes no more writes"))
        }
    }

    private var diskError: String {
        guard let keeper = unsafe store.keeper, let failure = unsafe keeper.pointee.writer.failure
        else { return "" }
        return "\(failure.call.rawValue): \(SystemError.text(of: failure.errno))"
    }
}
