import Cluster
@_spi(Runtime) import FeatureKit
import HTTPAPI
import HTTPServer
import Identity
import Machine
import Monitoring
import Replication
import ShardRuntime
import Wire

extension ClientSearch {
    /// `user` is a name, or the id that an application gave its user. `topic` may be a table.
    fileprivate init(_ call: Call) {
        self.init(topic: call.query("topic") ?? "")
        if !topic.isEmpty, !topic.utf8.contains(where: "/*".utf8.contains) { topic += "/*" }
        guard let user = call.query("user"), !user.isEmpty else { return }
        let ofApplication = ApplicationClaims.userName(ofSubject: Array(user.utf8))
        names = [user, String(decoding: ofApplication, as: UTF8.self), "pusher:" + user]
    }
}

/// The routes for operators. `/metrics`, `/stats` and `/membership` wait for no other shard: they
/// show the metrics that the shards published last.
enum OperatorRoutes {
    static func declare(in server: inout Declarations) {
        let traits: DeclaredRoute.Traits = [.forOperators, .servedWhileLoading]
        server.route(
            .get, "/metrics", summary: "Metrics for Prometheus, or as JSON", query: ["history"],
            traits: traits, handler: replyMetrics)
        server.route(.get, "/stats", summary: "A summary of the metrics", traits: traits) {
            call, _, shard in
            call.replyUncached(json: Array(OperationsJSON(shard.metricsSnapshot()).stats.utf8))
        }
        server.route(
            .get, "/membership", summary: "The nodes of the cluster", query: ["detail", "map"],
            traits: traits
        ) { call, _, shard in
            replyMembership(to: call, from: OperationsJSON(shard.metricsSnapshot()))
        }
        server.route(
            .get, "/admin/problems", summary: "List the problems", access: .admin, traits: traits,
            handler: listProblems)
        // These wait for the end of loading, because the node can't tell before whether the admin's
        // token was revoked.
        server.route(
            .get, "/admin/connections", summary: "List the connections",
            query: ["topic", "all", "user"], access: .admin, traits: .forOperators
        ) { call, _, shard in try ClientList.connections(for: call).gather(for: call, on: &shard) }
        server.route(
            .delete, "/admin/connections/{address...}", summary: "Close a connection",
            query: ["node"], access: .admin, traits: .forOperators, handler: closeConnection)
        server.route(
            .get, "/admin/activity", summary: "List recent refusals and ended streams",
            query: ["limit", "topic", "user"], access: .admin, traits: .forOperators
        ) { call, _, shard in try ClientList.activity(for: call).gather(for: call, on: &shard) }
    }

    private static func replyMembership(to call: Call, from json: OperationsJSON) {
        let text =
            call.query("map") == "1"
            ? json.map : call.query("detail") == "1" ? json.membersInDetail : json.members
        call.replyUncached(json: Array(text.utf8))
    }

    private static func replyMetrics(
        _ call: Call, request: borrowing Request, on shard: inout Shard
    ) {
        if call.query("history") == "1" {
            return call.replyUncached(json: Array(shard.metricsHistory.json.utf8))
        }
        let format = MetricsFormat(accept: request.copiedValue(of: .accept))
        var snapshot = shard.metricsSnapshot()
        snapshot.problems = shard.currentProblems
        let text =
            switch format {
            case .json: OperationsJSON(snapshot).metrics
            case .prometheus: MetricsText.render(snapshot, openMetrics: false)
            case .openMetrics: MetricsText.render(snapshot, openMetrics: true)
            }
        call.addHeader("Cache-Control", "no-store")
        call.addHeader("Vary", "Accept")
        call.reply(body: text.utf8, as: "\(format.contentType)")
    }

    private static func listProblems(
        _ call: Call, request _: borrowing Request, on shard: inout Shard
    ) {
        // A node that loads may accept a revoked token, so it shows only what `/metrics` shows.
        let isAdmin = !shard.isLoading
        let others = isAdmin ? shard.clusterNodes.filter { !$0.isMe } : []
        let finish = { (shard: inout Shard, replies: [Origin: ConnectionRows]) in
            let node = shard.ownAddress
            let own = Problems.jsonRows(shard.currentProblems, node: node, forAdmin: isAdmin)
            var rows = Array(own.utf8)
            for other in others { rows += replies[other.origin]?.text ?? [] }
            let body = JSONText(["problems": jsonArray(of: rows.dropLast())]).bytes
            call.resume(on: &shard) { _ in call.replyUncached(json: body) }
        }
        if others.isEmpty {
            finish(&shard, [:])
        } else {
            shard.queryPeers(forRows: .problems, finish)
        }
    }

    private static func closeConnection(
        _ call: Call, request _: borrowing Request, on shard: inout Shard
    ) throws {
        let query = AdminQuestion.close(call["address"])
        guard let node = call.query("node"), node != shard.ownAddress else {
            return shard.handleAdminQuery(query) { replyClosed($1, to: call, on: &$0) }
        }
        guard let member = shard.clusterNodes.first(where: { $0.address == node })?.origin else {
            throw Refusal(.notFound, "There is no such node: see GET /membership")
        }
        shard.queryPeers(forRows: .clients(of: member, query)) {
            replyClosed($1[member], to: call, on: &$0)
        }
    }

    /// `closed` is nil if the node did not answer.
    private static func replyClosed(_ closed: ConnectionRows?, to call: Call, on shard: inout Shard)
    {
        call.resume(on: &shard) { _ in
            guard let closed else { throw Refusal(.serviceUnavailable, "That node did not answer") }
            guard closed.count > 0 else { throw Refusal(.notFound, "There is no such connection") }
            call.reply(json: ["message": "Closed"])
        }
    }

}

/// Shards and nodes send their rows as JSON, with commas between them.
private func jsonArray(of rows: ArraySlice<UInt8>) -> JSONText {
    JSONText(unchecked: Array("[".utf8) + rows + "]".utf8)
}

/// A question about the clients of this node, or of all nodes.
private struct ClientList {
    let query: AdminQuestion
    let allNodes: Bool
    let fields: (ConnectionRows) -> JSONText

    static func connections(for call: Call) throws -> Self {
        let all = call.query("all") ?? "0"
        guard all == "0" || all == "1" else { throw Refusal(.badRequest, "all must be 1 or 0") }
        return Self(query: .connections(ClientSearch(call)), allNodes: all == "1") { rows in
            JSONText(["count": rows.count, "connections": jsonArray(of: rows.text.dropLast())])
        }
    }

    static func activity(for call: Call) throws -> Self {
        guard let limit = Int(call.query("limit") ?? "100"), (1...1000).contains(limit) else {
            throw Refusal(.badRequest, "limit must be 1 to 1000")
        }
        return Self(query: .activity(ClientSearch(call), limit: limit), allNodes: true) { rows in
            JSONText(["events": jsonArray(of: Activity.mergeLines(rows.text, limit: limit)[...])])
        }
    }

    /// The reply has the `fields` of the nodes' rows, and the silent nodes.
    func gather(for call: Call, on shard: inout Shard) {
        let others = allNodes ? shard.clusterNodes.filter { !$0.isMe } : []
        let finish = { (shard: inout Shard, replies: [Origin: ConnectionRows]) in
            shard.handleAdminQuery(query) { shard, own in
                let rows = others.compactMap { replies[$0.origin] }.reduce(own, +)
                let silent = others.filter { replies[$0.origin] == nil }
                let body = fields(rows).addingFields(
                    of: JSONText(["silent": silent.map(\.address)])
                ).bytes
                call.resume(on: &shard) { _ in call.replyUncached(json: body) }
            }
        }
        if others.isEmpty {
            finish(&shard, [:])
        } else {
            shard.queryPeers(forRows: .clients(of: nil, query), finish)
        }
    }
}
