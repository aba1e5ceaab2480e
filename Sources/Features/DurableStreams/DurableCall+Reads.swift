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

    private struct ReadResult {
        var reply: DurableReply
        var body: SharedBytes? = nil
        var end = LogOffset.zero
        /// A live read continues from `end`.
        var follows = false
        var isPublic = false
        var needsRenewal = false
        var cursor: UInt64 = 0
    }

    func readLog(mayCatchUp: Bool = true, mayWait: Bool = true, on shard: inout Shard) {
        let cursor = DurableBatch.nextCursor(
            after: request.cursor, atMs: shard.turn.wallMs, random: shard.turn.startNs)
        runStep(.read, at: name, on: &shard) { (shard, key) throws(DurableReply) in
            try self.readLog(at: key, cursor: cursor, on: &shard)
        } then: { (shard, result: Result<ReadResult, DurableReply>) in
            switch result {
            case .success(let found) where found.needsRenewal:
                self.renewLifetime(on: &shard) {
                    self.replyOrFollow(found, mayWait: mayWait, on: &$0)
                }
            case .success(let found): self.replyOrFollow(found, mayWait: mayWait, on: &shard)
            case .failure(let reply):
                // The offset may come from a node that is ahead of this one.
                guard reply.status == .notFound || reply.status == .gone, mayCatchUp,
                    shard.store.isInCluster, case .after(let offset) = self.request.position,
                    offset != .zero, offset != .max
                else { return self.finish(with: reply, on: &shard) }
                self.reserveReplySlot(on: &shard)
                self.afterCatchingUp(on: &shard) { shard, hasAll in
                    guard hasAll else { return self.finish(with: .incomplete, on: &shard) }
                    self.readLog(mayCatchUp: false, mayWait: mayWait, on: &shard)
                }
            }
        }
    }

    private func afterCatchingUp(
        on shard: inout Shard, then step: @escaping (inout Shard, _ hasAll: Bool) -> Void
    ) {
        guard let table = name.tableNumber(on: &shard) else {
            return shard.afterCatchingUp(step)
        }
        shard.afterCatchingUp(onLog: RecordName(table: table, key: name.key), step)
    }

    private func readLog(at key: borrowing LentKey, cursor: UInt64, on shard: inout Shard)
        throws(DurableReply) -> ReadResult
    {
        let request = self.request
        let log = try key.requireLog(on: &shard)
        if format.contains(.headOnly) {
            let reply = DurableReply(.ok).withField("Content-Type", log.type.text)
                .withField("Cache-Control", "no-store").withLifetime(log.lifetime)
            return ReadResult(reply: reply.withNextOffset(log.end, isClosed: log.isClosed))
        }
        let start =
            switch request.position {
            case .start: log.start
            case .now: log.end
            case .after(let offset): offset
            }
        var batch = try EntryReader.findBatch(of: log, at: key, after: start, on: &shard)
        let isEvents = request.live == .events
        let reply =
            isEvents
            ? batch.eventsReply
            : batch.reply(
                to: request, identity: log.created.rawValue, isPublic: log.isPublic,
                expires: log.expiresAt > 0, cursor: cursor)
        let isPollIdle = request.live == .longPoll && batch.count == 0 && batch.isUpToDate
        if !reply.status.allowsBody {
            batch.count = 0
            batch.storedBytes = 0
        }
        let isChunked = isEvents && !format.contains(.version10)
        let events = isEvents ? cursor : nil
        let name = batch.textCacheKey(of: log, at: key, cursor: events, isChunked: isChunked)
        var body = batch.isLong ? shard.replyMemory.texts.find(name) : nil
        if body == nil,
            let count = try EntryReader.copyEntries(
                of: key, into: &batch, name: name, cursor: events, on: &shard)
        {
            let total = count + (isChunked ? String(count, radix: 16).utf8.count + 4 : 0)
            body = SharedBytes.make(
                total, countedIn: shard.clientMemory, for: key.tenant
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
        return ReadResult(
            reply: reply, body: body, end: batch.end,
            follows: !batch.isFinal && (isEvents || isPollIdle), isPublic: log.isPublic,
            needsRenewal: log.needsExpiryRenewal, cursor: cursor)
    }

    /// Begins a sliding lifetime anew. If that fails, the read is answered all the same.
    private func renewLifetime(on shard: inout Shard, then: @escaping (inout Shard) -> Void) {
        runStep(.writeLog, at: name, skipsRules: true, on: &shard) {
            (shard, key) throws(DurableReply) in
            guard key.log(on: &shard)?.needsExpiryRenewal == true else { return }
            try key.writeLog(LogUpdate(), on: &shard)
        } then: { (shard, _: Result<Void, DurableReply>) in
            then(&shard)
        }
    }

    // MARK: Following

    private func replyOrFollow(_ found: ReadResult, mayWait: Bool, on shard: inout Shard) {
        let isEvents = request.live == .events && found.body != nil
        guard isEvents || (found.follows && mayWait),
            let table = name.tableNumber(on: &shard)
        else {
            return finish(with: found.reply, body: found.body, on: &shard)
        }
        let topic = Streams.RequestedTopic(
            table: table, isKey: true, key: name.key, from: .after(found.end))
        var subscriber = Streams.SubscriberOptions(credential: self.credential, network: network)
        subscriber.needsToken = !found.isPublic
        withConnection(on: &shard) { shard, connection in
            if found.follows, let reason = shard.notReadyReason, !shard.isProxiedSession(connection)
            {
                return connection.replyNotReady(format, reason, on: &shard)
            }
            let mayFollow = !connection.hasPendingReplies && !shard.refusesNewStreams
            if isEvents {
                return sendEvents(
                    found, to: connection, topic: mayFollow ? topic : nil, subscriber: subscriber,
                    on: &shard)
            }
            let isWaiting =
                mayFollow
                && LogFollowing.awaitEntries(
                    for: connection, in: topic, after: found.end, options: subscriber,
                    timeoutMs: Self.longPollMs, on: &shard
                ) { shard, connection, credential in
                    self.connection = connection
                    self.credential = credential
                    self.request.position = .after(found.end)
                    self.stepCount = 0
                    self.readLog(mayCatchUp: false, mayWait: false, on: &shard)
                }
            if !isWaiting {
                LogRoute.sendReply(
                    .retryLater(.tooBusy), to: connection, format: format, on: &shard)
            }
        }
    }

    private func sendEvents(
        _ found: ReadResult, to connection: Connection, topic: Streams.RequestedTopic?,
        subscriber: Streams.SubscriberOptions, on shard: inout Shard
    ) {
        let isChunked = !self.format.contains(.version10)
        var subscriber = subscriber
        subscriber.dialect = .durable
        subscriber.cursor = found.cursor
        let isOpen =
            found.follows
            && topic.map {
                Streams.openStream(
                    connection, format: isChunked ? .chunked : .bare, topics: [$0],
                    options: subscriber, on: &shard)
            }
                == true
        if found.follows, !isOpen {
            return LogRoute.sendReply(
                .retryLater(.tooBusy), to: connection, format: self.format, on: &shard)
        }
        let format = isChunked ? self.format : self.format.union(.closes)
        LogRoute.sendReply(
            found.reply, body: found.body, to: connection, format: format, isEndless: true,
            on: &shard)
        guard connection.isOpen else { return }
        if isOpen { return Streams.startStream(connection, options: subscriber, on: &shard) }
        guard isChunked else { return connection.closeAfterReply() }
        let last = Array("0\r\n\r\n".utf8)
        if !shard.appendOutput(connection, last.bytes) { shard.close(connection) }
    }
}
