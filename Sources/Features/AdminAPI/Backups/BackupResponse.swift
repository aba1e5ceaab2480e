import Accounts
import HTTPAPI
import HTTPServer
import Identity
import Keyspace
import Machine
import Safety
import ShardRuntime
import Storage
import Wire

/// A backup on its way to a client.
final class BackupResponse: ResponseProducer {
    let backup: LiveBackup
    /// Set under a map.
    let gathered: GatheredBackup?
    private let reader: Caller
    /// Set until the reply has begun.
    private var pendingHead: ReplyFormat?
    private let didEnd: () -> Void

    init(
        _ backup: LiveBackup, gathered: GatheredBackup?, for reader: Caller, format: ReplyFormat,
        didEnd: @escaping () -> Void
    ) {
        self.backup = backup
        self.gathered = gathered
        self.reader = reader
        pendingHead = format
        self.didEnd = didEnd
    }

    func produceOutput(for connection: Connection, on shard: inout Shard) {
        guard connection.wantsOutput else { return }
        guard pendingHead == nil || shard.hasReplyCapacity(connection) else {
            return shard.makeRunnable(connection)
        }
        let next =
            shard.store.isRevoked(reader)
            ? .failed("its token or key was revoked")
            : gathered?.nextBlock(on: &shard) ?? backup.takeNextBlock()
        switch next {
        case .waiting: return
        case .failed(let reason):
            shard.log.error("backup failed", ("error", reason))
            cancel(for: connection, on: &shard)
            guard let pendingHead else { return shard.close(connection) }
            connection.replyError(
                pendingHead, .serviceUnavailable,
                message: ErrorText("The backup failed: " + reason), on: &shard
            )
        case .block(let bytes, let totalBytes, let isLast):
            if let format = pendingHead.take() {
                Self.writeHead(
                    connection, format, bytes: totalBytes, lost: backup.lostFiles, on: &shard)
            }
            guard shard.appendOutput(connection, bytes.bytes, isNeeded: true) else {
                return shard.close(connection)
            }
            if gathered != nil { backup.recordProgress() }
            guard isLast else { return }
            shard.log.info("backup", ("bytes", totalBytes))
            shard.store.durability.recordBackup(log: shard.log)
            cancel(for: connection, on: &shard)
        }
    }

    /// Also ends a backup that is complete.
    func cancel(for connection: Connection, on shard: inout Shard) {
        for flow in gathered?.parts.compactMap(\.flow) ?? [] where flow.isOpen {
            shard.closeFlow(flow)
        }
        backup.heldFiles = nil
        backup.end()
        if !connection.isOpen {
            shard.log.warn("backup abandoned: its client left or stopped reading")
        }
        shard.endResponse(on: connection)
        didEnd()
    }

    /// Whether nobody on a network can read the reply. This grants no access: a TCP proxy on this
    /// machine looks like a local client, so the route needs the admin's token in any case.
    static func isConnectionConfidential(
        _ connection: Connection, _ request: borrowing Request, in transport: borrowing Transport
    ) -> Bool {
        if transport.isSecure(connection) { return true }
        if request.isForwarded { return false }
        let fd = transport.fd(of: connection)
        return PeerAddress.read(ofSocket: fd).isLoopback || SocketAddress.hasSameHostAtBothEnds(fd)
    }

    static func writeHead(
        _ connection: Connection, _ format: ReplyFormat, bytes: Int?, lost: Int,
        on shard: inout Shard
    ) {
        var writer = unsafe connection.beginReply(format, .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", "application/octet-stream", into: &writer)
        HTTPReplyHead.writeField("Cache-Control", "no-store", into: &writer)
        if lost > 0 {
            let count = Array("\(lost)".utf8)
            HTTPReplyHead.writeField("Lost-Files", count.bytes, into: &writer)
        }
        if let bytes { HTTPReplyHead.writeFramingField(.length(UInt64(bytes)), into: &writer) }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
    }
}
