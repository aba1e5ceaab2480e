import Accounts
import HTTPAPI
import Keyspace
import Machine
import Monitoring
import Safety
import ShardRuntime
import Storage
import Wire

/// The owner of the last record that was read, if the name needs no escapes. Owners' names are
/// never removed, so the bytes stay valid.
///
/// It is safe because it only keeps the pointer to the name, and each use of that is marked.
@safe struct PlainOwner {
    private(set) var number = UInt32.max
    private(set) var name = unsafe UnsafeRawBufferPointer(start: nil, count: 0)

    /// Caches an owner's name for replies. False: the name needs JSON escapes, or the record has no
    /// owner or a hidden one. Only the general path checks who may read such a record.
    mutating func remember(_ number: UInt32, _ owners: OwnerNumbers) -> Bool {
        guard !RecordOwner(rawValue: number).isHidden else { return false }
        let name = owners.name(of: number)
        guard name.count > 0, LossyJSONString.isPlainASCII(name) else { return false }
        self.number = number
        unsafe self.name = name.unsafeBuffer
        return true
    }
}

/// Plain reads, the fast path: a GET of an existing key in the last used table, by a client that
/// may read it. Nearly all reads are like this. Consecutive ones are answered together, directly
/// from the bytes of the requests. Reads of another shard's keys are forwarded
/// (`AskedReads`).
///
/// Every other request takes the general path, which gives the same reply (`HTTPServerTests`
/// compares the two) at three times the cost.
enum PlainReads {
    /// The longest head of a plain reply: the template, a length and an ETag. It includes the bytes
    /// past the end that writing touches.
    private static var headBytesMax: Int { 256 }

    /// Answers the fast-path GETs at the start of the input. Returns how many bytes they consumed.
    static func answerPlainReads(
        _ connection: Connection, _ bytes: UnsafePointer<UInt8>, count: Int, on shard: inout Shard
    ) -> Int {
        var keyAt = unsafe shard[.http].plainTable.keyOffsetOfGet(in: bytes, count: count)
        let isAlone = shard.shardCount == 1
        guard keyAt > 0, !shard.acceptsNoMoreRequests, !shard.seemsNotReady,
            connection.flags.isDisjoint(
                with: isAlone
                    ? [.defersReplies, .refused, .needsTLS, .logsRefusals]
                    : [.refused, .needsTLS, .logsRefusals, .writesStrongLog])
        else { return 0 }
        // A key may be locked by a transaction. The general path waits for the lock.
        guard !shard.hasLocks else { return 0 }
        let table = shard[.http].plainTable.number
        if shard.store.isInCluster,
            shard.store.isStrong(table) || shard.store.isSpread(table) || shard.hasDivertedWrites
        {
            return 0
        }
        let isPublic = shard.store.tables[table].rules.read == .open
        guard isAlone else {
            guard isPublic else { return 0 }
            return unsafe answerAcrossShards(
                connection, bytes, count: count, keyAt: keyAt, on: &shard)
        }
        let requestsMax = connection.turnRequests
        var shown = ShownOwner()

        var writer = unsafe ByteWriter(shard.mail.deferBuffer, capacity: 0)
        var used = 0
        var served: Int32 = 0
        let reads = shard[.http].aheadReads
        answering: while keyAt > 0, served < requestsMax {
            // Prefetch the records of the whole pipeline before the first one is needed.
            let asked = unsafe parseAhead(
                connection, bytes, from: used, count: count, keyAt: &keyAt, into: reads,
                table: table, served: served, requestsMax: requestsMax, isAlone: true, on: &shard)
            guard asked > 0 else { break }
            for place in 0..<asked {
                reads[place].record = shard.store.keyspace.prefetchRecord(reads[place].hash)
            }
            for place in 0..<asked {
                let name = unsafe reads[place].name(in: bytes)
                let key = unsafe Key(table, name, hash: reads[place].hash)
                guard
                    let record = unsafe shard.store.keyspace.get(
                        key, prefetched: reads[place].record, at: shard.turn.wallMs),
                    unsafe isPublic
                        || (shown.section == reads[place].section
                            && shown.owner == record.owner.rawValue)
                        || isShown(
                            name, of: record.owner, to: reads[place].section, &shown, on: &shard),
                    let size = unsafe plainSize(record, on: &shard)
                else { break answering }
                // Take the writer only now, and only for a reply that fits. Otherwise an empty
                // block would be sent.
                if served == 0 { writer = unsafe shard.outputWriter(for: connection) }
                guard writer.hasCapacity(size.total) else { break answering }
                unsafe writePlainReply(
                    record, size,
                    to: UnsafeMutableRawPointer(writer.appendUninitialized(size.count)),
                    on: &shard)
                used = reads[place].end
                served &+= 1
            }
        }
        guard served > 0 else { return 0 }
        noteServed(connection, served)
        shard.metrics.counters.replies2xx &+= UInt64(served)
        shard.commitOutput(connection, from: writer)
        return used
    }

    /// The same for an open table on a node with several shards. It serves `PlainRead.aheadMax` reads
    /// at most, so that `serve` checks the room in the mailboxes again.
    @inline(never)
    private static func answerAcrossShards(
        _ connection: Connection, _ bytes: UnsafePointer<UInt8>, count: Int, keyAt: Int,
        on shard: inout Shard
    ) -> Int {
        var keyAt = keyAt
        let table = shard[.http].plainTable.number
        let reads = shard[.http].aheadReads
        let asked = unsafe parseAhead(
            connection, bytes, from: 0, count: count, keyAt: &keyAt, into: reads, table: table,
            served: 0, requestsMax: connection.turnRequests, isAlone: false, on: &shard)
        let served = unsafe AskedReads.answerOrAsk(
            connection, bytes, count: asked, table: table, on: &shard)
        guard served > 0 else { return 0 }
        noteServed(connection, Int32(truncatingIfNeeded: served))
        return reads[served &- 1].end
    }

    @inline(always)
    private static func noteServed(_ connection: Connection, _ count: Int32) {
        connection.turnRequests &-= count
        // The head is complete, so its deadline ends. The next head gets its own.
        if connection.deadlineMeaning == .head {
            connection.deadlineMeaning = .idle
        }
    }

    /// Parses the next reads of a pipeline into `reads`, and returns how many they are. A single shard
    /// also prefetches their records. `keyAt` is where the key of the next request begins; 0 if it is
    /// no plain read.
    @inline(always)
    private static func parseAhead(
        _ connection: Connection, _ bytes: UnsafePointer<UInt8>, from start: Int, count: Int,
        keyAt: inout Int, into reads: ImmortalArray<PlainRead>, table: TableNumber, served: Int32,
        requestsMax: Int32, isAlone: Bool, on shard: inout Shard
    ) -> Int {
        var asked = 0
        var at = start
        while keyAt > 0, asked < PlainRead.aheadMax, served &+ Int32(asked) < requestsMax {
            let raw = unsafe UnsafeRawBufferPointer(start: bytes + at, count: count &- at)
            guard
                let (keyEnd, headEnd, section) = unsafe shard[.http].heads.parsePlainGetFromCache(
                    raw.bytes, keyOffset: keyAt, connection: connection.number,
                    limits: shard.settings.limits
                ),
                keyEnd > keyAt, keyEnd &- keyAt <= Key.bytesMax,
                // Reads that travel together have one sender.
                isAlone || asked == 0 || section == reads[0].section
            else { break }
            let name = unsafe UnsafeRawBufferPointer(rebasing: raw[keyAt..<keyEnd])
            // Field by field, because copying the whole struct would be a call.
            let place = asked
            reads[place].key = at &+ keyAt
            reads[place].keyCount = keyEnd &- keyAt
            reads[place].end = at &+ headEnd
            reads[place].section = section
            asked &+= 1
            if isAlone {
                let hash = unsafe shard.store.keyspace.hasher.hash(table, name.bytes)
                reads[place].hash = hash
                // `prefetchRecords` has already prefetched the first request of the turn.
                if asked > 1 { shard.store.keyspace.prefetchBucket(hash) }
            }
            at &+= headEnd
            keyAt = unsafe shard[.http].plainTable.keyOffsetOfGet(
                in: bytes + at, count: count &- at)
        }
        return asked
    }

    /// Whether the client that sent this header section may read a record. Also false if its
    /// identity is not cached.
    ///
    /// Not inlined: most tables are open, and the loop over their reads is faster without it.
    @inline(never)
    private static func isShown(
        _ key: UnsafeRawBufferPointer, of owner: RecordOwner, to section: HTTPHeadCache.Section,
        _ shown: inout ShownOwner, on shard: inout Shard
    ) -> Bool {
        guard
            let caller = shard[.http].callers.caller(
                for: section, nowMs: shard.turn.wallMs,
                revocationCount: shard.accounts.authenticator.revocationCount)
        else { return false }
        let access = shard.store.readAccess(to: shard[.http].plainTable.number, for: caller)
        guard unsafe access.permits(key.bytes, ownedBy: owner) else { return false }
        if !access.reach.contains(.onlyNamed) {
            shown = ShownOwner(section: section, owner: owner.rawValue)
        }
        return true
    }

    /// The size of a plain reply.
    struct PlainSize {
        var body: Int
        var digits: Int
        /// The room needed to write the reply. Writing touches some bytes past its end.
        var total: Int
        /// The whole reply, with the head that `okHead` has prepared.
        var count: Int
    }

    /// The size of the plain reply with this record; nil if the record needs the general path. Also
    /// prepares the head that `writePlainReply` writes next.
    @inline(__always)
    static func plainSize(_ record: Record, on shard: inout Shard) -> PlainSize? {
        guard unsafe !shard.store.commitPoint.mustDelayReply(revealing: record) else { return nil }
        if unsafe shard[.http].plainOwner.number != record.owner.rawValue {
            guard unsafe shard[.http].plainOwner.remember(record.owner.rawValue, shard.store.owners)
            else {
                return nil
            }
        }
        let digits = unsafe ByteWriter.decimalDigitCount(of: record.version)
        guard
            let size = unsafe RecordText.plainByteCount(
                record, ownerCount: unsafe shard[.http].plainOwner.name.count, versionDigits: digits
            ),
            size <= BlockPool.blockBytes &- headBytesMax
        else { return nil }
        let headCount = shard[.http].okHead.prepareHead(contentLength: size)
        return PlainSize(
            body: size, digits: digits, total: size &+ headBytesMax,
            count: headCount &+ EntityTag.fieldBytes &+ digits &+ size)
    }

    /// Writes the reply that `plainSize` has just measured. There must be room for `size.total`
    /// bytes.
    @unsafe @inline(always)
    static func writePlainReply(
        _ record: Record, _ size: PlainSize, to answer: UnsafeMutableRawPointer,
        on shard: inout Shard
    ) {
        unsafe shard[.http].okHead.copyPreparedHead(to: answer)
        let headCount = size.count &- EntityTag.fieldBytes &- size.digits &- size.body
        let body = unsafe EntityTag.writeField(
            version: record.version, stamp: record.stamp, to: answer + headCount)
        unsafe RecordText.writePlain(record, owner: shard[.http].plainOwner.name, to: body)
    }

    /// Caches the identity of the current request for later requests with the same header section.
    static func rememberCaller(
        _ credential: Credential, of request: borrowing Request, on shard: inout Shard
    ) {
        guard let section = shard[.http].heads.section else { return }
        shard[.http].callers.store(
            section, caller: credential.caller(atMs: shard.turn.wallMs),
            endsAtMs: min(credential.endsAtMs, shard.turn.wallMs + CallerCache.lifetimeMs),
            revocationCount: shard.accounts.authenticator.revocationCount,
            hasLocalHeaders: shard.shardCount > 1 && Authorization.hasLocalHead(request, on: &shard)
        )
    }
}

/// Caches an access check within one pipeline: the sender of this header section may read all
/// records of this owner.
private struct ShownOwner {
    var section = HTTPHeadCache.Section.none
    var owner: UInt32?
}

/// A read in a pipeline that was parsed and not yet answered: its position in the input.
struct PlainRead: BitwiseCopyable {
    /// How many reads are parsed before the first one is answered.
    static let aheadMax = 16

    var key = 0
    var keyCount = 0
    var end = 0
    var hash: UInt64 = 0
    /// The part of the request's head from the HTTP version on.
    var section = HTTPHeadCache.Section.none
    var record = PrefetchedRecord.none
    /// The shard that owns the key. Set only on a node with several shards.
    var shard = 0
    /// Set only for a key of another shard, which has no `hash` and no `record` here.
    var ticket: UInt64 = 0

    @inline(always)
    func name(in input: UnsafePointer<UInt8>) -> UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: input + key, count: keyCount)
    }
}
