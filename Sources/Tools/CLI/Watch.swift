import Safety
import Glibc
import NodeAccess

/// `watch table/key …`: live updates over HTTP, a line each, until Ctrl-C or the end of the
/// process. After a disconnect it resumes from the last event.
struct Watch {
    let host: String
    let port: UInt16
    let tls: TLSOptions?
    let topics: [[UInt8]]
    /// A key for tables that are not open to all. Each connection asks for it, as tokens expire.
    let apiKey: () -> String?
    let text: ChangeText
    let out: ([UInt8]) -> Void
    let printError: (String) -> Void

    private static let retryMs = 2000

    /// True if the user ended the watch.
    func run() -> Bool {
        var reader = EventReader()
        var wasConnected = false
        while true {
            switch Link.open(host: host, port: port, tls: tls) {
            case .failure(let failure):
                printError("Could not connect to \(host):\(port): \(failure.reason)")
                guard wasConnected else { return false }
            case .success(let link):
                reader.restart()
                switch streamEvents(from: link, reader: &reader) {
                case .interrupted: return true
                case .refused(let reason):
                    printError(reason)
                    return false
                case .broken(let reason):
                    wasConnected = true
                    printError("\(reason); reconnecting shortly")
                }
            }
            if Self.pause(ms: reader.retryMs ?? Self.retryMs) { return true }
        }
    }

    private enum End { case interrupted, refused(String), broken(String) }

    private func streamEvents(from link: Link, reader: inout EventReader) -> End {
        guard link.send(makeRequest(lastID: reader.lastID)) else { return .broken("no connection") }
        var head: [UInt8] = []
        var body = BodyReader()
        var isBody = false
        while true {
            switch link.receive() {
            case .interrupted: return .interrupted
            case .nothing: continue
            case .closed(let reason): return isBody ? .broken(reason) : .refused(noReply)
            case .bytes(let bytes):
                guard !isBody else {
                    printEvents(reader.feed(body.feed(bytes)))
                    continue
                }
                head += bytes
                guard let end = Self.findHeadEnd(in: head) else {
                    guard head.count < 1 << 16 else { return .refused(noReply) }
                    continue
                }
                let text = String(decoding: head[..<end], as: UTF8.self)
                let rest = Array(head[end...])
                guard text.hasPrefix("HTTP/1.1 200 ") else {
                    guard text.hasPrefix("HTTP/") else { return .refused(noReply) }
                    let status = text.prefix { $0 != "\r\n" && $0 != "\r" }
                    let bodyText = String(decoding: rest, as: UTF8.self)
                    return .refused("\(status.dropFirst(9)) \(bodyText)")
                }
                body.isChunked = text.lowercased().contains("transfer-encoding: chunked")
                isBody = true
                printEvents(reader.feed(body.feed(rest)))
            }
        }
    }

    private var noReply: String { "\(host):\(port) does not answer over HTTP: no live updates" }

    private func printEvents(_ events: [EventReader.Event]) {
        for event in events {
            if event.name.isEmpty {
                if let line = text.formatLine(Array(event.data.utf8), time: ChangeText.now) {
                    out(line)
                }
            } else {
                printError("\(event.name) \(event.data)")
            }
        }
    }

    private static func findHeadEnd(in bytes: [UInt8]) -> Int? {
        guard bytes.count >= 4 else { return nil }
        for at in 3..<bytes.count
        where bytes[at] == 10 && bytes[at - 1] == 13 && bytes[at - 2] == 10 && bytes[at - 3] == 13 {
            return at + 1
        }
        return nil
    }

    private func makeRequest(lastID: String?) -> [UInt8] {
        let query = topics.map { "topic=" + Self.percentEncoded($0) }.joined(separator: "&")
        var text = "GET /subscribe?\(query) HTTP/1.1\r\nHost: \(host):\(port)\r\n"
        text += "Accept: text/event-stream\r\n"
        if let apiKey = apiKey() {
            text +=
                apiKey.hasPrefix("ntl_")
                ? "X-API-Key: \(apiKey)\r\n" : "Authorization: Bearer \(apiKey)\r\n"
        }
        if let lastID { text += "Last-Event-ID: \(lastID)\r\n" }
        return Array((text + "\r\n").utf8)
    }

    /// Percent-encodes a topic for a query. The slash and the star stay, because they are topic
    /// syntax.
    static func percentEncoded(_ topic: [UInt8]) -> String {
        let text = topic.flatMap { $0.isAlphanumeric(or: "-._~/*") ? [$0] : $0.percentEncoded }
        return String(decoding: text, as: UTF8.self)
    }

    /// Waits; true when it was interrupted.
    static func pause(ms: Int) -> Bool {
        var wanted = pollfd(fd: Interrupt.descriptor, events: Int16(POLLIN), revents: 0)
        let ready = unsafe poll(&wanted, 1, Int32(clamping: ms))
        guard ready > 0 else { return false }
        Interrupt.clearPending()
        return true
    }
}

/// Reads an endless response body, chunked or not.
private struct BodyReader {
    var isChunked = false
    private var left = 0
    private var line: [UInt8] = []

    mutating func feed(_ bytes: [UInt8]) -> [UInt8] {
        guard isChunked else { return bytes }
        var body: [UInt8] = []
        var rest = bytes[...]
        while !rest.isEmpty {
            if left > 0 {
                let piece = rest.prefix(left)
                body += piece
                left -= piece.count
                rest = rest.dropFirst(piece.count)
                continue
            }
            let byte = rest.removeFirst()
            guard byte == 0x0A else {
                line.append(byte)
                continue
            }
            let digits = line.prefix { $0 != 0x0D && $0 != UInt8(ascii: ";") }
            // The line end after a chunk reads as an empty line.
            left = Int(String(decoding: digits, as: UTF8.self), radix: 16) ?? 0
            line = []
        }
        return body
    }
}
