import Accounts
import HTTPAPI
import Safety
import Storage
import Identity
import Keyspace
import Wire

/// The fast path of `/v1/kv`: GETs of short values on this shard, by a sender whose identity is
/// cached. A whole pipeline is counted at once for the rate limit and for usage, because both
/// counts are behind locks.
///
/// Every other request takes the general path (`Shard+OwnRecords`), which gives the same reply.
extension Shard {
    /// The length of `GET /v1/kv/`.
    private static var ownKeyPlace: Int { 11 }

    /// Whether the bytes begin with `GET /v1/kv/`.
    @inline(__always)
    static func isOwnRead(_ bytes: UnsafeRawPointer, count: Int) -> Bool {
        unsafe count > ownKeyPlace
            && bytes.loadUnaligned(as: UInt64.self) == 0x2F31_762F_2054_4547
            && bytes.loadUnaligned(fromByteOffset: 7, as: UInt32.self) == 0x2F76_6B2F
    }

    /// Answers the fast-path GETs at the start of the input. Returns how many bytes they consumed.
    @inline(never)
    mutating func answerPlainOwnReads(
        _ connection: Connection, _ bytes: UnsafePointer<UInt8>, count: Int
    ) -> Int {
        guard
            connection.flags.isDisjoint(with: [.defersReplies, .refused, .needsTLS, .logsRefusals]),
            !acceptsNoMoreRequests, !seemsUnfit, !isLoading, !hasLocks,
            !(store.isInCluster && (store.limits.isStrongByDefault || store.mapView != nil))
        else { return 0 }
        let reads = http.aheadReads
        let asked = unsafe parseOwnReads(connection, bytes, count: count)
        guard asked > 0,
            let caller = http.callers.caller(
                reads[0].section, nowMs: turn.wallMs, ends: accounts.authenticator.ends),
            caller.isSignedIn
        else { return 0 }
        let user = store.owners.identifier(of: caller.principal.rawValue)
        guard let table = ownTable(of: user) else { return 0 }
        let access = store.reading(table, caller)

        var allowed = asked
        var served = 0
        var bytesOut = 0
        while served < allowed, hasBlockRoom(connection) {
            let name = unsafe UnsafeRawBufferPointer(
                start: bytes + reads[served].key, count: reads[served].keyCount)
            let key = unsafe Key(table, name, hash: store.keyspace.hashing.hash(table, name.bytes))
            // A key of another shard is not found here, so it takes the general path.
            guard let record = unsafe store.keyspace.get(key, at: turn.wallMs),
                unsafe record.kind == .bytes,
                unsafe record.valueCount <= Self.plainValueBytesMax,
                unsafe access.covers(name.bytes, of: record.owner),
                unsafe !store.commitPoint.mustDelay(record)
            else { break }
            if served == 0, !caller.hasNoUserLimits {
                allowed = accounts.rates.buckets.take(upTo: asked, .user(user), nowNs: turn.startNs)
                if allowed == 0 { break }
            }
            unsafe replyPlainValue(connection, record)
            served &+= 1
            unsafe bytesOut &+= record.valueCount
        }
        guard served > 0 else { return 0 }
        if served < allowed, !caller.hasNoUserLimits {
            accounts.rates.buckets.refund(allowed - served, .user(user), nowNs: turn.startNs)
        }
        countUse(
            UsageCounts(reads: UInt64(served), bytesOut: UInt64(bytesOut)),
            of: caller.principal.rawValue)
        connection.turnRequests &-= Int32(served)
        if connection.deadlineMeaning == .head { connection.deadlineMeaning = .idle }
        return reads[served - 1].end
    }

    /// Fills `aheadReads` with the first requests that have the same header fields. Returns their
    /// number.
    private mutating func parseOwnReads(
        _ connection: Connection, _ bytes: UnsafePointer<UInt8>, count: Int
    ) -> Int {
        let reads = http.aheadReads
        let askedMax = min(PlainRead.aheadMax, Int(connection.turnRequests))
        var asked = 0
        var at = 0
        while asked < askedMax, unsafe Self.isOwnRead(bytes + at, count: count &- at) {
            let raw = unsafe UnsafeRawBufferPointer(start: bytes + at, count: count &- at)
            guard
                let (keyEnd, headEnd, section) = unsafe http.heads.recallPlainRead(
                    raw.bytes, keyPlace: Self.ownKeyPlace, connection: connection.number,
                    limits: settings.limits),
                keyEnd > Self.ownKeyPlace, keyEnd &- Self.ownKeyPlace <= Key.bytesMax,
                asked == 0 || section == reads[0].section
            else { break }
            reads[asked].key = at &+ Self.ownKeyPlace
            reads[asked].keyCount = keyEnd &- Self.ownKeyPlace
            reads[asked].section = section
            at &+= headEnd
            reads[asked].end = at
            asked &+= 1
        }
        return asked
    }

    /// The head of a reply with the longest content type and ETag.
    private static var valueHeadBytesMax: Int { ContentTypes.bytesMax + 384 }
    /// The longest value that fits `replyRoomBytes` together with its reply's head.
    private static var plainValueBytesMax: Int { ShardSettings.replyRoomBytes - valueHeadBytesMax }

    @inline(__always)
    private mutating func replyPlainValue(_ connection: Connection, _ record: Record) {
        var writer = unsafe beginValue(
            connection, [], .ok, type: record.contentType, count: record.valueCount)
        let tagBytes = unsafe EntityTag.fieldBytes &+ ByteWriter.decimalDigits(of: record.version)
        _ = unsafe EntityTag.writeField(
            version: record.version, stamp: record.stamp, to: writer.reserve(tagBytes))
        unsafe writer.write(record.value)
        commit(connection, writer)
    }
}
