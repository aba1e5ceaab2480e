public import HTTPAPI
public import Keyspace
package import Machine
public import Monitoring
import Safety
import Storage
public import Wire

/// Logs refused requests at `debug`.
///
/// A connection with the flag `logsRefusals` records each request before it is served. The code
/// that writes an error finds that `LoggedRequest`, and logs it with the status and the reason.
extension Shard {
    package var logsRefusals: Bool { log.level == .debug }

    /// Ties the current request to the slot in which its reply is awaited, if there is one.
    package mutating func attachLoggedRequestToReply(on connection: Connection) {
        guard metrics.loggedRequests.isOpen else { return }
        metrics.loggedRequests.isOpen = false
        let index = connection.lastPending
        guard index != PendingReplies.none,
            var request = metrics.loggedRequests.byConnection[connection.number]?.popLast(),
            !mail.pending[index].isReady
        else { return }
        request.ticket = mail.pending.ticket(at: index)
        // The slot is an earlier request's if this one has written nothing yet.
        guard metrics.loggedRequests.byConnection[connection.number]?.last?.ticket != request.ticket
        else {
            return
        }
        metrics.loggedRequests.byConnection[connection.number]?.append(request)
    }

    /// Gives a refusal to the activity, and at `debug` to the log.
    @inline(never)
    public mutating func reportRefusal(
        _ connection: Connection, status: HTTPStatus, error: ErrorText?
    ) {
        recordRefusal(connection, status: status, error: error)
        guard connection.flags.contains(.logsRefusals) else { return }
        // A reply that is not next in order is written into its slot. Any other has given its slot
        // back, or never had one.
        let all = metrics.loggedRequests.byConnection[connection.number] ?? []
        let index = mail.deferringIndex
        let ticket = index == PendingReplies.none ? nil : mail.pending.ticket(at: index)
        let request =
            all.first { ticket != nil && $0.ticket == ticket }
            ?? all.last { !isReplyPending(for: $0) }
        logHTTPRefusal(request ?? LoggedRequest(), on: connection, status: status, error: error)
    }

    // MARK: Operations whose replies come in any order

    /// Records an operation by its id, if the connection `logsRefusals`. `isAlone`: no other is
    /// pending.
    public mutating func rememberOperationForLog(
        _ request: LoggedRequest, by caller: Caller, on connection: Connection, isAlone: Bool
    ) {
        var request = request
        request.principal = principalName(caller)
        // A page of keys leaves its entry behind.
        var all = metrics.loggedRequests.byConnection.removeValue(forKey: connection.number) ?? []
        if isAlone { all = [] }
        if all.count >= Int(settings.pipelineDepthMax) { all.removeFirst() }
        all.append(request)
        metrics.loggedRequests.byConnection[connection.number] = all
    }

    /// Forgets an operation that is answered, and logs it if it is refused.
    public mutating func logOperationIfRefused(
        id: RawSpan, on connection: Connection, status: HTTPStatus,
        error: ErrorText?
    ) {
        let id = Array(id)
        let index = metrics.loggedRequests.byConnection[connection.number]?.lastIndex {
            $0.id == id
        }
        let request = index.flatMap {
            metrics.loggedRequests.byConnection[connection.number]?.remove(at: $0)
        }
        guard status.isRefusal else { return }
        logHTTPRefusal(
            request ?? LoggedRequest(method: "ws"), on: connection, status: status, error: error)
    }

    // MARK: Recorded requests and log lines

    package mutating func rememberRequestForLog(_ request: LoggedRequest, on connection: Connection)
    {
        var all = metrics.loggedRequests.byConnection.removeValue(forKey: connection.number) ?? []
        all.removeFirst(all.firstIndex { isReplyPending(for: $0) } ?? all.count)
        all.append(request)
        metrics.loggedRequests.byConnection[connection.number] = all
        metrics.loggedRequests.isOpen = true
    }

    private mutating func isReplyPending(for request: LoggedRequest) -> Bool {
        guard let ticket = request.ticket else { return false }
        return mail.pending.index(ofTicket: ticket) != nil
    }

    package mutating func principalName(_ caller: Caller) -> String {
        guard caller.isSignedIn else { return "-" }
        return LoggedRequest.printable(Array(store.owners.name(of: caller.principal.rawValue)))
    }

    /// A 412 that shows the record has no error.
    private mutating func logHTTPRefusal(
        _ request: LoggedRequest, on connection: Connection, status: HTTPStatus, error: ErrorText?
    ) {
        let reason = error.map {
            LoggedRequest.withoutQuotes(LoggedRequest.printable(Array($0.string.utf8)))
        }
        let phrase = unsafe String(decoding: status.reason, as: UTF8.self)
        logRefusal(request, on: connection, status: Int(status.rawValue), reason: reason ?? phrase)
    }

    package mutating func logRefusal(
        _ request: LoggedRequest, on connection: Connection, status: any LogValue, reason: String
    ) {
        let taken = nodeState.refusalLines.withLock { $0.admitLine(nowMs: Clock.wallMs()) }
        guard let skipped = taken else { return }
        let address = SocketAddress.peer(of: transport.fd(of: connection))?.text ?? "-"
        log.debug(
            "refused", ("method", request.method), ("path", request.path),
            ("principal", request.principal), ("status", status), ("reason", reason),
            ("addr", address), ("skipped", skipped))
    }
}
