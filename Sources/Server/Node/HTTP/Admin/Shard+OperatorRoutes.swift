import Cluster
import HTTPAPI
import Keyspace
import Machine
import Monitoring
import Replication
import Storage
import Wire

/// The routes for operators. `/metrics`, `/stats` and `/membership` wait for no other shard: they
/// show the metrics that the shards published last.
extension Shard {
    /// `GET /stats`
    mutating func replyStats(_ line: Line, _ shape: ReplyShape) {
        replyText(line, shape, "application/json", OperationsJSON(snapshot()).stats)
    }

    mutating func replyMembership(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let answer = OperationsJSON(snapshot())
        let text =
            asks(request, for: "map")
            ? answer.map : asks(request, for: "detail") ? answer.membersInDetail : answer.members
        replyText(line, shape, "application/json", text)
    }

    mutating func replyMetrics(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let form = unsafe MetricsForm(accept: request.field(.accept).map { unsafe Array($0) })
        var snapshot = snapshot()
        snapshot.problems = currentProblems
        let text =
            switch form {
            case .json: OperationsJSON(snapshot).metrics
            case .prometheus: MetricsText.render(snapshot, openMetrics: false)
            case .openMetrics: MetricsText.render(snapshot, openMetrics: true)
            }
        replyText(line, shape, form.contentType, text, varies: true)
    }

    /// Sends a complete reply of any length, which caches must not store.
    private mutating func replyText(
        _ line: Line, _ shape: ReplyShape, _ contentType: StaticString, _ text: String,
        varies: Bool = false
    ) {
        var text = text
        if refuseBody(line, shape, bytes: text.utf8.count) { return }
        var writer = beginReply(line, shape, .ok)
        HTTPReplyHead.field("Content-Type", contentType, into: &writer)
        HTTPReplyHead.field("Cache-Control", "no-store", into: &writer)
        if varies { HTTPReplyHead.field("Vary", "Accept", into: &writer) }
        HTTPReplyHead.framing(.length(UInt64(text.utf8.count)), into: &writer)
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)
        if shape.contains(.headOnly) { return }
        let isWhole = text.withUTF8 {
            unsafe append(line, UnsafeRawBufferPointer($0), isNeeded: true)
        }
        if !isWhole { close(line) }
    }

    private func asks(_ request: borrowing Request, for name: StaticString) -> Bool {
        let all = unsafe request.bytes.bytes
        var items = request.queryItems
        while let item = items.next(in: all) {
            if all.slice(item.name).equals(name) { return all.slice(item.value).equals("1") }
        }
        return false
    }

    /// `GET /admin/problems`
    @inline(never)
    mutating func routeProblems(_ line: Line, _ shape: ReplyShape) {
        let ticket = awaitAnswer(line, shape)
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
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        let scratch = unsafe ByteWriter(http.scratch, capacity: HTTPState.scratchBytes)
        guard request.method == .delete else {
            let all = request.parameter("all", scratch: scratch) ?? "0"
            guard all == "0" || all == "1" else {
                return replyError(line, shape, .badRequest, "all must be 1 or 0")
            }
            return listConnections(ofAll: all == "1", ticket: awaitAnswer(line, shape))
        }
        let prefix = "/admin/connections/".utf8.count
        let name = request.path.extracting(min(prefix, request.path.byteCount)...)
        var writer = scratch
        guard Percent.decode(name, as: .path, into: &writer) != nil else {
            return replyError(line, shape, .badRequest, .badEscape)
        }
        let address = unsafe String(decoding: writer.written, as: UTF8.self)
        guard let node = request.parameter("node", scratch: scratch), node != ownAddress else {
            let ticket = awaitAnswer(line, shape)
            return gatherConnections(closing: address) { $0.replyClosed($1, ticket: ticket) }
        }
        guard let member = clusterNodes.first(where: { $0.address == node })?.origin else {
            return replyError(line, shape, .notFound, "There is no such node: see GET /membership")
        }
        let ticket = awaitAnswer(line, shape)
        askPeers(member, closing: address) { $0.replyClosed($1[member], ticket: ticket) }
    }

    /// `closed` is nil if the node did not answer.
    private mutating func replyClosed(_ closed: ConnectionRows?, ticket: UInt64) {
        let outcome: Outcome =
            switch closed?.count {
            case nil: .error(.serviceUnavailable, "That node did not answer")
            case 0: .error(.notFound, "There is no such connection")
            default: Outcome(status: .ok, body: .text("{\"message\":\"Closed\"}"))
            }
        deliver(ticket) { $0.replyOutcome($1, $2, outcome) }
    }

    private mutating func listConnections(ofAll: Bool, ticket: UInt64) {
        let others = ofAll ? clusterNodes.filter { !$0.isMe } : []
        let finish = { (shard: inout Shard, answers: [Origin: ConnectionRows]) in
            shard.gatherConnections(closing: nil) { shard, own in
                let rows = others.compactMap { answers[$0.origin] }.reduce(own, +)
                let silent = others.filter { answers[$0.origin] == nil }
                var body = Array("{\"count\":\(rows.count),\"connections\":[".utf8)
                body += rows.text.dropLast()
                body += "],\"silent\":[".utf8
                body += silent.map { LooseText.quoted(Array($0.address.utf8)) }.joined(separator: [
                    0x2C
                ])
                body += "]}".utf8
                shard.sendAnswer(.ok, AnswerExtras(noStore: true), .json(body), ticket: ticket)
            }
        }
        if others.isEmpty { finish(&self, [:]) } else { askPeers(nil, closing: nil, finish) }
    }

    /// `POST /cluster/join`. The cluster's thread answers; a node that was alone starts it now.
    mutating func routeJoin(_ line: Line, _ request: borrowing Request, _ shape: ReplyShape) {
        // Limit the size: anybody may send this request, and it is queued before it is
        // authenticated.
        guard unsafe request.body.count <= 8 * 1024 else {
            return replyError(line, shape, .contentTooLarge, "A join request must be at most 8 KiB")
        }
        guard !isLoading else { return replyLoading(line, shape) }
        guard peers.exchange.start() else {
            return replyError(
                line, shape, .forbidden,
                "This node runs alone: nobody can join it without CLUSTER_SECRET in its environment"
            )
        }
        let body = unsafe Array(request.body)
        let ticket = awaitAnswer(line, shape)
        var call = JoinCall(shard: number, ticket: ticket)
        call.host = SocketAddress.local(of: transport.fd(of: line)).map(ClusterBootstrap.host) ?? ""
        peers.exchange.send(.asked(call, body: body))
    }
}
