import Accounts
import HTTPAPI
import Pools
import Safety
import Storage
import Glibc
import Identity
import Keyspace
import Machine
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

    mutating func beginBody(
        _ line: Line, _ bytes: UnsafeRawBufferPointer
    ) {
        if unsafe isUpload(line, bytes) { return unsafe answerUpload(line, bytes) }
        let headCount = unsafe Int(http.head.pointee.headByteCount)
        let takesBody =
            unsafe !line.flags.contains(.refused)
            && takesBody(http.head.pointee, bytes)
        if unsafe http.head.pointee.expectsContinue {
            // The client decides whether it still sends a refused body, so the node could not tell
            // that body from the next request. This reply is final and closes the connection.
            guard takesBody else {
                line.flags.insert(.closeAfterReply)
                let body = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
                return unsafe answer(line, Request(head: http.head, bytes: bytes, body: body))
            }
        }
        var payer = Payer.backend
        if Self.countedBytes(ofHead: headCount) > 0 {
            payer = unsafe self.payer(line, http.head, bytes)
            guard reserveBody(headCount, for: payer) else { return unsafe refuseBody(line, bytes) }
        }
        if unsafe http.head.pointee.expectsContinue, bytes.count == headCount {
            var writer = writer(line)
            writer.write(HTTPReplyHead.continueLine)
            commit(line, writer)
        }

        var chunks: HTTPChunkedDecoder? = nil
        var remaining: UInt64 = 0
        switch unsafe http.head.pointee.body {
        case .chunked: chunks = HTTPChunkedDecoder()
        case .length(let length): remaining = length
        case .none: break
        }
        // The request, its head and a short body share a block of the pool: in a pipeline, every
        // receive buffer ends inside some request.
        let headPlace = MemoryLayout<ArrivingRequest>.stride
        let bodyPlace = headPlace + headCount
        let isShort = chunks == nil && Int(clamping: remaining) <= BlockPool.blockBytes - bodyPlace
        let block = isShort ? takeInputBlock() : nil
        let memory: UnsafeMutableRawPointer
        if let block {
            unsafe memory = unsafe UnsafeMutableRawPointer(start(ofInputBlock: block))
        } else {
            unsafe memory = .allocate(byteCount: bodyPlace, alignment: 16)
        }
        unsafe (memory + headPlace).copyMemory(
            from: bytes.baseAddress.unsafelyUnwrapped, byteCount: headCount)
        let headBytes = unsafe (memory + headPlace).assumingMemoryBound(to: UInt8.self)
        let request = unsafe memory.bindMemory(to: ArrivingRequest.self, capacity: 1)
        unsafe request.initialize(
            to: ArrivingRequest(
                block: block, headBytes: headBytes, head: http.head.pointee, chunks: chunks,
                body: block == nil ? nil : headBytes + headCount, bodyCount: 0,
                bodyCapacity: block == nil ? 0 : Int(remaining), receivedCount: 0,
                discards: !takesBody, remaining: remaining,
                receivedBefore: 0, payer: payer))
        unsafe line.arriving = unsafe request
        line.phase = .body
    }

    /// Takes bytes of the body and returns how many. The request is answered with its last byte.
    mutating func takeBody(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int
    ) -> Int {
        guard let request = unsafe line.arriving else {
            return unsafe takeUploadBody(line, UnsafeRawBufferPointer(start: bytes, count: count))
        }
        if unsafe request.pointee.chunks == nil {
            let here = unsafe Int(min(UInt64(count), request.pointee.remaining))
            unsafe request.pointee.remaining -= UInt64(here)
            unsafe request.pointee.receivedCount += here
            guard unsafe store(line, bytes, count: here) else { return count }
            if unsafe request.pointee.remaining == 0 { complete(line) }
            return here
        }
        var used = 0
        while true {
            let rest = unsafe UnsafeRawBufferPointer(start: bytes + used, count: count - used)
            let step = unsafe request.pointee.chunks!.decode(rest.bytes, limits: settings.limits)
            switch step {
            case .needMore:
                unsafe request.pointee.receivedCount += count
                return count
            case .data(let start, let size):
                guard unsafe store(line, bytes + used + start, count: size) else { return count }
                used += start + size
            case .end(let consumed):
                complete(line)
                return used + consumed
            case .violation(let violation):
                refuseRequest(line, violation.status, ErrorText(violation.sentence))
                return count
            }
        }
    }

    /// False: the request was refused, and the rest of the input is ignored.
    private mutating func store(
        _ line: Line, _ bytes: UnsafePointer<UInt8>, count: Int
    ) -> Bool {
        let request = unsafe line.arriving.unsafelyUnwrapped
        if unsafe request.pointee.discards || count == 0 { return true }
        let needed = unsafe request.pointee.bodyCount + count
        if unsafe needed > request.pointee.bodyCapacity, !growBody(line, to: needed) {
            return false
        }
        unsafe (request.pointee.body.unsafelyUnwrapped + request.pointee.bodyCount)
            .update(from: bytes, count: count)
        unsafe request.pointee.bodyCount = needed
        return true
    }

    private mutating func growBody(_ line: Line, to needed: Int) -> Bool {
        let request = unsafe line.arriving.unsafelyUnwrapped
        let before = unsafe request.pointee.bodyCapacity
        var capacity = max(needed, 2 * before, Self.bodyBytesFirst)
        if case .length(let length) = unsafe request.pointee.head.body {
            // The parser has checked the length against the limit, so it fits an Int.
            capacity = min(capacity, max(Int(length), needed))
        }
        let headCount = unsafe Int(request.pointee.head.headByteCount)
        if before == 0, Self.countedBytes(ofHead: headCount) == 0 {
            let head = unsafe request.pointer(to: \.head).unsafelyUnwrapped
            let bytes = unsafe UnsafeRawBufferPointer(
                start: request.pointee.headBytes, count: headCount)
            let payer = unsafe payer(line, head, bytes)
            unsafe request.pointee.payer = payer
        }
        if unsafe !reserveBody(capacity - before, for: request.pointee.payer) {
            unsafe refuseBody(line, nil)
            return false
        }
        let larger = unsafe realloc(request.pointee.body, capacity)
        unsafe invariant(larger != nil, "out of memory for a body of \(capacity) bytes")
        unsafe request.pointee.body = unsafe larger?.assumingMemoryBound(to: UInt8.self)
        unsafe request.pointee.bodyCapacity = capacity
        return true
    }

    private mutating func payer(
        _ line: Line, _ head: UnsafePointer<HTTPRequestHead>, _ bytes: UnsafeRawBufferPointer
    ) -> Payer {
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        let request = unsafe Request(head: head, bytes: bytes, body: none)
        return findPayer(of: request, on: line)
    }

    private mutating func refuseBody(_ line: Line, _ raw: UnsafeRawBufferPointer?) {
        unsafe refuseRequest(
            line, .serviceUnavailable, "Too many request bodies are arriving at once: try again",
            toHead: false, raw: raw)
    }

    /// A long head counts against the body budget: over HTTP/2, a few bytes can repeat it on every
    /// stream.
    private static func countedBytes(ofHead count: Int) -> Int { count > 1024 ? count : 0 }

    /// The body is complete: answers the request.
    private mutating func complete(_ line: Line) {
        let request = unsafe line.arriving.unsafelyUnwrapped
        line.phase = .head
        line.deadlineMeaning = .idle
        let headBytes = unsafe UnsafeRawBufferPointer(
            start: request.pointee.headBytes, count: Int(request.pointee.head.headByteCount))
        let body = unsafe UnsafeRawBufferPointer(
            start: request.pointee.body, count: request.pointee.bodyCount)
        http.heads.forgetSection()
        unsafe answer(
            line,
            Request(
                head: request.pointer(to: \.head).unsafelyUnwrapped, bytes: headBytes, body: body))
        dropArriving(line)
    }

    mutating func dropArriving(_ line: Line) {
        guard let request = unsafe line.arriving else { return }
        unsafe line.arriving = nil
        if line.phase == .body { line.phase = .head }
        let head = Self.countedBytes(ofHead: unsafe Int(request.pointee.head.headByteCount))
        let arrived = unsafe request.move()
        if let block = arrived.block {
            nodeState.releaseBody(head, of: arrived.payer)
            return releaseInputBlock(block)
        }
        nodeState.releaseBody(head + arrived.bodyCapacity, of: arrived.payer)
        unsafe free(arrived.body)
        unsafe request.deallocate()
    }
}
