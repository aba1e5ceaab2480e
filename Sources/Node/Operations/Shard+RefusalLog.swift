import Accounts
import HTTPAPI
import Keyspace
import Machine
import RedisCommands
import Storage
import Wire

/// Logs refused requests at `debug`.
///
/// A connection with the flag `logsRefusals` notes each request before it is served. The places
/// that write errors find that note, and log it with the status and the reason.
extension Shard {
    // MARK: HTTP

    @inline(never)
    mutating func beginNote(_ line: Line, _ request: borrowing Request) {
        guard settings.logsRefusals else { return }
        var note = RequestNote()
        note.method = "\(request.method.name)"
        note.path = unsafe RequestNote.shown(Array(request.rawPath))
        let (authorization, apiKey) = unsafe (
            request.field(.authorization), request.field(.xAPIKey)
        )
        var caller = unsafe accounts.authenticator.caller(
            authorization: authorization?.bytes, apiKey: apiKey?.bytes, nowS: turn.wallMs / 1000,
            owners: store.owners)
        var items = request.queryItems
        while caller == .nobody, let item = unsafe items.next(in: request.bytes.bytes) {
            guard request.slice(item.name).equals("access_token") else { continue }
            caller = accounts.authenticator.caller(
                token: request.slice(item.value), nowS: turn.wallMs / 1000, owners: store.owners)
        }
        note.principal = principalName(credential(of: caller).asker)
        begin(note, line)
    }

    /// Notes a request that is refused before it is routed. False: no note was needed.
    mutating func beginNote(_ line: Line, unserved raw: UnsafeRawBufferPointer?) -> Bool {
        guard settings.logsRefusals, !metrics.notes.isOpen else { return false }
        unsafe begin(RequestNote(requestLine: unserved(line, raw)), line)
        return true
    }

    /// Ties the open note to the slot in which its reply is awaited, if there is one.
    mutating func endNote(_ line: Line) {
        guard metrics.notes.isOpen else { return }
        metrics.notes.isOpen = false
        let place = line.lastPending
        guard place != PendingReplies.none, var note = metrics.notes.byLine[line.number]?.popLast(),
            unsafe !mail.pending.places[Int(place)].isReady
        else { return }
        note.ticket = mail.pending.ticket(place)
        // The slot is an earlier request's if this one has written nothing yet.
        guard metrics.notes.byLine[line.number]?.last?.ticket != note.ticket else { return }
        metrics.notes.byLine[line.number]?.append(note)
    }

    /// `head` is the reply so far, which begins as `HTTP/1.1 401` does.
    @inline(never)
    mutating func logRefusal(_ line: Line, _ head: ByteWriter, _ sentence: ErrorText) {
        let digits = unsafe String(decoding: Array(head.written)[9..<12], as: UTF8.self)
        guard let status = UInt16(digits).flatMap(HTTPStatus.init) else { return }
        unsafe sentence.body.withUnsafeBytes { unsafe logRefusal(line, status, body: $0) }
    }

    @inline(never)
    mutating func logRefusal(_ line: Line, _ outcome: Outcome) {
        guard outcome.status.isRefusal else { return }
        let count = outcome.status == .preconditionFailed ? 0 : outcome.bodyCount(store.owners)
        let body = UnsafeMutablePointer<UInt8>.allocate(capacity: count + 1)
        defer { unsafe body.deallocate() }
        var writer = unsafe ByteWriter(body, capacity: count)
        if count > 0 { outcome.writeBody(store.owners, into: &writer) }
        unsafe logRefusal(line, outcome.status, body: UnsafeRawBufferPointer(writer.written))
    }

    @inline(never)
    mutating func logRefusal(_ line: Line, _ status: HTTPStatus, body: UnsafeRawBufferPointer) {
        guard status.isRefusal else { return }
        // A reply that is not next in order is written into its slot. Any other has given its slot
        // back, or never had one.
        let all = metrics.notes.byLine[line.number] ?? []
        let place = mail.deferringPlace
        let ticket = place == PendingReplies.none ? nil : mail.pending.ticket(place)
        let note = all.first { ticket != nil && $0.ticket == ticket } ?? all.last { !isAwaited($0) }
        unsafe write(note ?? RequestNote(), line, status, body)
    }

    // MARK: WebSocket

    /// `request` is nil for a message that is no operation.
    @inline(never)
    mutating func note(
        _ line: Line, _ session: UnsafeMutablePointer<WebSocketSession>,
        _ id: UnsafeRawBufferPointer, _ request: SocketRequest?
    ) {
        var note = RequestNote(method: "ws", id: unsafe Array(id))
        note.principal = unsafe principalName(session.pointee.credential.asker(atMs: turn.wallMs))
        if let request {
            note.method = "ws:\(request.operation.name)"
        }
        if let request, request.operation != .auth, request.operation != .ping {
            let parts = unsafe [Array(request.table), Array(request.key)].filter { !$0.isEmpty }
            note.path = RequestNote.shown(Array(parts.joined(separator: "/".utf8)))
        }
        // Answers come in any order, and a page of keys leaves its note behind.
        var all = metrics.notes.byLine.removeValue(forKey: line.number) ?? []
        if unsafe session.pointee.pendingCount == 0 { all = [] }
        if all.count >= Int(settings.pipelineDepthMax) { all.removeFirst() }
        all.append(note)
        metrics.notes.byLine[line.number] = all
    }

    @inline(never)
    mutating func logRefusal(_ line: Line, _ answer: SocketAnswer) {
        let id = unsafe Array(answer.id)
        let index = metrics.notes.byLine[line.number]?.lastIndex { $0.id == id }
        let note = index.flatMap { metrics.notes.byLine[line.number]?.remove(at: $0) }
        guard answer.status.isRefusal else { return }
        unsafe write(note ?? RequestNote(method: "ws"), line, answer.status, answer.body)
    }

    // MARK: RESP

    /// Runs a command as `command` does. Earlier replies are flushed first, so that the output
    /// holds only this command's.
    @inline(never)
    mutating func notedCommand(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords
    ) -> Bool {
        flushReplies(line)
        guard line.state == .open else { return true }
        var note = unsafe RequestNote(principal: principalName(session.pointee.context.asker))
        if let facts = unsafe resp.pointee.lookup.find(words[0]), facts.takes(words.count) {
            note.method = unsafe RequestNote.shown(Array(words[0])).uppercased()
            let key = Int(facts.firstKey)
            if key > 0, key < words.count {
                note.path = unsafe RequestNote.shown(Array(words[key]))
            }
        }
        begin(note, line)
        let isTaken = unsafe command(line, session, words)
        unsafe write(note, line, reply: resp.pointee.out.written)
        endNote(line)
        return isTaken
    }

    /// A ticket without a note belongs to replies that only waited for the disk.
    @inline(never)
    mutating func logRefusal(_ line: Line, _ ticket: UInt64, reply: UnsafeRawBufferPointer) {
        guard unsafe reply.first == UInt8(ascii: "-"), let all = metrics.notes.byLine[line.number],
            let note = all.first(where: { $0.ticket == ticket })
                ?? (metrics.notes.isOpen ? all.last : nil)
        else { return }
        unsafe write(note, line, reply: reply)
    }

    mutating func logRefusal(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, ofUnparsed error: StaticString
    ) {
        let note = unsafe RequestNote(principal: principalName(session.pointee.context.asker))
        unsafe Array("-\(error)".utf8).withUnsafeBytes { unsafe write(note, line, reply: $0) }
    }

    // MARK: Notes and lines

    private mutating func begin(_ note: RequestNote, _ line: Line) {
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

    private mutating func principalName(_ asker: Asker) -> String {
        guard asker.isSignedIn else { return "-" }
        return unsafe RequestNote.shown(Array(store.owners.name(of: asker.principal.rawValue)))
    }

    /// The body of a 412 is a record, whatever it looks like.
    private mutating func write(
        _ note: RequestNote, _ line: Line, _ status: HTTPStatus, _ body: UnsafeRawBufferPointer
    ) {
        let reason =
            unsafe status == .preconditionFailed ? nil : RequestNote.reason(inBody: Array(body))
        let phrase = unsafe String(decoding: status.reason, as: UTF8.self)
        write(note, line, status: Int(status.rawValue), reason: reason ?? phrase)
    }

    private mutating func write(_ note: RequestNote, _ line: Line, reply: UnsafeRawBufferPointer) {
        for code in ["NOPERM", "DENIED", "OOM"] where unsafe reply.starts(with: "-\(code) ".utf8) {
            let text = unsafe Array(reply.prefix(1024)).dropFirst(code.utf8.count + 2)
            let reason = RequestNote.shown(Array(text.prefix { $0 != 0x0D }))
            write(note, line, status: code, reason: reason)
        }
    }

    private mutating func write(
        _ note: RequestNote, _ line: Line, status: any LogValue, reason: String
    ) {
        let taken = unsafe state.pointee.refusalLines.withLock { $0.take(nowMs: Clock.wallMs()) }
        guard let skipped = taken else { return }
        let address = SocketAddress.peer(of: transport.fd(of: line))?.text ?? "-"
        log.debug(
            "refused", ("method", note.method), ("path", note.path), ("principal", note.principal),
            ("status", status), ("reason", reason), ("addr", address), ("skipped", skipped))
    }
}

extension HTTPStatus {
    /// A 404 is an ordinary answer: the key is absent.
    fileprivate var isRefusal: Bool { rawValue >= 400 && self != .notFound }
}
