import Buffers
import Cluster
import Keyspace
import Pools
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
        page.seal(lastKey: end ?? [], isLast: end == nil, tableCount: tableCount, countedIn: memory)
        return page
    }
}

/// Makes one shard's page of a listing, or its part of a `GatheredPage`.
struct PageJob: GatherJob {
    static let kind = FlowKind.page

    let table: TableNumber
    let caller: Caller
    let prefix: [UInt8]
    let after: [UInt8]
    let withRecords: Bool
    var groups: GroupSet?

    func step(on shard: inout Shard) -> JobStep<GatheredPage> {
        let made = makePage(
            for: Tenant(caller),
            in: &shard.store, countedIn: shard.clientMemory, atMs: shard.turn.wallMs)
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

    /// A page of this shard's own records. Nil: there is no memory for it now.
    func makePage(
        for tenant: Tenant,
        in store: inout Store, countedIn memory: ClientMemory, atMs nowMs: Int64
    ) -> ListingPage? {
        guard store.replyMemory.admits(ListingPage.bytesMax, for: tenant) else { return nil }
        let isRequested = unsafe groups.map { unsafe store.recordFilter(for: $0, in: table) }
        let access = store.readAccess(to: table, for: caller)
        var page = ListingPage()
        let tableCount = store.keyspace.recordCount(of: table)
        var scan = store.keyspace.beginListing(
            table, prefix: prefix.bytes, after: after.bytes, steps: ShardSettings.walkStepsMax)
        var last: Record?
        while !page.isFull,
            let record = unsafe store.keyspace.nextRecord(&scan, at: nowMs)
        {
            if unsafe isRequested?(record) != false, unsafe access.permits(record),
                unsafe !add(record, for: tenant, to: &page, in: &store)
            {
                // These records are sent now. The next page brings the rest.
                guard !page.isEmpty, let last = unsafe last else { return nil }
                unsafe page.seal(
                    lastKey: Array(last.key), isLast: false, tableCount: tableCount,
                    countedIn: memory)
                return page
            }
            unsafe last = record
        }
        let lastKey = unsafe scan.last.map { unsafe Array($0.key) } ?? []
        page.seal(lastKey: lastKey, isLast: scan.isAtEnd, tableCount: tableCount, countedIn: memory)
        return page
    }

    /// False: there is no memory for its text.
    private func add(
        _ record: Record, for tenant: Tenant, to page: inout ListingPage, in store: inout Store
    ) -> Bool {
        let keyCount = unsafe LossyJSONString.encodedCount(record.key.bytes)
        let owner = unsafe store.owners.name(of: record.owner.rawValue)
        let isInbox = unsafe store.isInbox(record, in: table)
        var detail = RecordText.Detail.whole
        var textCount = keyCount + (withRecords ? 1 : 0)
        var long: SharedBytes? = nil
        if withRecords {
            switch unsafe store.render(
                .record, record: record, of: table, as: .text(for: tenant), mayWait: true,
                measure: { unsafe RecordText.byteCount(record, owner: owner, isInbox: isInbox) },
                write: {
                    unsafe RecordText.write(record, owner: owner, isInbox: isInbox, into: &$0)
                })
            {
            case .later: return false
            case .text(let text): long = text
            case .length(let count): textCount += count
            case .tooLong:
                detail = .tooLong
                unsafe textCount += RecordText.byteCount(record, owner: owner, detail)
            }
        }
        unsafe page.add(record.key.bytes, textCount: textCount, longText: long) {
            [long, detail] writer in
            unsafe LossyJSONString.write(record.key.bytes, into: &writer)
            guard withRecords else { return }
            writer.write(byte: UInt8(ascii: ":"))
            if long == nil {
                unsafe RecordText.write(
                    record, owner: owner, detail, isInbox: isInbox, into: &writer)
            }
        }
        return true
    }
}
