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
@safe struct OwnerNameCache {
    private(set) var number = UInt32.max
    private(set) var name = unsafe UnsafeRawBufferPointer(start: nil, count: 0)

    /// Caches an owner's name for replies. False: the name needs JSON escapes, or the record has no
    /// owner or a hidden one. Only the general path checks who may read such a record.
    mutating func cacheName(of number: UInt32, in owners: OwnerNumbers) -> Bool {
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
/// (`ForwardedReads`).
///
/// Every other request takes the general path, which gives the same reply (`HTTPServerTests`
/// compares the two) at three times the cost.
enum PlainReads {
    /// The longest head of a plain reply: the template, a length and an ETag. It includes the bytes
    /// past the end that writing touches.
    private static var headBytesMax: Int { 256 }

    /// Answers the fast-path GETs at the start of the input. Returns how many bytes they consumed.
    static func servePipelinedGets(
        _ connection: Connection, input bytes: UnsafePointer<UInt8>, count: Int,
        on shard: inout Shard
    ) -> Int {
        var keyOffset = unsafe shard[.http].tableCache.keyOffsetOfGet(in: bytes, count: count)
        let isSingleShard = shard.shardCount == 1
        guard keyOffset > 0, !shard.acceptsNoMoreRequests, !shard.seemsNotReady,
            connection.flags.isDisjoint(
                with: isSingleShard
                    ? [.defersReplies, .refused, .needsTLS, .logsRefusals]
                    : [.refused, .needsTLS, .logsRefusals, .hasOrderedWrite])
        else { return 0 }
        // A key may be locked by a transaction. The general path waits for the lock.
        guard !shard.hasLocks else { return 0 }
        let table = shard[.http].tableCache.number
        if shard.store.isInCluster, shard.store.isStrong(table) || shard.store.isSpread(table) {
            return 0
        }
        let isPublic = shard.store.tables[table].rules.read == .open
        guard isSingleShard else {
            guard isPublic else { return 0 }
            return unsafe serveAcrossShards(
                connection, input: bytes, count: count, keyOffset: keyOffset, on: &shard)
        }
        let requestsMax = connection.turnRequests
        var cached = CachedAccess()

        var writer = unsafe ByteWriter(shard.mail.deferBuffer, capacity: 0)
        var used = 0
        var served: Int32 = 0
        let reads = shard[.http].pipelinedReads
        answering: while keyOffset > 0, served < requestsMax {
            // Prefetch the records of the whole pipeline before the first one is needed.
            let parsed = unsafe parsePipeline(
                connection, input: bytes, from: used, count: count, keyOffset: &keyOffset,
                into: reads, table: table, served: served, requestsMax: requestsMax,
                isSingleShard: true, on: &shard)
            guard parsed > 0 else { break }
            for index in 0..<parsed {
                reads[index].record = shard.store.keyspace.prefetchRecord(reads[index].hash)
            }
            for index in 0..<parsed {
                let name = unsafe reads[index].keyBytes(in: bytes)
                let key = unsafe Key(table, name, hash: reads[index].hash)
                guard
                    let record = unsafe shard.store.keyspace.get(
                        key, prefetched: reads[index].record, at: shard.turn.wallMs),
                    unsafe isPublic
                        || (cached.section == reads[index].section
                            && cached.owner == record.owner.rawValue)
                        || mayRead(
                            name, of: record.owner, section: reads[index].section, cache: &cached,
                            on: &shard),
                    let size = unsafe measureReply(record, on: &shard)
                else { break answering }
                // Take the writer only now, and only for a reply that fits. Otherwise an empty
                // block would be sent.
                if served == 0 { writer = unsafe shard.outputWriter(for: connection) }
                guard writer.hasCapacity(size.total) else { break answering }
                unsafe writePlainReply(
                    record, size,
                    to: UnsafeMutableRawPointer(writer.appendUninitialized(size.count)), on: &shard)
                used = reads[index].end
                served &+= 1
            }
        }
        guard served > 0 else { return 0 }
        recordServed(connection, count: served)
        shard.metrics.counters.replies2xx &+= UInt64(served)
        shard.commitOutput(connection, from: writer)
        return used
    }

    /// The same for an open table on a node with several shards. It serves `PlainRead.batchMax`
    /// reads at most, so that `serveInput` checks the space in the mailboxes again.
    @inline(never)
    private static func serveAcrossShards(
        _ connection: Connection, input bytes: UnsafePointer<UInt8>, count: Int, keyOffset: Int,
        on shard: inout Shard
    ) -> Int {
        var keyOffset = keyOffset
        let table = shard[.http].tableCache.number
        let reads = shard[.http].pipelinedReads
        let parsed = unsafe parsePipeline(
            connection, input: bytes, from: 0, count: count, keyOffset: &keyOffset, into: reads,
            table: table, served: 0, requestsMax: connection.turnRequests, isSingleShard: false,
            on: &shard)
        let served = unsafe ForwardedReads.serveOrForward(
            connection, input: bytes, count: parsed, table: table, on: &shard)
        guard served > 0 else { return 0 }
        recordServed(connection, count: Int32(truncatingIfNeeded: served))
        return reads[served &- 1].end
    }

    @inline(always)
    private static func recordServed(_ connection: Connection, count: Int32) {
        connection.turnRequests &-= count
        // The head is complete, so its deadline ends. The next head gets its own.
        if connection.deadlineMeaning == .head {
            connection.deadlineMeaning = .idle
        }
    }

    /// Parses the next reads of a pipeline into `reads`, and returns how many they are. A single shard
    /// also prefetches their records. `keyOffset` is where the key of the next request begins; 0 if
    /// it is no plain read.
    @inline(always)
    private static func parsePipeline(
        _ connection: Connection, input bytes: UnsafePointer<UInt8>, from start: Int, count: Int,
        keyOffset: inout Int, into reads: ImmortalArray<PlainRead>, table: TableNumber,
        served: Int32, requestsMax: Int32, isSingleShard: Bool, on shard: inout Shard
    ) -> Int {
        var parsed = 0
        var offset = start
        while keyOffset > 0, parsed < PlainRead.batchMax, served &+ Int32(parsed) < requestsMax {
            let raw = unsafe UnsafeRawBufferPointer(start: bytes + offset, count: count &- offset)
            guard
                let (keyEnd, headEnd, section) = unsafe shard[.http].heads.parsePlainGetFromCache(
                    raw.bytes, keyOffset: keyOffset, connection: connection.number,
                    limits: shard.settings.limits
                ),
                keyEnd > keyOffset, keyEnd &- keyOffset <= Key.bytesMax,
                // Reads that travel together have one sender.
                isSingleShard || parsed == 0 || section == reads[0].section
            else { break }
            let name = unsafe UnsafeRawBufferPointer(rebasing: raw[keyOffset..<keyEnd])
            // Field by field, because copying the whole struct would be a call.
            let index = parsed
            reads[index].key = offset &+ keyOffset
            reads[index].keyCount = keyEnd &- keyOffset
            reads[index].end = offset &+ headEnd
            reads[index].section = section
            parsed &+= 1
            if isSingleShard {
                let hash = unsafe shard.store.keyspace.hasher.hash(table, name.bytes)
                reads[index].hash = hash
                // `prefetchRecords` has already prefetched the first request of the turn.
                if parsed > 1 { shard.store.keyspace.prefetchBucket(hash) }
            }
            offset &+= headEnd
            keyOffset = unsafe shard[.http].tableCache.keyOffsetOfGet(
                in: bytes + offset, count: count &- offset)
        }
        return parsed
    }

    /// Whether the client that sent this header section may read a record. Also false if its
    /// identity is not cached.
    ///
    /// Not inlined: most tables are open, and the loop over their reads is faster without it.
    @inline(never)
    private static func mayRead(
        _ key: UnsafeRawBufferPointer, of owner: RecordOwner, section: HTTPHeadCache.Section,
        cache cached: inout CachedAccess, on shard: inout Shard
    ) -> Bool {
        guard
            let caller = Authorization.cachedCaller(of: section, on: &shard)
        else { return false }
        let access = shard.store.readAccess(to: shard[.http].tableCache.number, for: caller)
        guard unsafe access.permits(key.bytes, ownedBy: owner) else { return false }
        if !access.reach.contains(.onlyNamed) {
            cached = CachedAccess(section: section, owner: owner.rawValue)
        }
        return true
    }

    /// The size of a plain reply.
    struct ReplySize {
        var body: Int
        var digits: Int
        /// The space needed to write the reply. Writing touches some bytes past its end.
        var total: Int
        /// The whole reply, with the head that `okHead` has prepared.
        var count: Int
    }

    /// The size of the plain reply with this record; nil if the record needs the general path. Also
    /// prepares the head that `writePlainReply` writes next.
    @inline(__always)
    static func measureReply(_ record: Record, on shard: inout Shard) -> ReplySize? {
        guard unsafe !shard.store.commitPoint.mustDelayReply(revealing: record) else { return nil }
        if unsafe shard[.http].ownerCache.number != record.owner.rawValue {
            guard
                unsafe shard[.http].ownerCache.cacheName(
                    of: record.owner.rawValue, in: shard.store.owners)
            else {
                return nil
            }
        }
        let digits = unsafe ByteWriter.decimalDigitCount(of: record.version)
        guard
            let size = unsafe RecordText.plainByteCount(
                record, ownerCount: unsafe shard[.http].ownerCache.name.count, versionDigits: digits
            ),
            size <= BlockPool.blockBytes &- headBytesMax
        else { return nil }
        let headCount = shard[.http].okHead.prepareHead(contentLength: size)
        return ReplySize(
            body: size, digits: digits, total: size &+ headBytesMax,
            count: headCount &+ EntityTag.fieldBytes &+ digits &+ size)
    }

    /// Writes the reply that `measureReply` has just measured. There must be space for `size.total`
    /// bytes.
    @unsafe @inline(always)
    static func writePlainReply(
        _ record: Record, _ size: ReplySize, to destination: UnsafeMutableRawPointer,
        on shard: inout Shard
    ) {
        unsafe shard[.http].okHead.copyPreparedHead(to: destination)
        let headCount = size.count &- EntityTag.fieldBytes &- size.digits &- size.body
        let body = unsafe EntityTag.writeField(
            version: record.version, stamp: record.stamp, to: destination + headCount)
        unsafe RecordText.writePlain(record, owner: shard[.http].ownerCache.name, to: body)
    }
}

/// Caches an access check within one pipeline: the sender of this header section may read all
/// records of this owner.
private struct CachedAccess {
    var section = HTTPHeadCache.Section.none
    var owner: UInt32?
}

/// A read in a pipeline that was parsed and not yet answered: its position in the input.
struct PlainRead: BitwiseCopyable {
    /// How many reads are parsed before the first one is answered.
    static let batchMax = 16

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
    func keyBytes(in input: UnsafePointer<UInt8>) -> UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: input + key, count: keyCount)
    }
}
