public import Keyspace
public import Wire

/// Where a reader begins in a log: `start`, `end`, `-20` for the last 20 entries, or an offset.
public enum LogFrom: Equatable, Sendable, BitwiseCopyable {
    case start, end
    case last(Int)
    case after(LogOffset)

    /// The last entries are found by walking back from the end, in one turn.
    static let lastMax = 10_000

    public init?(_ text: UnsafeRawBufferPointer) {
        if unsafe text.bytes.equals("start") {
            self = .start
        } else if unsafe text.bytes.equals("end") {
            self = .end
        } else if unsafe text.first == UInt8(ascii: "-") {
            let digits = unsafe UnsafeRawBufferPointer(rebasing: text[1...])
            guard let count = unsafe AppendOptions.number(digits.bytes), count <= Self.lastMax
            else { return nil }
            self = .last(count)
        } else {
            guard let offset = unsafe LogOffset(text) else { return nil }
            self = .after(offset)
        }
    }

    public var offset: LogOffset? { if case .after(let offset) = self { offset } else { nil } }

    /// The parameter `from` of a query, as it was sent.
    public static func text(in items: QueryItems, _ bytes: UnsafeRawBufferPointer)
        -> UnsafeRawBufferPointer?
    {
        var items = items
        while let item = unsafe items.next(in: bytes.bytes) {
            guard unsafe QueryName.isNamed(bytes.bytes.slice(item.name), "from") else { continue }
            return unsafe UnsafeRawBufferPointer(
                rebasing: bytes[Int(item.value.start)..<Int(item.value.end)])
        }
        return nil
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

    public init() {}

    /// nil: a limit is malformed.
    public init?(_ items: QueryItems, _ all: RawSpan) {
        var items = items
        while let item = items.next(in: all) {
            let name = all.slice(item.name)
            let value = all.slice(item.value)
            if QueryName.isNamed(name, "keep") {
                guard count == nil, let number = Self.number(value) else { return nil }
                count = number
            } else if QueryName.isNamed(name, "keep_bytes") {
                guard bytes == nil, let number = Self.number(value) else { return nil }
                bytes = number
            } else if QueryName.isNamed(name, "keep_for") {
                guard ageMs == nil, let milliseconds = Self.age(value) else { return nil }
                ageMs = milliseconds
            }
        }
    }

    /// The log's retention after the append; nil if it stays the same.
    public func retention(replacing old: LogRetention) -> LogRetention? {
        let new = LogRetention(
            count: count ?? old.count, bytes: bytes ?? old.bytes, ageMs: ageMs ?? old.ageMs)
        return new == old ? nil : new
    }

    static func age(_ text: RawSpan) -> Int64? { text.equals("0") ? 0 : TTL.parse(text) }

    /// Up to 15 decimal digits, which JavaScript can count too.
    static func number(_ text: RawSpan) -> Int? {
        guard (1...15).contains(text.byteCount) else { return nil }
        var number = 0
        for place in 0..<text.byteCount {
            let digit = unsafe text.unsafeLoad(fromByteOffset: place, as: UInt8.self) &- 0x30
            guard digit < 10 else { return nil }
            number = number * 10 + Int(digit)
        }
        return number
    }
}

extension ErrorText {
    public static var badFrom: ErrorText {
        "from is start, end, an offset, or -N for the last N entries, up to 10000"
    }

    public static var badRetention: ErrorText {
        "A log keeps a number of entries, a number of bytes, or entries for a time such as 7d; 0 lifts a limit"
    }

    static var fromNeedsKey: ErrorText {
        "from is for logs that are named by key, and an offset is for one log"
    }
}
