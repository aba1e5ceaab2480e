import Wire

/// The parameters that a request's query may have. All others are refused by name: if `?expires=5`
/// were ignored, the record would never expire.
struct QueryParameters: OptionSet {
    let rawValue: UInt16

    static let ttl = QueryParameters(rawValue: 1 << 0)
    static let prefix = QueryParameters(rawValue: 1 << 1)
    static let limit = QueryParameters(rawValue: 1 << 2)
    static let cursor = QueryParameters(rawValue: 1 << 3)
    static let key = QueryParameters(rawValue: 1 << 4)
    static let topic = QueryParameters(rawValue: 1 << 5)
    static let initial = QueryParameters(rawValue: 1 << 6)
    static let lastEventID = QueryParameters(rawValue: 1 << 7)
    static let accessToken = QueryParameters(rawValue: 1 << 8)
    static let detail = QueryParameters(rawValue: 1 << 9)
    static let period = QueryParameters(rawValue: 1 << 10)
    static let local = QueryParameters(rawValue: 1 << 11)
    private static let count = 12

    /// Accepts everything. Links to pages may carry parameters that another site added.
    static let any = QueryParameters(rawValue: .max)

    private static func name(_ place: Int) -> StaticString {
        switch place {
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
        default: "local"
        }
    }

    /// The names of the parameters, in a fixed order.
    var names: [StaticString] {
        (0..<Self.count).filter { contains(QueryParameters(rawValue: 1 << UInt16($0))) }
            .map(Self.name)
    }

    /// The error for the first unknown parameter; nil if all are known.
    func refusal(of query: QueryItems, in bytes: UnsafeRawBufferPointer) -> ErrorText? {
        if self == .any { return nil }
        var items = query
        while let item = unsafe items.next(in: bytes.bytes) {
            let isKnown = (0..<Self.count).contains { place in
                unsafe contains(QueryParameters(rawValue: 1 << UInt16(place)))
                    && QueryName.isNamed(bytes.bytes.slice(item.name), Self.name(place))
            }
            if isKnown { continue }
            let name = unsafe SentText(item.name, in: bytes)
            return "Unknown parameter \(name): this request takes \(list)"
        }
        return nil
    }

    private var list: ErrorText {
        if isEmpty { return "none" }
        if self == .ttl { return "only ttl, as in ?ttl=30s" }
        var list: ErrorText = "only "
        var isFirst = true
        for name in names {
            if !isFirst { list.appendLiteral(", ") }
            list.appendLiteral(name)
            isFirst = false
        }
        return list
    }
}

extension Shard {
    /// Whether the query has only parameters that the route knows. If not, the error reply has been
    /// sent.
    mutating func takes(
        _ known: QueryParameters, _ line: Line, _ request: borrowing Request, _ shape: ReplyShape
    ) -> Bool {
        guard let refusal = unsafe known.refusal(of: request.queryItems, in: request.bytes) else {
            return true
        }
        replyError(line, shape, .badRequest, refusal)
        return false
    }
}
