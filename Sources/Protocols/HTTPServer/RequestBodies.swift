import Glibc
import HTTPAPI
import Machine
import Pools
import Safety
import ShardRuntime
import Wire

/// Request bodies that arrive in several pieces. They have memory of their own, under one budget
/// for the node.
///
/// The memory grows with the bytes that have arrived, not with Content-Length, so a client can't
/// reserve memory by announcing a large body. The body of a request that will be refused is read
/// and discarded, so that the connection stays usable.
enum RequestBodies {
    /// The first allocation for a body. Each later one doubles it.
    private static let bodyBytesFirst = 16 * 1024

    static func beginBody(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard) {
        if Uploads.isUpload(connection, bytes, on: shard) {
            return Uploads.routeUpload(connection, bytes, on: &shard)
        }
        let headCount = Int(shard[.http].head.headByteCount)
        let acceptsBody =
            !connection.flags.contains(.refused)
            && Router.acceptsBody(shard[.http].head, bytes, on: shard)
        if shard[.http].head.expectsContinue {
            // The client decides whether it still sends a refused body, so the node could not tell
            // that body from the next request. This reply is final and closes the connection.
            guard acceptsBody else {
                connection.flags.insert(.closeAfterReply)

                return unsafe Requests.serveRequest(
                    connection, shard[.http].request(bytes), on: &shard)
            }
        }
        var tenant = Tenant.backend
        let isLongHead = budgetedBytes(ofHead: headCount) > 0
        // The body may have to wait for its sender's turn.
        if isLongHead || connection.flags.contains(.needsTenant) {
            tenant = unsafe Admission.resolveTenant(
                of: shard[.http].request(bytes), for: connection, on: &shard)
        }
        if isLongHead {
            guard shard.reserveBodyMemory(headCount, for: tenant) else {
                return connection.refuseBodyOverBudget(bytes, on: &shard)
            }
        }
        if shard[.http].head.expectsContinue, bytes.count == headCount {
            var writer = unsafe shard.outputWriter(for: connection)
            writer.write(HTTPReplyHead.continueLine)
            shard.commitOutput(connection, from: writer)
        }

        var chunks: HTTPChunkedDecoder? = nil
        var remaining: UInt64 = 0
        switch shard[.http].head.body {
        case .chunked: chunks = HTTPChunkedDecoder()
        case .length(let length): remaining = length
        case .none: break
        }
        // The head and a short body share a block of the pool: in a pipeline, every receive buffer
        // ends inside some request.
        let isShort = chunks == nil && Int(clamping: remaining) <= BlockPool.blockBytes - headCount
        var request: ArrivingRequest
        if isShort, let block = shard.acquireInputBlock() {
            request = unsafe ArrivingRequest(
                shard[.http].head, bytes, block: block, at: shard.baseAddress(ofInputBlock: block),
                bodyCapacity: Int(remaining))
        } else {
            request = ArrivingRequest(shard[.http].head, bytes)
        }
        request.chunks = chunks
        request.remaining = remaining
        request.discards = !acceptsBody
        request.tenant = tenant
        connection.arriving = shard[.http].arriving.insertAssumingCapacity(request)
        connection.phase = .body
    }

    /// Consumes bytes of the body and returns how many. The request is answered with its last byte.
    static func receiveBody(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard)
        -> Int
    {
        guard let id = connection.arriving else {
            return Uploads.receiveUploadBody(connection, bytes, on: &shard)
        }
        let count = bytes.count
        if shard[.http].arriving[id].chunks == nil {
            let length = Int(min(UInt64(count), shard[.http].arriving[id].remaining))
            shard[.http].arriving[id].remaining -= UInt64(length)
            shard[.http].arriving[id].receivedCount += length
            guard
                appendToBody(connection, id: id, bytes: bytes.extracting(first: length), on: &shard)
            else {
                return count
            }
            if shard[.http].arriving[id].remaining == 0 {
                completeRequest(connection, id, on: &shard)
            }
            return length
        }
        var used = 0
        while true {
            let rest = bytes.extracting(droppingFirst: used)
            let step = shard[.http].arriving[id].chunks!.decode(rest, limits: shard.settings.limits)
            switch step {
            case .needMore:
                shard[.http].arriving[id].receivedCount += count
                return count
            case .data(let start, let size):
                guard
                    appendToBody(
                        connection, id: id, bytes: rest.extracting(start..<start + size), on: &shard
                    )
                else {
                    return count
                }
                used += start + size
            case .end(let consumed):
                completeRequest(connection, id, on: &shard)
                return used + consumed
            case .violation(let violation):
                connection.refuseRequest(violation.status, ErrorText(violation.message), on: &shard)
                return count
            }
        }
    }

    /// False: the request was refused, and the rest of the input is ignored.
    private static func appendToBody(
        _ connection: Connection, id: ArrivingRequestID, bytes: RawSpan, on shard: inout Shard
    ) -> Bool {
        if shard[.http].arriving[id].discards || bytes.isEmpty { return true }
        let needed = shard[.http].arriving[id].bodyCount + bytes.count
        if needed > shard[.http].arriving[id].bodyCapacity {
            guard growBody(connection, id, to: needed, on: &shard) else { return false }
        }
        shard[.http].arriving[id].append(bytes)
        return true
    }

    private static func growBody(
        _ connection: Connection, _ id: ArrivingRequestID, to needed: Int, on shard: inout Shard
    ) -> Bool {
        let before = shard[.http].arriving[id].bodyCapacity
        var capacity = max(needed, 2 * before, bodyBytesFirst)
        if case .length(let length) = shard[.http].arriving[id].head.body {
            // The parser has checked the length against the limit, so it fits an Int.
            capacity = min(capacity, max(Int(length), needed))
        }
        if before == 0, budgetedBytes(ofHead: shard[.http].arriving[id].headCount) == 0 {
            // A copy, because the shard can't change while one of its requests is lent.
            let bytes = shard[.http].arriving[id].copyHeadBytes()
            let copy = ArrivingRequest(shard[.http].arriving[id].head, bytes.bytes)
            let tenant = copy.withRequest {
                Admission.resolveTenant(of: $0, for: connection, on: &shard)
            }
            shard[.http].arriving[id].tenant = tenant
        }
        if !shard.reserveBodyMemory(capacity - before, for: shard[.http].arriving[id].tenant) {
            connection.refuseBodyOverBudget(nil, on: &shard)
            return false
        }
        shard[.http].arriving[id].growBody(to: capacity)
        return true
    }

    /// A long head counts against the body budget: over HTTP/2, a few bytes can repeat it on every
    /// stream.
    private static func budgetedBytes(ofHead count: Int) -> Int { count > 1024 ? count : 0 }

    /// The body is complete: answers the request.
    private static func completeRequest(
        _ connection: Connection, _ id: ArrivingRequestID, on shard: inout Shard
    ) {
        // A route that refuses the request calls `dropArrivingRequest`, and the request is read
        // after that.
        let request = shard[.http].arriving.remove(id)
        shard[.http].arriving.shrinkIfEmpty()
        connection.arriving = nil
        connection.phase = .head
        connection.deadlineMeaning = .idle
        request.withRequest { Requests.serveRequest(connection, $0, on: &shard) }
        releaseMemory(of: request, on: &shard)
    }

    static func dropArrivingRequest(_ connection: Connection, on shard: inout Shard) {
        guard let id = connection.arriving else { return }
        connection.arriving = nil
        if connection.phase == .body { connection.phase = .head }
        let request = shard[.http].arriving.remove(id)
        shard[.http].arriving.shrinkIfEmpty()
        releaseMemory(of: request, on: &shard)
    }

    private static func releaseMemory(of request: consuming ArrivingRequest, on shard: inout Shard)
    {
        let head = budgetedBytes(ofHead: request.headCount)
        guard let block = request.block else {
            return shard.nodeState.releaseBodyMemory(
                head + request.bodyCapacity, of: request.tenant)
        }
        shard.nodeState.releaseBodyMemory(head, of: request.tenant)
        shard.releaseInputBlock(block)
    }
}
