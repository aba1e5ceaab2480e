public import HTTPAPI
public import Keyspace
package import Machine
public import Monitoring
import Safety
import Storage
public import Wire

/// Logs refused requests at `debug`.
///
/// A connection with the flag `logsRefusals` notes each request before it is served. The places
/// that write errors find that note, and log it with the status and the reason.
extension Shard {
    package var logsRefusals: Bool { log.level == .debug }

    /// Ties the open note to the slot in which its reply is awaited, if there is one.
    package mutating func endNote(_ connection: Connection) {
        guard metrics.notes.isOpen else { return }
        metrics.notes.isOpen = false
        let place = connection.lastPending
        guard place != PendingReplies.none,
            var note = metrics.notes.byConnection[connection.number]?.popLast(),
            !mail.pending[place].isReady
        else { return }
        note.ticket = mail.pending.ticket(place)
        // The slot is an earlier request's if this one has written nothing yet.
        guard metrics.notes.byConnection[connection.number]?.last?.ticket != note.ticket else {
            return
        }
        metrics.notes.byConnection[connection.number]?.append(note)
    }

    /// Gives a refusal to the activity, and at `debug` to the log.
    @inline(never)
    public mutating func reportRefusal(
        _ connection: Connection, _ status: HTTPStatus, _ error: ErrorText?
    ) {
        recordRefusal(connection, status, error)
        guard connection.flags.contains(.logsRefusals) else { return }
        // A reply that is not next in order is written into its slot. Any other has given its slot
        // back, or never had one.
        let all = metrics.notes.byConnection[connection.number] ?? []
        let place = mail.deferringPlace
        let ticket = place == PendingReplies.none ? nil : mail.pending.ticket(place)
        let note = all.first { ticket != nil && $0.ticket == ticket } ?? all.last { !isAwaited($0) }
        write(note ?? LoggedRequest(), connection, status, error)
    }

    // MARK: Operations whose answers come in any order

    /// Notes an operation by its id, if the connection `logsRefusals`. `isAlone`: no other is pending.
    public mutating func noteOperation(
        _ note: LoggedRequest, by caller: Caller, on connection: Connection, isAlone: Bool
    ) {
        var note = note
        note.principal = principalName(caller)
        // A page of keys leaves its note behind.
        var all = metrics.notes.byConnection.removeValue(forKey: connection.number) ?? []
        if isAlone { all = [] }
        if all.count >= Int(settings.pipelineDepthMax) { all.removeFirst() }
        all.append(note)
        metrics.notes.byConnection[connection.number] = all
    }

    /// Forgets the note of an operation that is answered, and logs it if it is refused.
    public mutating func endNote(
        ofOperation id: RawSpan, on connection: Connection, _ status: HTTPStatus,
        _ error: ErrorText?
    ) {
        let id = Array(id)
        let index = metrics.notes.byConnection[connection.number]?.lastIndex { $0.id == id }
        let note = index.flatMap { metrics.notes.byConnection[connection.number]?.remove(at: $0) }
        guard status.isRefusal else { return }
        write(note ?? LoggedRequest(method: "ws"), connection, status, error)
    }

    // MARK: Notes and lines

    package mutating func beginNote(_ note: LoggedRequest, _ connection: Connection) {
        var all = metrics.notes.byConnection.removeValue(forKey: connection.number) ?? []
        all.removeFirst(all.firstIndex { isAwaited($0) } ?? all.count)
        all.append(note)
        metrics.notes.byConnection[connection.number] = all
        metrics.notes.isOpen = true
    }

    private mutating func isAwaited(_ note: LoggedRequest) -> Bool {
        guard let ticket = note.ticket else { return false }
        return mail.pending.place(of: ticket) != nil
    }

    package mutating func principalName(_ caller: Caller) -> String {
        guard caller.isSignedIn else { return "-" }
        return LoggedRequest.printable(Array(store.owners.name(of: caller.principal.rawValue)))
    }

    /// A 412 that shows the record has no error.
    private mutating func write(
        _ note: LoggedRequest, _ connection: Connection, _ status: HTTPStatus, _ error: ErrorText?
    ) {
        let reason = error.map {
            LoggedRequest.withoutQuotes(LoggedRequest.printable(Array($0.string.utf8)))
        }
        let phrase = unsafe String(decoding: status.reason, as: UTF8.self)
        logRefusal(note, connection, status: Int(status.rawValue), reason: reason ?? phrase)
    }

    package mutating func logRefusal(
        _ note: LoggedRequest, _ connection: Connection, status: any LogValue, reason: String
    ) {
        let taken = nodeState.refusalLines.withLock { $0.admitLine(nowMs: Clock.wallMs()) }
        guard let skipped = taken else { return }
        let address = SocketAddress.peer(of: transport.fd(of: connection))?.text ?? "-"
        log.debug(
            "refused", ("method", note.method), ("path", note.path), ("principal", note.principal),
            ("status", status), ("reason", reason), ("addr", address), ("skipped", skipped))
    }
}
