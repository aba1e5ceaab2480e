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
    @inlinable public static var local: QueryParameters { QueryParameters(rawValue: 1 << 9) }
    @inlinable static var from: QueryParameters { QueryParameters(rawValue: 1 << 10) }
    /// `keep`, `keep_bytes` and `keep_for`.
    @inlinable static var retention: QueryParameters { QueryParameters(rawValue: 7 << 11) }
    @inlinable static var after: QueryParameters { QueryParameters(rawValue: 1 << 14) }
    @inlinable static var raw: QueryParameters { QueryParameters(rawValue: 1 << 15) }
    @inlinable static var event: QueryParameters { QueryParameters(rawValue: 1 << 16) }
    @inlinable static var hold: QueryParameters { QueryParameters(rawValue: 1 << 17) }
    @inlinable static var linger: QueryParameters { QueryParameters(rawValue: 1 << 18) }
    @inlinable static var datastar: QueryParameters { QueryParameters(rawValue: 1 << 19) }
    @inlinable static var before: QueryParameters { QueryParameters(rawValue: 1 << 20) }
    @inlinable static var offset: QueryParameters { QueryParameters(rawValue: 1 << 21) }
    @inlinable static var id: QueryParameters { QueryParameters(rawValue: 1 << 22) }
    @inlinable static var quiet: QueryParameters { QueryParameters(rawValue: 1 << 23) }
    @inlinable static var state: QueryParameters { QueryParameters(rawValue: 1 << 24) }
    @inlinable static var states: QueryParameters { QueryParameters(rawValue: 1 << 25) }
    @inlinable static var hooks: QueryParameters { QueryParameters(rawValue: 1 << 26) }
    @inlinable static var time: QueryParameters { QueryParameters(rawValue: 1 << 27) }
    private static let count = 28

    /// Accepts everything. A refused probe would take a healthy node out of service.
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
        case 9: "local"
        case 10: "from"
        case 11: "keep"
        case 12: "keep_bytes"
        case 13: "keep_for"
        case 14: "after"
        case 15: "raw"
        case 16: "event"
        case 17: "hold"
        case 18: "linger"
        case 19: "datastar"
        case 20: "before"
        case 21: "offset"
        case 22: "id"
        case 23: "quiet"
        case 24: "state"
        case 25: "states"
        case 26: "hooks"
        default: "time"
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
