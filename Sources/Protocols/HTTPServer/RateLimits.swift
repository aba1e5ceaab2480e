import Accounts
import HTTPAPI
public import Identity
public import Keyspace
import Machine
import Safety
public import ShardRuntime
import Storage
import Wire

/// Enforces `--rate` before a request causes any other work.
public enum RateLimits {
    /// Counts the request whose head was just parsed. If it exceeds the rate, this replies with an
    /// error and returns how many bytes the request was.
    ///
    /// The rest of an incomplete body is not read: the connection closes after the reply.
    @inline(never)
    static func refuseIfOverRate(_ connection: Connection, _ raw: RawSpan, on shard: inout Shard)
        -> Int?
    {
        guard !shard.isLoading, !connection.flags.contains(.refused) else { return nil }

        let request = unsafe shard[.http].heads.request(raw)
        guard isCounted(request), !shard[.routes].isFromBackend(request, atMs: shard.turn.wallMs),
            let sender = rateSubject(of: request, from: connection, on: &shard)
        else { return nil }
        let verdict = shard.accounts.rates.buckets.acquire(for: sender, nowNs: shard.turn.startNs)
        if verdict.allowed { return nil }
        countRefusal(of: sender, in: &shard.store)
        Requests.beginLogEntry(connection, request, on: &shard)
        defer { shard.attachLoggedRequestToReply(on: connection) }

        var used = Int(shard[.http].heads.current.headByteCount)
        switch shard[.http].heads.current.body {
        case .none: break
        case .length(let length) where length <= UInt64(raw.count - used): used += Int(length)
        case .length, .chunked:
            connection.closeAfterReply()
            used = raw.count
        }
        var format = Requests.replyFormat(connection, request, on: &shard)
        if connection.flags.contains(.closeAfterReply) { format.insert(.closes) }
        shard.beginTrackingRefusal(on: connection)
        if request.asksForStream(scratch: shard.requestScratch) {
            connection.refuseStreamForNow(
                format, RequestRefusal(status: .tooManyRequests, message: .overRate), on: &shard)
        } else {
            var writer = unsafe connection.beginReply(format, .tooManyRequests, on: &shard)
            HTTPReplyHead.writeField("Retry-After", decimal: verdict.retryAfterS, into: &writer)
            HTTPReplyHead.writeField("RateLimit-Limit", decimal: verdict.limit, into: &writer)
            HTTPReplyHead.writeField(
                "RateLimit-Remaining", decimal: verdict.remaining, into: &writer)
            HTTPReplyHead.writeField("RateLimit-Reset", decimal: verdict.resetS, into: &writer)
            connection.finishErrorReply(
                format, .tooManyRequests, message: ErrorText.overRate, writer: writer, on: &shard)
        }
        RefusedRequests.endTrackingRefusal(connection, request, on: &shard)
        return used
    }

    /// Whether the `path` of a request is below `/v1`.
    @inline(__always)
    static func isPrivateSpacePath(_ path: ByteRange, in raw: RawSpan) -> Bool {
        guard path.end >= path.start + 4 else { return false }
        return raw.integer(at: Int(path.start), as: UInt32.self)
            == UInt32(littleEndian: 0x2F31_762F)
    }

    /// Health probes, a browser's preflight requests and other nodes are not counted.
    private static func isCounted(_ request: borrowing Request) -> Bool {
        let path = request.path
        return request.method != .options && !path.equals("/cluster/file")
            && !(path.equals("/health") || path.equals("/ready") || path.equals("/metrics"))
    }

    static func countRefusal(of subject: RateSubject, in store: inout Store) {
        var user = RecordOwner.anonymous
        if case .user(let id) = subject,
            let number = store.owners.number(adding: id, name: RawSpan())
        {
            user = RecordOwner(rawValue: number)
        }
        store.countRefusal(at: .rate, of: user)
    }

    /// Counts an operation that is no HTTP request. False: it exceeds `--rate`.
    public static func admitOperation(
        of caller: Caller, at address: IPAddress, on shard: inout Shard
    )
        -> Bool
    {
        guard shard.accounts.rates.countsAll, !caller.hasNoUserLimits else { return true }
        let subject: RateSubject =
            caller.isSignedIn
            ? .user(shard.store.owners.identifier(of: caller.principal.rawValue))
            : .address(address)
        if shard.accounts.rates.buckets.acquire(for: subject, nowNs: shard.turn.startNs).allowed {
            return true
        }
        shard.store.countRefusal(at: .rate, of: caller.principal)
        return false
    }

    /// nil: no rate applies to the sender.
    static func rateSubject(
        of request: borrowing Request, from connection: Connection, on shard: inout Shard
    ) -> RateSubject? {
        let authentication = Authorization.authenticate(of: request, on: &shard)
        if case .user(let principal) = authentication {
            return shard.credential(of: authentication).caller(atMs: shard.turn.wallMs)
                .hasNoUserLimits
                ? nil : .user(principal.user)
        }
        return .address(shard.clientAddress(of: request, on: connection))
    }
}
