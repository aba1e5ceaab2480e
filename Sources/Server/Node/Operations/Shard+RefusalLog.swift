import Accounts
import HTTPAPI
import Keyspace
import Machine
import Monitoring
import RedisCommands
import Safety
import Storage
import Wire

/// Logs refused requests at `debug`.
///
/// A connection with the flag `logsRefusals` notes each request before it is served. The places
/// that write errors find that note, and log it with the status and the reason.
extension Shard {
    var logsRefusals: Bool { log.level == .debug }

    /// `CONFIG SET loglevel`. It lasts until the node stops.
    mutating func changeLogLevel(to level: Logger.Level) {
        Logger.changeLevel(to: level)
        for target in 0..<store.shardCount { run(on: target) { $0.applyLogLevel() } }
    }

    private mutating func applyLogLevel() {
        let isOn = logsRefusals
        if !isOn { metrics.notes.byLine = [:] }
        for number in transport.lineNumbers where transport.line(number).state == .open {
            let line = transport.line(number)
            // Another node logs for the clients whose requests it passes here.
            guard transport.flow(of: line) == nil else { continue }
            if isOn { line.flags.insert(.logsRefusals) } else { line.flags.remove(.logsRefusals) }
            if let session = line.resp { sessions[session].logsRefusals = isOn }
        }
    }

    // MARK: HTTP

    @inline(never)
    mutating func beginNote(_ line: Line, _ request: borrowing Request) {
        guard logsRefusals else { return }
        var note = RequestNote()
        note.method = "\(request.method.name)"
        note.path = unsafe RequestNote.shown(Array(request.rawPath))
        note.principal = principalName(caller(of: request))
        beginNote(note, line)
    }

    /// Ties the open note to the slot in which its reply is awaited, if there is one.
    mutating func endNote(_ line: Line) {
        guard metrics.notes.isOpen else { return }
        metrics.notes.isOpen = false
        let place = line.lastPending
        guard place != PendingReplies.none, var note = metrics.notes.byLine[line.number]?.popLast(),
            !mail.pending[place].isReady
        else { return }
        note.ticket = mail.pending.ticket(place)
        // The slot is an earlier request's if this one has written nothing yet.
        guard metrics.notes.byLine[line.number]?.last?.ticket != note.ticket else { return }
        metrics.notes.byLine[line.number]?.append(note)
    }

    /// Gives a refusal to the activity, and at `debug` to the log.
    @inline(never)
    mutating func reportRefusal(_ line: Line, _ status: HTTPStatus, _ error: ErrorText?) {
        recordRefusal(line, status, error)
        guard line.flags.contains(.logsRefusals) else { return }
        // A reply that is not next in order is written into its slot. Any other has given its slot
        // back, or never had one.
        let all = metrics.notes.byLine[line.number] ?? []
        let place = mail.deferringPlace
        let ticket = place == PendingReplies.none ? nil : mail.pending.ticket(place)
        let note = all.first { ticket != nil && $0.ticket == ticket } ?? all.last { !isAwaited($0) }
        write(note ?? RequestNote(), line, status, error)
    }

    // MARK: WebSocket

    /// `request` is nil for a message that is no operation.
    @inline(never)
    mutating func note(
        _ line: Line, _ session: WebSocketID,
        _ id: RawSpan, _ request: SocketRequest?
    ) {
        var note = RequestNote(method: "ws", id: Array(id))
        note.principal = principalName(
            http.sockets[session].credential.caller(atMs: turn.wallMs))
        if let request {
            note.method = "ws:\(request.operation.name)"
        }
        if let request, request.operation != .auth, request.operation != .ping {
            let parts = [Array(request.table), Array(request.key)].filter { !$0.isEmpty }
            note.path = RequestNote.shown(Array(parts.joined(separator: "/".utf8)))
        }
        // Answers come in any order, and a page of keys leaves its note behind.
        var all = metrics.notes.byLine.removeValue(forKey: line.number) ?? []
        if http.sockets[session].pendingCount == 0 { all = [] }
        if all.count >= Int(settings.pipelineDepthMax) { all.removeFirst() }
        all.append(note)
        metrics.notes.byLine[line.number] = all
    }

    @inline(never)
    mutating func logRefusal(_ line: Line, _ answer: SocketAnswer, _ error: ErrorText?) {
        let id = Array(answer.id)
        let index = metrics.notes.byLine[line.number]?.lastIndex { $0.id == id }
        let note = index.flatMap { metrics.notes.byLine[line.number]?.remove(at: $0) }
        guard answer.status.isRefusal else { return }
        write(note ?? RequestNote(method: "ws"), line, answer.status, error)
    }

    // MARK: Notes and lines

    mutating func beginNote(_ note: RequestNote, _ line: Line) {
        var all = metrics.notes.byLine.removeValue(forKey: line.number) ?? []
        all.removeFirst(all.firstIndex { isAwaited($0) } ?? all.count)
        all.append(note)
        metrics.notes.byLine[line.number] = all
        metrics.notes.isOpen = true
    }

    private mutating func isAwaited(_ note: RequestNote) -> Bool {
        guard let ticket = note.ticket else { return false }
        return mail.pending.place(of: ticket) != nil
    }

    mutating func principalName(_ caller: Caller) -> String {
        guard caller.isSignedIn else { return "-" }
        return RequestNote.shown(Array(store.owners.name(of: caller.principal.rawValue)))
    }

    /// A 412 that shows the record has no error.
    private mutating func write(
        _ note: RequestNote, _ line: Line, _ status: HTTPStatus, _ error: ErrorText?
    ) {
        let reason = error.map {
            RequestNote.withoutQuotes(RequestNote.shown(Array($0.string.utf8)))
        }
        let phrase = unsafe String(decoding: status.reason, as: UTF8.self)
        logRefusal(note, line, status: Int(status.rawValue), reason: reason ?? phrase)
    }

    mutating func logRefusal(
        _ note: RequestNote, _ line: Line, status: any LogValue, reason: String
    ) {
        let taken = nodeState.refusalLines.withLock { $0.take(nowMs: Clock.wallMs()) }
        guard let skipped = taken else { return }
        let address = SocketAddress.peer(of: transport.fd(of: line))?.text ?? "-"
        log.debug(
            "refused", ("method", note.method), ("path", note.path), ("principal", note.principal),
            ("status", status), ("reason", reason), ("addr", address), ("skipped", skipped))
    }
}
