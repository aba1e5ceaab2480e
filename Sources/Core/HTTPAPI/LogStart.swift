public import Identity
public import Keyspace
import Safety
public import Wire

/// Where a reader begins in a log: `start`, `end`, `-20` for the last 20 entries, or an offset.
public enum LogStart: Equatable, Sendable, BitwiseCopyable {
    case start, end
    case last(Int)
    case after(LogOffset)

    /// The last entries are found by walking back from the end, in one turn.
    static let lastMax = 10_000

    public init?(_ text: RawSpan) {
        if text.equals("start") {
            self = .start
        } else if text.equals("end") {
            self = .end
        } else if text.first == UInt8(ascii: "-") {
            let digits = text.extracting(droppingFirst: 1)
            guard let count = WholeNumber.parse(digits), count <= Self.lastMax else { return nil }
            self = .last(count)
        } else {
            guard let offset = LogOffset(text) else { return nil }
            self = .after(offset)
        }
    }

    public var offset: LogOffset? { if case .after(let offset) = self { offset } else { nil } }

    /// The offset of `?after=`, from a text that begins with the equals sign.
    public static func parseAfterOffset(_ text: RawSpan) -> LogOffset? {
        guard text.first == UInt8(ascii: "=") else { return nil }
        let value = text.extracting(droppingFirst: 1)
        return value.equals("start") ? .zero : LogOffset(value)
    }

    /// The parameter of a query that has only `from` or `after`, as it was sent. The equals sign in
    /// front of the value of `after` tells the two apart.
    @_lifetime(copy bytes)
    public static func rawParameter(in items: QueryItems, _ bytes: RawSpan)
        throws(RequestRefusal) -> RawSpan?
    {
        var items = items
        guard let item = items.next(in: bytes) else { return nil }
        guard items.next(in: bytes) == nil else {
            throw .badRequest("Give either from or after, once")
        }
        let isAfter = QueryName.isNamed(bytes.slice(item.name), "after")
        let start = Int(item.value.start) - (isAfter ? 1 : 0)
        let text = bytes.extracting(start..<Int(item.value.end))
        if isAfter, parseAfterOffset(text) == nil {
            throw .badRequest("after must be an offset, or start")
        }
        if !isAfter, LogStart(text) == nil { throw .badRequest(.badFrom) }
        return text
    }
}

/// What an append asks for besides its entry. It travels to the key's shard as plain bytes.
public struct AppendOptions: Equatable, Sendable, BitwiseCopyable {
    /// Limits of retention. nil keeps the log's present limit, and 0 lifts it.
    public var count: Int? = nil
    public var bytes: Int? = nil
    public var ageMs: Int64? = nil
    /// `If-None-Match: *`
    public var isOnlyIfAbsent = false
    /// From `Store.digest(ofIdempotencyKey:)`.
    public var idempotencyKey: Identifier? = nil

    public init() {}

    /// nil: a limit is malformed.
    public init?(_ items: QueryItems, _ all: RawSpan) {
        var items = items
        while let item = items.next(in: all) {
            let name = all.slice(item.name)
            let value = all.slice(item.value)
            if QueryName.isNamed(name, "keep") {
                guard count == nil, let number = WholeNumber.parse(value) else { return nil }
                count = number
            } else if QueryName.isNamed(name, "keep_bytes") {
                guard bytes == nil, let number = WholeNumber.parse(value) else { return nil }
                bytes = number
            } else if QueryName.isNamed(name, "keep_for") {
                guard ageMs == nil, let milliseconds = Self.parseAgeMs(value) else { return nil }
                ageMs = milliseconds
            }
        }
    }

    /// All but the idempotency key, whose digest depends on the log.
    public init(_ request: borrowing Request) throws(RequestRefusal) {
        guard let options = AppendOptions(request.queryItems, request.span) else {
            throw .badRequest(.badRetention)
        }
        self = options
        guard let field = request.value(of: .ifNoneMatch) else { return }
        guard field.equals("*") else { throw .badRequest("An append takes only If-None-Match: *") }
        isOnlyIfAbsent = true
    }

    /// The log's retention after the append; nil if it stays the same.
    public func retention(replacing old: LogRetention) -> LogRetention? {
        let new = LogRetention(
            count: count ?? old.count, bytes: bytes ?? old.bytes, ageMs: ageMs ?? old.ageMs)
        return new == old ? nil : new
    }

    static func parseAgeMs(_ text: RawSpan) -> Int64? { text.equals("0") ? 0 : TTL.parse(text) }
}

extension Request {
    @_lifetime(borrow self)
    public func idempotencyKey() throws(RequestRefusal) -> RawSpan? {
        guard let field = value(of: .idempotencyKey) else { return nil }
        guard (1...255).contains(field.count) else {
            throw .badRequest("Idempotency-Key must be 1 to 255 bytes")
        }
        return field
    }
}

extension ErrorText {
    public static var badFrom: ErrorText {
        "from must be start, end, an offset, or -N for the last N entries, up to 10000"
    }

    public static var badRetention: ErrorText {
        "Retention must be a number of entries or bytes, or a duration such as 7d; 0 removes a limit"
    }

    static var fromNeedsKey: ErrorText {
        "from works only for logs named by key, and an offset only for a single log"
    }
}
