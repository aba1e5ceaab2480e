import Safety
import Testing

@testable import Bench

@Suite("HTTP/2, as a subscriber speaks it") struct HTTP2FrameTests {
    /// What came out: a summary of each frame that matters, the data of each stream, and the bytes
    /// that count for flow control.
    private func read(_ pieces: [[UInt8]]) -> (
        summaries: [String], data: [UInt32: String], flow: Int
    ) {
        var reader = HTTP2Reader()
        var (summaries, data, flow) = ([String](), [UInt32: String](), 0)
        for piece in pieces {
            var used = 0
            while used < piece.count {
                let step = reader.parse(piece.bytes.extracting(droppingFirst: used))
                switch step.kind {
                case .violation: return (summaries + ["violation"], data, flow)
                case .other: break
                case .head(let isOK): summaries.append("\(isOK ? "ok" : "refused") \(step.stream)")
                case .settings: summaries.append("settings")
                case .ping:
                    summaries.append("ping \(reader.pingPayload[0]) \(reader.pingPayload[7])")
                case .goAway(let last): summaries.append("goaway \(last)")
                }
                if step.dataCount > 0 {
                    let bytes = piece[(used + step.dataStart)...].prefix(step.dataCount)
                    data[step.stream, default: ""] += String(decoding: bytes, as: UTF8.self)
                }
                if step.endsStream { summaries.append("end \(step.stream)") }
                flow += step.flowCount
                used += step.consumed
            }
        }
        return (summaries, data, flow)
    }

    private func frame(_ type: UInt8, _ flags: UInt8, _ stream: UInt32, _ bytes: [UInt8]) -> [UInt8]
    {
        HTTP2Frames.frame(type: type, flags: flags, stream: stream, bytes)
    }

    @Test func `frames are read the same however they are split`() {
        let long = String(repeating: "x", count: 100)
        let frames: [[UInt8]] = [
            frame(4, 0, 0, [0, 3, 0, 0, 0, 100]), frame(4, 1, 0, []), frame(1, 4, 1, [0x88, 0xBE]),
            // Padding, a priority and two sizes of the table come before the status.
            frame(1, 0x2C, 3, [1, 0, 0, 0, 0, 9, 0x20, 0x3F, 0xE1, 0x1F, 0x88, 0]),
            frame(1, 5, 5, [0x8D]), frame(0, 0, 1, Array(long.utf8)),
            frame(0, 8, 3, [2, 0x68, 0x69, 0, 0]), frame(6, 0, 0, [1, 2, 3, 4, 5, 6, 7, 8]),
            frame(99, 1, 1, [1]), frame(0, 1, 1, []), frame(3, 0, 3, [0, 0, 0, 8]),
            frame(7, 0, 0, [0, 0, 0, 5, 0, 0, 0, 0]),
        ]
        let summaries = [
            "settings", "ok 1", "ok 3", "refused 5", "end 5", "ping 1 8", "end 1", "end 3",
            "goaway 5",
        ]
        for pieces in cuttings(frames.flatMap { $0 }) {
            let result = read(pieces)
            #expect(result.summaries == summaries)
            #expect(result.data == [1: long, 3: "hi"])
            #expect(result.flow == 105)
        }
    }

    @Test func `a reply of HTTP1 and too much padding are violations`() {
        for bytes in [Array("HTTP/1.1 400 Bad Request\r\n".utf8), frame(0, 8, 1, [3, 0, 0])] {
            for pieces in cuttings(bytes) { #expect(read(pieces).summaries == ["violation"]) }
        }
    }

    @Test func `a request has its key, names in lower case, and long values`() {
        let token = [UInt8](repeating: 0x74, count: 300)
        let template = RequestTemplate.http2(
            path: "/{key}", host: "h", headers: ["X-A: " + String(decoding: token, as: UTF8.self)])
        let bytes = template.bytes(key: 42)
        let parts: [[UInt8]] = [
            [0x82, 0x86, 4, 12], Array("/key00000042".utf8), [1, 1, 0x68, 0, 3], Array("x-a".utf8),
            [127, 173, 1], token,
        ]
        #expect(bytes == parts.flatMap { $0 })
    }
}
