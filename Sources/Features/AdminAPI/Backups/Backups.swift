import Cluster
@_spi(Runtime) import FeatureKit
import Files
import HTTPAPI
import HTTPServer
import Keyspace
import Machine
import Options
import ShardRuntime
import Storage
import Wire

/// The backups that one shard sends to its clients, and the parts that it makes for other nodes.
final class Backups {
    /// By connection.
    private var responses: [UInt32: BackupResponse] = [:]
    private var servedParts: [BackupPart] = []
    private var isWatching = false

    static func declare(in server: inout Declarations) {
        server.onEachShard { shard in
            let backups = shard[.routes].state(orMake: Backups.init)
            shard.extensions.acceptFlows(of: .backup, with: backups.servePartToPeer)
            shard.extensions.observe(.mapChanged, with: backups.mapDidChange)
        }
        server.route(
            .get, "/admin/backup", summary: "Download a backup", access: .admin,
            traits: .servedWhileLoading
        ) { call, request, shard in
            let backups = shard[.routes].state(orMake: Backups.init)
            try backups.serve(call, request: request, on: &shard)
        }
    }

    /// The reply begins when the backup's snapshot has ended, and is produced while the client reads
    /// it.
    private func serve(_ call: Call, request: borrowing Request, on shard: inout Shard) throws {
        guard let connection = call.connection else { return }
        guard BackupResponse.isConnectionConfidential(connection, request, in: shard.transport)
        else {
            throw Refusal(
                .forbidden,
                "A backup is served only over TLS, or to the node's own machine without a proxy")
        }
        guard let snapshotter = shard.store.durability.snapshotter, shard.store.durability.isReady
        else { throw Refusal.loading }
        if let reason = shard.clusterRefusal {
            throw RequestRefusal(status: .serviceUnavailable, message: reason)
        }
        let format = call.format
        if format.contains(.headOnly) {
            _ = call.takeOver(on: &shard)
            return BackupResponse.writeHead(connection, format, bytes: nil, lost: 0, on: &shard)
        }
        guard !connection.hasPendingReplies else {
            throw Refusal(.conflict, "Wait for earlier replies before a backup")
        }
        let rules = shard.configuration.sharedRules
        guard let backup = LiveBackup(snapshotter, rules: rules, waking: shard.waker) else {
            throw Refusal(.conflict, "Another backup is in progress")
        }
        let mapView = shard.store.mapView
        let gathered = mapView.flatMap {
            GatheredBackup(withOwn: backup, under: $0, for: connection, on: &shard)
        }
        guard gathered != nil || mapView == nil else {
            backup.end()
            throw Refusal(.serviceUnavailable, "\(GatherFailure.noReplica.message)")
        }
        _ = call.takeOver(on: &shard)
        let response = BackupResponse(backup, gathered: gathered, for: call.author, format: format)
        {
            self.responses[connection.number] = nil
        }
        responses[connection.number] = response
        shard.beginResponse(response, on: connection)
        resumeOnWakeUps(on: &shard)
        backup.start(on: &shard)
    }

    /// The sweep may remove records before a snapshot reaches them.
    private func mapDidChange(on shard: inout Shard) {
        guard let mapView = shard.store.mapView else { return }
        let own = responses.values.compactMap { $0.gathered?.parts[0] }
        for part in own + servedParts { part.failIfMoved(under: mapView) }
        for response in responses.values where response.gathered == nil && !response.backup.hasBegun
        {
            response.backup.fail("the cluster began to spread its records: try again")
        }
        resumeAll(on: &shard)
    }

    /// The worker wakes the shard when it has read a block.
    private func resumeOnWakeUps(on shard: inout Shard) {
        guard !isWatching else { return }
        isWatching = true
        shard.observeWakeUps { [self] shard in
            resumeAll(on: &shard)
            isWatching = !responses.isEmpty || !servedParts.isEmpty
            return isWatching
        }
    }

    private func resumeAll(on shard: inout Shard) {
        for part in servedParts { sendNextBlock(of: part, on: &shard) }
        for number in responses.keys { shard.makeRunnable(shard.transport.connection(number)) }
    }

    // MARK: On a replica

    private func servePartToPeer(_ flow: Flow, request: [UInt8], on shard: inout Shard) {
        guard let label = PartLabel(encoded: request), let mapView = shard.store.mapView,
            label.groups.isSubset(of: mapView.served), label.exceptions == mapView.map.exceptions,
            let snapshotter = shard.store.durability.snapshotter, shard.store.durability.isReady,
            shard.clusterRefusal == nil
        else { return shard.refuseFlow(flow) }
        let waker = shard.waker
        guard let backup = LiveBackup(snapshotter, rules: [], filesOf: label.groups, waking: waker)
        else {
            shard.sendFlowMessage(
                Array("another backup is in progress".utf8), tag: PartMessage.failure.rawValue,
                on: flow)
            return shard.closeFlow(flow)
        }
        let part = BackupPart(label, backup: backup, flow: flow)
        servedParts.append(part)
        resumeOnWakeUps(on: &shard)
        // The first part may name files that are deleted before this one begins.
        let held = shard.fileStore.holdAllVersions { _ in }
        flow.handler = { shard, _, event in
            defer { withExtendedLifetime(held) {} }
            switch event {
            case .message(_, PartMessage.begin.rawValue): backup.start(on: &shard)
            case .message:
                part.requestBlock()
                self.sendNextBlock(of: part, on: &shard)
            case .writable: break
            case .ended: self.drop(part)
            }
        }
    }

    private func sendNextBlock(of part: BackupPart, on shard: inout Shard) {
        guard let flow = part.flow else { return }
        switch part.takeRequestedBlock() {
        case .waiting: return
        case .failed(let reason):
            shard.sendFlowMessage(Array(reason.utf8), tag: PartMessage.failure.rawValue, on: flow)
        case .block(let bytes, let totalBytes, let isLast):
            var packer = Packer()
            packer.put(totalBytes)
            packer.put(bytes)
            shard.sendFlowMessage(
                packer.bytes, tag: (isLast ? PartMessage.lastBlock : .block).rawValue, on: flow)
            guard isLast else { return }
        }
        shard.closeFlow(flow)
        drop(part)
    }

    private func drop(_ part: BackupPart) {
        servedParts.removeAll { $0 === part }
        part.backup?.heldFiles = nil
        part.backup?.end()
    }
}

extension LiveBackup {
    /// Takes the snapshot, once this node has the writes of the others and holds all files.
    fileprivate func start(on shard: inout Shard) {
        shard.afterCatchingUp { [self] shard, hasAll in
            guard hasAll else {
                return fail("this node cannot confirm that it has the writes of the other nodes")
            }
            heldFiles = shard.fileStore.holdAllVersions(
                then: shard.inbox.makeCallback { [self] shard, lost in
                    countLostFiles(lost, log: shard.log)
                    fixStartPoint(
                        at: shard.turn.nowMs,
                        didEndSnapshot: shard.inbox.makeCallback { (shard, backup: LiveBackup) in
                            backup.awaitLateFiles(on: &shard)
                        })
                })
        }
    }

    /// Another node may have replaced a file during the snapshot. The backup then has the new record
    /// in place of the old one, so without the new bytes it would lose the file.
    private func awaitLateFiles(on shard: inout Shard) {
        shard.fileStore.awaitLateVersions(
            then: shard.inbox.makeCallback { [self] (shard, lost: Int) in
                countLostFiles(lost, log: shard.log)
                beginBlocks()
            })
    }

    private func countLostFiles(_ count: Int, log: Logger) {
        if count > 0 { log.warn("backup lacks files that no living node has", ("files", count)) }
        lostFiles += count
    }
}
