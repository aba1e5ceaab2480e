import HTTP2
import TestClient
import Testing

/// A client and a session of ours, and lines as a node would have them: what each has received, and what is
/// to be sent on it.
final class Pair {
    final class Line {
        let stream: HTTP2Stream
        var received: [UInt8] = []
        var text: String { String(decoding: received, as: UTF8.self) }
        var hasEnded = false
        var isGone = false
        /// The parts of the reply, each sent when the one before it has left.
        var toSend: [[UInt8]] = []
        var finishes = false
        /// Bytes in flight stay where they are.
        var inFlight: UnsafeMutablePointer<UInt8>?

        init(_ stream: HTTP2Stream) { self.stream = stream }
        deinit { inFlight?.deallocate() }

        func goOn() {
            guard inFlight == nil, !isGone else { return }
            guard !toSend.isEmpty else {
                if finishes {
                    finishes = false
                    stream.finishSending()
                }
                return
            }
            let part = toSend.removeFirst()
            let bytes = UnsafeMutablePointer<UInt8>.allocate(capacity: part.count)
            bytes.update(from: part, count: part.count)
            inFlight = bytes
            stream.send(bytes, count: part.count)
        }
    }

    let client = HTTP2Client()
    let session: HTTP2Session
    var lines: [Line] = []
    var closed: [UInt32] = []
    private(set) var isRefused = false
    /// The most bytes that the session gets at a time.
    var piece = Int.max
    var nowMs: UInt64 = 1000
    /// Carried out when a request has come, as a node does in the middle of its events.
    var reply: ((Line) -> Void)?

    init(_ limits: HTTP2Limits = .init()) { session = HTTP2Session(limits) }

    deinit { session.free() }

    func take(_ bytes: [UInt8]) {
        for part in bytes.pieces(of: piece) where !isRefused {
            part.withUnsafeBytes { raw in
                var at = 0
                while at < raw.count {
                    let rest = UnsafeRawBufferPointer(rebasing: raw[at...])
                    let used = session.receive(rest, nowMs: nowMs)
                    handleEvents()
                    guard let used else {
                        isRefused = true
                        break
                    }
                    at += used
                }
            }
        }
    }

    func handleEvents() {
        while let event = session.nextEvent() {
            switch event {
            case .received(let stream, let bytes):
                if stream.connection == nil {
                    stream.connection = UInt32(lines.count)
                    lines.append(Line(stream))
                }
                let line = lines[Int(stream.connection!)]
                line.received += bytes
                reply?(line)
            case .ended(let stream): lines[Int(stream.connection!)].hasEnded = true
            case .sent(let stream):
                let line = lines[Int(stream.connection!)]
                line.inFlight?.deallocate()
                line.inFlight = nil
                line.goOn()
            case .gone(let stream):
                lines[Int(stream.connection!)].isGone = true
                stream.close()
            case .closed(let line): closed.append(line)
            }
        }
    }

    func givenOut() -> [UInt8] {
        var all: [UInt8] = []
        // A call that gives nothing may still have let a stream go on.
        var buffer = [UInt8](repeating: 0, count: 5000)
        while session.hasOutput {
            let count = buffer.withUnsafeMutableBytes { session.writeFrames(into: $0) }
            all += buffer.prefix(count)
            handleEvents()
        }
        return all
    }

    /// Carries bytes to and fro until both are silent.
    func exchange() {
        while true {
            let up = client.output()
            take(up)
            let down = givenOut()
            client.receive(down)
            if up.isEmpty, down.isEmpty { return }
        }
    }

    func reply(_ line: Int, _ text: String, finishes: Bool = false) {
        reply(line, [Array(text.utf8)], finishes: finishes)
    }

    func reply(_ line: Int, _ parts: [[UInt8]], finishes: Bool = false) {
        lines[line].toSend += parts
        lines[line].finishes = finishes
        lines[line].goOn()
        handleEvents()
        exchange()
    }
}

extension Array {
    func pieces(of count: Int) -> [[Element]] {
        guard !isEmpty else { return [] }
        let step = Swift.min(count, self.count)
        return stride(from: 0, to: self.count, by: step).map {
            Array(self[$0..<Swift.min(self.count, $0 + step)])
        }
    }
}
