import HTTPAPI
import Pools
import Safety
import ShardRuntime
public import Wire

/// Request bodies that arrive in several pieces. They have memory of their own, under one budget
/// for the node.
///
/// The memory grows with the bytes that have arrived, not with Content-Length, so a client can't
/// reserve memory by announcing a large body. The body of a request that will be refused is read
/// and discarded, so that the connection stays usable.
enum RequestBodies {
    static func beginBody(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard) {
        let request = unsafe shard[.http].heads.request(bytes)
        if shard[.routes].isUpload(request, on: connection) {
            return routeUpload(connection, request, on: &shard)
        }
        let acceptsBody =
            !connection.flags.contains(.refused)
            && shard[.routes].acceptsBody(
                of: request, on: connection, hasTestRoutes: shard.settings.testRoutes,
                scratch: shard.requestScratch
            )
        // The client decides whether it still sends a refused body, so the node could not tell
        // that body from the next request. This reply is final and closes the connection.
        if request.expectsContinue, !acceptsBody {
            connection.closeAfterReply()
            return Requests.serveRequest(connection, request, on: &shard)
        }
        var tenant = Tenant.backend
        let headCount = Int(shard[.http].heads.current.headByteCount)
        let isLongHead = ArrivingRequest.budgetedBytes(ofHead: headCount) > 0
        // The body may have to wait for its sender's turn.
        if isLongHead || connection.flags.contains(.needsTenant) {
            tenant = Admission.resolveTenant(of: request, for: connection, on: &shard)
        }
        if isLongHead, !shard.reserveBodyMemory(headCount, for: tenant) {
            return connection.refuseRequest(
                .serviceUnavailable, overBudget, toHead: bytes.begins(with: "HEAD "), raw: bytes,
                on: &shard)
        }
        if request.expectsContinue, bytes.count == headCount {
            var writer = unsafe shard.outputWriter(for: connection)
            writer.write(HTTPReplyHead.continueLine)
            shard.commitOutput(connection, from: writer)
        }
        let isShort = ArrivingRequest.fitsBlock(
            shard[.http].heads.current.body, headCount: headCount)
        let block = isShort ? shard.acquireInputBlock() : nil
        let arriving = unsafe ArrivingRequest(
            shard[.http].heads.current, bytes, discards: !acceptsBody, tenant: tenant,
            block: block.map {
                unsafe ($0, UnsafeMutableRawPointer(shard.baseAddress(ofInputBlock: $0)))
            })
        connection.arriving = shard[.http].arriving.insertAssumingCapacity(arriving)
        connection.phase = .body
    }

    private static var overBudget: ErrorText {
        "Too many request bodies are arriving at once: try again"
    }

    /// Routes an upload before its body has arrived, because that may be longer than any value. A reply
    /// that comes before the body's end closes the connection.
    @inline(never)
    private static func routeUpload(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) {
        let format = Requests.replyFormat(connection, request, on: &shard)
        connection.closeAfterReply()
        Requests.beginLogEntry(connection, request, on: &shard)
        Router.route(connection, request: request, format: format.union(.closes), on: &shard)
        shard.attachLoggedRequestToReply(on: connection)
        let upload = shard.producer(of: connection) as? any UploadReceiver
        if upload?.expectBody(keepingAlive: !format.contains(.closes)) == true {
            connection.keepOpenAfterReply()
        }
    }

    /// Consumes bytes of the body and returns how many. The request is answered with its last byte.
    static func receiveBody(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard)
        -> Int
    {
        guard let id = connection.arriving else {
            let upload = shard.producer(of: connection) as? any UploadReceiver
            return upload?.receiveBody(bytes, from: connection, on: &shard) ?? 0
        }
        if let (length, isLast) = shard[.http].arriving[id].take(upTo: bytes.count) {
            guard append(bytes.extracting(first: length), to: id, of: connection, on: &shard) else {
                return bytes.count
            }
            if isLast { complete(id, of: connection, on: &shard) }
            return length
        }
        let limits = shard.settings.limits
        var used = 0
        while true {
            switch shard[.http].arriving[id].decodeChunk(in: bytes, at: used, limits: limits) {
            case .needMore: return bytes.count
            case .data(let start, let size):
                let data = bytes.extracting(used + start..<used + start + size)
                guard append(data, to: id, of: connection, on: &shard) else { return bytes.count }
                used += start + size
            case .end(let consumed):
                complete(id, of: connection, on: &shard)
                return used + consumed
            case .violation(let violation):
                connection.refuseRequest(violation.status, ErrorText(violation.message), on: &shard)
                return bytes.count
            }
        }
    }

    /// False: the request was refused, and the rest of the input is ignored.
    private static func append(
        _ bytes: RawSpan, to id: ArrivingRequestID, of connection: Connection, on shard: inout Shard
    ) -> Bool {
        if let capacity = shard[.http].arriving[id].capacityNeeded(toAppend: bytes.count) {
            var tenant = shard[.http].arriving[id].tenant
            if shard[.http].arriving[id].needsTenant {
                // A copy, because the shard can't change while one of its requests is lent.
                let head = shard[.http].arriving[id].copyHeadBytes()
                let copy = unsafe ArrivingRequest(shard[.http].arriving[id].head, head.bytes)
                tenant = copy.withRequest {
                    Admission.resolveTenant(of: $0, for: connection, on: &shard)
                }
            }
            let growth = capacity - shard[.http].arriving[id].bodyCapacity
            guard shard.reserveBodyMemory(growth, for: tenant) else {
                connection.refuseRequest(.serviceUnavailable, overBudget, on: &shard)
                return false
            }
            shard[.http].arriving[id].growBody(to: capacity, chargedTo: tenant)
        }
        shard[.http].arriving[id].append(bytes)
        return true
    }

    /// The body is complete: answers the request.
    private static func complete(
        _ id: ArrivingRequestID, of connection: Connection, on shard: inout Shard
    ) {
        // A route that refuses the request would release it, and it is read after that.
        let request = shard[.http].arriving.remove(id, from: connection)
        connection.deadlineMeaning = .idle
        request.withRequest { Requests.serveRequest(connection, $0, on: &shard) }
        request.release(on: &shard)
    }
}

extension HTTPLimits {
    /// The limits of a request whose receiver bounds the body itself.
    public var forUploads: HTTPLimits {
        var limits = self
        limits.bodyBytesMax = 1 << 60
        return limits
    }
}
