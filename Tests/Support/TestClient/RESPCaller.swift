import Wire

/// One connection that speaks RESP.
public final class RESPCaller: @unchecked Sendable {
    public let client: Client
    private var parser = RESPReplyParser()

    public init(_ server: Server) throws { client = try server.connect() }

    public init(port: UInt16) throws { client = try Client(port: port) }

    public static func bytes(_ command: [[UInt8]]) -> [UInt8] {
        var bytes = Array("*\(command.count)\r\n".utf8)
        for argument in command {
            bytes += Array("$\(argument.count)\r\n".utf8) + argument + [0x0D, 0x0A]
        }
        return bytes
    }

    public func send(_ command: String..., file: String = #fileID, line: Int = #line) throws {
        try send(command, file: file, line: line)
    }

    public func send(_ command: [String], file: String = #fileID, line: Int = #line) throws {
        let arguments = command.map { Array($0.utf8) }
        client.recordCallSite(file: file, line: line)
        client.recordRequest(arguments.joined(separator: [UInt8(ascii: " ")]))
        try client.transmit(Self.bytes(arguments))
    }

    /// The next reply, whatever it is. `withinMs` limits the wait for each of its pieces.
    public func receive(withinMs: Int = waitMsMax, file: String = #fileID, line: Int = #line) throws
        -> RESPValue
    {
        client.recordCallSite(file: file, line: line)
        var receivedCount = 0
        while true {
            switch parser.nextReply() {
            case .reply(let value): return value
            case .violation(let sentence): throw ClientError.malformed(sentence, client.report())
            case .needMore: break
            }
            let piece = try client.readAvailable(withinMs: withinMs, waitingFor: "a reply")
            guard !piece.isEmpty else {
                let unfinished = receivedCount == 0 ? "" : "\(receivedCount) bytes"
                throw ClientError.ended(unfinished: unfinished, client.report())
            }
            receivedCount += piece.count
            parser.feed(piece)
        }
    }

    /// Whether a reply has come already; it is taken.
    public func pollReply() throws -> Bool {
        while true {
            switch parser.nextReply() {
            case .reply: return true
            case .violation(let sentence): throw ClientError.malformed(sentence, client.report())
            case .needMore: break
            }
            guard let piece = try? client.readAvailable(withinMs: 0), !piece.isEmpty else {
                return false
            }
            parser.feed(piece)
        }
    }

    public func call(_ command: [String], file: String = #fileID, line: Int = #line) throws
        -> String
    {
        try send(command, file: file, line: line)
        return Self.text(try receive())
    }

    public func call(_ command: String..., file: String = #fileID, line: Int = #line) throws
        -> String
    {
        try call(command, file: file, line: line)
    }

    /// A reply as `redis-cli` would show it on one line.
    public static func text(_ value: RESPValue) -> String {
        func string(_ bytes: [UInt8]) -> String { String(decoding: bytes, as: UTF8.self) }
        switch value {
        case .simple(let bytes), .bulk(let bytes), .bigNumber(let bytes), .verbatim(_, let bytes):
            return string(bytes)
        case .error(let bytes): return "-" + string(bytes)
        case .integer(let number): return "\(number)"
        case .null: return "nil"
        case .boolean(let value): return "\(value)"
        case .double(_, let text): return string(text)
        case .array(let values), .set(let values):
            return "[" + values.map(text).joined(separator: " ") + "]"
        case .push(let values): return ">" + values.map(text).joined(separator: " ")
        case .map(let pairs):
            return "{" + pairs.map { text($0) + ":" + text($1) }.joined(separator: " ") + "}"
        case .attribute(_, let of): return text(of)
        }
    }
}
