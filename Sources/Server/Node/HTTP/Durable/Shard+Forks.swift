import Accounts
import Buffers
import Cluster
import HTTPAPI
import Keyspace
import Safety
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
extension Shard {
    private static var sliceBytesMax: Int { 256 << 10 }
    /// An unfinished fork expires this long after its last slice, in case its client or node is gone.
    private static var unfinishedMs: Int64 { 30_000 }
    /// How many logs one request looks at to free a name.
    private static var releaseStepsMax: Int { 256 }
    private static var forksSide: [UInt8] { Array("forks".utf8) }

    // MARK: Steps on other logs

    mutating func run(
        _ kind: ForkStep, _ argument: [UInt8] = [], at name: LogName, _ call: DurableCall,
        then: @escaping (inout Shard, Result<[UInt8], DurableReply>) -> Void
    ) {
        guard !isForeign(name) else { return pass(kind, argument, at: name, call, then: then) }
        // A look counts as a write, so that a cluster's leader answers, which knows the newest
        // forks.
        unsafe step(
            call, at: name, writes: kind != .read,
            run: { (shard, work, key) throws(DurableReply) in
                var from = Unpacker(argument)
                return try unsafe shard.run(kind, &from, call, work, key)
            }, then: then)
    }

    private mutating func run(
        _ kind: ForkStep, _ from: inout Unpacker, _ call: DurableCall, _ work: TableWork, _ key: Key
    ) throws(DurableReply) -> [UInt8] {
        var packer = Packer()
        let log = unsafe store.keyspace.get(key, at: turn.wallMs).flatMap {
            unsafe $0.kind == .log ? $0 : nil
        }
        switch kind {
        case .read:
            guard let point = call.request.fork else { throw .noLog }
            let before = from.left > 0 ? Copy(from: &from) : nil
            try unsafe readSlice(call, point, before, work, key).pack(into: &packer)
        case .list:
            guard let log = unsafe log, unsafe log.created == from.takeStamp() else { break }
            var forks = unsafe forks(of: log)
            forks.add(call.name)
            try unsafe setSide(Self.forksSide, of: key, to: forks.stored)
        case .look:
            guard let log = unsafe log else { throw .noLog }
            unsafe kin(of: log).pack(into: &packer)
        case .remove: try unsafe remove(key, created: from.takeStamp(), if: .deleted)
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

    mutating func fork(_ call: DurableCall) { copySlice(call, nil) }

    private mutating func copySlice(_ call: DurableCall, _ before: Copy?) {
        guard let point = call.request.fork else { return }
        var packer = Packer()
        before?.pack(into: &packer)
        run(.read, packer.bytes, at: point.source, call) { shard, result in
            switch result {
            case .failure(let reply): shard.abandonFork(call, before, reply)
            case .success(let bytes):
                var from = Unpacker(bytes)
                shard.storeSlice(call, point, Copy(from: &from))
            }
        }
    }

    private mutating func storeSlice(_ call: DurableCall, _ point: ForkPoint, _ copy: Copy) {
        let held = SharedBytes.make(
            copy.slice.count, countedIn: clientMemory, for: replyMemory.payer
        ) {
            $0.write(copy.slice.bytes)
        }
        guard let slice = held else {
            return abandonFork(call, copy, .later(ErrorText(Outcome.tooMuchHeld)))
        }
        unsafe step(call, at: call.name, writes: true, bytes: slice.span) {
            (shard, work, key) throws(DurableReply) in
            defer { withExtendedLifetime(slice) {} }
            return try unsafe shard.writeSlice(call, point, copy, work, key)
        } then: { (shard, result: Result<Copy, DurableReply>) in
            switch result {
            case .failure(let reply): shard.abandonFork(call, copy, reply)
            case .success(let next) where next.reached != next.through: shard.copySlice(call, next)
            case .success(let last): shard.listFork(call, point, last)
            }
        }
    }

    private mutating func readSlice(
        _ call: DurableCall, _ point: ForkPoint, _ before: Copy?, _ work: TableWork, _ key: Key
    ) throws(DurableReply) -> Copy {
        guard let record = try unsafe log(for: work, key) else {
            throw .error(.notFound, "There is no log at the path of Stream-Forked-From")
        }
        let log = unsafe Log(record)
        guard unsafe log.durableStatus == nil,
            unsafe before?.sourceCreated ?? record.created == record.created
        else {
            throw .error(.conflict, "The source of the fork is deleted")
        }
        var copy = if let before { before } else { try unsafe plan(call, point, record) }
        var cursor = unsafe store.seek(log, .after(copy.reached))
        let slice = unsafe store.copyLog(
            &cursor, through: copy.through, bytesMax: Self.sliceBytesMax)
        try Self.check(cursor)
        copy.reached = cursor.offset
        copy.slice = slice
        guard copy.reached == copy.through, copy.partCount > 0 else { return copy }
        guard let entry = unsafe store.next(&cursor) else { throw .later("The source has changed") }
        copy.part = unsafe Array(entry.bytes.prefix(copy.partCount))
        return copy
    }

    private mutating func plan(
        _ call: DurableCall, _ point: ForkPoint, _ source: Record
    ) throws(DurableReply) -> Copy {
        let log = unsafe Log(source)
        guard unsafe call.request.contentType ?? log.type == log.type else { throw .otherType }
        var cursor = unsafe store.seek(log, .after(point.offset ?? log.end))
        guard cursor.state != .ahead else {
            throw .bad("The source ends before Stream-Fork-Offset")
        }
        try Self.check(cursor)
        var copy = unsafe Copy(
            sourceCreated: source.created,
            isOwnersFork: source.owner == call.credential.principal, type: log.type,
            lifetime: call.request.lifetime ?? Self.lifetime(of: source), start: log.start,
            through: cursor.offset, reached: log.start)
        cursor.holesLeft = LogCursor.holesPerStep
        var left = point.extra
        var append = Stamp?.none
        while left > 0 {
            // The entries of one append share their stamp.
            guard let entry = unsafe store.next(&cursor),
                append ?? entry.offset.stamp == entry.offset.stamp
            else {
                try Self.check(cursor)
                throw .bad("Stream-Fork-Sub-Offset lies beyond the next append")
            }
            append = entry.offset.stamp
            let size = copy.type.isJSON ? 1 : unsafe entry.bytes.count
            if left < size { copy.partCount = left } else { copy.through = entry.offset }
            left -= size
        }
        return copy
    }

    private mutating func writeSlice(
        _ call: DurableCall, _ point: ForkPoint, _ copy: Copy, _ work: TableWork, _ key: Key
    ) throws(DurableReply) -> Copy {
        let record = try unsafe record(for: work, key)
        guard unsafe record?.created == copy.forkCreated,
            unsafe record.map({ unsafe $0.kind == .log && Log($0).end == copy.end }) ?? true
        else { throw .error(.conflict, "Another request has written the fork's key meanwhile") }
        var write = unsafe logWrite(by: work, key)
        write.start = copy.start
        unsafe write.copied = work.value
        var own = [UInt8]()
        var places = [Range<Int>]()
        if copy.reached == copy.through, let body = call.body {
            write.status = 0
            configure(&write, call, copy.lifetime)
            let skipped = copy.part.count
            own += copy.part
            own.append(bytes: body.span)
            places = try AppendRules.entries(in: body.span, copy.type)
                .map { $0.lowerBound + skipped..<$0.upperBound + skipped }
            if skipped > 0 { places.insert(0..<skipped, at: 0) }
        } else {
            write.status = DurableStatus.unfinished.rawValue
            write.expiry = .at(turn.wallMs + Self.unfinishedMs)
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
            return try unsafe change(write, places, of: all.bytes)
        }
        next.forkCreated = unsafe store.keyspace.get(key, at: turn.wallMs)?.created
        return next
    }

    /// Removes what was copied, so that it takes none of its maker's quota.
    private mutating func abandonFork(_ call: DurableCall, _ copy: Copy?, _ reply: DurableReply) {
        guard let created = copy?.forkCreated else { return finish(call, reply) }
        unsafe step(call, at: call.name, writes: true) { (shard, _, key) throws(DurableReply) in
            try unsafe shard.remove(key, created: created, if: .unfinished)
        } then: { (shard, _: Result<Void, DurableReply>) in
            shard.finish(call, reply)
        }
    }

    /// Notes a finished fork in its source. The fork works even if that fails.
    private mutating func listFork(_ call: DurableCall, _ point: ForkPoint, _ copy: Copy) {
        let reply = Self.created(call, copy.type, end: copy.end)
        guard copy.isOwnersFork else { return finish(call, reply) }
        run(.list, Self.packed(copy.sourceCreated), at: point.source, call) { shard, _ in
            shard.finish(call, reply)
        }
    }

    private mutating func forks(of record: Record) -> ForkList {
        unsafe ForkList(stored: side(Self.forksSide, of: record) ?? [])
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

    private mutating func kin(of record: Record) -> Kin {
        unsafe Kin(
            created: record.created, isDeleted: Log(record).durableStatus == .deleted,
            source: ForkPoint.source(inNote: unsafe Array(Log(record).note)),
            forks: forks(of: record).names)
    }

    mutating func delete(_ call: DurableCall) {
        unsafe step(call, at: call.name, writes: true) { (shard, work, key) throws(DurableReply) in
            try unsafe shard.delete(work, key)
        } next: { (shard, kin: Kin) in
            guard kin.isDeleted || !kin.forks.isEmpty else {
                return shard.releaseSources(kin.source, call, DurableReply(.noContent))
            }
            shard.release(call.name, call) { shard, isGone in
                let reply =
                    !kin.isDeleted ? DurableReply(.noContent) : isGone ? .noLog : .deleted(.gone)
                shard.releaseSources(isGone ? kin.source : nil, call, reply)
            }
        }
    }

    private mutating func delete(_ work: TableWork, _ key: Key) throws(DurableReply) -> Kin {
        guard let record = try unsafe log(for: work, key) else { throw .noLog }
        let kin = unsafe kin(of: record)
        if kin.forks.isEmpty {
            try unsafe remove(key, created: record.created, if: Log(record).durableStatus)
        } else if !kin.isDeleted {
            var write = unsafe logWrite(by: work, key)
            write.status = DurableStatus.deleted.rawValue
            write.closes = true
            // One write trims only so much. The retention takes the rest.
            write.trim = LogTrim(count: 0)
            write.retention = unsafe Log(record).retention
            write.retention?.ageMs = 1
            try unsafe change(write)
        }
        return kin
    }

    private mutating func remove(_ key: Key, created: Stamp, if status: DurableStatus?)
        throws(DurableReply)
    {
        guard let record = unsafe store.keyspace.get(key, at: turn.wallMs),
            unsafe record.kind == .log,
            unsafe record.created == created, unsafe Log(record).durableStatus == status
        else { return }
        let outcome = unsafe outcome(of: Command(.delete, key, by: record.owner, reach: .all))
        guard outcome.status == .ok else { throw unsafe DurableReply(outcome) }
    }

    /// Removes the deleted sources that the deleted fork was the last to keep, and then replies.
    private mutating func releaseSources(
        _ name: LogName?, _ call: DurableCall, _ reply: DurableReply
    ) {
        guard let name else { return finish(call, reply) }
        look(at: name, call) { shard, kin in
            guard case .success(let kin?) = kin, kin.isDeleted else {
                return shard.finish(call, reply)
            }
            shard.release(name, call) { shard, isGone in
                shard.releaseSources(isGone ? kin.source : nil, call, reply)
            }
        }
    }

    /// Removes a deleted log if none of its forks is left. `then` learns whether the log is gone, or
    /// is no fork of `source`. This needs no rights: the owner has deleted the log already.
    mutating func release(
        _ name: LogName, forkOf source: LogName? = nil, _ call: DurableCall,
        then: @escaping (inout Shard, _ isGone: Bool) -> Void
    ) {
        look(at: name, call) { shard, result in
            guard case .success(let found) = result else { return then(&shard, false) }
            guard let kin = found, source == nil || source == kin.source else {
                return then(&shard, true)
            }
            guard kin.isDeleted else { return then(&shard, false) }
            shard.release(name, kin, forks: kin.forks[...], call, then: then)
        }
    }

    private mutating func release(
        _ name: LogName, _ kin: Kin, forks: ArraySlice<LogName>, _ call: DurableCall,
        then: @escaping (inout Shard, _ isGone: Bool) -> Void
    ) {
        if let fork = forks.first {
            return release(fork, forkOf: name, call) { shard, isGone in
                guard isGone else { return then(&shard, false) }
                shard.release(name, kin, forks: forks.dropFirst(), call, then: then)
            }
        }
        run(.remove, Self.packed(kin.created), at: name, call) { shard, result in
            then(&shard, (try? result.get()) != nil)
        }
    }

    private mutating func look(
        at name: LogName, _ call: DurableCall,
        then: @escaping (inout Shard, Result<Kin?, DurableReply>) -> Void
    ) {
        guard call.stepCount < Self.releaseStepsMax else {
            return then(&self, .failure(.later(.tooBusy)))
        }
        run(.look, at: name, call) { shard, result in
            if case .failure(let reply) = result, reply.status == .notFound {
                return then(&shard, .success(nil))
            }
            then(&shard, result.map { Kin(packed: $0) })
        }
    }
}

extension Shard.Copy {
    fileprivate init(from: inout Unpacker) {
        sourceCreated = from.takeStamp()
        isOwnersFork = from.takeFlag()
        type = MediaType(from.takeBytes())
        let ms = from.take(Int64.self)
        lifetime = ms == 0 ? nil : ms < 0 ? .sliding(ms: -1 - ms) : .until(ms: ms)
        let offsets = (0..<4).map { _ in
            LogOffset(stamp: from.takeStamp(), ordinal: from.take(UInt32.self))
        }
        start = offsets[0]
        through = offsets[1]
        reached = offsets[2]
        end = offsets[3]
        partCount = Int(from.take(Int64.self))
        forkCreated = from.takeStamps().first
        slice = from.takeBytes()
        part = from.takeBytes()
    }
}

extension Shard.Kin {
    fileprivate init(packed bytes: [UInt8]) {
        var from = Unpacker(bytes)
        created = from.takeStamp()
        isDeleted = from.takeFlag()
        source = LogName(stored: from.takeBytes()[...])
        forks = (0..<from.takeCount(bytesMin: 4)).compactMap { _ in
            LogName(stored: from.takeBytes()[...])
        }
    }
}
