public import Keyspace
import Safety
public import Wire

/// The query of `/{t}/entries/{k}`. It travels to the key's shard as plain bytes.
public struct EntryQuery: Equatable, Sendable, BitwiseCopyable {
    public static let limits = 1...1000

    /// For a read, the page ends before it. For a deletion, it names the entry.
    public var offset: LogOffset
    public var limit: Int
    /// The page has only entries in these states. nil: the request names none.
    public var states: EntryStates?
    /// The page has only this entry. For a deletion, it names the entry in place of `offset`.
    public var name: EntryName?

    /// The default limit is about a screen of notifications.
    public init(offset: LogOffset = .max, limit: Int = 20) {
        self.offset = offset
        self.limit = limit
    }

    /// `?before=O&limit=N&state=unread,read&id=I`
    public static func parsePage(_ items: QueryItems, in bytes: RawSpan) throws(RequestRefusal)
        -> EntryQuery
    {
        var query = EntryQuery()
        if let range = try valueRange(of: "before", items, in: bytes) {
            guard let offset = LogOffset(bytes.slice(range)) else {
                throw .badRequest("before must be the offset of an entry")
            }
            query.offset = offset
        }
        if let range = try valueRange(of: "limit", items, in: bytes) {
            guard let limit = WholeNumber.parse(bytes.slice(range)), limits.contains(limit) else {
                throw .badRequest("limit must be a number from 1 to \(limits.upperBound)")
            }
            query.limit = limit
        }
        if let range = try valueRange(of: "state", items, in: bytes) {
            query.states = try parseStates(bytes.slice(range))
        }
        query.name = try parseName(items, in: bytes)
        return query
    }

    /// `?offset=O` or `?id=I`
    public static func parseDeletion(_ items: QueryItems, in bytes: RawSpan) throws(RequestRefusal)
        -> EntryQuery
    {
        var query = EntryQuery()
        query.name = try parseName(items, in: bytes)
        let range = try valueRange(of: "offset", items, in: bytes)
        if query.name != nil, range == nil { return query }
        guard query.name == nil, let range, let offset = LogOffset(bytes.slice(range)) else {
            throw .badRequest(
                "Name the entry to delete with either ?offset= or ?id=, as its event or page shows it"
            )
        }
        return EntryQuery(offset: offset)
    }

    private static func parseStates(_ raw: RawSpan) throws(RequestRefusal) -> EntryStates {
        var states: EntryStates = []
        let text = PercentEncoding.decoded(raw, as: .query) ?? []
        for part in text.split(separator: UInt8(ascii: ","), omittingEmptySubsequences: false) {
            let name = Array(part)
            guard let state = EntryState(named: name.bytes) else {
                throw .badRequest("state must be unread, read or archived, or several with commas")
            }
            states.insert(EntryStates(only: state))
        }
        return states
    }

    private static func parseName(_ items: QueryItems, in bytes: RawSpan) throws(RequestRefusal)
        -> EntryName?
    {
        guard let range = try valueRange(of: "id", items, in: bytes) else { return nil }
        guard let text = PercentEncoding.decoded(bytes.slice(range), as: .query) else {
            throw .badRequest(.badEscape)
        }
        guard let name = EntryName(text.bytes) else {
            throw .badRequest(EntryOptions.Field.id.rule)
        }
        return name
    }

    private static func valueRange(
        of name: StaticString, _ items: QueryItems, in bytes: RawSpan
    )
        throws(RequestRefusal) -> ByteRange?
    {
        var items = items
        var found: ByteRange?
        while let item = items.next(in: bytes) {
            guard QueryName.isNamed(bytes.slice(item.name), name) else { continue }
            guard found == nil else { throw .badRequest("\(name) is given more than once") }
            found = item.value
        }
        return found
    }
}

extension EntryMark {
    /// The most bytes of a body: a thousand offsets, with white space to spare.
    private static var bodyBytesMax: Int { 64 << 10 }

    /// `{"offsets":[O,…],"state":S}` or `{"up_to":O,"state":"read"}`
    public init(body: RawSpan) throws(RequestRefusal) {
        let countMax = LogRetention.inboxEntriesMax
        let badOffsets: ErrorText =
            "offsets must be a list of at most \(countMax) offsets of entries"
        guard body.count <= Self.bodyBytesMax else { throw .badRequest(badOffsets) }
        guard let object = JSONText(object: Array(body), membersMax: 2),
            object.hasField("offsets") != object.hasField("up_to"),
            let name = object.string(forField: "state"), let state = EntryState(named: name.bytes)
        else {
            throw .badRequest(
                "The body needs either offsets or up_to, and a state: unread, read or archived")
        }
        func offset(_ text: JSONText?) -> LogOffset? {
            text?.string.flatMap { LogOffset($0.bytes) }
        }
        if object.hasField("up_to") {
            guard state == .read, let last = offset(object["up_to"]) else {
                throw .badRequest(
                    "up_to must be the offset of an entry, and takes only the state read")
            }
            self = .readUpTo(last)
            return
        }
        guard let texts = object["offsets"]?.elements, texts.count <= countMax,
            case let offsets = texts.compactMap(offset), offsets.count == texts.count
        else { throw .badRequest(badOffsets) }
        self = .offsets(offsets, state)
    }
}
