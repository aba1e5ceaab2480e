public import Keyspace
import Safety
public import Wire

/// The query of `/{t}/entries/{k}`. It travels to the key's shard as plain bytes.
public struct EntryQuery: Equatable, Sendable, BitwiseCopyable {
    public static let limits = 1...1000

    /// For a read, the page ends before it. For a deletion, it names the entry.
    public var offset: LogOffset
    public var limit: Int

    /// The default limit is about a screen of notifications.
    public init(offset: LogOffset = .max, limit: Int = 20) {
        self.offset = offset
        self.limit = limit
    }

    /// `?before=O&limit=N`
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
        return query
    }

    /// `?offset=O`
    public static func parseDeletion(_ items: QueryItems, in bytes: RawSpan) throws(RequestRefusal)
        -> EntryQuery
    {
        guard let range = try valueRange(of: "offset", items, in: bytes),
            let offset = LogOffset(bytes.slice(range))
        else {
            throw .badRequest(
                "Name the entry to delete with ?offset=, as its event or page shows it")
        }
        return EntryQuery(offset: offset)
    }

    private static func valueRange(of name: StaticString, _ items: QueryItems, in bytes: RawSpan)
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
