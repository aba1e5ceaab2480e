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
    mutating func routeBackup(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        guard isPrivate(connection, request) else {
            return replyError(
                connection, shape, .forbidden,
                "A backup is served only over TLS, or to the node's own machine without a proxy")
        }
        guard let snapshotter = store.durability.snapshotter, store.durability.isReady else {
            return replyLoading(connection, shape)
        }
        if let refusal = clusterRefusal {
            return replyError(connection, shape, .serviceUnavailable, refusal)
        }
        if shape.contains(.headOnly) {
            return beginBackupReply(connection, shape, bytes: nil, lost: 0)
        }
        guard !connection.flags.contains(.defersReplies) else {
            return replyError(
                connection, shape, .conflict, "Wait for earlier replies before a backup")
        }
        let rules = nodeState.options.current.sharedRules
        let waker = nodeState.wakers[number]
        guard let backup = LiveBackup(snapshotter, rules: rules, waking: waker) else {
            return replyError(connection, shape, .conflict, "Another backup is in progress")
        }
        let gathered = store.mapView.flatMap { gatherBackup(backup, under: $0, for: connection) }
        guard gathered != nil || store.mapView == nil else {
            backup.end()
            return replyError(
                connection, shape, .serviceUnavailable, ErrorText(GatherFailure.noReplica.message))
        }
        connection.phase = .streaming
        connection.stream = .backup
        snapshots.backups[connection.number] = (backup, shape, gathered)
        start(backup)
    }

    /// Whether nobody on a network can read the reply. This grants no access: a TCP proxy on this
    /// machine passes for a local client, so the route needs the admin's token in any case.
    private mutating func isPrivate(_ connection: Connection, _ request: borrowing Request) -> Bool
    {
        if transport.isSecure(connection) { return true }
        if request.isForwarded { return false }
        let fd = transport.fd(of: connection)
        return PeerAddress.of(fd).isLoopback || SocketAddress.hasEqualEnds(fd)
    }

    mutating func continueBackup(_ connection: Connection) {
        guard connection.blockCount < ShardSettings.streamBlocksMax,
            let (backup, owedHead, gathered) = snapshots.backups[connection.number]
        else { return }
        guard owedHead == nil || hasReplyRoom(connection) else { return makeRunnable(connection) }
        switch gathered.map({ nextBlock(of: $0) }) ?? backup.next() {
        case .waiting: return
        case .failed(let reason):
            log.error("backup failed", ("error", reason))
            dropBackup(connection)
            guard let owedHead else { return close(connection) }
            replyError(
                connection, owedHead, .serviceUnavailable, ErrorText("The backup failed: " + reason)
            )
        case .block(let bytes, let totalBytes, let isLast):
            if let owedHead {
                beginBackupReply(connection, owedHead, bytes: totalBytes, lost: backup.lostFiles)
                snapshots.backups[connection.number]?.owedHead = nil
            }
            guard append(connection, bytes.bytes, isNeeded: true) else {
                return close(connection)
            }
            if gathered != nil { backup.noteProgress() }
            guard isLast else { return }
            log.info("backup", ("bytes", totalBytes))
            store.durability.recordBackup(log)
            dropBackup(connection)
        }
    }

    private mutating func beginBackupReply(
        _ connection: Connection, _ shape: ReplyShape, bytes: Int?, lost: Int
    ) {
        var writer = unsafe beginReply(connection, shape, .ok)
        HTTPReplyHead.field("Content-Type", Self.backupType, into: &writer)
        HTTPReplyHead.field("Cache-Control", "no-store", into: &writer)
        if lost > 0 {
            let count = Array("\(lost)".utf8)
            HTTPReplyHead.field("Lost-Files", count.bytes, into: &writer)
        }
        if let bytes { HTTPReplyHead.framing(.length(UInt64(bytes)), into: &writer) }
        HTTPReplyHead.finish(into: &writer)
        commit(connection, writer)
    }

    /// Ends the connection's backup, if it has one.
    mutating func dropBackup(_ connection: Connection) {
        guard case .backup = connection.stream else { return }
        let ended = snapshots.backups.removeValue(forKey: connection.number)
        for flow in ended?.gathered?.parts.compactMap(\.flow) ?? [] where flow.isOpen {
            close(flow)
        }
        let backup = ended?.backup
        backup?.heldFiles = nil
        backup?.end()
        if connection.state != .open {
            log.warn("backup abandoned: its client left or stopped reading")
        }
        connection.stream = .none
        connection.phase = .head
    }

    /// `POST /admin/restore`, which `needletail restore SRC URL` calls.
    @inline(never)
    mutating func routeRestore(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if isLoading { return replyLoading(connection, shape) }
        if let refusal = clusterRefusal {
            return replyError(connection, shape, .serviceUnavailable, refusal)
        }
        guard !request.bodySpan.isEmpty else { return admitRestore(connection, shape) }
        var read = Unpacker(Array(request.bodySpan))
        guard let job = RestoreJob.take(&read, on: &self) else {
            return replyError(
                connection, shape, .badRequest,
                "The body has no valid backup records, or the node has too many tables")
        }
        guard
            store.mapView == nil || job.table < ReservedTable.count
                || store.isSpread(job.table) == store.spreadRule(of: job.table)
        else {
            return replyError(
                connection, shape, .serviceUnavailable,
                "The cluster map does not list the table as spread yet: try again")
        }
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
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
    private mutating func admitRestore(_ connection: Connection, _ shape: ReplyShape) {
        guard clusterNodes.allSatisfy(\.isAlive) else {
            return replyError(
                connection, shape, .conflict, "A restore needs all nodes: start the missing ones")
        }
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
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
                unsafe shard.sendAnswer(refusal, to: shard.number, ticket: ticket)
            }
        }
    }

    /// `POST /admin/snapshot`: takes a snapshot, and replies when it has ended.
    mutating func takeSnapshot(_ connection: Connection, _ shape: ReplyShape) {
        guard let snapshotter = store.durability.snapshotter else {
            return replyLoading(connection, shape)
        }
        guard let slot = replySlots.reserve(for: .request) else {
            return replyError(connection, shape, .serviceUnavailable, .tooBusy)
        }
        guard snapshotter.request(at: turn.nowMs) else {
            return replyError(
                connection, shape, .conflict, "A snapshot is being taken, or failed a moment ago")
        }
        http.snapshotWaiters.append(awaitAnswer(connection, shape, in: slot))
        http.snapshotsEnded = store.durability.signals.ended.load(ordering: .relaxed)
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
            deliverInOrder(ticket) { shard, connection, shape in
                if !hasEnded || metrics.lastFailed {
                    return shard.replyError(
                        connection, shape, .serviceUnavailable,
                        "The snapshot failed: the node's log says why")
                }
                shard.reply(connection, shape, .ok, contentType: "application/json", body.bytes)
            }
        }
    }
}
