import HTTPAPI
import Keyspace
import Monitoring
import Safety
import ShardRuntime
import Storage
import Wire

/// Plain reads, the fast path: a GET of an existing key in the last used table, by a client that
/// may read it. Nearly all reads are like this. Consecutive ones are answered together, directly
/// from the bytes of the requests. Reads of another shard's keys are forwarded
/// (`PipelinedReads`).
///
/// Every other request takes the general path, which gives the same reply (`HTTPEndToEndTests`
/// compares the two) at three times the cost.
enum PlainReads {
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
        let pipeline = shard[.http].pipeline
        let reads = pipeline.reads
        answering: while keyOffset > 0, served < requestsMax {
            // Prefetch the records of the whole pipeline before the first one is needed.
            let parsed = unsafe pipeline.parse(
                .onlyShard, of: connection, input: bytes, from: used, count: count,
                keyOffset: &keyOffset,
                countMax: Int(requestsMax &- served), table: table, on: &shard)
            guard parsed > 0 else { break }
            pipeline.prefetchRecords(count: parsed, in: &shard.store)
            for index in 0..<parsed {
                let name = unsafe reads[index].keyBytes(in: bytes)
                let key = unsafe Key(table, name, hash: reads[index].hash)
                guard
                    let record = unsafe shard.store.keyspace.get(
                        key, prefetched: reads[index].record, at: shard.turn.wallMs),
                    unsafe isPublic
                        || cached.covers(record.owner, for: reads[index].section)
                        || cached.check(
                            name, of: record.owner, for: reads[index].section, on: &shard),
                    let size = unsafe shard.states[.http].templates.measure(
                        record, in: &shard.storage.store)
                else { break answering }
                // Take the writer only now, and only for a reply that fits. Otherwise an empty
                // block would be sent.
                if served == 0 { writer = unsafe shard.outputWriter(for: connection) }
                guard writer.hasCapacity(size.total) else { break answering }
                unsafe shard[.http].templates.write(
                    record, size,
                    to: UnsafeMutableRawPointer(writer.appendUninitialized(size.count)))
                used = reads[index].end
                served &+= 1
            }
        }
        guard served > 0 else { return 0 }
        connection.countRequests(served)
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
        let pipeline = shard[.http].pipeline
        let parsed = unsafe pipeline.parse(
            .acrossShards, of: connection, input: bytes, from: 0, count: count,
            keyOffset: &keyOffset,
            countMax: Int(connection.turnRequests), table: table, on: &shard)
        let served = unsafe pipeline.serveOrForward(
            connection, input: bytes, count: parsed, table: table, on: &shard)
        guard served > 0 else { return 0 }
        connection.countRequests(Int32(truncatingIfNeeded: served))
        return pipeline.reads[served &- 1].end
    }

}

/// Caches an access check within one pipeline: the sender of this header section may read all
/// records of this owner.
private struct CachedAccess {
    private var section = HTTPHeadCache.Section.none
    private var owner: UInt32?

    @inline(always)
    func covers(_ owner: RecordOwner, for section: HTTPHeadCache.Section) -> Bool {
        self.section == section && self.owner == owner.rawValue
    }

    /// Whether the client that sent this header section may read a record. Also false if its
    /// identity is not cached.
    ///
    /// Not inlined: most tables are open, and the loop over their reads is faster without it.
    @inline(never)
    mutating func check(
        _ key: UnsafeRawBufferPointer, of owner: RecordOwner, for section: HTTPHeadCache.Section,
        on shard: inout Shard
    ) -> Bool {
        guard let caller = Authorization.cachedCaller(of: section, on: &shard) else { return false }
        let access = shard.store.readAccess(to: shard[.http].tableCache.number, for: caller)
        guard unsafe access.permits(key.bytes, ownedBy: owner) else { return false }
        if !access.reach.contains(.onlyNamed) {
            self.section = section
            self.owner = owner.rawValue
        }
        return true
    }
}
