import Cluster
import HTTPAPI
import Identity
import Keyspace
import Machine
import Monitoring
import Replication
import Safety
import Storage
import Wire

/// The routes for operators. `/metrics`, `/stats` and `/membership` wait for no other shard: they
/// show the metrics that the shards published last.
extension Shard {
    /// `GET /stats`
    mutating func replyStats(_ connection: Connection, _ shape: ReplyShape) {
        replyText(connection, shape, "application/json", OperationsJSON(snapshot()).stats)
    }

    mutating func replyMembership(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let answer = OperationsJSON(snapshot())
        let text =
            asks(request, for: "map")
            ? answer.map : asks(request, for: "detail") ? answer.membersInDetail : answer.members
        replyText(connection, shape, "application/json", text)
    }

    mutating func replyMetrics(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if asks(request, for: "history") {
            nodeState.extendHistory()
            let history = nodeState.history.withLock { $0 }
            return replyText(connection, shape, "application/json", history.json)
        }
        let form = MetricsForm(accept: request.copiedValue(of: .accept))
        var snapshot = snapshot()
        snapshot.problems = currentProblems
        let text =
            switch form {
            case .json: OperationsJSON(snapshot).metrics
            case .prometheus: MetricsText.render(snapshot, openMetrics: false)
            case .openMetrics: MetricsText.render(snapshot, openMetrics: true)
            }
        replyText(connection, shape, form.contentType, text, varies: true)
    }

    /// Sends a complete reply of any length, which caches must not store.
    private mutating func replyText(
        _ connection: Connection, _ shape: ReplyShape, _ contentType: StaticString, _ text: String,
        varies: Bool = false
    ) {
        var text = text
        if refuseBody(connection, shape, bytes: text.utf8.count) { return }
        var writer = unsafe beginReply(connection, shape, .ok)
        HTTPReplyHead.field("Content-Type", contentType, into: &writer)
        HTTPReplyHead.field("Cache-Control", "no-store", into: &writer)
        if varies { HTTPReplyHead.field("Vary", "Accept", into: &writer) }
        HTTPReplyHead.framing(.length(UInt64(text.utf8.count)), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        commit(connection, writer)
        if shape.contains(.headOnly) { return }
        let isWhole = text.withUTF8 {
            unsafe append(connection, UnsafeRawBufferPointer($0).bytes, isNeeded: true)
        }
        if !isWhole { close(connection) }
    }

    private func asks(_ request: borrowing Request, for name: StaticString) -> Bool {
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            if all.slice(item.name).equals(name) { return all.slice(item.value).equals("1") }
        }
        return false
    }

    /// `GET /admin/problems`
    @inline(never)
    mutating func routeProblems(_ connection: Connection, _ shape: ReplyShape) {
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        let others = clusterNodes.filter { !$0.isMe }
        let finish = { (shard: inout Shard, answers: [Origin: ConnectionRows]) in
            let node = shard.ownAddress
            var rows = Array(Problems.rows(shard.currentProblems, node: node).utf8)
            for other in others { rows += answers[other.origin]?.text ?? [] }
            var body = Array("{\"problems\":[".utf8)
            body += rows.dropLast()
            body += "]}".utf8
            shard.sendAnswer(.ok, AnswerExtras(noStore: true), .json(body), ticket: ticket)
        }
        if others.isEmpty { finish(&self, [:]) } else { askPeers(forRows: .problems, finish) }
    }

    /// `GET /admin/connections` and `DELETE /admin/connections/{address}`
    @inline(never)
    mutating func routeConnections(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let scratch = http.scratch
        guard request.method == .delete else {
            let all = request.parameter("all", scratch: scratch) ?? "0"
            guard all == "0" || all == "1" else {
                return replyError(connection, shape, .badRequest, "all must be 1 or 0")
            }
            let question = AdminQuestion.connections(ClientSearch(request, scratch: scratch))
            guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
            return reply(to: question, ofAll: all == "1", ticket: ticket) { rows in
                Array("\"count\":\(rows.count),\"connections\":[".utf8) + rows.text.dropLast()
                    + "]".utf8
            }
        }
        let prefix = "/admin/connections/".utf8.count
        let name = request.path.extracting(min(prefix, request.path.byteCount)...)
        var writer = scratch
        guard Percent.decode(name, as: .path, into: &writer) != nil else {
            return replyError(connection, shape, .badRequest, .badEscape)
        }
        let address = String(decoding: writer.bytes())
        guard let node = request.parameter("node", scratch: scratch), node != ownAddress else {
            guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
            return answer(.close(address)) { $0.replyClosed($1, ticket: ticket) }
        }
        guard let member = clusterNodes.first(where: { $0.address == node })?.origin else {
            return replyError(
                connection, shape, .notFound, "There is no such node: see GET /membership")
        }
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        askPeers(forRows: .clients(of: member, .close(address))) {
            $0.replyClosed($1[member], ticket: ticket)
        }
    }

    /// `closed` is nil if the node did not answer.
    private mutating func replyClosed(_ closed: ConnectionRows?, ticket: UInt64) {
        let outcome: Outcome =
            switch closed?.count {
            case nil: .error(.serviceUnavailable, "That node did not answer")
            case 0: .error(.notFound, "There is no such connection")
            default: Outcome(status: .ok, body: .text("{\"message\":\"Closed\"}"))
            }
        deliverInOrder(ticket) { unsafe $0.replyOutcome($1, $2, outcome) }
    }

    /// `GET /admin/activity`
    @inline(never)
    mutating func routeActivity(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let scratch = http.scratch
        guard let limit = Int(request.parameter("limit", scratch: scratch) ?? "100"),
            (1...1000).contains(limit)
        else { return replyError(connection, shape, .badRequest, "limit must be 1 to 1000") }
        let question = AdminQuestion.activity(ClientSearch(request, scratch: scratch), limit: limit)
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        reply(to: question, ofAll: true, ticket: ticket) { rows in
            Array("\"events\":[".utf8) + Activity.merge(rows.text, limit: limit) + "]".utf8
        }
    }

    /// Asks this node or all nodes. The reply has the `fields` of their rows, and the silent nodes.
    private mutating func reply(
        to question: AdminQuestion, ofAll: Bool, ticket: UInt64,
        fields: @escaping (ConnectionRows) -> [UInt8]
    ) {
        let others = ofAll ? clusterNodes.filter { !$0.isMe } : []
        let finish = { (shard: inout Shard, answers: [Origin: ConnectionRows]) in
            shard.answer(question) { shard, own in
                let rows = others.compactMap { answers[$0.origin] }.reduce(own, +)
                let silent = others.filter { answers[$0.origin] == nil }
                var body = Array("{".utf8) + fields(rows)
                body += ",\"silent\":[".utf8
                body += silent.map { LooseText.quoted(Array($0.address.utf8)) }.joined(separator: [
                    0x2C
                ])
                body += "]}".utf8
                shard.sendAnswer(.ok, AnswerExtras(noStore: true), .json(body), ticket: ticket)
            }
        }
        if others.isEmpty {
            finish(&self, [:])
        } else {
            askPeers(forRows: .clients(of: nil, question), finish)
        }
    }

    /// `POST /cluster/join`. The cluster's thread answers; a node that was alone starts it now.
    mutating func routeJoin(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        // Limit the size: anybody may send this request, and it is queued before it is
        // authenticated.
        guard request.bodySpan.count <= 8 * 1024 else {
            return replyError(
                connection, shape, .contentTooLarge, "A join request must be at most 8 KiB")
        }
        guard !isLoading else { return replyLoading(connection, shape) }
        guard peers.exchange.start() else {
            return replyError(
                connection, shape, .forbidden,
                "This node runs alone: nobody can join it without CLUSTER_SECRET in its environment"
            )
        }
        let body = Array(request.bodySpan)
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        var call = JoinCall(shard: number, ticket: ticket)
        call.host =
            SocketAddress.local(of: transport.fd(of: connection)).map(ClusterBootstrap.host) ?? ""
        peers.exchange.send(.asked(call, body: body))
    }
}

extension ClientSearch {
    /// `user` is a name, or the id that an application gave its user. `topic` may be a table.
    fileprivate init(_ request: borrowing Request, scratch: ByteWriter) {
        self.init(topic: request.parameter("topic", scratch: scratch) ?? "")
        if !topic.isEmpty, !topic.utf8.contains(where: "/*".utf8.contains) { topic += "/*" }
        guard let user = request.parameter("user", scratch: scratch), !user.isEmpty else { return }
        let ofApplication = ApplicationClaims.name(ofSubject: Array(user.utf8))
        names = [user, String(decoding: ofApplication, as: UTF8.self), "pusher:" + user]
    }
}
