import CMachine
import Glibc
import Machine

/// One request and its reply on a separate connection, for requests that are not part of the load.
struct HTTPExchange {
    private static let replyBytesMax = 64 * 1024

    let status: Int
    let body: [UInt8]

    var json: JSONValue? { JSONValue.parse(body) }
    var refusal: Refusal { Refusal(status: status, body: body) }

    /// With `isStream`, a reply with 200 is not read to its end.
    static func perform(
        _ method: String, _ path: String, headers: [String] = [], body: JSONValue? = nil,
        peer: Peer, host: String, timeoutSeconds: Int = 30, isStream: Bool = false
    ) throws(SystemError) -> HTTPExchange {
        let request = RequestTemplate.http(
            method: method, path: path, host: host, headers: headers + ["Connection: close"],
            contentType: body == nil ? nil : "application/json",
            body: body.map { Array($0.text.utf8) } ?? (method == "POST" ? [] : nil))
        let secure = peer.tls.map { SecureConnections($0, host: peer.host, count: 1) }
        let fd = try peer.openConnection(sourceIndex: 0, index: 0, secure: secure)
        defer { close(fd) }
        SocketOption.setTimeout(SO_RCVTIMEO, seconds: timeoutSeconds, on: fd)
        var text = request.bytes(key: 0)
        text = secure?.encrypted(on: 0, text) ?? text
        _ = unsafe send(fd, text, text.count, Int32(MSG_NOSIGNAL))
        var reply: [UInt8] = []
        var block = [UInt8](repeating: 0, count: 4096)
        let deadlineNs = Clock.monotonicNs() + UInt64(timeoutSeconds) * 1_000_000_000
        while reply.count < replyBytesMax, Clock.monotonicNs() < deadlineNs {
            let count = unsafe recv(fd, &block, block.count, 0)
            // A ring that has just been closed still interrupts its process once.
            if count < 0, errno == EINTR { continue }
            if count <= 0 { break }
            let piece = Array(block[..<count])
            reply += secure?.decrypted(on: 0, piece) ?? piece
            if isStream, HTTPExchange(reply).status == 200 { break }
        }
        return HTTPExchange(reply)
    }

    /// Every body here is one JSON object, so its braces locate it without HTTP framing.
    private init(_ reply: [UInt8]) {
        let line = String(decoding: reply.prefix { $0 != 0x0D }, as: UTF8.self)
        status = line.split(separator: " ").dropFirst().first.flatMap { Int($0) } ?? 0
        guard let open = reply.firstIndex(of: UInt8(ascii: "{")),
            let close = reply.lastIndex(of: UInt8(ascii: "}")), open < close
        else {
            body = []
            return
        }
        body = Array(reply[open...close])
    }
}
