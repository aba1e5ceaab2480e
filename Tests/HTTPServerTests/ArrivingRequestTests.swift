import HTTPAPI
import Pools
import Safety
import Testing
import Wire

@testable import HTTPServer

@Suite struct `A request whose body is arriving` {
    private func arriving(_ framing: String, discards: Bool = false) -> ArrivingRequest {
        let text = Array("PUT /t/key/k HTTP/1.1\r\nHost: h\r\n\(framing)\r\n\r\n".utf8)
        var head = HTTPRequestHead()
        let verdict = HTTPRequestParser.parse(text.bytes, limits: HTTPLimits(), into: &head)
        #expect(verdict == .head)
        return unsafe ArrivingRequest(head, text.bytes, discards: discards)
    }

    /// Appends zeros, and returns the capacity to which the body had to grow for them.
    private func append(_ count: Int, to request: inout ArrivingRequest) -> Int? {
        let capacity = request.capacityNeeded(toAppend: count)
        if let capacity { request.growBody(to: capacity, chargedTo: .backend) }
        let bytes = [UInt8](repeating: 0, count: count)
        request.append(bytes.bytes)
        return capacity
    }

    @Test func `leaves the bytes after its length to the next request`() {
        var request = arriving("Content-Length: 10")
        let pieces = [4, 100].compactMap { request.take(upTo: $0) }
        #expect(pieces.map(\.length) == [4, 6])
        #expect(pieces.map(\.isLast) == [false, true])
    }

    @Test func `doubles its memory as bytes arrive, up to its length`() {
        var request = arriving("Content-Length: 50000")
        let capacities = [1, 16383, 1, 16384].map { append($0, to: &request) }
        #expect(capacities == [16384, nil, 32768, 50000])
    }

    @Test func `needs no memory if it will be refused`() {
        var request = arriving("Content-Length: 50000", discards: true)
        let capacity = append(20000, to: &request)
        let kept = request.withRequest { $0.bodySpan.count }
        #expect(capacity == nil)
        #expect(kept == 0)
    }

    @Test func `gets no credit for a fast start`() {
        var request = arriving("Content-Length: 50000")
        let verdicts = [40000, 99].map { count in
            _ = request.take(upTo: count)
            return request.checkProgress(bytesDue: 100)
        }
        #expect(verdicts == [true, false])
    }

    @Test func `counts the framing of chunks as progress`() {
        var request = arriving("Transfer-Encoding: chunked")
        let bytes = Array("a\r\n".utf8)
        let isChunked = request.take(upTo: bytes.count) == nil
        _ = request.decodeChunk(in: bytes.bytes, at: 0, limits: HTTPLimits())
        let hasProgressed = request.checkProgress(bytesDue: 3)
        #expect(isChunked && hasProgressed)
    }
}
