import Cluster
import HTTPAPI
import HTTPServer
import Identity
import Machine
import Monitoring
import Replication
import Safety
import ShardRuntime
import Wire

extension ClientSearch {
    /// `user` is a name, or the id that an application gave its user. `topic` may be a table.
    fileprivate init(_ request: borrowing Request, scratch: ByteWriter) {
        self.init(topic: request.parameter("topic", scratch: scratch) ?? "")
        if !topic.isEmpty, !topic.utf8.contains(where: "/*".utf8.contains) { topic += "/*" }
        guard let user = request.parameter("user", scratch: scratch), !user.isEmpty else { return }
        let ofApplication = ApplicationClaims.userName(ofSubject: Array(user.utf8))
        names = [user, String(decoding: ofApplication, as: UTF8.self), "pusher:" + user]
    }
}

/// The routes for operators. `/metrics`, `/stats` and `/membership` wait for no other shard: they
/// show the metrics that the shards published last.
enum OperatorRoutes {
    /// `GET /stats`
    static func replyStats(_ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard) {
        replyText(
            connection, shape, "application/json", OperationsJSON(shard.metricsSnapshot()).stats,
            on: &shard)
    }

    static func replyMembership(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        let answer = OperationsJSON(shard.metricsSnapshot())
        let text =
            asks(request, for: "map")
            ? answer.map : asks(request, for: "detail") ? answer.membersInDetail : answer.members
        replyText(connection, shape, "application/json", text, on: &shard)
    }

    static func replyMetrics(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        if asks(request, for: "history") {
            let history = shard.metricsHistory
            return replyText(connection, shape, "application/json", history.json, on: &shard)
        }
        let form = MetricsFormat(accept: request.copiedValue(of: .accept))
        var snapshot = shard.metricsSnapshot()
        snapshot.problems = shard.currentProblems
        let text =
            switch form {
            case .json: OperationsJSON(snapshot).metrics
            case .prometheus: MetricsText.render(snapshot, openMetrics: false)
            case .openMetrics: MetricsText.render(snapshot, openMetrics: true)
            }
        replyText(connection, shape, form.contentType, text, varies: true, on: &shard)
    }

    /// Sends a complete reply of any length, which caches must not store.
    private static func replyText(
        _ connection: Connection, _ shape: ReplyFormat, _ contentType: StaticString, _ text: String,
        varies: Bool = false, on shard: inout Shard
    ) {
        var text = text
        if connection.refuseBody(shape, bytes: text.utf8.count, on: &shard) { return }
        var writer = unsafe connection.beginReply(shape, .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", contentType, into: &writer)
        HTTPReplyHead.writeField("Cache-Control", "no-store", into: &writer)
        if varies { HTTPReplyHead.writeField("Vary", "Accept", into: &writer) }
        HTTPReplyHead.writeFramingField(.length(UInt64(text.utf8.count)), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if shape.contains(.headOnly) { return }
        let isWhole = text.withUTF8 {
            unsafe shard.appendOutput(connection, UnsafeRawBufferPointer($0).bytes, isNeeded: true)
        }
        if !isWhole { shard.close(connection) }
    }

    private static func asks(_ request: borrowing Request, for name: StaticString) -> Bool {
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            if all.slice(item.name).equals(name) { return all.slice(item.value).equals("1") }
        }
        return false
    }

    /// `GET /admin/problems`
    static func replyProblems(_ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard)
    {
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
            return
        }
        let others = shard.clusterNodes.filter { !$0.isMe }
        let finish = { (shard: inout Shard, answers: [Origin: ConnectionRows]) in
            let node = shard.ownAddress
            var rows = Array(Problems.jsonRows(shard.currentProblems, node: node).utf8)
            for other in others { rows += answers[other.origin]?.text ?? [] }
            let body = JSONText(["problems": array(of: rows.dropLast())]).bytes
            shard.sendReply(status: .ok, extras: .uncached, body: .json(body), ticket: ticket)
        }
        if others.isEmpty {
            finish(&shard, [:])
        } else {
            shard.queryPeers(forRows: .problems, finish)
        }
    }

    /// `GET /admin/connections` and `DELETE /admin/connections/{address}`
    static func serveConnections(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        let scratch = shard.requestScratch
        guard request.method == .delete else {
            let all = request.parameter("all", scratch: scratch) ?? "0"
            guard all == "0" || all == "1" else {
                return connection.replyError(shape, .badRequest, "all must be 1 or 0", on: &shard)
            }
            let question = AdminQuestion.connections(ClientSearch(request, scratch: scratch))
            guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
                return
            }
            return reply(to: question, ofAll: all == "1", ticket: ticket, on: &shard) { rows in
                JSONText(["count": rows.count, "connections": array(of: rows.text.dropLast())])
            }
        }
        let prefix = "/admin/connections/".utf8.count
        let name = request.path.extracting(min(prefix, request.path.byteCount)...)
        var writer = scratch
        guard PercentEncoding.decode(name, as: .path, into: &writer) != nil else {
            return connection.replyError(shape, .badRequest, .badEscape, on: &shard)
        }
        let address = String(decoding: writer.bytes())
        guard let node = request.parameter("node", scratch: scratch), node != shard.ownAddress
        else {
            guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
                return
            }
            return shard.handleAdminQuery(.close(address)) {
                replyClosed($1, ticket: ticket, on: &$0)
            }
        }
        guard let member = shard.clusterNodes.first(where: { $0.address == node })?.origin else {
            return connection.replyError(
                shape, .notFound, "There is no such node: see GET /membership", on: &shard)
        }
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
            return
        }
        shard.queryPeers(forRows: .clients(of: member, .close(address))) {
            replyClosed($1[member], ticket: ticket, on: &$0)
        }
    }

    /// `closed` is nil if the node did not answer.
    private static func replyClosed(
        _ closed: ConnectionRows?, ticket: UInt64, on shard: inout Shard
    ) {
        let outcome: Outcome =
            switch closed?.count {
            case nil: .error(.serviceUnavailable, "That node did not answer")
            case 0: .error(.notFound, "There is no such connection")
            default: .ok(json: "{\"message\":\"Closed\"}")
            }
        shard.deliverReplyInOrder(ticket) { unsafe $1.replyOutcome($2, outcome, on: &$0) }
    }

    /// `GET /admin/activity`
    static func replyActivity(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        let scratch = shard.requestScratch
        guard let limit = Int(request.parameter("limit", scratch: scratch) ?? "100"),
            (1...1000).contains(limit)
        else {
            return connection.replyError(shape, .badRequest, "limit must be 1 to 1000", on: &shard)
        }
        let question = AdminQuestion.activity(ClientSearch(request, scratch: scratch), limit: limit)
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: shape) else {
            return
        }
        reply(to: question, ofAll: true, ticket: ticket, on: &shard) { rows in
            JSONText(["events": array(of: Activity.mergeLines(rows.text, limit: limit)[...])])
        }
    }

    /// Shards and nodes send their rows as JSON, with commas between them.
    private static func array(of rows: ArraySlice<UInt8>) -> JSONText {
        JSONText(unchecked: Array("[".utf8) + rows + "]".utf8)
    }

    /// Asks this node or all nodes. The reply has the `fields` of their rows, and the silent nodes.
    private static func reply(
        to question: AdminQuestion, ofAll: Bool, ticket: UInt64, on shard: inout Shard,
        fields: @escaping (ConnectionRows) -> JSONText
    ) {
        let others = ofAll ? shard.clusterNodes.filter { !$0.isMe } : []
        let finish = { (shard: inout Shard, answers: [Origin: ConnectionRows]) in
            shard.handleAdminQuery(question) { shard, own in
                let rows = others.compactMap { answers[$0.origin] }.reduce(own, +)
                let silent = others.filter { answers[$0.origin] == nil }
                let body = fields(rows).addingFields(
                    of: JSONText(["silent": silent.map(\.address)])
                ).bytes
                shard.sendReply(status: .ok, extras: .uncached, body: .json(body), ticket: ticket)
            }
        }
        if others.isEmpty {
            finish(&shard, [:])
        } else {
            shard.queryPeers(forRows: .clients(of: nil, question), finish)
        }
    }
}
