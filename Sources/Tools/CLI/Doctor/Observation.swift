/// A client's observation of a live stream: its head, and the arrival times of its bytes.
struct Observation: Equatable {
    enum End: Equatable {
        /// The stream was still open when the observation ended.
        case stillOpen
        case ended(atMs: Int)
        case broken(atMs: Int, reason: String)
    }

    var status = 0
    /// The header fields, with their names in lower case.
    var fields: [String: String] = [:]
    /// The time from the request to the reply's head.
    var headMs = 0
    /// When bytes of the body came, counted from the request.
    var arrivalsMs: [Int] = []
    var end = End.stillOpen
    /// The node has sent a `bye` event.
    var hasByeEvent = false
    /// How long the stream was watched.
    var watchedMs = 0

    /// Whether the reply has a Content-Length, which a real stream never has.
    var hasLength: Bool { fields["content-length"] != nil }
}

/// Builds an `Observation` from the bytes of a reply as they arrive.
struct ReplyObserver {
    private(set) var observation = Observation()
    private var head: [UInt8] = []
    private var hasHead = false
    private var tail = ""

    /// No real server sends a longer head.
    private static let headBytesMax = 65_536

    /// False: the bytes are not an HTTP reply.
    mutating func receive(_ bytes: [UInt8], atMs: Int) -> Bool {
        observation.watchedMs = atMs
        guard !hasHead else {
            receiveBody(bytes[...], atMs: atMs)
            return true
        }
        head += bytes
        guard let end = endOfHead else { return head.count < Self.headBytesMax }
        hasHead = true
        observation.headMs = atMs
        guard parseHead(String(decoding: head[..<end], as: UTF8.self)) else { return false }
        if end + 4 < head.count { receiveBody(head[(end + 4)...], atMs: atMs) }
        return true
    }

    mutating func recordEnd(_ end: Observation.End, atMs: Int) {
        observation.end = end
        observation.watchedMs = atMs
    }

    private var endOfHead: Int? {
        guard head.count >= 4 else { return nil }
        return (0...head.count - 4).first {
            head[$0] == 13 && head[$0 + 1] == 10 && head[$0 + 2] == 13 && head[$0 + 3] == 10
        }
    }

    private mutating func parseHead(_ text: String) -> Bool {
        // Swift treats CRLF as a single character.
        let lines = text.split(separator: "\r\n")
        guard let first = lines.first, first.hasPrefix("HTTP/1."),
            let status = Int(first.dropFirst(9).prefix(3))
        else { return false }
        observation.status = status
        for line in lines.dropFirst() {
            guard let colon = line.firstIndex(of: ":") else { continue }
            let value = line[line.index(after: colon)...].drop { $0 == " " }
            observation.fields[line[..<colon].lowercased()] = String(value)
        }
        return true
    }

    private mutating func receiveBody(_ bytes: ArraySlice<UInt8>, atMs: Int) {
        observation.arrivalsMs.append(atMs)
        // `event: bye` may be split over two reads.
        tail = String((tail + String(decoding: bytes, as: UTF8.self)).suffix(64 + bytes.count))
        if tail.contains("event: bye") { observation.hasByeEvent = true }
        tail = String(tail.suffix(16))
    }
}
