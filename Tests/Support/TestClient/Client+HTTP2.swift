import Glibc

/// With `NEEDLETAIL_VIA=h2` every `request` travels over HTTP/2. Bytes that a test sends by itself
/// stay HTTP/1.1.
extension Client {
    static let usesHTTP2 = getenv("NEEDLETAIL_VIA").map { String(cString: $0) } == "h2"

    func requestOverHTTP2(
        _ method: String, _ target: String, headers: String, body: [UInt8]?, withinMs: Int
    ) throws(ClientError) -> Reply {
        let link = if let http2 { http2 } else { HTTP2Link(try Client(port: port)) }
        http2 = link
        var fields = headers.split(separator: "\r\n").map { line in
            let name = line.prefix { $0 != ":" }
            // HTTP/2 allows no blanks around a value.
            var value = line.dropFirst(name.count + 1).drop { $0 == " " }
            while value.last == " " { value.removeLast() }
            return (name.lowercased(), String(value))
        }
        if let body { fields.append(("content-length", "\(body.count)")) }
        let id = link.http.submit(method, target, fields, body: body)
        let reply = try link.reply(to: id, withinMs: withinMs)
        link.http.replies[id] = nil
        guard let status = Int(reply.status) else {
            throw .ended(unfinished: "a stream without a status", link.client.report())
        }
        return Reply(
            status: status, version: "HTTP/2", headers: reply.fields.map { ($0, $1) },
            body: reply.body, interim: reply.interimStatuses.compactMap { Int($0) })
    }
}
