import Accounts
import Buffers
import HTTPAPI
import Keyspace
import ShardRuntime
import Storage
import Wire

/// PUT and POST.
extension DurableCall {
    func execute(_ request: borrowing Request, on shard: inout Shard) {
        switch request.method {
        case .put: createLog(on: &shard)
        case .post: appendEntries(request.bodySpan, on: &shard)
        case .delete: deleteLog(on: &shard)
        default:
            let isKnown = name.tableNumber(on: &shard) != nil
            guard !isKnown, shard.needsConsensus(table: nil, requested: consistency, isRead: true)
            else {
                return readLog(on: &shard)
            }
            // A strong write on another node may have just created the table.
            reserveReplySlot(on: &shard)
            let isWaiting = shard.afterReadBarrier(awaitsLockedKeys: false) { shard, isCommitted in
                isCommitted
                    ? self.readLog(on: &shard)
                    : self.finish(with: .retryLater(ErrorText(Shard.noMajority)), on: &shard)
            }
            if !isWaiting { finish(with: .retryLater(.tooBusy), on: &shard) }
        }
    }

    // MARK: PUT

    private enum Creation {
        case done(DurableReply)
        /// The name is free, and the fork can be made.
        case free
        /// A deleted log has the name.
        case taken
    }

    func createLog(mayRelease: Bool = true, on shard: inout Shard) {
        guard let body else { return }
        runStep(.makeLog, bytes: body.span, on: &shard) { (shard, key) throws(DurableReply) in
            try self.createLog(at: key, on: &shard)
        } next: { (shard, creation: Creation) in
            switch creation {
            case .done(let reply): self.finish(with: reply, on: &shard)
            case .free: self.beginFork(on: &shard)
            case .taken:
                guard mayRelease else { return self.finish(with: .deleted(.conflict), on: &shard) }
                self.removeIfUnreferenced(self.name, on: &shard) { shard, _ in
                    self.createLog(mayRelease: false, on: &shard)
                }
            }
        }
    }

    private func createLog(at key: borrowing LentKey, on shard: inout Shard) throws(DurableReply)
        -> Creation
    {
        let request = self.request
        guard let log = try key.finishedLog(on: &shard) else {
            if request.fork != nil { return .free }
            let type = request.contentType ?? .bytes
            var update = creation(lifetime: request.lifetime, atMs: shard.turn.wallMs)
            update.contentType = Array(type.text.utf8)
            let ranges = try AppendRules.entryRanges(in: key.value, type: type)
            let end = try key.writeLog(update, at: ranges, of: key.value, on: &shard)
            return .done(createdReply(type, end: end))
        }
        if log.status == .deleted { return .taken }
        // A fork inherits what its request leaves out.
        let isFork = request.fork != nil
        guard log.type == request.contentType ?? (isFork ? log.type : .bytes),
            log.lifetime == request.lifetime ?? (isFork ? log.lifetime : nil),
            log.isClosed == request.closes, log.note == request.fork?.stored ?? []
        else {
            throw .error(
                .conflict, "The log exists with another content type, lifetime, source or state")
        }
        let reply = DurableReply(.ok).withField("Content-Type", log.type.text)
        return .done(reply.withNextOffset(log.end, isClosed: log.isClosed))
    }

    /// What a PUT asks for in the write that completes its log.
    func creation(lifetime: DurableRequest.Lifetime?, atMs wallMs: Int64) -> LogUpdate {
        var update = LogUpdate()
        update.closes = request.closes
        update.retention = retention.retention(replacing: LogRetention())
        switch lifetime {
        case nil: update.expiry = .never
        case .sliding(let ms): update.idleMs = ms
        case .until(let ms): update.expiry = .at(max(ms, wallMs + 1))
        }
        return update
    }

    func createdReply(_ type: MediaType, end: LogOffset) -> DurableReply {
        let reply = DurableReply(.created).withField("Content-Type", type.text)
            .withNextOffset(end, isClosed: request.closes)
        return location.map { reply.withField("Location", $0) } ?? reply
    }

    // MARK: POST

    private func appendEntries(_ body: RawSpan, on shard: inout Shard) {
        // One step keeps its order among the connection's requests, unless only it is strong.
        pausesConnection = consistency == .strong
        runStep(.writeLog, bytes: body, on: &shard) { (shard, key) throws(DurableReply) in
            try self.appendEntries(to: key, on: &shard)
        } next: { (shard, reply: DurableReply) in
            self.finish(with: reply, on: &shard)
        }
    }

    private func appendEntries(to key: borrowing LentKey, on shard: inout Shard)
        throws(DurableReply) -> DurableReply
    {
        let request = self.request
        let log = try key.requireLog(on: &shard)
        let hasBody = !key.value.isEmpty
        var rules = AppendRules(type: log.type, end: log.end, isClosed: log.isClosed)
        var update = LogUpdate()
        if let producer = request.producer {
            let side = Array("producer ".utf8) + producer.id
            rules.ofProducer = key.lastAppend(inSide: side, on: &shard)
            let last = LastAppend(end: log.end, closes: request.closes, producer)
            update.markers.append((side, last, chargesWriter: true))
        }
        if let sequence = request.sequence {
            let side = Array("sequence".utf8)
            rules.sequenced = key.lastAppend(inSide: side, on: &shard)
            let last = LastAppend(end: log.end, closes: request.closes, nil, text: sequence)
            update.markers.append((side, last, chargesWriter: false))
        }
        if let reply = rules.earlyReply(to: request, hasBody: hasBody) { return reply }
        let ranges = try AppendRules.entryRanges(in: key.value, type: log.type)
        if hasBody, ranges.isEmpty { throw .badRequest("The array to append is empty") }
        update.closes = request.closes
        update.retention = retention.retention(replacing: log.retention)
        let end = try key.writeLog(update, at: ranges, of: key.value, on: &shard)
        return AppendRules.successReply(to: request, hasBody: hasBody, end: end)
    }
}
