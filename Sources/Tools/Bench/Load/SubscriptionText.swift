import Glibc

/// A listener's subscribe request: for the first connection, and for resuming from the last event
/// id.
struct SubscriptionText: Sendable {
    let path: String
    let host: String
    let headers: [String]
    let isWebSocket: Bool
    var isHTTP2 = false
    var usesTLS = false

    /// Ids are opaque and short. A listener does not resume from a longer one.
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
        if isHTTP2 { return request + HTTP2Frames.field("last-event-id", id) }
        guard isWebSocket else {
            // Insert the field before the empty line that ends the head.
            return Array(request[..<(request.count - 2)]) + Array("Last-Event-ID: ".utf8) + id
                + Array("\r\n\r\n".utf8)
        }
        let target = request.prefix { $0 != 0x0D }
        let end = target.count - " HTTP/1.1".utf8.count
        let mark: UInt8 = target.contains(UInt8(ascii: "?")) ? 0x26 : 0x3F
        return request[..<end] + [mark] + Array("lastEventId=".utf8) + Self.escaped(id)
            + request[end...]
    }

    private static func escaped(_ id: [UInt8]) -> [UInt8] {
        var text: [UInt8] = []
        for byte in id {
            switch byte {
            case 0x30...0x39, 0x41...0x5A, 0x61...0x7A, 0x2D, 0x2E, 0x5F, 0x7E: text.append(byte)
            default:
                let digits = Array("0123456789ABCDEF".utf8)
                text += [0x25, digits[Int(byte >> 4)], digits[Int(byte & 15)]]
            }
        }
        return text
    }
}

/// A received event, from either an event stream or the JSON object of a WebSocket message.
@safe struct LiveMessage {
    enum Kind { case change, reset, lagged, bye, following }

    var kind = Kind.change
    var data: UnsafeMutablePointer<UInt8>
    var dataCount: Int
    var id: UnsafePointer<UInt8>? = nil
    var idCount = 0

    /// Any other name counts as a change, including the event names of other servers.
    private static func kind(_ name: UnsafePointer<UInt8>?, _ count: Int) -> Kind {
        guard let name = unsafe name else { return .change }
        if unsafe equal(name, count, "lagged") { return .lagged }
        if unsafe equal(name, count, "reset") { return .reset }
        if unsafe equal(name, count, "bye") { return .bye }
        if unsafe equal(name, count, "following") { return .following }
        return .change
    }

    init(_ step: EventStreamReader.Step, data: UnsafeMutablePointer<UInt8>) {
        unsafe self.data = unsafe data
        dataCount = step.dataCount
        unsafe id = unsafe step.id
        idCount = step.idCount
        kind = unsafe Self.kind(step.name, step.nameCount)
    }

    /// `{"id":"…","event":"Updated",…}`: the two members are expected at the start, in this order.
    init(webSocket data: UnsafeMutablePointer<UInt8>, _ count: Int) {
        unsafe self.data = unsafe data
        dataCount = count
        var place = 1
        if let value = unsafe Self.member("\"id\":\"", data, count, at: place) {
            unsafe id = unsafe UnsafePointer(data + value.start)
            idCount = value.count
            place = value.start + value.count + 2
        }
        if let value = unsafe Self.member("\"event\":\"", data, count, at: place) {
            kind = unsafe Self.kind(data + value.start, value.count)
        }
    }

    /// The number of events that a `lagged` message reports as skipped.
    var skipped: UInt32 {
        guard let place = unsafe Self.place(of: "\"skipped\":", data, dataCount) else { return 0 }
        var value: UInt32 = 0
        var digit = place + 10
        while digit < dataCount, unsafe data[digit] == 0x20 { digit += 1 }
        while digit < dataCount, unsafe data[digit] >= 0x30, unsafe data[digit] <= 0x39,
            value < 100_000_000
        {
            value = unsafe value * 10 + UInt32(data[digit] - 0x30)
            digit += 1
        }
        return value
    }

    /// Whether this is the initial state that a stream begins with, rather than a change.
    var isInitial: Bool { unsafe Self.place(of: "\"initial\":true", data, dataCount) != nil }

    private static func member(
        _ name: StaticString, _ text: UnsafeMutablePointer<UInt8>, _ count: Int, at place: Int
    ) -> (start: Int, count: Int)? {
        let start = place + name.utf8CodeUnitCount
        guard start < count,
            unsafe memcmp(text + place, name.utf8Start, name.utf8CodeUnitCount) == 0,
            let end = unsafe memchr(text + start, 0x22, count - start)
        else { return nil }
        return unsafe (start, end - UnsafeMutableRawPointer(text) - start)
    }

    private static func equal(
        _ text: UnsafePointer<UInt8>, _ count: Int, _ word: StaticString
    ) -> Bool {
        unsafe count == word.utf8CodeUnitCount && memcmp(text, word.utf8Start, count) == 0
    }

    /// Finds `word` in the text. `word` must begin with a quotation mark, which the search looks
    /// for first.
    private static func place(
        of word: StaticString, _ text: UnsafeMutablePointer<UInt8>, _ count: Int
    ) -> Int? {
        let wordCount = word.utf8CodeUnitCount
        var start = 0
        while start + wordCount <= count {
            let left = count - wordCount - start + 1
            guard let found = unsafe memchr(text + start, 0x22, left) else { return nil }
            start = unsafe found - UnsafeMutableRawPointer(text)
            if unsafe memcmp(found, word.utf8Start, wordCount) == 0 { return start }
            start += 1
        }
        return nil
    }
}
