import Safety
public import Wire

/// The parameters that a request's query may have. All others are refused by name: if `?expires=5`
/// were ignored, the record would never expire.
public struct QueryParameters: OptionSet, Sendable {
    public let rawValue: UInt64

    @inlinable public init(rawValue: UInt64) { self.rawValue = rawValue }

    @inlinable static var ttl: QueryParameters { QueryParameters(rawValue: 1 << 0) }
    @inlinable public static var prefix: QueryParameters { QueryParameters(rawValue: 1 << 1) }
    @inlinable public static var limit: QueryParameters { QueryParameters(rawValue: 1 << 2) }
    @inlinable public static var cursor: QueryParameters { QueryParameters(rawValue: 1 << 3) }
    @inlinable public static var key: QueryParameters { QueryParameters(rawValue: 1 << 4) }
    @inlinable public static var topic: QueryParameters { QueryParameters(rawValue: 1 << 5) }
    @inlinable public static var initial: QueryParameters { QueryParameters(rawValue: 1 << 6) }
    @inlinable public static var lastEventID: QueryParameters { QueryParameters(rawValue: 1 << 7) }
    @inlinable public static var accessToken: QueryParameters { QueryParameters(rawValue: 1 << 8) }
    @inlinable public static var detail: QueryParameters { QueryParameters(rawValue: 1 << 9) }
    @inlinable static var period: QueryParameters { QueryParameters(rawValue: 1 << 10) }
    @inlinable public static var local: QueryParameters { QueryParameters(rawValue: 1 << 11) }
    @inlinable static var all: QueryParameters { QueryParameters(rawValue: 1 << 12) }
    @inlinable static var node: QueryParameters { QueryParameters(rawValue: 1 << 13) }
    @inlinable static var from: QueryParameters { QueryParameters(rawValue: 1 << 14) }
    /// `keep`, `keep_bytes` and `keep_for`.
    @inlinable static var retention: QueryParameters { QueryParameters(rawValue: 7 << 15) }
    @inlinable static var after: QueryParameters { QueryParameters(rawValue: 1 << 18) }
    @inlinable static var owner: QueryParameters { QueryParameters(rawValue: 1 << 19) }
    @inlinable static var raw: QueryParameters { QueryParameters(rawValue: 1 << 20) }
    @inlinable static var event: QueryParameters { QueryParameters(rawValue: 1 << 21) }
    @inlinable static var hold: QueryParameters { QueryParameters(rawValue: 1 << 22) }
    @inlinable static var linger: QueryParameters { QueryParameters(rawValue: 1 << 23) }
    @inlinable static var datastar: QueryParameters { QueryParameters(rawValue: 1 << 24) }
    @inlinable static var map: QueryParameters { QueryParameters(rawValue: 1 << 25) }
    @inlinable static var user: QueryParameters { QueryParameters(rawValue: 1 << 26) }
    @inlinable static var history: QueryParameters { QueryParameters(rawValue: 1 << 27) }
    @inlinable static var before: QueryParameters { QueryParameters(rawValue: 1 << 28) }
    @inlinable static var offset: QueryParameters { QueryParameters(rawValue: 1 << 29) }
    @inlinable static var id: QueryParameters { QueryParameters(rawValue: 1 << 30) }
    @inlinable static var quiet: QueryParameters { QueryParameters(rawValue: 1 << 31) }
    @inlinable static var state: QueryParameters { QueryParameters(rawValue: 1 << 32) }
    @inlinable static var states: QueryParameters { QueryParameters(rawValue: 1 << 33) }
    private static let count = 34

    /// Accepts everything. Links to pages may carry parameters that another site added.
    @inlinable static var any: QueryParameters { QueryParameters(rawValue: .max) }

    private static func name(ofBit bit: Int) -> StaticString {
        switch bit {
        case 0: "ttl"
        case 1: "prefix"
        case 2: "limit"
        case 3: "cursor"
        case 4: "key"
        case 5: "topic"
        case 6: "initial"
        case 7: "lastEventId"
        case 8: "access_token"
        case 9: "detail"
        case 10: "period"
        case 11: "local"
        case 12: "all"
        case 14: "from"
        case 15: "keep"
        case 16: "keep_bytes"
        case 17: "keep_for"
        case 18: "after"
        case 19: "owner"
        case 20: "raw"
        case 21: "event"
        case 22: "hold"
        case 23: "linger"
        case 24: "datastar"
        case 25: "map"
        case 26: "user"
        case 27: "history"
        case 28: "before"
        case 29: "offset"
        case 30: "id"
        case 31: "quiet"
        case 32: "state"
        case 33: "states"
        default: "node"
        }
    }

    /// The names of the parameters, in a fixed order.
    public var names: [StaticString] {
        (0..<Self.count).filter { contains(QueryParameters(rawValue: 1 << UInt64($0))) }
            .map(Self.name)
    }

    /// The error for the first unknown parameter; nil if all are known.
    @inlinable
    public func unknownParameterError(of query: QueryItems, in bytes: RawSpan) -> ErrorText? {
        query.isEmpty || self == .any ? nil : findUnknownParameterError(of: query, in: bytes)
    }

    @usableFromInline func findUnknownParameterError(of query: QueryItems, in bytes: RawSpan)
        -> ErrorText?
    {
        var items = query
        while let item = items.next(in: bytes) {
            var left = rawValue
            while left != 0,
                !QueryName.isNamed(
                    bytes.slice(item.name), Self.name(ofBit: left.trailingZeroBitCount))
            {
                left &= left - 1
            }
            if left != 0 { continue }
            return .unknownParameter(ClientText(item.name, in: bytes), known: names.map { "\($0)" })
        }
        return nil
    }
}

extension ErrorText {
    public static func unknownParameter(_ name: ClientText, known: [String]) -> ErrorText {
        var list = known.isEmpty ? "none" : "only " + known.joined(separator: ", ")
        if known == ["ttl"] { list += ", as in ?ttl=30s" }
        return "Unknown parameter \(name): this request takes \(ErrorText(list))"
    }
}
