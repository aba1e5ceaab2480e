import Accounts
import HTTPAPI
public import Identity
public import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Enforces `--rate` before a request causes any other work.
extension Shard {
    /// Counts the request whose head was just parsed. If it exceeds the rate, this replies with an
    /// error and returns how many bytes the request was.
    ///
    /// The rest of an incomplete body is not read: the connection closes after the reply.
    @inline(never)
    mutating func refuseOverRate(_ connection: Connection, _ raw: RawSpan) -> Int? {
        guard !isLoading, !connection.flags.contains(.refused) else { return nil }

        let request = unsafe http.request(raw)
        guard isCounted(request), let sender = subject(of: request, connection) else { return nil }
        let verdict = accounts.rates.buckets.take(sender, nowNs: turn.startNs)
        if verdict.allowed { return nil }
        countRefusal(of: sender)
        beginNote(connection, request)
        defer { endNote(connection) }

        var used = Int(http.head.headByteCount)
        switch http.head.body {
        case .none: break
        case .length(let length) where length <= UInt64(raw.count - used): used += Int(length)
        case .length, .chunked:
            connection.flags.insert(.closeAfterReply)
            used = raw.count
        }
        var shape = shape(connection, request)
        if connection.flags.contains(.closeAfterReply) { shape.insert(.closes) }
        beginServing(connection)
        if asksForStream(request) {
            postponeStream(connection, shape, .tooManyRequests, .overRate)
        } else {
            var writer = unsafe beginReply(connection, shape, .tooManyRequests)
            HTTPReplyHead.field("Retry-After", decimal: verdict.retryAfterS, into: &writer)
            HTTPReplyHead.field("RateLimit-Limit", decimal: verdict.limit, into: &writer)
            HTTPReplyHead.field("RateLimit-Remaining", decimal: verdict.remaining, into: &writer)
            HTTPReplyHead.field("RateLimit-Reset", decimal: verdict.resetS, into: &writer)
            finishError(connection, shape, .tooManyRequests, ErrorText.overRate, writer)
        }
        endServing(connection, request)
        return used
    }

    /// Whether the request whose head was just parsed is for `/v1`.
    @inline(__always)
    func isOwnPath(_ raw: RawSpan) -> Bool {
        let path = http.head.path
        guard path.end >= path.start + 4 else { return false }
        return raw.integer(at: Int(path.start), as: UInt32.self)
            == UInt32(littleEndian: 0x2F31_762F)
    }

    /// Health probes, a browser's preflight requests and those that a backend has signed are not
    /// counted.
    mutating func isCounted(_ request: borrowing Request) -> Bool {
        let path = request.path
        return request.method != .options
            && !(path.equals("/health") || path.equals("/ready") || path.equals("/metrics"))
            && !path.equals("/cluster/file") && !isFromBackend(request)
    }

    mutating func countRefusal(of subject: RateSubject) {
        var user = RecordOwner.anonymous

        if case .user(let id) = subject,
            let number = store.owners.number(adding: id, name: RawSpan())
        {
            user = RecordOwner(rawValue: number)
        }
        store.countRefusal(at: .rate, of: user)
    }

    /// Counts an operation that is no HTTP request. False: it exceeds `--rate`.
    public mutating func isWithinRate(_ caller: Caller, at address: IPAddress) -> Bool {
        guard accounts.rates.countsAll, !caller.hasNoUserLimits else { return true }
        let subject: RateSubject =
            caller.isSignedIn
            ? .user(store.owners.identifier(of: caller.principal.rawValue)) : .address(address)
        if accounts.rates.buckets.take(subject, nowNs: turn.startNs).allowed { return true }
        store.countRefusal(at: .rate, of: caller.principal)
        return false
    }

    /// nil: no rate applies to the sender.
    mutating func subject(of request: borrowing Request, _ connection: Connection)
        -> RateSubject?
    {
        let authentication = authenticate(of: request)
        if case .user(let principal) = authentication {
            return credential(of: authentication).caller(atMs: turn.wallMs).hasNoUserLimits
                ? nil : .user(principal.user)
        }
        return .address(client(of: request, on: connection))
    }
}
