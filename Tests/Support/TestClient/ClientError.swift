/// Why a request could not be sent, or its reply could not be read.
public enum ClientError: Error, CustomStringConvertible {
    case system(String, Int32, ConnectionReport? = nil)
    /// The connection is open, and what the client waited for is late.
    case timedOut(String, ConnectionReport? = nil)
    /// The server closed in good order, with so many bytes of an unfinished answer received.
    case ended(unfinished: String, ConnectionReport? = nil)
    case reset(ConnectionReport? = nil)
    /// The server's own framing is wrong.
    case malformed(String, ConnectionReport? = nil)

    public var description: String {
        let (summary, report): (String, ConnectionReport?) =
            switch self {
            case .system(let call, let code, let report):
                ("\(call) failed with errno \(code).", report)
            case .timedOut(let what, let report):
                ("Late: the connection is open, and the client waited for \(what).", report)
            case .ended(unfinished: "", let report):
                ("Closed: the server closed the connection without a reply.", report)
            case .ended(let unfinished, let report):
                ("Closed: the server closed the connection during a reply: \(unfinished)", report)
            case .reset(let report): ("Reset: the server reset the connection.", report)
            case .malformed(let what, let report): ("Malformed reply: \(what)", report)
            }
        return ([summary] + (report?.lines ?? [])).joined(separator: "\n  ")
    }
}

/// What had happened on a connection when it failed.
public struct ConnectionReport: Sendable {
    /// Enough to recognise a request or a reply.
    static let shownBytesMax = 160

    /// The test's last call of a method that takes a file and a line.
    var call: (file: String, line: Int)?
    /// The state of the node at the failure; nil if the peer is no `Server`.
    var node: String?
    var failedAtMs: Int64 = 0

    private var request: (start: [UInt8], isShortened: Bool, atMs: Int64)?
    private var receivedCount = 0
    private var receivedSinceRequestCount = 0
    private var lastReceived: [UInt8] = []

    mutating func recordRequest(_ bytes: some Sequence<UInt8>) {
        let start = Array(bytes.prefix(Self.shownBytesMax + 1))
        let isShortened = start.count > Self.shownBytesMax
        request = (Array(start.prefix(Self.shownBytesMax)), isShortened, monotonicMs())
        receivedSinceRequestCount = 0
    }

    mutating func recordReceived(_ bytes: ArraySlice<UInt8>) {
        receivedCount += bytes.count
        receivedSinceRequestCount += bytes.count
        lastReceived += bytes.suffix(Self.shownBytesMax)
        lastReceived.removeFirst(max(0, lastReceived.count - Self.shownBytesMax))
    }

    var lines: [String] {
        let callLine = call.map { "Last known call: \($0.file):\($0.line)" }
        return [callLine, requestLine, receivedLine, node].compactMap { $0 }
    }

    private var requestLine: String {
        guard let request else { return "Sent: nothing" }
        let text = Self.escaped(request.start) + (request.isShortened ? "…" : "")
        return "Last sent, \(failedAtMs - request.atMs) ms ago: \(text)"
    }

    private var receivedLine: String {
        guard receivedCount > 0 else { return "Received: nothing" }
        return "Received: \(receivedSinceRequestCount) bytes since then, \(receivedCount) in all. "
            + "The last ones: \(Self.escaped(lastReceived))"
    }

    private static func escaped(_ bytes: [UInt8]) -> String {
        let characters = bytes.map { byte in
            switch byte {
            case 0x0D: "\\r"
            case 0x0A: "\\n"
            case 0x20...0x7E: String(UnicodeScalar(byte))
            default: (byte < 16 ? "\\x0" : "\\x") + String(byte, radix: 16)
            }
        }
        return characters.joined()
    }
}
