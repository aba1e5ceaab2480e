import Accounts
import Cluster
import Files
import HTTPAPI
import Identity
import Machine
import Options
import Replication
import Storage
import Wire

/// `GET /admin/backup`. The reply begins when the backup's snapshot has ended, and is produced
/// while the client reads it.
extension Shard {
    private static var backupType: StaticString { "application/octet-stream" }

    mutating func routeBackup(_ line: Line, _ request: borrowing Request, _ shape: ReplyShape) {
        guard isPrivate(line, request) else {
            return replyError(
                line, shape, .forbidden,
                "A backup is served only over TLS, or on loopback without a proxy")
        }
        guard let snapshotter = store.durability.snapshotter, store.durability.isReady else {
            return replyLoading(line, shape)
        }
        if let refusal = clusterRefusal {
            return replyError(line, shape, .serviceUnavailable, refusal)
        }
        if shape.contains(.headOnly) { return beginBackupReply(line, shape, bytes: nil) }
        guard !line.flags.contains(.defersReplies) else {
            return replyError(line, shape, .conflict, "Wait for earlier replies before a backup")
        }
        let (rules, waker) = unsafe (
            state.pointee.options.current.sharedRules, state.pointee.wakers[number]
        )
        guard let backup = LiveBackup(snapshotter, rules: rules, waking: waker) else {
            return replyError(line, shape, .conflict, "Another backup is in progress")
        }
        let gathered = store.share.flatMap { gatherBackup(backup, under: $0, for: line) }
        guard gathered != nil || store.share == nil else {
            backup.end()
            return replyError(
                line, shape, .serviceUnavailable, ErrorText(GatherFailure.noHolder.sentence))
        }
        line.phase = .streaming
        line.stream = .backup
        snapshots.backups[line.number] = (backup, shape, gathered)
        start(backup)
    }

    mutating func start(_ backup: LiveBackup) {
        afterAllWrites { shard, hasAll in
            if hasAll { return shard.takeSnapshot(for: backup) }
            backup.fail("this node cannot confirm that it has the writes of the other nodes")
        }
    }

    private mutating func takeSnapshot(for backup: LiveBackup) {
        backup.heldFiles = fileStore.holdAll(
            then: fileInbox.later { shard, lost in
                if lost > 0 {
                    shard.log.warn("backup lacks files that no living node has", ("files", lost))
                }
                backup.start(at: shard.turn.nowMs)
            })
    }

    /// Whether nobody on a network can read the reply.
    private mutating func isPrivate(_ line: Line, _ request: borrowing Request) -> Bool {
        transport.isSecure(line)
            || PeerAddress.of(transport.fd(of: line)).isLoopback && !request.isForwarded
    }

    /// The worker may have read a block.
    mutating func resumeBackups() {
        for part in snapshots.servedParts { continuePart(part) }
        guard !snapshots.backups.isEmpty else { return }
        for number in snapshots.backups.keys { makeRunnable(transport.line(number)) }
    }

    mutating func continueBackup(_ line: Line) {
        guard line.blockCount < ShardSettings.streamBlocksMax,
            let (backup, owedHead, gathered) = snapshots.backups[line.number]
        else { return }
        guard owedHead == nil || hasReplyRoom(line) else { return makeRunnable(line) }
        switch gathered.map({ nextBlock(of: $0) }) ?? backup.next() {
        case .waiting: return
        case .failed(let reason):
            log.error("backup failed", ("error", reason))
            dropBackup(line)
            guard let owedHead else { return close(line) }
            let why = gathered == nil ? "the node's log says why" : reason
            replyError(line, owedHead, .serviceUnavailable, ErrorText("The backup failed: " + why))
        case .block(let bytes, let totalBytes, let isLast):
            if let owedHead {
                beginBackupReply(line, owedHead, bytes: totalBytes)
                snapshots.backups[line.number]?.owedHead = nil
            }
            guard unsafe bytes.withUnsafeBytes({ unsafe append(line, $0, isNeeded: true) }) else {
                return close(line)
            }
            guard isLast else { return }
            log.info("backup", ("bytes", totalBytes))
            dropBackup(line)
        }
    }

    private mutating func beginBackupReply(_ line: Line, _ shape: ReplyShape, bytes: Int?) {
        var writer = beginReply(line, shape, .ok)
        HTTPReplyHead.field("Content-Type", Self.backupType, into: &writer)
        HTTPReplyHead.field("Cache-Control", "no-store", into: &writer)
        if let bytes { HTTPReplyHead.framing(.length(UInt64(bytes)), into: &writer) }
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)
    }

    /// Ends the connection's backup, if it has one.
    mutating func dropBackup(_ line: Line) {
        guard case .backup = line.stream else { return }
        let ended = snapshots.backups.removeValue(forKey: line.number)
        for flow in ended?.gathered?.parts.compactMap(\.flow) ?? [] where flow.isOpen {
            close(flow)
        }
        let backup = ended?.backup
        backup?.heldFiles = nil
        backup?.end()
        if line.state != .open { log.warn("backup abandoned: its client left or stopped reading") }
        line.stream = .none
        line.phase = .head
    }
}
