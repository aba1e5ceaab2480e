import Accounts
import HTTPAPI
import Storage
import Identity
import Keyspace
import Wire

/// Enforces `--rate` before a request causes any other work.
extension Shard {
    /// Counts the request whose head was just parsed. If it exceeds the rate, this replies with an
    /// error and returns how many bytes the request was.
    ///
    /// The rest of an incomplete body is not read: the connection closes after the reply.
    @inline(never)
    mutating func refuseOverRate(_ line: Line, _ raw: UnsafeRawBufferPointer) -> Int? {
        guard !isLoading, !line.flags.contains(.refused) else { return nil }
        let nothing = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        let request = unsafe Request(head: http.head, bytes: raw, body: nothing)
        guard isCounted(request) else { return nil }
        let verdict = accounts.rates.buckets.take(subject(of: request, line), nowNs: turn.startNs)
        if verdict.allowed { return nil }
        beginNote(line, request)
        defer { endNote(line) }

        var used = unsafe Int(http.head.pointee.headByteCount)
        switch unsafe http.head.pointee.body {
        case .none: break
        case .length(let length) where length <= UInt64(raw.count - used): used += Int(length)
        case .length, .chunked:
            line.flags.insert(.closeAfterReply)
            used = raw.count
        }
        var shape = shape(line, request)
        if line.flags.contains(.closeAfterReply) { shape.insert(.closes) }
        if asksForStream(request) {
            // Browsers never reconnect to a stream that was answered with anything but 200.
            replyFarewell(line, shape)
        } else {
            var writer = beginReply(line, shape, .tooManyRequests)
            HTTPReplyHead.field("Retry-After", decimal: verdict.retryAfterS, into: &writer)
            HTTPReplyHead.field("RateLimit-Limit", decimal: verdict.limit, into: &writer)
            HTTPReplyHead.field("RateLimit-Remaining", decimal: verdict.remaining, into: &writer)
            HTTPReplyHead.field("RateLimit-Reset", decimal: verdict.resetS, into: &writer)
            finishError(line, shape, ErrorText.overRate, writer)
        }
        return used
    }

    /// Counts an operation on `/ws`. False: it exceeds the rate.
    @inline(never)
    mutating func mayAsk(_ session: UnsafeMutablePointer<WebSocketSession>) -> Bool {
        guard accounts.rates.countsAll else { return true }
        let asker = unsafe session.pointee.credential.asker(atMs: turn.wallMs)
        let subject: RateSubject =
            asker.isSignedIn
            ? .user(store.owners.identifier(of: asker.principal.rawValue))
            : unsafe .address(session.pointee.address)
        return accounts.rates.buckets.take(subject, nowNs: turn.startNs).allowed
    }

    /// Whether the request whose head was just parsed is for `/v1`.
    @inline(__always)
    func isOwnPath(_ raw: UnsafeRawBufferPointer) -> Bool {
        let path = unsafe http.head.pointee.path
        guard path.end >= path.start + 4 else { return false }
        return unsafe raw.loadUnaligned(fromByteOffset: Int(path.start), as: UInt32.self)
            == UInt32(littleEndian: 0x2F31_762F)
    }

    /// Health probes and a browser's preflight requests are not counted.
    private mutating func isCounted(_ request: borrowing Request) -> Bool {
        let path = request.path
        return request.method != .options
            && !(path.equals("/health") || path.equals("/ready") || path.equals("/metrics"))
            && !path.equals("/cluster/file")
    }

    private mutating func subject(of request: borrowing Request, _ line: Line) -> RateSubject {
        let authorization = unsafe request.field(.authorization)
        let apiKey = unsafe request.field(.xAPIKey)
        if unsafe authorization != nil || apiKey != nil,
            case .user(let principal) = unsafe accounts.authenticator.caller(
                authorization: authorization?.bytes, apiKey: apiKey?.bytes,
                nowS: turn.wallMs / 1000, owners: store.owners)
        {
            if let newOwner = accounts.authenticator.takeNewOwner() {
                storeOwner(newOwner.id, newOwner.name)
            }
            return .user(principal.user)
        }
        return .address(
            client(of: request, from: PeerAddress.of(transport.fd(of: line))))
    }
}
