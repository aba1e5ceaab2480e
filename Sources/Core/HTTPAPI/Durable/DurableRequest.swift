public import Keyspace
import Safety
import Wire

/// What the fields and the query of a Durable Streams request ask for. Section numbers are those
/// of the protocol, version 1.0. It demands that unknown parameters are ignored.
public struct DurableRequest {
    public enum Position: Equatable {
        case start, now
        case after(LogOffset)
    }

    public enum Live { case no, longPoll, events }

    public enum Lifetime: Equatable {
        /// Each read and each append begins this time anew.
        case sliding(ms: Int64)
        case until(ms: Int64)
    }

    /// The limit for a content type, a producer's id and `Stream-Seq`, which a log stores.
    static let textBytesMax = 256
    /// About 300 years.
    private static let ttlSMax: UInt64 = 9_999_999_999

    public var position = Position.start
    public var live = Live.no
    /// The last cursor that the client has received; 0: none.
    public var cursor: UInt64 = 0
    public var ifNoneMatch: String?

    public var contentType: MediaType?
    public var closes = false
    public var lifetime: Lifetime?
    public var fork: ForkPoint?
    public var producer: Producer?
    public var sequence: [UInt8]?

    /// `table` is that of the request's path.
    public init(_ request: borrowing Request, table: [UInt8]) throws(DurableReply) {
        var fields: [String: String] = [:]
        var lines = request.fieldLines
        while let line = lines.next(in: request.span) {
            let name = request.slice(line.name)
            guard
                name.extracting(first: 7).equalsIgnoringCase("stream-")
                    || name.extracting(first: 9).equalsIgnoringCase("producer-")
            else { continue }
            let value = String(decoding: request.slice(line.value))
            guard fields.updateValue(value, forKey: String(decoding: name).lowercased()) == nil
            else {
                throw .badRequest("The request has a Stream- or Producer- header twice")
            }
        }
        switch request.method {
        case .get:
            try readQuery(request)
            if let tags = request.value(of: .ifNoneMatch) { ifNoneMatch = String(decoding: tags) }
        case .put:
            try readContentFields(request, fields: fields)
            lifetime = try Self.parseLifetime(fields)
            fork = try ForkPoint(fields, table: table)
        case .post:
            try readContentFields(request, fields: fields)
            producer = try Producer(fields)
            sequence = try fields["stream-seq"].map(Self.checkedShortText)
            guard closes || !request.bodySpan.isEmpty else {
                throw .badRequest("An append needs a body, or Stream-Closed: true")
            }
            guard contentType != nil || request.bodySpan.isEmpty else {
                throw .badRequest("An append needs the log's Content-Type")
            }
        case .delete: try Self.refuseEntryParameters(of: request)
        default: break
        }
    }

    /// A client that names entries does not mean to delete the whole log.
    private static func refuseEntryParameters(of request: borrowing Request) throws(DurableReply) {
        var items = request.queryItems
        while let item = items.next(in: request.span) {
            let names: [StaticString] = ["offset", "id", "state", "before", "limit"]
            for name in names where QueryName.isNamed(request.slice(item.name), name) {
                throw .badRequest(
                    "DELETE removes the whole log, so it takes no offset, id, state, before or limit"
                )
            }
        }
    }

    private mutating func readContentFields(
        _ request: borrowing Request, fields: [String: String]
    ) throws(DurableReply) {
        closes = fields["stream-closed"]?.lowercased() == "true"
        guard let type = request.value(of: .contentType), !type.isEmpty else { return }
        contentType = MediaType(try Self.checkedShortText(String(decoding: type)))
    }

    private mutating func readQuery(_ request: borrowing Request) throws(DurableReply) {
        var hasOffset = false
        var items = request.queryItems
        while let item = items.next(in: request.span) {
            // No valid value has a character that needs an escape.
            let value = String(decoding: request.slice(item.value))
            switch String(decoding: request.slice(item.name)) {
            case "offset":
                guard !hasOffset else { throw .badRequest("The query has offset twice") }
                hasOffset = true
                switch value {
                case "-1": position = .start
                case "now": position = .now
                default: position = .after(try Self.parseOffset(value))
                }
            case "live":
                guard value == "sse" || value == "long-poll" else {
                    throw .badRequest("live must be sse or long-poll")
                }
                live = value == "sse" ? .events : .longPoll
            case "cursor": cursor = Self.parseNumber(value) ?? 0
            default: break
            }
        }
        guard hasOffset || live == .no else {
            throw .badRequest(
                "A live read needs an offset: use -1 for the start, or now for the end")
        }
    }

    private static func parseLifetime(_ fields: [String: String]) throws(DurableReply) -> Lifetime?
    {
        switch (fields["stream-ttl"], fields["stream-expires-at"]) {
        case (nil, nil): return nil
        case (let text?, nil):
            guard let seconds = parseNumber(text), seconds <= ttlSMax else {
                throw .badRequest("Stream-TTL must be a whole number of seconds, such as 3600")
            }
            return .sliding(ms: max(1, Int64(seconds) * 1000))
        case (nil, let text?):
            guard let ms = epochMs(rfc3339: text) else {
                throw .badRequest("Stream-Expires-At must be a time such as 2030-01-31T12:00:00Z")
            }
            return .until(ms: ms)
        default: throw .badRequest("Give Stream-TTL or Stream-Expires-At, not both")
        }
    }

    // MARK: Values

    static func checkedShortText(_ text: String) throws(DurableReply) -> [UInt8] {
        guard text.utf8.count <= textBytesMax else {
            throw .badRequest("Content-Type, Producer-Id and Stream-Seq must be at most 256 bytes")
        }
        return Array(text.utf8)
    }

    /// Digits without a sign or leading zeros, as far as JavaScript counts exactly.
    static func parseNumber(_ text: some StringProtocol) -> UInt64? {
        UInt64(text).flatMap { $0 < 1 << 53 && String($0) == text ? $0 : nil }
    }

    static func parseOffset(_ text: String) throws(DurableReply) -> LogOffset {
        guard let offset = text.withBytes({ LogOffset($0) }) else {
            throw .badRequest("The offset must be a value from Stream-Next-Offset")
        }
        return offset
    }

    /// RFC 3339, section 5.6.
    public static func epochMs(rfc3339 text: String) -> Int64? {
        var rest = Array(text.uppercased().utf8)[...]
        func skip(_ mark: Unicode.Scalar) -> Bool {
            rest.first == UInt8(ascii: mark) && rest.popFirst() != nil
        }
        func readDigits(_ count: Int, in range: ClosedRange<Int64>) -> Int64? {
            let digits = rest.prefix(count)
            rest = rest.dropFirst(count)
            guard digits.count == count, digits.allSatisfy({ $0 &- 0x30 < 10 }) else { return nil }
            let value = digits.reduce(Int64(0)) { $0 * 10 + Int64($1 - 0x30) }
            return range.contains(value) ? value : nil
        }
        guard let year = readDigits(4, in: 1...9999), skip("-"),
            let month = readDigits(2, in: 1...12), skip("-")
        else { return nil }
        let isLeap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)
        let months: [Int64] = [31, isLeap ? 29 : 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
        guard let day = readDigits(2, in: 1...months[Int(month) - 1]), skip("T"),
            let hour = readDigits(2, in: 0...23), skip(":"), let minute = readDigits(2, in: 0...59),
            skip(":"),
            let second = readDigits(2, in: 0...60)
        else { return nil }
        var ms: Int64 = ((hour * 60 + minute) * 60 + second) * 1000
        if skip(".") {
            let digits = rest.prefix { $0 &- 0x30 < 10 }
            guard !digits.isEmpty else { return nil }
            rest = rest.dropFirst(digits.count)
            for (digit, weight) in zip(digits, [100, 10, 1] as [Int64]) {
                ms += Int64(digit - 0x30) * weight
            }
        }
        if !skip("Z") {
            let sign: Int64 = skip("+") ? 1 : skip("-") ? -1 : 0
            guard sign != 0, let hours = readDigits(2, in: 0...23), skip(":"),
                let minutes = readDigits(2, in: 0...59)
            else { return nil }
            ms -= sign * (hours * 60 + minutes) * 60_000
        }
        let past = year - 1
        let leapDays: Int64 = past / 4 - past / 100 + past / 400
        let dayOfYear: Int64 = months.prefix(Int(month) - 1).reduce(day - 1, +)
        // 719,162 days lie between the years 1 and 1970.
        return rest.isEmpty ? (past * 365 + leapDays + dayOfYear - 719_162) * 86_400_000 + ms : nil
    }
}

extension Request {
    /// The URL that the client has used, without its query; nil without a Host field.
    public func url(isSecure: Bool) -> String? {
        guard let host = value(of: .host) else { return nil }
        var isSecure = isSecure
        var lines = fieldLines
        while let line = lines.next(in: span) {
            if slice(line.name).equalsIgnoringCase("x-forwarded-proto") {
                isSecure = slice(line.value).begins(with: "https")
            }
        }
        return (isSecure ? "https://" : "http://") + String(decoding: host) + String(decoding: path)
    }
}

/// A log's content type. Case and parameters do not count in a comparison.
public struct MediaType: Equatable, Sendable {
    public static let bytes = MediaType(Array("application/octet-stream".utf8))

    public let text: String
    private let bare: String

    /// A log without a content type, as XADD makes it, is read as JSON.
    public init(_ bytes: [UInt8]) {
        text = bytes.isEmpty ? "application/json" : String(decoding: bytes, as: UTF8.self)
        // By bytes, as `Log.holdsJSON` does: a combining mark must not hide the semicolon.
        let name = text.utf8.prefix { $0 != UInt8(ascii: ";") && $0 != 0x20 && $0 != 0x09 }
        bare = String(decoding: name, as: UTF8.self).lowercased()
    }

    public var isJSON: Bool { bare == "application/json" }
    /// Whether events carry the content as it is, and not as base64.
    public var isText: Bool { isJSON || bare.hasPrefix("text/") }

    public static func == (one: MediaType, other: MediaType) -> Bool { one.bare == other.bare }
}
