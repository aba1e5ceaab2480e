import Accounts
import Buffers
import Cluster
import Compression
public import HTTPAPI
import Keyspace
import Safety
public import ShardRuntime

typealias ListingID = SlotID<Listing>

/// A listing in progress: the current page of each shard, and how many records are still wanted.
final class Listing {
    enum Stage { case awaitsReadBarrier, begun, streaming, collecting }

    /// With a limit, the whole reply is built before it is sent, because its head contains the link
    /// to the next page. So its text is bounded as well.
    static let gatheredBytesMax = 1 << 20

    var table: TableNumber = 0
    let withRecords: Bool
    var isConfigured = false
    /// The listing is aborted if this login is revoked.
    let credential: Credential
    let format: ReplyFormat
    let serial: UInt32
    /// The request's path, for the link to the next page.
    let path: [UInt8]
    let prefix: [UInt8]
    let after: [UInt8]
    let limit: Int
    var stage = Stage.begun
    var remaining: Int
    var written = 0
    var pages: [ListingPage] = []
    var isRequested: [Bool] = []
    /// For a spread table, the pages are not those of shards, but of these groups.
    var parts: [GroupSet]? = nil
    var freshness: Freshness = []
    /// The reply so far, if there is a limit.
    var gathered = LongText()
    /// How much of that text is counted in `ClientMemory`.
    var heldBytes = 0
    var lastKey: [UInt8] = []
    /// The whole listing is public, so it may be compressed.
    var isCompressible = false
    /// Set if a streamed reply is compressed. `gathered` is the text of the next part.
    var compressor: CompressedReply? = nil
    /// Set if a handler has requested the listing: it gets the whole page, and writes the reply
    /// itself.
    var receiver: KeyPage.Receiver? = nil

    init(
        serial: UInt32, path: [UInt8], query: ListQuery, withRecords: Bool,
        credential: Credential, format: ReplyFormat
    ) {
        self.serial = serial
        self.path = path
        self.withRecords = withRecords
        self.credential = credential
        self.format = format
        prefix = Array(query.prefix)
        after = Array(query.after)
        limit = query.limit == ListQuery.unlimited ? 0 : query.limit
        remaining = query.limit
    }

    /// Begins with an empty page for each of `count` shards or parts.
    func expectPages(count: Int) {
        pages = Array(repeating: ListingPage(), count: count)
        isRequested = Array(repeating: false, count: count)
    }

    /// Replaces a used-up page with the next one of its shard or part.
    func receive(_ page: ListingPage, from source: Int) {
        pages[source].release()
        pages[source] = page
        isRequested[source] = false
    }

    /// The index of the page with the smallest key; nil if all are empty.
    var nextSource: Int? {
        let pages = pages
        var best: Int?
        for (source, page) in pages.enumerated() where !page.isEmpty {
            if let best {
                let other = pages[best]
                guard page.firstKey.compare(other.firstKey) < 0 else { continue }
            }
            best = source
        }
        return best
    }

    /// The client memory of its pages and its text.
    var bufferBytes: Int { pages.reduce(2 * heldBytes) { $0 + $1.capacity + $1.longCount } }
}

/// A page of keys for a connection's handler.
public struct KeyPage {
    /// Gets the page, or why there is none.
    public typealias Receiver = (inout Shard, Result<KeyPage, RequestRefusal>) -> Void

    /// The keys as an array of JSON.
    public let json: [UInt8]
    /// The key after which the next page begins; nil on the last page.
    public let last: [UInt8]?
}
