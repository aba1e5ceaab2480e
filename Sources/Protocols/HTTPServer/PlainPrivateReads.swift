import Accounts
import HTTPAPI
import Identity
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// The fast path of `/v1/kv`: GETs of short values on this shard, by a sender whose identity is
/// cached. A whole pipeline is counted at once for the rate limit and for usage, because both
/// counts are behind locks.
///
/// Every other request takes the general path (`PrivateSpaceRoutes`), which gives the same reply.
enum PlainPrivateReads {
    /// The length of `GET /v1/kv/` if the bytes begin with that; otherwise 0.
    @inline(__always)
    static func keyOffsetOfGet(in bytes: UnsafeRawPointer, count: Int) -> Int {
        let length = 11
        let isRead =
            unsafe count > length
            && bytes.loadUnaligned(as: UInt64.self) == 0x2F31_762F_2054_4547
            && bytes.loadUnaligned(fromByteOffset: 7, as: UInt32.self) == 0x2F76_6B2F
        return isRead ? length : 0
    }

    /// Answers the fast-path GETs at the start of the input. Returns how many bytes they consumed.
    @inline(never)
    static func servePipelinedGets(
        _ connection: Connection, input bytes: UnsafePointer<UInt8>, count: Int,
        on shard: inout Shard
    ) -> Int {
        guard
            connection.flags.isDisjoint(with: [.defersReplies, .refused, .needsTLS, .logsRefusals]),
            !shard.acceptsNoMoreRequests, !shard.seemsNotReady, !shard.isLoading, !shard.hasLocks,
            !(shard.store.isInCluster
                && (shard.store.limits.isStrongByDefault || shard.store.mapView != nil))
        else { return 0 }
        let pipeline = shard[.http].pipeline
        let reads = pipeline.reads
        var keyOffset = unsafe keyOffsetOfGet(in: bytes, count: count)
        let parsed = unsafe pipeline.parse(
            .privateSpace, of: connection, input: bytes, from: 0, count: count,
            keyOffset: &keyOffset,
            countMax: Int(connection.turnRequests), table: 0, on: &shard)
        guard parsed > 0,
            let caller = Authorization.cachedCaller(of: reads[0].section, on: &shard),
            caller.isSignedIn
        else { return 0 }
        let user = shard.store.owners.identifier(of: caller.principal.rawValue)
        guard let table = shard.privateTable(of: user) else { return 0 }
        let access = shard.store.readAccess(to: table, for: caller)

        var allowed = parsed
        var served = 0
        var bytesOut = 0
        while served < allowed, shard.hasBlockCapacity(connection) {
            let name = unsafe reads[served].keyBytes(in: bytes)
            let key = unsafe Key(
                table, name, hash: shard.store.keyspace.hasher.hash(table, name.bytes))
            // A key of another shard is not found here, so it takes the general path.
            guard let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs),
                unsafe record.kind == .bytes,
                unsafe record.valueCount <= plainValueBytesMax,
                unsafe access.permits(name.bytes, ownedBy: record.owner),
                unsafe !shard.store.commitPoint.mustDelayReply(revealing: record)
            else { break }
            if served == 0, !caller.hasNoUserLimits {
                allowed = shard.accounts.rates.buckets.acquire(
                    upTo: parsed, for: .user(user), nowNs: shard.turn.startNs)
                if allowed == 0 { break }
            }
            var writer = unsafe connection.beginValueReply(
                [], .ok, type: record.contentType, count: record.valueCount, on: &shard)
            let tagBytes =
                unsafe EntityTag.fieldBytes &+ ByteWriter.decimalDigitCount(of: record.version)
            _ = unsafe EntityTag.writeField(
                version: record.version, stamp: record.stamp,
                to: writer.appendUninitialized(tagBytes))
            unsafe writer.write(record.value)
            shard.commitOutput(connection, from: writer)
            served &+= 1
            unsafe bytesOut &+= record.valueCount
        }
        guard served > 0 else { return 0 }
        if served < allowed, !caller.hasNoUserLimits {
            shard.accounts.rates.buckets.refund(
                allowed - served, to: .user(user), nowNs: shard.turn.startNs)
        }
        shard.countUsage(
            UsageCounts(reads: UInt64(served), bytesOut: UInt64(bytesOut)),
            of: caller.principal.rawValue)
        connection.countRequests(Int32(served))
        return reads[served - 1].end
    }

    /// The head of a reply with the longest content type and ETag.
    private static var valueHeadBytesMax: Int { ContentTypes.bytesMax + 384 }
    /// The longest value that fits `replyReserveBytes` together with its reply's head.
    private static var plainValueBytesMax: Int {
        ShardSettings.replyReserveBytes - valueHeadBytesMax
    }

}
