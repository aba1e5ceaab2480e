import Accounts
import Buffers
import Cluster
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
    case list, look, remove
}

/// Forks, and the deletion of logs that have some.
///
/// A fork is a copy, made in slices, so it needs nothing of its source. But the protocol wants a
/// deleted source to answer 410 while it has forks. So a log lists the forks that its owner made, and
/// whoever wants its name looks whether they still exist. No count can go wrong that way, however a
/// fork has ended.
extension DurableCall {
    private static var sliceBytesMax: Int { 256 << 10 }
    /// An unfinished fork expires this long after its last slice, in case its client or node is gone.
    private static var unfinishedMs: Int64 { 30_000 }
    /// How many logs one request looks at to free a name.
    private static var releaseStepsMax: Int { 256 }
    private static var forksSide: [UInt8] { Array("forks".utf8) }

    // MARK: Steps on other logs

    func run(
        _ kind: ForkStep, _ argument: [UInt8] = [], at name: LogName, on shard: inout Shard,
        then: @escaping (inout Shard, Result<[UInt8], DurableReply>) -> Void
    ) {
        guard !shard.isServedElsewhere(KeyName(name)) else {
            return PassedLogRequest.pass(kind, argument, at: name, self, on: &shard, then: then)
        }
        // A look counts as a write, so that a cluster's leader answers, which knows the newest
        // forks.
        unsafe step(
            at: name, writes: kind != .read, on: &shard,
            run: { (shard, work, key) throws(DurableReply) in
                var from = Unpacker(argument)
                return try unsafe self.run(kind, &from, work, key, on: &shard)
            }, then: then)
    }

    private func run(
        _ kind: ForkStep, _ from: inout Unpacker, _ work: TableWork, _ key: Key,
        on shard: inout Shard
    ) throws(DurableReply) -> [UInt8] {
        var packer = Packer()
        let log = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs).flatMap {
            unsafe $0.kind == .log ? $0 : nil
        }
        switch kind {
        case .read:
            guard let point = request.fork else { throw .noLog }
            let before = from.remainingBytes > 0 ? Copy(from: &from) : nil
            try unsafe readSlice(point, before, work, key, on: &shard).pack(into: &packer)
        case .list:
            guard let log = unsafe log, unsafe log.created == from.readStamp() else { break }
            var forks = unsafe Self.forks(of: log, on: &shard)
            forks.add(name)
            try unsafe shard.setLogSideRecord(Self.forksSide, of: key, to: forks.stored)
        case .look:
            guard let log = unsafe log else { throw .noLog }
            unsafe Self.kin(of: log, on: &shard).pack(into: &packer)
        case .remove:
            try unsafe Self.remove(key, created: from.readStamp(), if: .deleted, on: &shard)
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
    fileprivate struct Copy {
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
        }
    }

    func fork(on shard: inout Shard) { copySlice(nil, on: &shard) }

    private func copySlice(_ before: Copy?, on shard: inout Shard) {
        guard let point = request.fork else { return }
        var packer = Packer()
        before?.pack(into: &packer)
        run(.read, packer.bytes, at: point.source, on: &shard) { shard, result in
            switch result {
            case .failure(let reply): self.abandonFork(before, reply, on: &shard)
            case .success(let bytes):
                var from = Unpacker(bytes)
                self.storeSlice(point, Copy(from: &from), on: &shard)
            }
        }
    }

    private func storeSlice(_ point: ForkPoint, _ copy: Copy, on shard: inout Shard) {
        let held = SharedBytes.make(
            copy.slice.count, countedIn: shard.clientMemory, for: shard.replyMemory.tenant
        ) {
            $0.write(copy.slice.bytes)
        }
        guard let slice = held else {
            return abandonFork(copy, .retryLater(ErrorText(Outcome.outOfClientMemory)), on: &shard)
        }
        unsafe step(at: name, writes: true, bytes: slice.span, on: &shard) {
            (shard, work, key) throws(DurableReply) in
            defer { withExtendedLifetime(slice) {} }
            return try unsafe self.writeSlice(point, copy, work, key, on: &shard)
        } then: { (shard, result: Result<Copy, DurableReply>) in
            switch result {
            case .failure(let reply): self.abandonFork(copy, reply, on: &shard)
            case .success(let next) where next.reached != next.through:
                self.copySlice(next, on: &shard)
            case .success(let last): self.listFork(point, last, on: &shard)
            }
        }
    }

    private func readSlice(
        _ point: ForkPoint, _ before: Copy?, _ work: TableWork, _ key: Key, on shard: inout Shard
    ) throws(DurableReply) -> Copy {
        guard let record = try unsafe LogAccess.log(for: work, key, on: &shard) else {
            throw .error(.notFound, "There is no log at the path of Stream-Forked-From")
        }
        let log = unsafe Log(record)
        guard unsafe log.durableStatus == nil,
            unsafe before?.sourceCreated ?? record.created == record.created
        else {
            throw .error(.conflict, "The source of the fork is deleted")
        }
        var copy = if let before { before } else { try unsafe plan(point, record, on: &shard) }
        var cursor = unsafe shard.store.seek(log, to: .after(copy.reached))
        let slice = unsafe shard.store.copyLog(
            &cursor, through: copy.through, bytesMax: Self.sliceBytesMax)
        try LogAccess.check(cursor)
        copy.reached = cursor.offset
        copy.slice = slice
        guard copy.reached == copy.through, copy.partCount > 0 else { return copy }
        guard let entry = unsafe shard.store.nextEntry(&cursor) else {
            throw .retryLater("The source has changed")
        }
        copy.part = unsafe Array(entry.bytes.prefix(copy.partCount))
        return copy
    }

    private func plan(_ point: ForkPoint, _ source: Record, on shard: inout Shard)
        throws(DurableReply) -> Copy
    {
        let log = unsafe Log(source)
        guard unsafe request.contentType ?? log.type == log.type else { throw .contentTypeMismatch }
        var cursor = unsafe shard.store.seek(log, to: .after(point.offset ?? log.end))
        guard cursor.state != .ahead else {
            throw .badRequest("The source ends before Stream-Fork-Offset")
        }
        try LogAccess.check(cursor)
        var copy = unsafe Copy(
            sourceCreated: source.created,
            isOwnersFork: source.owner == credential.principal, type: log.type,
            lifetime: request.lifetime ?? LogAccess.lifetime(of: source), start: log.start,
            through: cursor.offset, reached: log.start)
        cursor.holesLeft = LogCursor.holesPerStep
        var left = point.extra
        var append = Stamp?.none
        while left > 0 {
            // The entries of one append share their stamp.
            guard let entry = unsafe shard.store.nextEntry(&cursor),
                append ?? entry.offset.stamp == entry.offset.stamp
            else {
                try LogAccess.check(cursor)
                throw .badRequest("Stream-Fork-Sub-Offset lies beyond the next append")
            }
            append = entry.offset.stamp
            let size = copy.type.isJSON ? 1 : unsafe entry.bytes.count
            if left < size { copy.partCount = left } else { copy.through = entry.offset }
            left -= size
        }
        return copy
    }

    private func writeSlice(
        _ point: ForkPoint, _ copy: Copy, _ work: TableWork, _ key: Key, on shard: inout Shard
    ) throws(DurableReply) -> Copy {
        let record = try unsafe LogAccess.record(for: work, key, on: &shard)
        guard unsafe record?.created == copy.forkCreated,
            unsafe record.map({ unsafe $0.kind == .log && Log($0).end == copy.end }) ?? true
        else { throw .error(.conflict, "Another request has written the fork's key meanwhile") }
        var write = unsafe LogAccess.logWrite(by: work, key, on: &shard)
        write.start = copy.start
        unsafe write.copied = work.value
        var own = [UInt8]()
        var places = [Range<Int>]()
        if copy.reached == copy.through, let body {
            write.status = 0
            configure(&write, copy.lifetime, on: &shard)
            let skipped = copy.part.count
            own += copy.part
            own.append(bytes: body.span)
            places = try AppendRules.entryRanges(in: body.span, type: copy.type)
                .map { $0.lowerBound + skipped..<$0.upperBound + skipped }
            if skipped > 0 { places.insert(0..<skipped, at: 0) }
        } else {
            write.status = DurableStatus.unfinished.rawValue
            write.expiry = .at(shard.turn.wallMs + Self.unfinishedMs)
        }
        // One buffer holds the content type, the note and the entries.
        let type = Array(copy.type.text.utf8)
        let note = point.stored
        var next = copy
        next.slice = []
        next.part = []
        let joined = own + type + note
        next.end = try unsafe joined.span.withUnsafeBytes { all throws(DurableReply) in
            if unsafe record == nil {
                unsafe write.contentType = .init(rebasing: all[own.count...].prefix(type.count))
                unsafe write.note = .init(rebasing: all.suffix(note.count))
            }
            return try unsafe shard.writeLogEntries(write, at: places, of: all.bytes)
        }
        next.forkCreated = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)?.created
        return next
    }

    /// Removes what was copied, so that it takes none of its maker's quota.
    private func abandonFork(_ copy: Copy?, _ reply: DurableReply, on shard: inout Shard) {
        guard let created = copy?.forkCreated else { return finish(reply, on: &shard) }
        unsafe step(at: name, writes: true, on: &shard) { (shard, _, key) throws(DurableReply) in
            try unsafe Self.remove(key, created: created, if: .unfinished, on: &shard)
        } then: { (shard, _: Result<Void, DurableReply>) in
            self.finish(reply, on: &shard)
        }
    }

    /// Notes a finished fork in its source. The fork works even if that fails.
    private func listFork(_ point: ForkPoint, _ copy: Copy, on shard: inout Shard) {
        let reply = created(copy.type, end: copy.end)
        guard copy.isOwnersFork else { return finish(reply, on: &shard) }
        run(.list, Self.packed(copy.sourceCreated), at: point.source, on: &shard) { shard, _ in
            self.finish(reply, on: &shard)
        }
    }

    private static func forks(of record: Record, on shard: inout Shard) -> ForkList {
        unsafe ForkList(stored: shard.logSideRecord(named: forksSide, of: record) ?? [])
    }

    // MARK: Deleting

    /// What a deletion needs to know of a log.
    fileprivate struct Kin {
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

    private static func kin(of record: Record, on shard: inout Shard) -> Kin {
        unsafe Kin(
            created: record.created, isDeleted: Log(record).durableStatus == .deleted,
            source: ForkPoint.source(inNote: unsafe Array(Log(record).note)),
            forks: forks(of: record, on: &shard).names)
    }

    func delete(on shard: inout Shard) {
        unsafe step(at: name, writes: true, on: &shard) { (shard, work, key) throws(DurableReply) in
            try unsafe Self.delete(work, key, on: &shard)
        } next: { (shard, kin: Kin) in
            guard kin.isDeleted || !kin.forks.isEmpty else {
                return self.releaseSources(kin.source, DurableReply(.noContent), on: &shard)
            }
            self.release(self.name, on: &shard) { shard, isGone in
                let reply =
                    !kin.isDeleted ? DurableReply(.noContent) : isGone ? .noLog : .deleted(.gone)
                self.releaseSources(isGone ? kin.source : nil, reply, on: &shard)
            }
        }
    }

    private static func delete(_ work: TableWork, _ key: Key, on shard: inout Shard)
        throws(DurableReply) -> Kin
    {
        guard let record = try unsafe LogAccess.log(for: work, key, on: &shard) else {
            throw .noLog
        }
        let kin = unsafe kin(of: record, on: &shard)
        if kin.forks.isEmpty {
            try unsafe remove(
                key, created: record.created, if: Log(record).durableStatus, on: &shard)
        } else if !kin.isDeleted {
            var write = unsafe LogAccess.logWrite(by: work, key, on: &shard)
            write.status = DurableStatus.deleted.rawValue
            write.closes = true
            // One write trims only so much. The retention takes the rest.
            write.trim = LogTrim(count: 0)
            write.retention = unsafe Log(record).retention
            write.retention?.ageMs = 1
            try unsafe shard.writeLogEntries(write)
        }
        return kin
    }

    private static func remove(
        _ key: Key, created: Stamp, if status: DurableStatus?, on shard: inout Shard
    )
        throws(DurableReply)
    {
        guard let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs),
            unsafe record.kind == .log,
            unsafe record.created == created, unsafe Log(record).durableStatus == status
        else { return }
        let outcome = unsafe shard.executeCommand(
            Command(.delete, key, by: record.owner, writableOwners: .all))
        guard outcome.status == .ok else { throw unsafe DurableReply(outcome) }
    }

    /// Removes the deleted sources that the deleted fork was the last to keep, and then replies.
    private func releaseSources(_ name: LogName?, _ reply: DurableReply, on shard: inout Shard) {
        guard let name else { return finish(reply, on: &shard) }
        look(at: name, on: &shard) { shard, kin in
            guard case .success(let kin?) = kin, kin.isDeleted else {
                return self.finish(reply, on: &shard)
            }
            self.release(name, on: &shard) { shard, isGone in
                self.releaseSources(isGone ? kin.source : nil, reply, on: &shard)
            }
        }
    }

    /// Removes a deleted log if none of its forks is left. `then` learns whether the log is gone, or
    /// is no fork of `source`. This needs no rights: the owner has deleted the log already.
    func release(
        _ name: LogName, forkOf source: LogName? = nil, on shard: inout Shard,
        then: @escaping (inout Shard, _ isGone: Bool) -> Void
    ) {
        look(at: name, on: &shard) { shard, result in
            guard case .success(let found) = result else { return then(&shard, false) }
            guard let kin = found, source == nil || source == kin.source else {
                return then(&shard, true)
            }
            guard kin.isDeleted else { return then(&shard, false) }
            self.release(name, kin, forks: kin.forks[...], on: &shard, then: then)
        }
    }

    private func release(
        _ name: LogName, _ kin: Kin, forks: ArraySlice<LogName>, on shard: inout Shard,
        then: @escaping (inout Shard, _ isGone: Bool) -> Void
    ) {
        if let fork = forks.first {
            return release(fork, forkOf: name, on: &shard) { shard, isGone in
                guard isGone else { return then(&shard, false) }
                self.release(name, kin, forks: forks.dropFirst(), on: &shard, then: then)
            }
        }
        run(.remove, Self.packed(kin.created), at: name, on: &shard) { shard, result in
            then(&shard, (try? result.get()) != nil)
        }
    }

    private func look(
        at name: LogName, on shard: inout Shard,
        then: @escaping (inout Shard, Result<Kin?, DurableReply>) -> Void
    ) {
        guard stepCount < Self.releaseStepsMax else {
            return then(&shard, .failure(.retryLater(.tooBusy)))
        }
        run(.look, at: name, on: &shard) { shard, result in
            if case .failure(let reply) = result, reply.status == .notFound {
                return then(&shard, .success(nil))
            }
            then(&shard, result.map { Kin(packed: $0) })
        }
    }
}

extension DurableCall.Copy {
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
    }
}

extension DurableCall.Kin {
    fileprivate init(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        created = from.readStamp()
        isDeleted = from.readFlag()
        source = LogName(stored: from.readBytes()[...])
        forks = (0..<from.readCount(bytesMin: 4)).compactMap { _ in
            LogName(stored: from.readBytes()[...])
        }
    }
}
