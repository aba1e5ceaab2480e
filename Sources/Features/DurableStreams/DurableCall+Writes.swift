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
        author = shard.author(of: credential.caller(atMs: shard.turn.wallMs))
        switch request.method {
        case .put: createLog(on: &shard)
        case .post: appendEntries(request.bodySpan, on: &shard)
        case .delete: deleteLog(on: &shard)
        default:
            let isKnown = LogAccess.table(named: name, on: &shard) != nil
            guard !isKnown, shard.needsConsensus(table: nil, requested: consistency, isRead: true)
            else {
                return readLog(on: &shard)
            }
            // A strong write on another node may have just created the table.
            reserveReplySlot(on: &shard)
            let isWaiting = shard.afterReadBarrier { shard, isCommitted in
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
        unsafe runStep(at: name, writes: true, makesLog: true, bytes: body.span, on: &shard) {
            (shard, work, key) throws(DurableReply) in
            try unsafe self.createLog(work, key, on: &shard)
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

    private func createLog(_ work: TableWork, _ key: Key, on shard: inout Shard)
        throws(DurableReply)
        -> Creation
    {
        let request = self.request
        guard let record = try unsafe LogAccess.authorizedLog(for: work, key, on: &shard) else {
            if request.fork != nil { return .free }
            let type = request.contentType ?? .bytes
            var write = unsafe LogAccess.makeLogWrite(by: work, key, on: &shard)
            applyCreateOptions(to: &write, lifetime: request.lifetime, on: &shard)
            let name = Array(type.text.utf8)
            let end = try unsafe name.span.withUnsafeBytes {
                text throws(DurableReply) in
                unsafe write.contentType = text
                return try unsafe shard.writeLogEntries(
                    write, at: AppendRules.entryRanges(in: work.value.bytes, type: type),
                    of: work.value.bytes)
            }
            return .done(createdReply(type, end: end))
        }
        let log = unsafe Log(record)
        if unsafe log.durableStatus == .deleted { return .taken }
        // A fork inherits what its request leaves out.
        let isFork = request.fork != nil
        let lifetime = unsafe LogAccess.lifetime(of: record)
        guard unsafe log.type == request.contentType ?? (isFork ? log.type : .bytes),
            lifetime == request.lifetime ?? (isFork ? lifetime : nil),
            unsafe log.isClosed == request.closes,
            unsafe log.note.elementsEqual(request.fork?.stored ?? [])
        else {
            throw .error(
                .conflict, "The log exists with another content type, lifetime, source or state")
        }
        let reply = unsafe DurableReply(.ok).withField("Content-Type", log.type.text)
        return unsafe .done(reply.withNextOffset(log.end, isClosed: log.isClosed))
    }

    /// Sets what a PUT asks for in the write that completes its log.
    func applyCreateOptions(
        to write: inout LogWrite, lifetime: DurableRequest.Lifetime?, on shard: inout Shard
    ) {
        write.closes = request.closes
        write.retention = retention.retention(replacing: LogRetention())
        switch lifetime {
        case nil: write.expiry = .never
        case .sliding(let ms): write.idleMs = ms
        case .until(let ms): write.expiry = .at(max(ms, shard.turn.wallMs + 1))
        }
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
        unsafe runStep(at: name, writes: true, bytes: body, on: &shard) {
            (shard, work, key) throws(DurableReply) in
            try unsafe self.appendEntries(work, key, on: &shard)
        } next: { (shard, reply: DurableReply) in
            self.finish(with: reply, on: &shard)
        }
    }

    private func appendEntries(_ work: TableWork, _ key: Key, on shard: inout Shard)
        throws(DurableReply)
        -> DurableReply
    {
        let request = self.request
        let record = try unsafe LogAccess.requireLog(for: work, key, on: &shard)
        let log = unsafe Log(record)
        let hasBody = work.valueCount > 0
        let producerSide = request.producer.map { Array("producer ".utf8) + $0.id }
        let sequenceSide = request.sequence.map { _ in Array("sequence".utf8) }
        var rules = unsafe AppendRules(type: log.type, end: log.end, isClosed: log.isClosed)
        rules.ofProducer = producerSide.flatMap {
            unsafe shard.lastAppend(inSideRecord: $0, of: record)
        }
        rules.sequenced = sequenceSide.flatMap {
            unsafe shard.lastAppend(inSideRecord: $0, of: record)
        }
        if let reply = rules.earlyReply(to: request, hasBody: hasBody) { return reply }
        let ranges = try unsafe AppendRules.entryRanges(in: work.value.bytes, type: log.type)
        if hasBody, ranges.isEmpty { throw .badRequest("The array to append is empty") }
        var write = unsafe LogAccess.makeLogWrite(by: work, key, on: &shard)
        write.closes = request.closes
        write.retention = unsafe retention.retention(replacing: log.retention)

        let before = unsafe log.end
        let text = request.sequence ?? []
        var sides: [AppendMarker] = []
        if let producerSide {
            let last = LastAppend(end: before, closes: request.closes, request.producer)
            sides.append((producerSide, last, chargesWriter: true))
        }
        if let sequenceSide {
            let last = LastAppend(end: before, closes: request.closes, nil, text: text)
            sides.append((sequenceSide, last, chargesWriter: false))
        }
        let end = try unsafe shard.writeLogEntries(
            write, at: ranges, of: work.value.bytes, recording: sides)
        return AppendRules.successReply(to: request, hasBody: hasBody, end: end)
    }
}
