public import Accounts
public import HTTPAPI
public import Keyspace
import Machine
import Safety
public import ShardRuntime

/// The listings in progress on one shard. A connection has at most one.
public struct Listings: ~Copyable {
    private var slots = Slab<Listing>(countMax: HTTPState.slotsMax)
    private var lastSerial: UInt32 = 0

    /// The serial distinguishes successive listings in one connection slot.
    mutating func add(_ listing: Listing) -> (id: UInt32, serial: UInt32) {
        lastSerial &+= 1
        return (slots.insertAssumingCapacity(listing).rawValue, lastSerial)
    }

    mutating func remove(_ id: UInt32) { _ = slots.remove(SlotID(rawValue: id)) }

    /// The listing in progress on the connection.
    static func listing(of connection: Connection, on shard: borrowing Shard) -> Listing? {
        shard.listingID(of: connection).map { shard[.http].listings.slots[SlotID(rawValue: $0)] }
    }

    /// Collects a page of keys for the connection's handler. `name` is that of a shared table which
    /// this node does not know.
    public static func listKeys(
        of table: TableNumber?, named name: [UInt8]?, _ query: ListQuery, as credential: Credential,
        for connection: Connection, on shard: inout Shard, then: @escaping KeyPage.Receiver
    ) {
        let freshness = Freshness(
            toRead: table, consistency: .inherited, hasToken: false, on: &shard)
        Listing(.init(credential: credential, receiver: then), query: query, having: freshness)
            .begin(table, named: name, for: connection, on: &shard)
    }

    /// Whether a page of `listKeys` is being collected.
    public static func isListingKeys(for connection: Connection, on shard: borrowing Shard) -> Bool
    {
        shard.listingID(of: connection) != nil
    }

    /// Makes a page for a listing on the shard `sender`.
    static func receivePageRequest(_ message: MessageView, from sender: Int, on shard: inout Shard)
    {
        let head = message.head(as: Message.List.self)
        var body = message.body(after: head)
        let prefix = body.read(count: head.prefixCount)
        let after = body.read(count: head.afterCount)
        let ticks = Clock.cycleCount()
        defer {
            if shard.tookLong(sinceTicks: ticks) {
                shard.chargeTime(to: head.caller, since: ticks, for: "a list")
            }
        }
        let job = PageJob(
            table: head.table, caller: head.caller, prefix: Array(prefix), after: Array(after),
            withRecords: head.withRecords)
        guard
            let page = job.makePage(
                for: head.tenant,
                in: &shard.store, countedIn: shard.clientMemory, atMs: shard.turn.wallMs)
        else {
            return shard.queueUntilMemoryIsFree(message, from: sender, for: head.tenant)
        }
        shard.run(onShard: sender, for: head.tenant) { [source = shard.shardIndex] shard in
            guard Int(head.connection) < shard.transport.slotCount,
                case let connection = shard.transport.connection(head.connection),
                let listing = listing(of: connection, on: shard), listing.serial == head.serial
            else {
                var unwanted = page
                return unwanted.release()
            }
            listing.receive(page, from: source)
            listing.advance(for: connection, on: &shard)
            shard.serveBufferedInput(connection)
        }
    }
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
