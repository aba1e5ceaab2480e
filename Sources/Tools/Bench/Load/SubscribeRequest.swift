import Safety

/// A subscriber's subscribe request: for the first connection, and for resuming from the last event
/// id.
struct SubscribeRequest: Sendable {
    let path: String
    let host: String
    let headers: [String]
    let isWebSocket: Bool
    var isHTTP2 = false
    var usesTLS = false

    /// Ids are opaque and short. A subscriber does not resume from a longer one.
    static let idBytesMax = 192

    /// All connections use the same WebSocket key. It only guards against caches, and there are
    /// none here.
    private static let upgrade = [
        "Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Version: 13",
        "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==",
    ]

    /// Fields of the number and length that a browser adds. They cost a server of HTTP/2 memory.
    private static let browser = [
        "User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) "
            + "needletail-bench",
        "Accept-Language: en-US,en;q=0.9", "Cache-Control: no-cache", "Priority: u=1, i",
        "Referer: https://app.example.org/", "Sec-Ch-Ua: \"needletail-bench\";v=\"1\"",
        "Sec-Ch-Ua-Mobile: ?0", "Sec-Ch-Ua-Platform: \"Linux\"", "Sec-Fetch-Dest: empty",
        "Sec-Fetch-Mode: cors", "Sec-Fetch-Site: same-origin",
    ]

    /// Each thread makes its own template.
    var template: RequestTemplate {
        let all = headers + (isWebSocket ? Self.upgrade : ["Accept: text/event-stream"])
        if isHTTP2 {
            let fields = usesTLS ? all + Self.browser : all
            return .http2(path: path, host: host, headers: fields, isBrowser: usesTLS)
        }
        return .http(method: "GET", path: path, host: host, headers: all)
    }

    /// The status that opens a stream.
    var status: UInt16 { isWebSocket ? 101 : 200 }

    /// Adds the id to resume from to the request, as `Last-Event-ID`. A WebSocket uses
    /// `lastEventId` in the query, because browsers cannot set its headers.
    func resuming(_ request: [UInt8], from id: [UInt8]) -> [UInt8] {
        if isHTTP2 { return request + HTTP2Frames.literalField(name: "last-event-id", value: id) }
        guard isWebSocket else {
            // Insert the field before the empty line that ends the head.
            return Array(request[..<(request.count - 2)]) + Array("Last-Event-ID: ".utf8) + id
                + Array("\r\n\r\n".utf8)
        }
        let target = request.prefix { $0 != 0x0D }
        let end = target.count - " HTTP/1.1".utf8.count
        let mark: UInt8 = target.contains(UInt8(ascii: "?")) ? 0x26 : 0x3F
        return request[..<end] + [mark] + Array("lastEventId=".utf8) + Self.percentEncoded(id)
            + request[end...]
    }

    private static func percentEncoded(_ id: [UInt8]) -> [UInt8] {
        id.flatMap { $0.isAlphanumeric(or: "-._~") ? [$0] : $0.percentEncoded }
    }
}

/// A received event, from either an event stream or the JSON object of a WebSocket message.
struct LiveMessage: ~Escapable {
    enum Kind { case change, reset, lagged, bye, following }

    let kind: Kind
    let data: RawSpan
    /// Empty if the event has none.
    let id: RawSpan

    /// Any other name counts as a change, including the event names of other servers.
    private static func kind(named name: RawSpan) -> Kind {
        if name.equals("lagged") { return .lagged }
        if name.equals("reset") { return .reset }
        if name.equals("bye") { return .bye }
        if name.equals("following") { return .following }
        return .change
    }

    @_lifetime(copy text)
    init(_ step: EventStreamReader.Step, in text: RawSpan) {
        kind = Self.kind(named: text.extracting(step.name))
        data = text.extracting(step.data)
        id = text.extracting(step.id ?? 0..<0)
    }

    /// `{"id":"…","event":"Updated",…}`: the two fields are expected at the start, in this order.
    @_lifetime(copy text)
    init(webSocket text: RawSpan) {
        let idRange = Self.valueRange(of: "\"id\":\"", in: text, at: 1)
        let nameOffset = idRange.map { $0.upperBound + 2 } ?? 1
        let nameRange = Self.valueRange(of: "\"event\":\"", in: text, at: nameOffset)
        kind = Self.kind(named: text.extracting(nameRange ?? 0..<0))
        data = text
        id = text.extracting(idRange ?? 0..<0)
    }

    /// The number of events that a `lagged` message reports as skipped.
    var skipped: UInt32 {
        guard let offset = offset(of: "\"skipped\":") else { return 0 }
        var value: UInt32 = 0
        var digit = offset + 10
        while digit < data.count, data[digit] == 0x20 { digit += 1 }
        while digit < data.count, data[digit] >= 0x30, data[digit] <= 0x39, value < 100_000_000 {
            value = value * 10 + UInt32(data[digit] - 0x30)
            digit += 1
        }
        return value
    }

    /// Whether this is the initial state that a stream begins with, rather than a change.
    var isInitial: Bool { offset(of: "\"initial\":true") != nil }

    private static func valueRange(of name: StaticString, in text: RawSpan, at offset: Int)
        -> Range<Int>?
    {
        let start = offset + name.utf8CodeUnitCount
        guard text.extracting(droppingFirst: offset).begins(with: name),
            let end = text.search(for: 0x22, from: start)
        else { return nil }
        return start..<end
    }

    /// Finds `token` in the data. `token` must begin with a quotation mark, which the search looks
    /// for first.
    private func offset(of token: StaticString) -> Int? {
        var start = 0
        while let offset = data.search(for: 0x22, from: start) {
            if data.extracting(droppingFirst: offset).begins(with: token) { return offset }
            start = offset + 1
        }
        return nil
    }
}
