import Cluster
@_spi(Runtime) import FeatureKit
import HTTPAPI
import HTTPServer
import Pusher
import Safety
import ShardRuntime
import Wire

/// A request of Pusher's HTTP API, or for the admin's list of channels, whose reply is pending.
struct PusherCall {
    /// A request submits about so much at once. A long event to 100 channels would otherwise fill
    /// the backend's share of waiting messages, and a whole turn.
    private static let submittedBytesMax = 256 << 10

    private let ticket: UInt64

    /// `/apps/ID/…`
    static func serveAPI(
        of app: PusherApp, to httpCall: Call, request: borrowing Request, on shard: inout Shard
    ) {
        guard let connection = httpCall.takeOver(on: &shard) else { return }
        let format = httpCall.format
        let target = Array(request.rawTarget)
        do throws(APIRefusal) {
            let head = try APIRequest(
                request.method, target: target, for: app, atMs: shard.turn.wallMs)
            let call = try APICall(head, body: Array(request.bodySpan), for: app)
            execute(call, for: connection, format: format, on: &shard)
        } catch {
            connection.replyError(
                format, error.status, message: ErrorText(error.message), on: &shard)
        }
    }

    /// `GET /admin/channels`
    static func serveChannelList(
        _ httpCall: Call, request: borrowing Request, on shard: inout Shard
    ) {
        guard let connection = httpCall.takeOver(on: &shard) else { return }
        let prefix = request.parameter("prefix", scratch: shard.requestScratch) ?? ""
        let call = APICall(overviewOf: PusherApp(shard.configuration), prefix: Array(prefix.utf8))
        execute(call, for: connection, format: httpCall.format, on: &shard)
    }

    private static func execute(
        _ call: APICall, for connection: Connection, format: ReplyFormat, on shard: inout Shard
    ) {
        if let reason = shard.notReadyReason, reason == .wrongData || !call.messages.isEmpty {
            return connection.replyNotReady(format, reason, on: &shard)
        }
        // The pause keeps a connection's events in order, and bounds what it holds to one request.
        guard
            let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format, pauses: true)
        else {
            return
        }
        let pending = PusherCall(ticket: ticket)
        guard let query = call.query else {
            return pending.submitAndReply(call, census: Census(), on: &shard)
        }
        ChannelCensus.countInCluster(query, on: &shard) { shard, census in
            if let census { return pending.submitAndReply(call, census: census, on: &shard) }
            pending.refuse(.serviceUnavailable, "A node of the cluster does not answer", on: &shard)
        }
    }

    private func submitAndReply(_ call: APICall, census: Census, on shard: inout Shard) {
        do throws(APIRefusal) {
            let reply = try call.replyBody(with: census)
            submitAll(.put, call.records, on: &shard) { shard in
                submitAll(.publish, call.messages, on: &shard) {
                    $0.sendReply(status: .ok, extras: .uncached, body: .json(reply), ticket: ticket)
                }
            }
        } catch {
            refuse(error.status, ErrorText(error.message), on: &shard)
        }
    }

    /// Submits many at once, so that a busy channel seldom delays another. Calls `then` if none is
    /// refused.
    private func submitAll(
        _ kind: TableWork.Kind, _ writes: [APICall.Write], on shard: inout Shard,
        then: @escaping (inout Shard) -> Void
    ) {
        guard let longest = writes.map(\.value.count).max() else { return then(&shard) }
        let first = writes.prefix(max(1, Self.submittedBytesMax / max(1, longest)))
        let rest = Array(writes.dropFirst(first.count))
        var left = first.count
        var refusal: (status: HTTPStatus, message: ErrorText)?
        let ttlMs = kind == .put ? PusherLimits.cacheMs : 0
        for write in first {
            PusherTable.submit(kind, write.key, value: write.value, ttlMs: ttlMs, on: &shard) {
                shard, result in
                if result.status.rawValue >= 300 {
                    refusal = (result.status, result.error ?? .tooBusy)
                }
                left -= 1
                guard left == 0 else { return }
                if let refusal { return refuse(refusal.status, refusal.message, on: &shard) }
                if rest.isEmpty { return then(&shard) }
                shard.runLater(onShard: shard.shardIndex) {
                    submitAll(kind, rest, on: &$0, then: then)
                }
            }
        }
    }

    private func refuse(_ status: HTTPStatus, _ message: ErrorText, on shard: inout Shard) {
        let isTemporary = status == .tooManyRequests || status == .serviceUnavailable
        shard.sendReply(
            status: status, extras: isTemporary ? .retrySoon : .none, body: .error(message),
            ticket: ticket)
    }
}
