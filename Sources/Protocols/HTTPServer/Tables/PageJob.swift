import Buffers
import Cluster
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// The next records of some groups, as the text of a listing and in the order of their keys.
struct GatheredPage: GatherResult {
    private var entries: [(key: [UInt8], text: [UInt8])] = []
    /// The next page begins after this key; nil: there is none.
    private var end: [UInt8]?
    private var tableCount = 0

    /// Copies a shard's page, and releases it.
    init(taking page: inout ListingPage) {
        end = page.isLast ? nil : page.lastKey
        tableCount = page.tableCount
        while !page.isEmpty {
            var text = Array(page.firstText)
            if let long = page.firstLongText { text.append(bytes: long.span) }
            entries.append((Array(page.firstKey), text))
            page.dropFirst()
        }
        page.release()
    }

    /// Keeps the records up to the key that all parts have reached.
    init(joining parts: [GatheredPage]) {
        guard parts.count != 1 else {
            self = parts[0]
            return
        }
        tableCount = parts.reduce(0) { $0 + $1.tableCount }
        end = parts.compactMap(\.end).min { $0.lexicographicallyPrecedes($1) }
        var bytes = 0
        let sorted = parts.flatMap(\.entries).sorted { $0.key.lexicographicallyPrecedes($1.key) }
        for entry in sorted {
            if end?.lexicographicallyPrecedes(entry.key) == true { break }
            entries.append(entry)
            bytes += entry.text.count
            if bytes >= 4 * ListingPage.bytesMax { end = entry.key }
        }
    }

    init(from unpacker: inout Unpacker) {
        entries = (0..<unpacker.readCount(bytesMin: 8)).map { _ in
            (unpacker.readBytes(), unpacker.readBytes())
        }
        end = unpacker.readFlag() ? unpacker.readBytes() : nil
        tableCount = unpacker.read(Int.self)
    }

    func pack(into packer: inout Packer) {
        packer.put(UInt32(entries.count))
        for (key, text) in entries {
            packer.put(key)
            packer.put(text)
        }
        packer.put(end != nil)
        if let end { packer.put(end) }
        packer.put(tableCount)
    }

    /// The caller must release the page.
    func makeListingPage(countedIn memory: ClientMemory) -> ListingPage {
        var page = ListingPage()
        for (key, text) in entries {
            page.add(key.bytes, textCount: text.count) { $0.write(text.bytes) }
        }
        if let end { page.setLastKey(end.bytes) }
        page.isLast = end == nil
        page.tableCount = tableCount
        page.countMemory(in: memory)
        return page
    }
}

/// Makes one shard's part of a `GatheredPage`.
struct PageJob: GatherJob {
    static let kind = FlowKind.page

    let table: TableNumber
    let caller: Caller
    let prefix: [UInt8]
    let after: [UInt8]
    let withRecords: Bool
    var groups: GroupSet?

    func step(on shard: inout Shard) -> JobStep<GatheredPage> {
        let made = Listings.makePage(
            table, prefix: prefix, after: after, withRecords: withRecords, caller: caller,
            of: groups, on: &shard)
        guard var page = made else { return .waits }
        return .done(GatheredPage(taking: &page))
    }

    func pack(into packer: inout Packer, on shard: inout Shard) {
        shard.store.packTable(table, into: &packer)
        shard.packCaller(caller, into: &packer)
        packer.put(prefix)
        packer.put(after)
        packer.put(withRecords)
    }

    static func unpack(from unpacker: inout Unpacker, flow: Flow, on shard: inout Shard) -> Self? {
        guard let table = shard.store.unpackTable(from: &unpacker, adding: true),
            let caller = shard.unpackCaller(from: &unpacker, for: flow)
        else { return nil }
        return Self(
            table: table, caller: caller, prefix: unpacker.readBytes(), after: unpacker.readBytes(),
            withRecords: unpacker.readFlag())
    }
}
