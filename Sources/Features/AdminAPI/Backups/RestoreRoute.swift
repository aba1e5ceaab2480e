import HTTPAPI
import HTTPServer
import Keyspace
import Options
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// Restores the records of a backup into an empty node or cluster.
enum RestoreRoute {
    /// `POST /admin/restore`, which `needletail restore SRC URL` calls.
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(format, on: &shard) }
        if let refusal = shard.clusterRefusal {
            return connection.replyError(format, .serviceUnavailable, message: refusal, on: &shard)
        }
        guard !request.bodySpan.isEmpty else {
            return replyRequiredOptions(connection, format, on: &shard)
        }
        let restore: PendingRestore
        do throws(RequestRefusal) {
            restore = try shard.validateRestore(of: Array(request.bodySpan))
        } catch {
            return connection.replyError(format, error.status, message: error.message, on: &shard)
        }
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        shard.runRestore(restore) { shard, refusal in
            let body = refusal.map { .error($0.message) } ?? ReplyBody(json: "{\"restored\":true}")
            shard.sendReply(
                status: refusal?.status ?? .ok, extras: .none, body: body, ticket: ticket)
        }
    }

    /// Answers with the options that the backup must have, if the cluster is empty.
    private static func replyRequiredOptions(
        _ connection: Connection, _ format: ReplyFormat, on shard: inout Shard
    ) {
        guard shard.clusterNodes.allSatisfy(\.isAlive) else {
            return connection.replyError(
                format, .conflict, message: "A restore needs all nodes: start the missing ones",
                on: &shard)
        }
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        let options = shard.configuration
        let rules = RestoredOptions.required.map { $0.rule(forValue: options[$0]) }
        shard.runOnAllShards(
            SingleStep { $0.store.keyspace.recordCount(of: ReservedTable.accounts) }
        ) {
            shard, accounts in
            shard.findAnyRecord { shard, result in
                let refusal: Outcome
                switch result {
                case .failure(let failure): refusal = .error(.serviceUnavailable, failure.message)
                case .success(let hasRecords) where hasRecords || accounts.contains { $0 > 0 }:
                    refusal = .error(
                        .conflict, "A restore needs a cluster without records and accounts")
                case .success:
                    let body = JSONText(["options": rules]).bytes
                    return shard.sendReply(
                        status: .ok, extras: .none, body: .json(body), ticket: ticket)
                }
                unsafe shard.sendOutcomeNow(refusal, to: shard.shardIndex, ticket: ticket)
            }
        }
    }
}
