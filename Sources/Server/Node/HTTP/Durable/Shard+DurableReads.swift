import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Replication
import Safety
import Storage
import Wire

/// HEAD and GET of `/{t}/log/{k}`: catching up, long polls and events.
extension Shard {
    /// A read stops after the entry with which it has this much. So it is a short step for its shard.
    private static var readBytesMax: Int { 256 << 10 }
    private static var batchEntriesMax: Int { 8192 }
    /// A longer entry is read alone, so that only itself is refused if its text is too long.
    private static var aloneFromBytes: Int { 1 << 20 }
    /// Proxies commonly give up after 30 seconds.
    private static var longPollMs: UInt64 { 20_000 }

    private struct Found {
        var reply: DurableReply
        var body: SharedBytes? = nil
        var end = LogOffset.zero
        /// A live read goes on from `end`.
        var follows = false
        var isPublic = false
        var needsRenewal = false
        var cursor: UInt64 = 0
    }

    mutating func read(_ call: DurableCall, mayCatchUp: Bool = true, mayWait: Bool = true) {
        let cursor = DurableBatch.cursor(
            after: call.request.cursor, atMs: turn.wallMs, random: turn.startNs)
        unsafe step(call, at: call.name, writes: false) { (shard, work, key) throws(DurableReply) in
            try unsafe shard.read(call, work, key, cursor: cursor)
        } then: { (shard, result: Result<Found, DurableReply>) in
            switch result {
            case .success(let found) where found.needsRenewal:
                shard.renew(call) { $0.answer(call, found, mayWait: mayWait) }
            case .success(let found): shard.answer(call, found, mayWait: mayWait)
            case .failure(let reply):
                // The offset may come from a node that is ahead of this one.
                guard reply.status == .notFound || reply.status == .gone, mayCatchUp,
                    shard.store.isInCluster, case .after(let offset) = call.request.place,
                    offset != .zero, offset != .max
                else { return shard.finish(call, reply) }
                shard.wait(call)
                shard.afterEntries(of: call.name) { shard, hasAll in
                    guard hasAll else { return shard.finish(call, .incomplete) }
                    shard.read(call, mayCatchUp: false, mayWait: mayWait)
                }
            }
        }
    }

    private mutating func afterEntries(
        of name: LogName, _ step: @escaping (inout Shard, _ hasAll: Bool) -> Void
    ) {
        guard let table = table(named: name) else { return afterAllWrites(step) }
        afterAllEntries(of: RecordName(table: table, key: name.key), step)
    }

    private mutating func read(
        _ call: DurableCall, _ work: TableWork, _ key: Key, cursor: UInt64
    ) throws(DurableReply) -> Found {
        let request = call.request
        let record = try unsafe livingLog(for: work, key)
        let log = unsafe Log(record)
        if call.shape.contains(.headOnly) {
            let reply = unsafe DurableReply(.ok).with("Content-Type", log.type.text)
                .with("Cache-Control", "no-store").with(Self.lifetime(of: record))
            return unsafe Found(reply: reply.at(log.end, isClosed: log.isClosed))
        }
        var batch = try unsafe self.batch(of: log, from: request.place)
        let isPublic = unsafe store.shows(record, to: .nobody)
        let isEvents = request.live == .events
        let reply =
            unsafe isEvents
            ? batch.eventsReply
            : batch.reply(
                to: request, identity: record.created.rawValue, isPublic: isPublic,
                expires: record.expiresAt > 0, cursor: cursor)
        let isPollIdle = request.live == .longPoll && batch.count == 0 && batch.isUpToDate
        if !reply.status.allowsBody {
            batch.entries = []
            batch.storedBytes = 0
        }
        let isChunked = isEvents && !call.shape.contains(.version10)
        let events = isEvents ? cursor : nil
        let name = unsafe batch.textName(record, key, cursor: events, isChunked: isChunked)
        var body = batch.isLong ? replyMemory.texts.find(name) : nil
        if body == nil,
            let count = try unsafe fill(&batch, name, cursor: events, mayWait: !work.isDraft)
        {
            let total = count + (isChunked ? String(count, radix: 16).utf8.count + 4 : 0)
            body = SharedBytes.make(total, countedIn: clientMemory, for: replyMemory.payer) {
                [batch] in
                guard isEvents else { return $0.write(batch.bytes.bytes) }
                if isChunked { HTTPChunkWriter.head(count, into: &$0) }
                batch.writeEvents(cursor: cursor, into: &$0)
                if isChunked { HTTPChunkWriter.tail(into: &$0) }
            }
            if body == nil { replyMemory.callForRoom() }
            if let body, batch.isLong { replyMemory.texts.add(name, body, nowMs: turn.nowMs) }
        }
        guard let body else {
            var later = DurableReply.later(ErrorText(Outcome.tooMuchHeld))
            later.mustWait = batch.isLong
            throw later
        }
        return unsafe Found(
            reply: reply, body: body, end: batch.end,
            follows: !batch.isFinal && (isEvents || isPollIdle), isPublic: isPublic,
            needsRenewal: log.needsRenewal(record.expiresAt, at: turn.wallMs), cursor: cursor)
    }

    /// Finds the entries of a read, and copies none of them.
    private mutating func batch(
        of log: Log, from place: DurableRequest.Place, bytesMax: Int = readBytesMax
    ) throws(DurableReply) -> DurableBatch {
        var cursor =
            switch place {
            case .start: unsafe store.seek(log, .start)
            case .now: unsafe store.seek(log, .end)
            case .after(let offset): unsafe store.seek(log, .after(offset))
            }
        cursor.holesLeft = LogCursor.holesPerStep
        var batch = unsafe DurableBatch(log.type, from: cursor.offset)
        while batch.storedBytes < bytesMax, batch.count < Self.batchEntriesMax {
            let entry = unsafe store.next(&cursor)
            let count = unsafe entry?.bytes.count ?? 0
            if count > Self.aloneFromBytes, batch.count > 0 { break }
            batch.end = cursor.offset
            guard let entry else { break }
            batch.entries.append(entry)
            batch.storedBytes += count + (batch.type.isJSON ? 1 : 0)
        }
        if batch.count == 0 { try Self.check(cursor) }
        batch.isUpToDate = unsafe batch.end == log.end
        batch.isFinal = unsafe batch.isUpToDate && log.isClosed
        return batch
    }

    /// Copies the entries of a batch, and returns the length of its text: as events, if there is a
    /// `cursor`. nil: a long text must wait for memory or for another turn.
    @unsafe private mutating func fill(
        _ batch: inout DurableBatch, _ name: SharedTexts.Name, cursor: UInt64?, mayWait: Bool
    ) throws(DurableReply) -> Int? {
        let most = store.textBytesMax(isCopied: false)
        var count = batch.isLong ? replyMemory.texts.length(of: name) ?? 0 : 0
        if batch.isLong, count <= most {
            guard store.hasRoom(forText: count), !mayWait || !replyMemory.hasMadeEnoughText()
            else { return nil }
            replyMemory.countRendering(batch.storedBytes)
        }
        for entry in batch.entries where count <= most {
            guard entry.kind == .fields else {
                unsafe batch.add(entry.bytes.bytes)
                continue
            }
            let fields = unsafe EntryFields(RawSpan(unsafeBuffer: entry.bytes))
            count = fields.jsonCount
            guard count <= most else { break }
            ByteWriter.withScratch(capacity: count) { writer in
                fields.writeJSON(into: &writer)
                batch.add(writer.bytes())
            }
        }
        if count <= most { count = cursor.map(batch.eventsCount) ?? batch.bytes.count }
        if batch.isLong { replyMemory.texts.note(length: count, of: name) }
        if count <= most { return count }
        let why: ErrorText = "The next entry is too large for this format: skip it, or use XRANGE"
        throw DurableReply.error(.contentTooLarge, why).at(batch.end, isClosed: false)
    }

    static func check(_ cursor: LogCursor) throws(DurableReply) {
        switch cursor.state {
        case .ready, .paused: return
        case .missing: throw .incomplete
        case .gone, .ahead:
            throw .error(.gone, "This offset is not in the log, or was trimmed: read from -1")
        }
    }

    /// Begins a sliding lifetime anew. If that fails, the read is answered all the same.
    private mutating func renew(_ call: DurableCall, then: @escaping (inout Shard) -> Void) {
        unsafe step(call, at: call.name, writes: true) { (shard, _, key) throws(DurableReply) in
            guard let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs),
                unsafe record.kind == .log,
                unsafe Log(record).needsRenewal(record.expiresAt, at: shard.turn.wallMs)
            else { return }
            try unsafe shard.change(LogWrite(key, by: record.owner, reach: .all))
        } then: { (shard, _: Result<Void, DurableReply>) in
            then(&shard)
        }
    }

    // MARK: Following

    private mutating func answer(_ call: DurableCall, _ found: Found, mayWait: Bool) {
        let isEvents = call.request.live == .events && found.body != nil
        guard isEvents || (found.follows && mayWait), let table = table(named: call.name) else {
            return finish(call, found.reply, found.body)
        }
        let wanted = Wanted(table: table, isKey: true, key: call.name.key, from: .after(found.end))
        var listener = Listener(credential: call.credential, network: call.network)
        listener.needsToken = !found.isPublic
        resume(call) { shard, connection in
            if found.follows, let why = shard.unfitness, shard.transport.flow(of: connection) == nil
            {
                return shard.replyUnfit(why, connection, call.shape)
            }
            let mayFollow = !connection.flags.contains(.defersReplies) && !shard.takesNoStreams
            if isEvents {
                return shard.sendEvents(
                    call, found, on: connection, mayFollow ? wanted : nil, listener)
            }
            let isWaiting =
                mayFollow
                && shard.awaitEntries(
                    connection, wanted, after: found.end, listener, timeoutMs: Self.longPollMs
                ) { shard, connection, credential in
                    call.connection = connection
                    call.credential = credential
                    call.request.place = .after(found.end)
                    call.stepCount = 0
                    shard.read(call, mayCatchUp: false, mayWait: false)
                }
            if !isWaiting { shard.send(.later(.tooBusy), on: connection, call.shape) }
        }
    }

    private mutating func sendEvents(
        _ call: DurableCall, _ found: Found, on connection: Connection, _ wanted: Wanted?,
        _ listener: Listener
    ) {
        let isChunked = !call.shape.contains(.version10)
        var listener = listener
        listener.dialect = .durable
        listener.cursor = found.cursor
        let isOpen =
            found.follows
            && wanted.map {
                openStream(connection, format: isChunked ? .chunked : .bare, [$0], listener)
            }
                == true
        if found.follows, !isOpen { return send(.later(.tooBusy), on: connection, call.shape) }
        let shape = isChunked ? call.shape : call.shape.union(.closes)
        send(found.reply, found.body, on: connection, shape, isEndless: true)
        guard connection.state == .open else { return }
        if isOpen { return startStream(connection, listener) }
        guard isChunked else { return _ = connection.flags.insert(.closeAfterReply) }
        let last = Array("0\r\n\r\n".utf8)
        if !append(connection, last.bytes) { close(connection) }
    }

    /// The next events of a reader. If it can't go on, its reply ends, and its next request is told why.
    mutating func addDurableEvents(
        _ record: Record?, _ key: Key, _ logRequest: Message.Ask.OfLog, _ page: inout EventPage
    ) -> EntriesAdded {
        guard let record = unsafe record, unsafe Log(record).durableStatus == nil,
            let offset = logRequest.from.offset
        else {
            page.head.endsStream = true
            return .done
        }
        guard
            var batch = try? unsafe self.batch(
                of: Log(record), from: .after(offset), bytesMax: 8 << 10)
        else { return lacksWrites(logRequest, &page) }
        if batch.end != offset || batch.isFinal {
            let present = DurableBatch.cursor(after: 0, atMs: turn.wallMs, random: 0)
            let cursor = max(logRequest.cursor, present)
            let name = unsafe batch.textName(record, key, cursor: cursor, isChunked: false)
            let length: Int?
            do { length = try unsafe fill(&batch, name, cursor: cursor, mayWait: true) } catch {
                page.head.endsStream = true
                return .done
            }
            guard let count = length else { return .lacksMemory }
            guard replyMemory.admits(max(count, EventPage.bytesMax)) else {
                return .lacksMemory
            }
            unsafe page.add(Array(record.key), seq: 0, textCount: count) {
                batch.writeEvents(cursor: cursor, into: &$0)
            }
        }
        page.head.logEnd = batch.end
        page.head.isLast = batch.isUpToDate
        page.head.endsStream = batch.isFinal
        return .done
    }
}

extension DurableBatch {
    fileprivate var isLong: Bool { storedBytes > ReplyMemory.inlineBytesMax }

    /// Reads with the same text have the same name. `cursor` is nil unless the text is events.
    fileprivate func textName(_ record: Record, _ key: Key, cursor: UInt64?, isChunked: Bool)
        -> SharedTexts.Name
    {
        let form: [UInt64?] = [key.hash, cursor, isChunked ? 1 : 0]
        let hash = UInt64(truncatingIfNeeded: [start, end].hashValue ^ form.hashValue)
        return unsafe .init(
            form: .batch, table: key.table, hash: hash, stamp: record.stamp.rawValue)
    }
}
