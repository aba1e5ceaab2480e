import Glibc
import HTTPAPI
import Machine
import Pools
import Safety
import Wire

/// Request bodies that arrive in several pieces. They have memory of their own, under one budget
/// for the node.
///
/// The memory grows with the bytes that have arrived, not with Content-Length, so a client can't
/// reserve memory by announcing a large body. The body of a request that will be refused is read
/// and discarded, so that the connection stays usable.
extension Shard {
    /// The first allocation for a body. Each later one doubles it.
    private static let bodyBytesFirst = 16 * 1024

    mutating func beginBody(_ connection: Connection, _ bytes: RawSpan) {
        if isUpload(connection, bytes) { return answerUpload(connection, bytes) }
        let headCount = Int(http.head.headByteCount)
        let takesBody = !connection.flags.contains(.refused) && takesBody(http.head, bytes)
        if http.head.expectsContinue {
            // The client decides whether it still sends a refused body, so the node could not tell
            // that body from the next request. This reply is final and closes the connection.
            guard takesBody else {
                connection.flags.insert(.closeAfterReply)

                return unsafe answer(connection, http.request(bytes))
            }
        }
        var payer = Payer.backend
        let isLongHead = Self.countedBytes(ofHead: headCount) > 0
        // The body may have to wait for its sender's turn.
        if isLongHead || connection.flags.contains(.needsPayer) {
            payer = unsafe findPayer(of: http.request(bytes), on: connection)
        }
        if isLongHead {
            guard reserveBody(headCount, for: payer) else { return refuseBody(connection, bytes) }
        }
        if http.head.expectsContinue, bytes.count == headCount {
            var writer = unsafe writer(connection)
            writer.write(HTTPReplyHead.continueLine)
            commit(connection, writer)
        }

        var chunks: HTTPChunkedDecoder? = nil
        var remaining: UInt64 = 0
        switch http.head.body {
        case .chunked: chunks = HTTPChunkedDecoder()
        case .length(let length): remaining = length
        case .none: break
        }
        // The head and a short body share a block of the pool: in a pipeline, every receive buffer
        // ends inside some request.
        let isShort = chunks == nil && Int(clamping: remaining) <= BlockPool.blockBytes - headCount
        var request: ArrivingRequest
        if isShort, let block = takeInputBlock() {
            request = unsafe ArrivingRequest(
                http.head, bytes, block: block, at: start(ofInputBlock: block),
                bodyCapacity: Int(remaining))
        } else {
            request = ArrivingRequest(http.head, bytes)
        }
        request.chunks = chunks
        request.remaining = remaining
        request.discards = !takesBody
        request.payer = payer
        connection.arriving = http.arriving.insertWithinLimit(request)
        connection.phase = .body
    }

    /// Takes bytes of the body and returns how many. The request is answered with its last byte.
    mutating func takeBody(_ connection: Connection, _ bytes: RawSpan) -> Int {
        guard let id = connection.arriving else { return takeUploadBody(connection, bytes) }
        let count = bytes.count
        if http.arriving[id].chunks == nil {
            let here = Int(min(UInt64(count), http.arriving[id].remaining))
            http.arriving[id].remaining -= UInt64(here)
            http.arriving[id].receivedCount += here
            guard storeBody(connection, id, bytes.extracting(first: here)) else { return count }
            if http.arriving[id].remaining == 0 { complete(connection, id) }
            return here
        }
        var used = 0
        while true {
            let rest = bytes.extracting(droppingFirst: used)
            let step = http.arriving[id].chunks!.decode(rest, limits: settings.limits)
            switch step {
            case .needMore:
                http.arriving[id].receivedCount += count
                return count
            case .data(let start, let size):
                guard storeBody(connection, id, rest.extracting(start..<start + size)) else {
                    return count
                }
                used += start + size
            case .end(let consumed):
                complete(connection, id)
                return used + consumed
            case .violation(let violation):
                refuseRequest(connection, violation.status, ErrorText(violation.message))
                return count
            }
        }
    }

    /// False: the request was refused, and the rest of the input is ignored.
    private mutating func storeBody(
        _ connection: Connection, _ id: ArrivingRequestID, _ bytes: RawSpan
    ) -> Bool {
        if http.arriving[id].discards || bytes.isEmpty { return true }
        let needed = http.arriving[id].bodyCount + bytes.count
        if needed > http.arriving[id].bodyCapacity {
            guard growBody(connection, id, to: needed) else { return false }
        }
        http.arriving[id].append(bytes)
        return true
    }

    private mutating func growBody(
        _ connection: Connection, _ id: ArrivingRequestID, to needed: Int
    ) -> Bool {
        let before = http.arriving[id].bodyCapacity
        var capacity = max(needed, 2 * before, Self.bodyBytesFirst)
        if case .length(let length) = http.arriving[id].head.body {
            // The parser has checked the length against the limit, so it fits an Int.
            capacity = min(capacity, max(Int(length), needed))
        }
        if before == 0, Self.countedBytes(ofHead: http.arriving[id].headCount) == 0 {
            // A copy, because the shard can't change while one of its requests is lent.
            let bytes = http.arriving[id].copyHeadBytes()
            let copy = ArrivingRequest(http.arriving[id].head, bytes.bytes)
            let payer = copy.withRequest { findPayer(of: $0, on: connection) }
            http.arriving[id].payer = payer
        }
        if !reserveBody(capacity - before, for: http.arriving[id].payer) {
            refuseBody(connection, nil)
            return false
        }
        http.arriving[id].growBody(to: capacity)
        return true
    }

    private mutating func refuseBody(_ connection: Connection, _ raw: RawSpan?) {
        refuseRequest(
            connection, .serviceUnavailable,
            "Too many request bodies are arriving at once: try again",
            toHead: raw?.begins(with: "HEAD ") == true, raw: raw)
    }

    /// A long head counts against the body budget: over HTTP/2, a few bytes can repeat it on every
    /// stream.
    private static func countedBytes(ofHead count: Int) -> Int { count > 1024 ? count : 0 }

    /// The body is complete: answers the request.
    private mutating func complete(_ connection: Connection, _ id: ArrivingRequestID) {
        // A route that refuses the request calls `dropArriving`, and the request is read after that.
        let request = http.arriving.remove(id)
        http.arriving.shrinkIfEmpty()
        connection.arriving = nil
        connection.phase = .head
        connection.deadlineMeaning = .idle
        http.heads.forgetSection()
        request.withRequest { answer(connection, $0) }
        releaseMemory(of: request)
    }

    mutating func dropArriving(_ connection: Connection) {
        guard let id = connection.arriving else { return }
        connection.arriving = nil
        if connection.phase == .body { connection.phase = .head }
        let request = http.arriving.remove(id)
        http.arriving.shrinkIfEmpty()
        releaseMemory(of: request)
    }

    private mutating func releaseMemory(of request: consuming ArrivingRequest) {
        let head = Self.countedBytes(ofHead: request.headCount)
        guard let block = request.block else {
            return nodeState.releaseBody(head + request.bodyCapacity, of: request.payer)
        }
        nodeState.releaseBody(head, of: request.payer)
        releaseInputBlock(block)
    }
}
