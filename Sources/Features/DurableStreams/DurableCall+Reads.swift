import Buffers
import HTTPAPI
import HTTPServer
import Keyspace
import Live
import Safety
import ShardRuntime
import Storage
import Wire

/// HEAD and GET: catching up, long polls and events.
extension DurableCall {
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

    func read(mayCatchUp: Bool = true, mayWait: Bool = true, on shard: inout Shard) {
        let cursor = DurableBatch.nextCursor(
            after: request.cursor, atMs: shard.turn.wallMs, random: shard.turn.startNs)
        unsafe step(at: name, writes: false, on: &shard) {
            (shard, work, key) throws(DurableReply) in
            try unsafe self.read(work, key, cursor: cursor, on: &shard)
        } then: { (shard, result: Result<Found, DurableReply>) in
            switch result {
            case .success(let found) where found.needsRenewal:
                self.renew(on: &shard) { self.answer(found, mayWait: mayWait, on: &$0) }
            case .success(let found): self.answer(found, mayWait: mayWait, on: &shard)
            case .failure(let reply):
                // The offset may come from a node that is ahead of this one.
                guard reply.status == .notFound || reply.status == .gone, mayCatchUp,
                    shard.store.isInCluster, case .after(let offset) = self.request.position,
                    offset != .zero, offset != .max
                else { return self.finish(reply, on: &shard) }
                self.wait(on: &shard)
                Self.afterEntries(of: self.name, on: &shard) { shard, hasAll in
                    guard hasAll else { return self.finish(.incomplete, on: &shard) }
                    self.read(mayCatchUp: false, mayWait: mayWait, on: &shard)
                }
            }
        }
    }

    private static func afterEntries(
        of name: LogName, on shard: inout Shard,
        _ step: @escaping (inout Shard, _ hasAll: Bool) -> Void
    ) {
        guard let table = LogAccess.table(named: name, on: &shard) else {
            return shard.afterCatchingUp(step)
        }
        shard.afterCatchingUp(onLog: RecordName(table: table, key: name.key), step)
    }

    private func read(_ work: TableWork, _ key: Key, cursor: UInt64, on shard: inout Shard)
        throws(DurableReply) -> Found
    {
        let request = self.request
        let record = try unsafe LogAccess.livingLog(for: work, key, on: &shard)
        let log = unsafe Log(record)
        if shape.contains(.headOnly) {
            let reply = unsafe DurableReply(.ok).withField("Content-Type", log.type.text)
                .withField("Cache-Control", "no-store").withLifetime(LogAccess.lifetime(of: record))
            return unsafe Found(reply: reply.withNextOffset(log.end, isClosed: log.isClosed))
        }
        var batch = try unsafe EntryReader.batch(of: log, from: request.position, on: &shard)
        let isPublic = unsafe shard.store.isVisible(record, to: .nobody)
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
        let isChunked = isEvents && !shape.contains(.version10)
        let events = isEvents ? cursor : nil
        let name = unsafe batch.textName(record, key, cursor: events, isChunked: isChunked)
        var body = batch.isLong ? shard.replyMemory.texts.find(name) : nil
        if body == nil,
            let count = try unsafe EntryReader.fill(
                &batch, name, cursor: events, mayWait: !work.isDraft, on: &shard)
        {
            let total = count + (isChunked ? String(count, radix: 16).utf8.count + 4 : 0)
            body = SharedBytes.make(
                total, countedIn: shard.clientMemory, for: shard.replyMemory.tenant
            ) {
                [batch] in
                guard isEvents else { return $0.write(batch.bytes.bytes) }
                if isChunked { HTTPChunkWriter.writeChunkHead(count, into: &$0) }
                batch.writeEvents(cursor: cursor, into: &$0)
                if isChunked { HTTPChunkWriter.writeChunkEnd(into: &$0) }
            }
            if body == nil { shard.replyMemory.signalMemoryPressure() }
            if let body, batch.isLong {
                shard.replyMemory.texts.add(name, body, nowMs: shard.turn.nowMs)
            }
        }
        guard let body else {
            var later = DurableReply.retryLater(ErrorText(Outcome.outOfClientMemory))
            later.mustWait = batch.isLong
            throw later
        }
        return unsafe Found(
            reply: reply, body: body, end: batch.end,
            follows: !batch.isFinal && (isEvents || isPollIdle), isPublic: isPublic,
            needsRenewal: log.needsExpiryRenewal(record.expiresAt, at: shard.turn.wallMs),
            cursor: cursor)
    }

    /// Begins a sliding lifetime anew. If that fails, the read is answered all the same.
    private func renew(on shard: inout Shard, then: @escaping (inout Shard) -> Void) {
        unsafe step(at: name, writes: true, on: &shard) { (shard, _, key) throws(DurableReply) in
            guard let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs),
                unsafe record.kind == .log,
                unsafe Log(record).needsExpiryRenewal(record.expiresAt, at: shard.turn.wallMs)
            else { return }
            try unsafe shard.writeLogEntries(LogWrite(key, by: record.owner, writableOwners: .all))
        } then: { (shard, _: Result<Void, DurableReply>) in
            then(&shard)
        }
    }

    // MARK: Following

    private func answer(_ found: Found, mayWait: Bool, on shard: inout Shard) {
        let isEvents = request.live == .events && found.body != nil
        guard isEvents || (found.follows && mayWait),
            let table = LogAccess.table(named: name, on: &shard)
        else {
            return finish(found.reply, found.body, on: &shard)
        }
        let wanted = Streams.Wanted(
            table: table, isKey: true, key: name.key, from: .after(found.end))
        var listener = Streams.Listener(credential: self.credential, network: network)
        listener.needsToken = !found.isPublic
        resume(on: &shard) { shard, connection in
            if found.follows, let why = shard.notReadyReason, !shard.isProxiedSession(connection) {
                return UnfitNode.replyUnfit(why, connection, shape, on: &shard)
            }
            let mayFollow = !connection.hasPendingReplies && !Shedding.takesNoStreams(on: &shard)
            if isEvents {
                return sendEvents(
                    found, to: connection, mayFollow ? wanted : nil, listener, on: &shard)
            }
            let isWaiting =
                mayFollow
                && LogFollowing.awaitEntries(
                    connection, wanted, after: found.end, listener, timeoutMs: Self.longPollMs,
                    on: &shard
                ) { shard, connection, credential in
                    self.connection = connection
                    self.credential = credential
                    self.request.position = .after(found.end)
                    self.stepCount = 0
                    self.read(mayCatchUp: false, mayWait: false, on: &shard)
                }
            if !isWaiting {
                LogRoute.send(.retryLater(.tooBusy), to: connection, shape, on: &shard)
            }
        }
    }

    private func sendEvents(
        _ found: Found, to connection: Connection, _ wanted: Streams.Wanted?,
        _ listener: Streams.Listener, on shard: inout Shard
    ) {
        let isChunked = !self.shape.contains(.version10)
        var listener = listener
        listener.dialect = .durable
        listener.cursor = found.cursor
        let isOpen =
            found.follows
            && wanted.map {
                Streams.openStream(
                    connection, format: isChunked ? .chunked : .bare, [$0], listener, on: &shard)
            }
                == true
        if found.follows, !isOpen {
            return LogRoute.send(.retryLater(.tooBusy), to: connection, self.shape, on: &shard)
        }
        let shape = isChunked ? self.shape : self.shape.union(.closes)
        LogRoute.send(found.reply, found.body, to: connection, shape, isEndless: true, on: &shard)
        guard connection.isOpen else { return }
        if isOpen { return Streams.startStream(connection, listener, on: &shard) }
        guard isChunked else { return connection.closeAfterReply() }
        let last = Array("0\r\n\r\n".utf8)
        if !shard.appendOutput(connection, last.bytes) { shard.close(connection) }
    }
}
