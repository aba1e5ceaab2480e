import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// A step on another log than the request's own, which other nodes may hold. So its argument and its
/// result are bytes.
enum ForkStep: UInt8 {
    case read = 1
    case register, inspect, remove
}

/// Forks, and the deletion of logs that have some.
///
/// A fork is a copy, made in slices, so it needs nothing of its source. But the protocol wants a
/// deleted source to answer 410 while it has forks. So a log lists the forks that its owner made.
/// A request that wants the log's name checks whether they still exist. So a fork may end in any way:
/// it has no counter to update.
extension DurableCall {
    private static var sliceBytesMax: Int { 256 << 10 }
    /// An unfinished fork expires this long after its last slice, in case its client or node is gone.
    private static var unfinishedTTLMs: Int64 { 30_000 }
    /// How many logs one request inspects to free a name.
    private static var releaseStepsMax: Int { 256 }

    // MARK: Steps on other logs

    func runForkStep(
        _ kind: ForkStep, argument: [UInt8] = [], at name: LogName, on shard: inout Shard,
        then: @escaping (inout Shard, Result<[UInt8], DurableReply>) -> Void
    ) {
        guard !shard.isServedElsewhere(KeyName(name)) else {
            return ForwardedLogRequest.forwardStep(
                kind, argument: argument, at: name, call: self, on: &shard, then: then)
        }
        // An inspection counts as a write, so that a cluster's leader answers, which knows the
        // newest forks. Only a read shows entries. The other steps keep the lists of forks true,
        // which the owners have asked for with their forks and deletions.
        runStep(
            kind == .read ? .read : .writeLog, at: name, skipsRules: kind != .read, on: &shard,
            run: { (shard, key) throws(DurableReply) in
                try self.executeForkStep(kind, argument: argument, at: key, on: &shard)
            }, then: then)
    }

    /// Runs a step that another node has forwarded.
    func serveForkStep(
        _ step: ForkStep, argument: [UInt8], at name: LogName, to flow: Flow, on shard: inout Shard
    ) {
        runForkStep(step, argument: argument, at: name, on: &shard) { shard, result in
            var packer = Packer()
            switch result {
            case .success(let bytes):
                packer.put(HTTPStatus.ok.rawValue)
                packer.put(bytes)
            case .failure(let reply):
                packer.put(reply.status.rawValue)
                packer.put(reply.error?.body ?? [])
            }
            shard.sendFlowMessage(packer.bytes, on: flow)
            shard.sendEndOfReply(on: flow)
            self.withConnection(on: &shard) { $0.close($1) }
        }
    }

    private func executeForkStep(
        _ kind: ForkStep, argument: [UInt8], at key: borrowing LentKey, on shard: inout Shard
    ) throws(DurableReply) -> [UInt8] {
        var unpacker = Unpacker(argument)
        var packer = Packer()
        switch kind {
        case .read:
            guard let point = request.fork else { throw .noLog }
            let previous = argument.isEmpty ? nil : ForkProgress(from: &unpacker)
            try readSlice(point, after: previous, from: key, on: &shard).pack(into: &packer)
        case .register:
            guard key.log(on: &shard)?.created == unpacker.readStamp() else { break }
            var forks = key.forks(on: &shard)
            forks.add(name)
            try key.setSide(LentKey.forksSide, to: forks.stored, on: &shard)
        case .inspect:
            guard let log = key.log(on: &shard) else { throw .noLog }
            key.lineage(of: log, on: &shard).pack(into: &packer)
        case .remove:
            try key.removeLog(created: unpacker.readStamp(), if: .deleted, on: &shard)
        }
        return packer.bytes
    }

    private static func packed(_ stamp: Stamp) -> [UInt8] {
        var packer = Packer()
        packer.put(stamp)
        return packer.bytes
    }

    // MARK: Copying

    /// How far a fork has come.
    fileprivate struct ForkProgress {
        let sourceCreated: Stamp
        let isOwnersFork: Bool
        let type: MediaType
        let lifetime: DurableRequest.Lifetime?
        let start: LogOffset
        /// The last entry that is copied, and how many bytes of the next one follow it.
        var through: LogOffset
        var partCount = 0
        var reached: LogOffset
        /// Nil until the first slice is written.
        var forkCreated: Stamp?
        var slice: [UInt8] = []
        var part: [UInt8] = []
        var end = LogOffset.zero
        var sourceHasGaps = false

        func pack(into packer: inout Packer) {
            packer.put(sourceCreated)
            packer.put(isOwnersFork)
            packer.put(type.text)
            switch lifetime {
            case nil: packer.put(Int64(0))
            case .sliding(let ms): packer.put(-1 - ms)
            case .until(let ms): packer.put(max(1, ms))
            }
            for offset in [start, through, reached, end] {
                packer.put(offset.stamp)
                packer.put(offset.ordinal)
            }
            packer.put(Int64(partCount))
            packer.put(stamps: forkCreated.map { [$0] } ?? [])
            packer.put(slice)
            packer.put(part)
            packer.put(sourceHasGaps)
        }
    }

    func beginFork(on shard: inout Shard) { copyNextSlice(after: nil, on: &shard) }

    private func copyNextSlice(after previous: ForkProgress?, on shard: inout Shard) {
        guard let point = request.fork else { return }
        var packer = Packer()
        previous?.pack(into: &packer)
        runForkStep(.read, argument: packer.bytes, at: point.source, on: &shard) { shard, result in
            switch result {
            case .failure(let reply): self.abandonFork(previous, reply: reply, on: &shard)
            case .success(let bytes):
                var unpacker = Unpacker(bytes)
                self.writeSliceAndContinue(point, ForkProgress(from: &unpacker), on: &shard)
            }
        }
    }

    private func writeSliceAndContinue(
        _ point: ForkPoint, _ copy: ForkProgress, on shard: inout Shard
    ) {
        let held = SharedBytes.make(
            copy.slice.count, countedIn: shard.clientMemory, for: tenant
        ) {
            $0.write(copy.slice.bytes)
        }
        guard let slice = held else {
            return abandonFork(
                copy, reply: .retryLater(ErrorText(Outcome.outOfClientMemory)), on: &shard)
        }
        runStep(.writeLog, at: name, bytes: slice.span, on: &shard) {
            (shard, key) throws(DurableReply) in
            defer { withExtendedLifetime(slice) {} }
            return try self.writeSlice(point, progress: copy, to: key, on: &shard)
        } then: { (shard, result: Result<ForkProgress, DurableReply>) in
            switch result {
            case .failure(let reply): self.abandonFork(copy, reply: reply, on: &shard)
            case .success(let next) where next.reached != next.through:
                self.copyNextSlice(after: next, on: &shard)
            case .success(let last): self.registerFork(point, last, on: &shard)
            }
        }
    }

    private func readSlice(
        _ point: ForkPoint, after previous: ForkProgress?, from key: borrowing LentKey,
        on shard: inout Shard
    ) throws(DurableReply) -> ForkProgress {
        guard let log = try key.finishedLog(on: &shard) else {
            throw .error(.notFound, "There is no log at the path of Stream-Forked-From")
        }
        guard log.status == nil, previous?.sourceCreated ?? log.created == log.created else {
            throw .error(.conflict, "The source of the fork is deleted")
        }
        var copy =
            if let previous { previous } else { try planFork(point, of: log, at: key, on: &shard) }
        let slice = key.copyEntries(
            after: copy.reached, through: copy.through, bytesMax: Self.sliceBytesMax, on: &shard)
        try slice.state.check()
        copy.reached = slice.offset
        copy.slice = slice.bytes
        copy.sourceHasGaps = log.hasGaps
        guard copy.reached == copy.through, copy.partCount > 0 else { return copy }
        var part: [UInt8]?
        key.readEntries(after: copy.through, on: &shard) { _, _, entry in
            part = Array(entry.extracting(first: copy.partCount))
            return false
        }
        guard let part else { throw .retryLater("The source has changed") }
        copy.part = part
        return copy
    }

    private func planFork(
        _ point: ForkPoint, of log: LogHead, at key: borrowing LentKey, on shard: inout Shard
    ) throws(DurableReply) -> ForkProgress {
        guard request.contentType ?? log.type == log.type else { throw .contentTypeMismatch }
        let offset = point.offset ?? log.end
        let state = key.state(after: offset, on: &shard)
        guard state != .ahead else {
            throw .badRequest("The source ends before Stream-Fork-Offset")
        }
        try state.check()
        var copy = ForkProgress(
            sourceCreated: log.created, isOwnersFork: log.owner == credential.principal,
            type: log.type, lifetime: request.lifetime ?? log.lifetime, start: log.start,
            through: offset, reached: log.start)
        var left = point.extra
        guard left > 0 else { return copy }
        var append = Stamp?.none
        let reached = key.readEntries(after: offset, on: &shard) { offset, _, entry in
            // The entries of one append share their stamp.
            guard append ?? offset.stamp == offset.stamp else { return false }
            append = offset.stamp
            let size = log.type.isJSON ? 1 : entry.count
            if left < size { copy.partCount = left } else { copy.through = offset }
            left -= size
            return left > 0
        }
        guard left > 0 else { return copy }
        try reached.state.check()
        throw .badRequest("Stream-Fork-Sub-Offset lies beyond the next append")
    }

    private func writeSlice(
        _ point: ForkPoint, progress copy: ForkProgress, to key: borrowing LentKey,
        on shard: inout Shard
    ) throws(DurableReply) -> ForkProgress {
        let log = key.log(on: &shard)
        let isUntouched = log.map { $0.end == copy.end } ?? key.isFree(on: &shard)
        guard isUntouched, log?.created == copy.forkCreated else {
            throw .error(.conflict, "Another request has written the fork's key meanwhile")
        }
        var update = LogUpdate()
        var own = [UInt8]()
        var ranges = [Range<Int>]()
        if copy.reached == copy.through, let body {
            update = creation(lifetime: copy.lifetime, atMs: shard.turn.wallMs)
            update.status = 0
            let skipped = copy.part.count
            own += copy.part
            own.append(bytes: body.span)
            ranges = try AppendRules.entryRanges(in: body.span, type: copy.type)
                .map { $0.lowerBound + skipped..<$0.upperBound + skipped }
            if skipped > 0 { ranges.insert(0..<skipped, at: 0) }
        } else {
            update.status = DurableStatus.unfinished.rawValue
            update.expiry = .at(shard.turn.wallMs + Self.unfinishedTTLMs)
        }
        update.start = copy.start
        update.copiesValue = true
        if copy.sourceHasGaps { update.copiedThrough = copy.reached }
        if log == nil {
            update.contentType = Array(copy.type.text.utf8)
            update.note = point.stored
        }
        var next = copy
        next.slice = []
        next.part = []
        next.end = try key.writeLog(update, at: ranges, of: own.bytes, on: &shard)
        next.forkCreated = key.log(on: &shard)?.created
        return next
    }

    /// Removes what was copied, so that it takes none of its creator's quota.
    private func abandonFork(_ copy: ForkProgress?, reply: DurableReply, on shard: inout Shard) {
        guard let created = copy?.forkCreated else { return finish(with: reply, on: &shard) }
        runStep(.writeLog, at: name, skipsRules: true, on: &shard) {
            (shard, key) throws(DurableReply) in
            try key.removeLog(created: created, if: .unfinished, on: &shard)
        } then: { (shard, _: Result<Void, DurableReply>) in
            self.finish(with: reply, on: &shard)
        }
    }

    /// Registers a finished fork in its source. The fork works even if that fails.
    private func registerFork(_ point: ForkPoint, _ copy: ForkProgress, on shard: inout Shard) {
        let reply = createdReply(copy.type, end: copy.end)
        guard copy.isOwnersFork else { return finish(with: reply, on: &shard) }
        runForkStep(
            .register, argument: Self.packed(copy.sourceCreated), at: point.source, on: &shard
        ) { shard, _ in
            self.finish(with: reply, on: &shard)
        }
    }

    // MARK: Deleting

    /// What a deletion needs to know of a log.
    fileprivate struct Lineage {
        let created: Stamp
        let isDeleted: Bool
        let source: LogName?
        let forks: [LogName]

        func pack(into packer: inout Packer) {
            packer.put(created)
            packer.put(isDeleted)
            packer.put(source?.stored ?? [])
            packer.put(UInt32(forks.count))
            for fork in forks { packer.put(fork.stored) }
        }
    }

    func deleteLog(on shard: inout Shard) {
        runStep(.writeLog, on: &shard) { (shard, key) throws(DurableReply) in
            try key.deleteLog(on: &shard)
        } next: { (shard, lineage: Lineage) in
            guard lineage.isDeleted || !lineage.forks.isEmpty else {
                return self.removeUnusedSources(
                    from: lineage.source, reply: DurableReply(.noContent), on: &shard)
            }
            self.removeIfUnreferenced(self.name, on: &shard) { shard, isGone in
                let reply =
                    !lineage.isDeleted
                    ? DurableReply(.noContent) : isGone ? .noLog : .deleted(.gone)
                self.removeUnusedSources(
                    from: isGone ? lineage.source : nil, reply: reply, on: &shard)
            }
        }
    }

    /// Removes the deleted sources that the deleted fork was the last to keep, and then replies.
    private func removeUnusedSources(
        from name: LogName?, reply: DurableReply, on shard: inout Shard
    ) {
        guard let name else { return finish(with: reply, on: &shard) }
        fetchLineage(of: name, on: &shard) { shard, lineage in
            guard case .success(let lineage?) = lineage, lineage.isDeleted else {
                return self.finish(with: reply, on: &shard)
            }
            self.removeIfUnreferenced(name, on: &shard) { shard, isGone in
                self.removeUnusedSources(
                    from: isGone ? lineage.source : nil, reply: reply, on: &shard)
            }
        }
    }

    /// Removes a deleted log if none of its forks is left. `then` learns whether the log is gone, or
    /// is no fork of `source`. This needs no rights: the owner has deleted the log already.
    func removeIfUnreferenced(
        _ name: LogName, forkOf source: LogName? = nil, on shard: inout Shard,
        then: @escaping (inout Shard, _ isGone: Bool) -> Void
    ) {
        fetchLineage(of: name, on: &shard) { shard, result in
            guard case .success(let found) = result else { return then(&shard, false) }
            guard let lineage = found, source == nil || source == lineage.source else {
                return then(&shard, true)
            }
            guard lineage.isDeleted else { return then(&shard, false) }
            self.removeIfUnreferenced(
                name, lineage: lineage, forks: lineage.forks[...], on: &shard, then: then)
        }
    }

    private func removeIfUnreferenced(
        _ name: LogName, lineage: Lineage, forks: ArraySlice<LogName>, on shard: inout Shard,
        then: @escaping (inout Shard, _ isGone: Bool) -> Void
    ) {
        if let fork = forks.first {
            return removeIfUnreferenced(fork, forkOf: name, on: &shard) { shard, isGone in
                guard isGone else { return then(&shard, false) }
                self.removeIfUnreferenced(
                    name, lineage: lineage, forks: forks.dropFirst(), on: &shard, then: then)
            }
        }
        runForkStep(.remove, argument: Self.packed(lineage.created), at: name, on: &shard) {
            shard, result in
            then(&shard, (try? result.get()) != nil)
        }
    }

    private func fetchLineage(
        of name: LogName, on shard: inout Shard,
        then: @escaping (inout Shard, Result<Lineage?, DurableReply>) -> Void
    ) {
        guard stepCount < Self.releaseStepsMax else {
            return then(&shard, .failure(.retryLater(.tooBusy)))
        }
        runForkStep(.inspect, at: name, on: &shard) { shard, result in
            if case .failure(let reply) = result, reply.status == .notFound {
                return then(&shard, .success(nil))
            }
            then(&shard, result.map { Lineage(packed: $0) })
        }
    }
}

extension LentKey {
    fileprivate static var forksSide: [UInt8] { Array("forks".utf8) }

    fileprivate func forks(on shard: inout Shard) -> ForkList {
        ForkList(stored: side(named: Self.forksSide, on: &shard) ?? [])
    }

    fileprivate func lineage(of log: LogHead, on shard: inout Shard) -> DurableCall.Lineage {
        DurableCall.Lineage(
            created: log.created, isDeleted: log.status == .deleted,
            source: ForkPoint.source(inNote: log.note), forks: forks(on: &shard).names)
    }

    fileprivate func deleteLog(on shard: inout Shard)
        throws(DurableReply) -> DurableCall.Lineage
    {
        guard let log = try finishedLog(on: &shard) else {
            throw shard.refusalOfBlindDeletion.map { unsafe DurableReply(copying: $0) } ?? .noLog
        }
        let lineage = lineage(of: log, on: &shard)
        if lineage.forks.isEmpty {
            try delete(on: &shard)
        } else if !lineage.isDeleted {
            var update = LogUpdate()
            update.status = DurableStatus.deleted.rawValue
            update.closes = true
            // One write trims only so much. The retention takes the rest.
            update.trim = LogTrim(count: 0)
            update.retention = log.retention
            update.retention?.ageMs = 1
            try writeLog(update, on: &shard)
        }
        return lineage
    }

    fileprivate func removeLog(created: Stamp, if status: DurableStatus, on shard: inout Shard)
        throws(DurableReply)
    {
        guard let log = log(on: &shard), log.created == created, log.status == status else {
            return
        }
        try delete(on: &shard)
    }
}

extension DurableCall.ForkProgress {
    fileprivate init(from: inout Unpacker) {
        sourceCreated = from.readStamp()
        isOwnersFork = from.readFlag()
        type = MediaType(from.readBytes())
        let ms = from.read(Int64.self)
        lifetime = ms == 0 ? nil : ms < 0 ? .sliding(ms: -1 - ms) : .until(ms: ms)
        let offsets = (0..<4).map { _ in
            LogOffset(stamp: from.readStamp(), ordinal: from.read(UInt32.self))
        }
        start = offsets[0]
        through = offsets[1]
        reached = offsets[2]
        end = offsets[3]
        partCount = Int(from.read(Int64.self))
        forkCreated = from.readStamps().first
        slice = from.readBytes()
        part = from.readBytes()
        sourceHasGaps = from.readFlag()
    }
}

extension DurableCall.Lineage {
    fileprivate init(packed bytes: [UInt8]) {
        var unpacker = Unpacker(bytes)
        created = unpacker.readStamp()
        isDeleted = unpacker.readFlag()
        source = LogName(stored: unpacker.readBytes()[...])
        forks = (0..<unpacker.readCount(bytesMin: 4)).compactMap { _ in
            LogName(stored: unpacker.readBytes()[...])
        }
    }
}
