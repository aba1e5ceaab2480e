import Buffers
import Journal
import Keyspace
import Machine
import Monitoring
import Safety
public import Storage
import Wire

/// The commit point: the moment from which the changes of a turn may be revealed.
extension Shard {
    /// The commit point of a turn: writes the journal, and releases the replies that waited for the
    /// disk. No reply that reveals a write leaves before this.
    mutating func commitTurn() {
        guard store.hasJournal else { return }
        invariant(!store.isDrafting, "a turn ends inside a draft")
        if !store.writeJournal() { withholdRepliesOfFailedCommit() }
        turn.commitNumber &+= 1
        if unsafe !mail.revealingReplies.isEmpty {
            unsafe mail.revealingReplies.removeAll(keepingCapacity: true)
        }
        if store.startDiskJobs() { transport.driver.setSendsInSlices(store.commitPoint.isSyncing) }
        store.recordJournalGrowth()
        reportDiskState()
        store.requestSnapshotIfDiskIsFull()
        guard store.commitPoint.heldCount > 0 else { return }
        let committed = store.keyspace.position
        releaseDurableReplies()
        failHeldRepliesIfDiskFailed()
        // Releasing a held reply can resume a multi-key request, which may then write and reply.
        if store.keyspace.position != committed { commitTurn() }
    }

    /// The journal's file did not take the turn's writes, so no reply may confirm them. If the client
    /// is connected to this shard, its connection is closed, which correctly leaves open whether
    /// the write was made. On other shards the reply becomes an error.
    private mutating func withholdRepliesOfFailedCommit() {
        closeConnectionsWithUncommittedReplies()
        withholdFlowMessages()
        for index in unsafe mail.revealingReplies.indices {
            unsafe replaceReplyWithDiskError(at: mail.revealingReplies[index])
        }
    }

    /// Closes the connections that have a reply which reveals a write of this commit.
    private mutating func closeConnectionsWithUncommittedReplies() {
        for index in transport.connectionNumbers {
            if transport.connection(index).revealedCommit == turn.commitNumber {
                close(transport.connection(index))
            }
        }
    }

    /// After the disk has failed, the writes that wait for it will never be durable. Their clients
    /// get an error.
    private mutating func failHeldRepliesIfDiskFailed() {
        guard store.diskProblem == .failed else { return }
        while let (target, bytes) = store.commitPoint.popHeldMessage() {
            unsafe replaceReplyWithDiskError(at: bytes.start)
            unsafe dispatchMessage(OwnedMessage(unchecked: bytes), to: target)
        }
    }

    /// Replaces a reply that reveals a write with an error.
    private mutating func replaceReplyWithDiskError(at reply: UnsafeMutableRawPointer) {
        let kind = unsafe reply.load(as: Message.Kind.self)
        if kind == .commandReply {
            unsafe commandServer?.replaceReplyWithDiskError(at: reply)
            return
        }
        invariant(kind == .reply, "a message that is no answer waits for the commit point")
        var head = unsafe reply.load(as: Message.WorkReply.self)
        let body: StaticString = "The disk failed: this write may or may not have been applied"
        if let long = unsafe head.long { _ = unsafe SharedBytes.takeRetained(long) }
        let text = SharedBytes(body.utf8CodeUnitCount, countedIn: clientMemory) { $0.write(body) }
        unsafe head.long = text.retained
        head.bodyCount = UInt32(text.count)
        head.hasTag = false
        head.reason = .error
        head.status = HTTPStatus.serviceUnavailable.rawValue
        unsafe reply.storeBytes(of: head, as: Message.WorkReply.self)
    }

    private mutating func releaseDurableReplies() {
        invariant(
            store.commitPoint.synced <= store.commitPoint.safe, "a write is durable but not safe")
        while let (target, bytes) = store.commitPoint.popReleasedMessage() {
            unsafe dispatchMessage(OwnedMessage(unchecked: bytes), to: target)
        }
    }

    /// Hands a message to a shard, which may be this one.
    mutating func dispatchMessage(_ message: OwnedMessage, to target: Int) {
        if target == shardIndex {
            handleMessage(message.view, from: shardIndex)
        } else {
            postMessageCopy(message.view, to: target)
        }
    }

    /// Reports a change of the disk's state: once in the node's log, and in the metrics.
    private mutating func reportDiskState() {
        let problem = store.diskProblem
        let journal = store.journalCounts
        metrics.counters.journalBytes = journal.bytes
        metrics.counters.syncs = journal.syncs
        metrics.counters.pendingSync = journal.isSyncing ? journal.syncs &+ 1 : 0
        guard (problem?.rawValue ?? 0) != metrics.counters.diskTrouble else { return }
        metrics.counters.diskTrouble = problem?.rawValue ?? 0
        DiskProblem.report(problem, ofShard: shardIndex)
        // See `hasDiskProblem`.
        publishCounters()
        nodeState.wakeAllShards()
        switch problem {
        case nil: log.info("disk takes writes again", ("shard", shardIndex))
        case .full:
            log.error(
                "disk full", ("shard", shardIndex), ("error", diskError),
                ("hint", "free disk space: writes are refused until then"))
        case .stuck:
            log.error(
                "journal stuck", ("shard", shardIndex), ("error", diskError),
                ("hint", "the journal cannot grow: writes are refused until it can"))
        case .failed:
            log.error(
                "disk failed", ("shard", shardIndex), ("error", diskError),
                ("hint", "check the disk, then restart the node: it refuses writes until then"))
        }
    }

    private var diskError: String {
        guard let failure = store.diskFailure else { return "" }
        return "\(failure.call.rawValue): \(SystemError.message(for: failure.errno))"
    }

    /// Passes the store's changed keys on to notifications, blocked clients and tracking. It follows
    /// each command, so that a later PUBLISH can't overtake the command's notifications.
    @inlinable @inline(__always)
    package mutating func announceKeyChangesIfAny() {
        if store.hasChangedKeys { announceChangedKeys() }
    }

    @usableFromInline @inline(never)
    mutating func announceChangedKeys() {
        let start = Clock.cycleCount()
        defer { excludeTimeFromCharges(since: start) }
        while let changed = store.nextChangedKey() {
            switch changed.reason {
            case .hooked: scheduleHookForwarding()
            case .overflow:
                if store.hooked.isAnnounced { scheduleHookForwarding() }
                log.warn("too many keys changed at once", ("hint", "notifications were dropped"))
            case .event, .filled, .changed: break
            }
            commandServer?.keyDidChange(changed, on: &self)
        }
    }
}
