@_spi(Runtime) import FeatureKit
import HTTPAPI
import Keyspace
import Options
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// Restores the records of a backup into an empty node or cluster.
enum RestoreRoute {
    /// `needletail restore SRC URL` calls it.
    static func declare(in server: inout Declarations) {
        server.route(
            .post, "/admin/restore", summary: "Restore records from a backup",
            query: ["check", "mark"],
            body: .bytes, access: .admin, handler: serve)
    }

    private static func serve(_ call: Call, request: borrowing Request, on shard: inout Shard)
        throws
    {
        if let reason = shard.clusterRefusal {
            throw RequestRefusal(status: .serviceUnavailable, message: reason)
        }
        if let mark = call.query("mark") { return try replyMarked(call, as: mark, on: &shard) }
        guard !request.bodySpan.isEmpty else { return try replyRequiredOptions(call, on: &shard) }
        if call.query("check") == "1" {
            return try replyMissingLogs(call, among: Array(request.bodySpan), on: &shard)
        }
        let restore = try shard.validateRestore(of: Array(request.bodySpan))
        shard.runRestore(restore, by: call.author) { shard, refusal in
            call.resume(on: &shard) { _ in
                if let refusal { throw refusal }
                call.reply(json: ["restored": true])
            }
        }
    }

    private static func replyMarked(_ call: Call, as mark: String, on shard: inout Shard) throws {
        guard ["unfinished", "finished"].contains(mark) else {
            throw Refusal(.badRequest, "mark must be unfinished or finished")
        }
        shard.markRestore(isFinished: mark == "finished", by: call.author) { shard, refusal in
            call.resume(on: &shard) { _ in
                if let refusal { throw refusal }
                call.reply(json: ["restored": mark == "finished"])
            }
        }
    }

    private static func replyMissingLogs(_ call: Call, among logs: [UInt8], on shard: inout Shard)
        throws
    {
        try shard.checkRestore(of: logs) { shard, result in
            call.resume(on: &shard) { _ in
                let positions = try result.get().map { String($0) }.joined(separator: ",")
                call.reply(body: Array("{\"missing\":[\(positions)]}".utf8), as: "application/json")
            }
        }
    }

    /// Answers with the options that the backup must have, if the cluster is empty.
    private static func replyRequiredOptions(_ call: Call, on shard: inout Shard) throws {
        guard shard.clusterNodes.allSatisfy(\.isAlive) else {
            throw Refusal(.conflict, "A restore needs all nodes: start the missing ones")
        }
        let options = shard.configuration
        let rules = RestoredOptions.required.map { $0.rule(forValue: options[$0]) }
        shard.runOnAllShards(
            SingleStep { $0.store.keyspace.recordCount(of: ReservedTable.accounts) }
        ) {
            shard, accounts in
            shard.findAnyRecord { shard, result in
                call.resume(on: &shard) { _ in
                    let hasRecords = try result.getOrRefuse()
                    guard !hasRecords, accounts.allSatisfy({ $0 == 0 }) else {
                        throw Refusal(
                            .conflict,
                            "A restore needs a cluster without records and accounts: stop its nodes, and empty their data directories"
                        )
                    }
                    call.reply(body: JSONText(["options": rules]).bytes, as: "application/json")
                }
            }
        }
    }
}
