import Cluster
import HTTPAPI
import Machine
import Pusher
import Safety
import Wire

/// Pusher's HTTP API at `/apps/ID/…`, and the admin's list of channels.
extension Shard {
    /// A request submits about so much at once. A long event to 100 channels would otherwise fill
    /// the backend's share of waiting messages, and a whole turn.
    private static var submittedBytesMax: Int { 256 << 10 }

    func isPusherAPI(_ path: RawSpan) -> Bool {
        guard let app = nodeState.pusherApp, path.begins(with: "/apps/") else { return false }
        return APIRequest.isBelowApp(Array(path), of: app)
    }

    /// Whether the app's backend has signed the request's head.
    @inline(never)
    mutating func isFromPusherBackend(_ request: borrowing Request) -> Bool {
        guard isPusherAPI(request.path), let app = pusherApp else { return false }
        let target = Array(request.rawTarget)
        return (try? APIRequest(request.method, target: target, for: app, atMs: turn.wallMs)) != nil
    }

    @inline(never)
    mutating func routePusherAPI(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        guard !isLoading, let app = pusherApp else { return replyLoading(connection, shape) }
        let target = Array(request.rawTarget)
        do throws(APIRefusal) {
            let head = try APIRequest(request.method, target: target, for: app, atMs: turn.wallMs)
            beginPusherCall(
                try APICall(head, body: Array(request.bodySpan), for: app), connection, shape)
        } catch {
            replyError(connection, shape, error.status, ErrorText(error.message))
        }
    }

    /// `GET /admin/channels`
    @inline(never)
    mutating func routeChannels(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if isLoading { return replyLoading(connection, shape) }
        let scratch = http.scratch
        let prefix = request.parameter("prefix", scratch: scratch) ?? ""
        beginPusherCall(
            APICall(overviewOf: pusherApp, prefix: Array(prefix.utf8)), connection, shape)
    }

    private mutating func beginPusherCall(
        _ call: APICall, _ connection: Connection, _ shape: ReplyShape
    ) {
        if let why = unfitness, why == .wrongData || !call.messages.isEmpty {
            return replyUnfit(why, connection, shape)
        }
        // The pause keeps a connection's events in order, and bounds what it holds to one request.
        guard let ticket = awaitAnswerOrRefuse(connection, shape, pauses: true) else { return }
        guard let query = call.query else { return finish(call, Census(), ticket) }
        takeCensus(query) { shard, census in
            if let census { return shard.finish(call, census, ticket) }
            shard.refuse(ticket, .serviceUnavailable, "A node of the cluster does not answer")
        }
    }

    private mutating func finish(_ call: APICall, _ census: Census, _ ticket: UInt64) {
        do throws(APIRefusal) {
            let reply = try call.reply(census)
            submitAll(.put, call.records, ticket) { shard in
                shard.submitAll(.publish, call.messages, ticket) {
                    $0.sendAnswer(.ok, AnswerExtras(noStore: true), .json(reply), ticket: ticket)
                }
            }
        } catch {
            refuse(ticket, error.status, ErrorText(error.message))
        }
    }

    /// Submits many at once, so that a busy channel seldom delays another. Calls `then` if none is
    /// refused.
    private mutating func submitAll(
        _ kind: TableWork.Kind, _ writes: [APICall.Write], _ ticket: UInt64,
        then: @escaping (inout Shard) -> Void
    ) {
        guard let longest = writes.map(\.value.count).max() else { return then(&self) }
        let first = writes.prefix(max(1, Self.submittedBytesMax / max(1, longest)))
        let rest = Array(writes.dropFirst(first.count))
        var left = first.count
        var refusal: (status: HTTPStatus, message: ErrorText)?
        let ttlMs = kind == .put ? PusherLimits.cacheMs : 0
        for write in first {
            submitToPusher(kind, write.key, value: write.value, ttlMs: ttlMs) { shard, answer in
                let status = answer?.status ?? .serviceUnavailable
                if status.rawValue >= 300 { refusal = unsafe (status, answer?.error ?? .tooBusy) }
                left -= 1
                guard left == 0 else { return }
                if let refusal { return shard.refuse(ticket, refusal.status, refusal.message) }
                if rest.isEmpty { return then(&shard) }
                shard.runLater(on: shard.number) { $0.submitAll(kind, rest, ticket, then: then) }
            }
        }
    }

    private mutating func refuse(_ ticket: UInt64, _ status: HTTPStatus, _ message: ErrorText) {
        let isPassing = status == .tooManyRequests || status == .serviceUnavailable
        let extras = AnswerExtras(retryAfterS: isPassing ? 1 : 0)
        sendAnswer(status, extras, .error(message), ticket: ticket)
    }
}
