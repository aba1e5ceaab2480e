import Glibc
@testable import TestClient
import Testing
import Wire

/// One connection to a `TestNode`. Sending runs no shard: the test says when the node goes on.
public class TestConnection {
    let socket: ClientSocket
    let timeline: Timeline

    init(_ socket: ClientSocket, timeline: Timeline) {
        self.socket = socket
        self.timeline = timeline
    }

    /// Whether the node has ended the connection.
    public var isClosed: Bool {
        socket.transfer()
        return socket.hasEnded
    }

    public func close() { socket.close() }

    /// Replies then pile up in the kernel and in the node, as they do for a slow client.
    public func stopReading() { socket.isReading = false }
    public func resumeReading() { socket.isReading = true }
}

/// A connection that speaks HTTP/1.1.
public final class HTTPConnection: TestConnection {
    private let token: String?
    private var requestCount = 0
    private var parser = ReplyParser()

    init(_ socket: ClientSocket, timeline: Timeline, token: String?) {
        self.token = token
        super.init(socket, timeline: timeline)
    }

    /// Sends a request such as `"PUT /notes/key/a"`. Several calls make a pipeline.
    public func send(_ request: String, _ body: String = "", headers: [String: String] = [:]) {
        send(request, bytes: Array(body.utf8), headers: headers)
    }

    func send(_ request: String, bytes body: [UInt8], headers: [String: String]) {
        var fields = ["Host": "localhost", "Content-Length": "\(body.count)"]
        if !body.isEmpty { fields["Content-Type"] = "application/json" }
        if let token { fields["Authorization"] = "Bearer \(token)" }
        let lines = fields.merging(headers) { $1 }.map { "\($0): \($1)\r\n" }.sorted()
        socket.send(Array("\(request) HTTP/1.1\r\n\(lines.joined())\r\n".utf8) + body)
        requestCount += 1
    }

    /// Sends a request, runs the node until it is idle, and returns `reply`.
    @discardableResult
    public func call(_ request: String, _ body: String = "", headers: [String: String] = [:])
        -> Reply?
    {
        send(request, body, headers: headers)
        timeline.runUntilIdle()
        return reply
    }

    /// The same for a step that prepares a test. It must succeed, and may take two seconds.
    @discardableResult
    public func require(
        _ request: String, _ body: String = "", headers: [String: String] = [:],
        sourceLocation: SourceLocation = #_sourceLocation
    ) -> Reply? {
        send(request, body, headers: headers)
        for _ in 0..<100 where reply == nil { timeline.runUntilIdle() }
        #expect(
            (200..<300).contains(reply?.status ?? 0), "\(request): \(reply?.text ?? "no reply")",
            sourceLocation: sourceLocation)
        return reply
    }

    /// Runs the node until the reply comes. Real time passes too, so the request may need one of the
    /// node's real threads, as a password hash does.
    public func awaitReply() -> Reply? {
        for _ in 0..<30_000 where reply == nil {
            timeline.run(forMs: 1)
            usleep(1000)
        }
        return reply
    }

    /// All replies so far. A stream counts from its head on, and its body grows.
    public var replies: [Reply] {
        parser.feed(socket.takeReceived())
        return parser.replies
    }

    public var statuses: [Int] { replies.map(\.status) }

    /// The reply to the last request; nil while it has not come.
    public var reply: Reply? { replies.count == requestCount ? replies.last : nil }
}

/// A connection that speaks Redis' protocol. Replies read as `redis-cli` would show them on one line.
public final class RedisConnection: TestConnection {
    private var commandCount = 0
    private var parser = RESPReplyParser()
    private var parsed: [String] = []

    /// Sends commands such as `"SET a 1"` as a pipeline.
    public func send(_ commands: String...) {
        for command in commands { send(words: command.split(separator: " ").map(String.init)) }
    }

    public func send(words: [String]) {
        socket.send(RESPCaller.bytes(words.map { Array($0.utf8) }))
        commandCount += 1
    }

    /// Sends a command, runs the node until it is idle, and returns `reply`.
    @discardableResult
    public func call(_ command: String) -> String? {
        send(command)
        timeline.runUntilIdle()
        return reply
    }

    public var replies: [String] {
        parser.feed(socket.takeReceived())
        while case .reply(let value) = parser.nextReply() { parsed.append(RESPCaller.text(value)) }
        return parsed
    }

    /// The reply to the last command; nil while it has not come.
    public var reply: String? { replies.count >= commandCount ? replies.last : nil }
}

/// The body of a write or an append, for a value that is JSON text.
public func value(_ json: some CustomStringConvertible) -> String { #"{"value":\#(json)}"# }

/// The same for a string of this length.
public func value(ofBytes count: Int) -> String {
    value(#""\#(String(repeating: "x", count: count))""#)
}

extension Reply {
    /// The field `value` of a record, as JSON text.
    public var value: String? { json?["value"]?.text }

    /// The values on a page of a log whose entries are numbers, oldest first.
    public var entries: [Int]? {
        json?["entries"]?.elements?.compactMap { $0["value"]?.int }.reversed()
    }
}

/// Splits what a connection receives into replies.
private struct ReplyParser {
    private(set) var replies: [Reply] = []
    private var unread: ArraySlice<UInt8> = []
    /// The reply whose body is arriving. One that has a length shows only when it is complete.
    private var open: (reply: Reply, framing: ReplyHead.Framing)?

    mutating func feed(_ bytes: [UInt8]) {
        unread += bytes
        while open == nil ? parseHead() : parseBody() {}
    }

    private mutating func parseHead() -> Bool {
        guard let end = unread.firstRange(of: "\r\n\r\n".utf8) else { return false }
        let head = try! ReplyHead(unread[..<end.lowerBound])
        let framing = try! head.framing(toHead: false)
        let reply = Reply(
            status: head.status, version: head.version, headers: head.headers, body: [], interim: []
        )
        unread = unread[end.upperBound...]
        if case .length = framing {} else { replies.append(reply) }
        if framing != .none { open = (reply, framing) }
        return true
    }

    private mutating func parseBody() -> Bool {
        guard case (var reply, let framing)? = open else { return false }
        switch framing {
        case .length(let count):
            guard unread.count >= count else { return false }
            reply.body = take(count)
            replies.append(reply)
            open = nil
            return true
        case .chunked: return parseChunk()
        case .untilEnd, .none:
            replies[replies.count - 1].body += take(unread.count)
            return false
        }
    }

    private mutating func parseChunk() -> Bool {
        guard let end = unread.firstRange(of: "\r\n".utf8),
            let count = Int(String(decoding: unread[..<end.lowerBound], as: UTF8.self), radix: 16),
            unread[end.upperBound...].count >= count + 2
        else { return false }
        unread = unread[end.upperBound...]
        replies[replies.count - 1].body += take(count + 2).dropLast(2)
        if count == 0 { open = nil }
        return true
    }

    private mutating func take(_ count: Int) -> [UInt8] {
        defer { unread = unread.dropFirst(count) }
        return Array(unread.prefix(count))
    }
}
