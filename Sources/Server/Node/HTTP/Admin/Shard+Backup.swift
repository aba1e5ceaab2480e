import Accounts
import Cluster
import Files
import HTTPAPI
import Identity
import Keyspace
import Machine
import Options
import Replication
import Safety
import Storage
import Synchronization
import Wire

/// The routes of backups, restores and snapshots.
extension Shard {
    private static var backupType: StaticString { "application/octet-stream" }

    /// `GET /admin/backup`. The reply begins when the backup's snapshot has ended, and is produced
    /// while the client reads it.
    mutating func routeBackup(_ line: Line, _ request: borrowing Request, _ shape: ReplyShape) {
        guard isPrivate(line, request) else {
            return replyError(
                line, shape, .forbidden,
                "A backup is served only over TLS, or to the node's own machine without a proxy")
        }
        guard let snapshotter = store.durability.snapshotter, store.durability.isReady else {
            return replyLoading(line, shape)
        }
        if let refusal = clusterRefusal {
            return replyError(line, shape, .serviceUnavailable, refusal)
        }
        if shape.contains(.headOnly) { return beginBackupReply(line, shape, bytes: nil, lost: 0) }
        guard !line.flags.contains(.defersReplies) else {
            return replyError(line, shape, .conflict, "Wait for earlier replies before a backup")
        }
        let rules = nodeState.options.current.sharedRules
        let waker = nodeState.wakers[number]
        guard let backup = LiveBackup(snapshotter, rules: rules, waking: waker) else {
            return replyError(line, shape, .conflict, "Another backup is in progress")
        }
        let gathered = store.mapView.flatMap { gatherBackup(backup, under: $0, for: line) }
        guard gathered != nil || store.mapView == nil else {
            backup.end()
            return replyError(
                line, shape, .serviceUnavailable, ErrorText(GatherFailure.noReplica.message))
        }
        line.phase = .streaming
        line.stream = .backup
        snapshots.backups[line.number] = (backup, shape, gathered)
        start(backup)
    }

    /// Whether nobody on a network can read the reply. This grants no access: a TCP proxy on this
    /// machine passes for a local client, so the route needs the admin's token in any case.
    private mutating func isPrivate(_ line: Line, _ request: borrowing Request) -> Bool {
        if transport.isSecure(line) { return true }
        if request.isForwarded { return false }
        let fd = transport.fd(of: line)
        return PeerAddress.of(fd).isLoopback || SocketAddress.hasEqualEnds(fd)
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
            replyError(
                line, owedHead, .serviceUnavailable, ErrorText("The backup failed: " + reason))
        case .block(let bytes, let totalBytes, let isLast):
            if let owedHead {
                beginBackupReply(line, owedHead, bytes: totalBytes, lost: backup.lostFiles)
                snapshots.backups[line.number]?.owedHead = nil
            }
            guard append(line, bytes.bytes, isNeeded: true)
            else {
                return close(line)
            }
            if gathered != nil { backup.noteProgress() }
            guard isLast else { return }
            log.info("backup", ("bytes", totalBytes))
            store.durability.recordBackup(log)
            dropBackup(line)
        }
    }

    private mutating func beginBackupReply(
        _ line: Line, _ shape: ReplyShape, bytes: Int?, lost: Int
    ) {
        var writer = unsafe beginReply(line, shape, .ok)
        HTTPReplyHead.field("Content-Type", Self.backupType, into: &writer)
        HTTPReplyHead.field("Cache-Control", "no-store", into: &writer)
        if lost > 0 {
            let count = Array("\(lost)".utf8)
            HTTPReplyHead.field("Lost-Files", count.bytes, into: &writer)
        }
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

    /// `POST /admin/restore`, which `needletail restore SRC URL` calls.
    @inline(never)
    mutating func routeRestore(_ line: Line, _ request: borrowing Request, _ shape: ReplyShape) {
        if isLoading { return replyLoading(line, shape) }
        if let refusal = clusterRefusal {
            return replyError(line, shape, .serviceUnavailable, refusal)
        }
        guard !request.bodySpan.isEmpty else { return admitRestore(line, shape) }
        var read = Unpacker(Array(request.bodySpan))
        guard let job = RestoreJob.take(&read, on: &self) else {
            return replyError(
                line, shape, .badRequest,
                "The body has no valid backup records, or the node has too many tables")
        }
        guard
            store.mapView == nil || job.table < ReservedTable.count
                || store.isSpread(job.table) == store.spreadRule(of: job.table)
        else {
            return replyError(
                line, shape, .serviceUnavailable,
                "The cluster map does not list the table as spread yet: try again")
        }
        let ticket = awaitAnswer(line, shape)
        let finish = { (shard: inout Shard, result: Result<PrefixResult, GatherFailure>) in
            let tally = PrefixResult(result)
            let body: ReplyBody =
                tally.failure.map { .error(ErrorText($0.message)) }
                ?? ReplyBody(json: "{\"restored\":true}")
            shard.sendAnswer(tally.failure?.status ?? .ok, .none, body, ticket: ticket)
        }
        if store.isSpread(job.table) { return gather(job, from: job.ownGroups, then: finish) }
        gather(job, in: job.table) { shard, result in
            shard.afterReceipts { shard, _ in finish(&shard, result) }
        }
    }

    /// Answers with the options that the backup must have, if the cluster is empty.
    private mutating func admitRestore(_ line: Line, _ shape: ReplyShape) {
        guard clusterNodes.allSatisfy(\.isAlive) else {
            return replyError(
                line, shape, .conflict, "A restore needs all nodes: start the missing ones")
        }
        let ticket = awaitAnswer(line, shape)
        let options = nodeState.options.current
        let rules = RestoredOptions.required.map { "\"\($0.rule(options[$0]))\"" }.joined(
            separator: ",")
        runOnAllShards(SingleStep { $0.store.keyspace.count(of: ReservedTable.accounts) }) {
            shard, accounts in
            shard.takeCensus(.anyRecord(nil), having: .heard) { shard, result in
                let refusal: Outcome
                switch result {
                case .failure(let failure): refusal = .error(.serviceUnavailable, failure.message)
                case .success(let found)
                where !found.tables.isEmpty || accounts.contains { $0 > 0 }:
                    refusal = .error(
                        .conflict, "A restore needs a cluster without records and accounts")
                case .success:
                    let body = Array("{\"options\":[\(rules)]}".utf8)
                    return shard.sendAnswer(.ok, .none, .json(body), ticket: ticket)
                }
                shard.sendAnswer(refusal, to: shard.number, ticket: ticket)
            }
        }
    }

    /// `POST /admin/snapshot`: takes a snapshot, and replies when it has ended.
    mutating func takeSnapshot(_ line: Line, _ shape: ReplyShape) {
        guard let snapshotter = store.durability.snapshotter else {
            return replyLoading(line, shape)
        }
        guard snapshotter.request(at: turn.nowMs) else {
            return replyError(
                line, shape, .conflict, "A snapshot is being taken, or failed a moment ago")
        }
        http.snapshotWaiters.append(awaitAnswer(line, shape))
        http.snapshotsEnded = store.durability.signals.ended.load(
            ordering: .relaxed)
    }

    /// Replies to the requests that wait for a snapshot, once it has ended or waits for space.
    mutating func answerSnapshotWaiters() {
        guard !http.snapshotWaiters.isEmpty, let snapshotter = store.durability.snapshotter else {
            return
        }
        let hasEnded =
            store.durability.signals.ended.load(ordering: .acquiring)
            != http.snapshotsEnded
        guard hasEnded || hasDiskTrouble else { return }
        let metrics = snapshotter.metrics
        let waiters = http.snapshotWaiters
        http.snapshotWaiters.removeAll()
        let text =
            "{\"status\":\"done\",\"records\":\(metrics.records),\"bytes\":\(metrics.bytes),"
            + "\"ms\":\(metrics.durationMs)}"
        let body = Array(text.utf8)
        for ticket in waiters {
            deliverInOrder(ticket) { shard, line, shape in
                if !hasEnded || metrics.lastFailed {
                    return shard.replyError(
                        line, shape, .serviceUnavailable,
                        "The snapshot failed: the node's log says why")
                }
                shard.reply(line, shape, .ok, contentType: "application/json", body.bytes)
            }
        }
    }
}
