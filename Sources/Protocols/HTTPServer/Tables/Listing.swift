import Accounts
import Buffers
import Cluster
import Compression
import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// `GET /{t}/keys` and `GET /{t}/store`: merges the records of all shards in the order of their
/// keys. It takes one page of each shard at a time, as fast as the client reads. For a spread table
/// it takes one page of each replica instead.
final class Listing {
    /// What a client wants listed, apart from the table and the range in its query.
    struct Parameters {
        /// The listing is aborted if this login is revoked.
        private(set) var credential: Credential
        private(set) var format: ReplyFormat = []
        private(set) var withRecords = false
        /// The request's path, for the link to the next page.
        private(set) var path: [UInt8] = []
        /// Whether the table counts as existing even if it has no records.
        private(set) var exists = false
        /// Set if a handler has requested the listing: it gets the whole page, and writes the reply
        /// itself.
        private(set) var receiver: KeyPage.Receiver?
    }

    private enum Stage { case awaitsReadBarrier, begun, streaming, collecting }

    /// With a limit, the whole reply is built before it is sent, because its head contains the link
    /// to the next page. So its text is bounded as well.
    private static let gatheredBytesMax = 1 << 20

    private let parameters: Parameters
    private let prefix: [UInt8]
    private let after: [UInt8]
    private let limit: Int
    private(set) var serial: UInt32 = 0
    private var table: TableNumber = 0
    private var isConfigured = false
    private var freshness: Freshness
    private var stage = Stage.begun
    private var written = 0
    /// The current page of each source: a shard, or one of `parts`.
    private var pages: [ListingPage] = []
    private var requested: Set<Int> = []
    /// For a spread table, the groups that each replica lists.
    private var parts: [GroupSet]?
    /// The reply so far, if there is a limit.
    private var gathered = LongText()
    /// How much of that text is counted in `ClientMemory`.
    private var heldBytes = 0
    private var lastKey: [UInt8] = []
    /// The whole listing is public, so it may be compressed.
    private var isCompressible = false
    /// Set if a streamed reply is compressed. `gathered` is the text of the next part.
    private var compressor: CompressedReply?

    init(_ parameters: Parameters, query: ListQuery, having freshness: Freshness) {
        self.parameters = parameters
        self.freshness = freshness
        prefix = Array(query.prefix)
        after = Array(query.after)
        limit = query.limit
    }

    var credential: Credential { parameters.credential }

    /// Whether it has sent nothing yet.
    var isReplyHeadPending: Bool { stage != .streaming }

    /// The client memory of its pages and its text.
    var bufferBytes: Int { pages.reduce(2 * heldBytes) { $0 + $1.capacity + $1.longCount } }

    private var format: ReplyFormat { parameters.format }

    // MARK: Beginning and end

    /// `name` is that of a shared table which this node does not know.
    func begin(
        _ table: TableNumber?, named name: [UInt8]?, for connection: Connection,
        on shard: inout Shard
    ) {
        guard table != nil || name != nil else {
            return connection.replyError(format, .notFound, message: .noSuchTable, on: &shard)
        }
        guard !connection.flags.contains(.defersReplies) else {
            let message: ErrorText =
                "A list request cannot be pipelined behind others: send it on its own connection"
            return connection.replyError(format, .serviceUnavailable, message: message, on: &shard)
        }
        pages = Array(repeating: ListingPage(), count: shard.shardCount)
        let added = shard[.http].listings.add(self)
        serial = added.serial
        if let handler = connection.handlerID {
            shard.handlers[handler].listing = added.id
        } else {
            connection.phase = .streaming
            connection.stream = .listing(added.id)
        }
        if let table { return start(table, for: connection, on: &shard) }
        stage = .awaitsReadBarrier
        let found = continuation(for: connection) {
            (listing, connection, table: TableNumber?, shard) in
            listing.startIfPermitted(table, for: connection, on: &shard)
        }
        let tenant = shard.tenant(of: connection)
        shard.findTableOnReplicas(name ?? [], having: freshness, for: tenant, then: found)
    }

    /// The replicas have said whether they know the table.
    private func startIfPermitted(
        _ table: TableNumber?, for connection: Connection, on shard: inout Shard
    ) {
        stage = .begun
        guard let table else { return fail(.noSuchTable, for: connection, on: &shard) }
        let caller = credential.caller(atMs: shard.turn.wallMs)
        let prefix = prefix
        guard
            let (status, reason) = shard.store.accessRefusal(
                forPrefix: prefix.bytes, in: table, caller: caller)
        else { return start(table, for: connection, on: &shard) }
        fail(
            RequestRefusal(status: status, message: ErrorText(reason)), for: connection, on: &shard)
    }

    private func start(_ table: TableNumber, for connection: Connection, on shard: inout Shard) {
        let isPublic = shard.store.rules(of: table).canReadOnlyPublicRecords(
            credential.caller(atMs: shard.turn.wallMs))
        self.table = table
        isCompressible = parameters.receiver == nil && isPublic
        isConfigured = parameters.exists || shard.store.tables[table].isConfigured
        if shard.store.isSpread(table), let mapView = shard.store.mapView {
            // Groups without a replica are a part too, so that the list fails.
            let parts = (Array(mapView.sources.values) + [mapView.orphans]).filter { !$0.isEmpty }
            self.parts = parts
            pages = Array(repeating: ListingPage(), count: parts.count)
        } else if freshness.contains(.committed) {
            return awaitReadBarrier(for: connection, on: &shard)
        }
        advance(for: connection, on: &shard)
    }

    /// Goes on once this node has all strong writes that were acknowledged.
    private func awaitReadBarrier(for connection: Connection, on shard: inout Shard) {
        stage = .awaitsReadBarrier
        let passed = continuation(for: connection) {
            (listing, connection, isCommitted: Bool, shard) in
            listing.stage = .begun
            if isCommitted { return listing.advance(for: connection, on: &shard) }
            listing.fail(.unavailable(ErrorText(Shard.noMajority)), for: connection, on: &shard)
        }
        let isWaiting = shard.afterReadBarrier { passed(&$0, .success($1)) }
        if !isWaiting { fail(.tooBusy, for: connection, on: &shard) }
    }

    /// A step for a result that comes later. It runs only if the listing is still in progress, and does
    /// not keep it alive.
    private func continuation<Value>(
        for connection: Connection,
        step: @escaping (Listing, Connection, Value, inout Shard) -> Void
    ) -> (inout Shard, Result<Value, GatherFailure>) -> Void {
        { [number = connection.number, serial] shard, result in
            let connection = shard.transport.connection(number)
            guard connection.state == .open,
                let listing = Listings.listing(of: connection, on: shard),
                listing.serial == serial
            else { return }
            switch result {
            case .success(let value): step(listing, connection, value, &shard)
            case .failure(let failure):
                listing.fail(.unavailable(ErrorText(failure.message)), for: connection, on: &shard)
            }
            if connection.state == .open { shard.makeRunnable(connection) }
        }
    }

    /// A reply that has begun ends with its connection, so that no client takes it for complete.
    func fail(_ refusal: RequestRefusal, for connection: Connection, on shard: inout Shard) {
        guard isReplyHeadPending else { return shard.close(connection) }
        drop(from: connection, on: &shard)
        if let receiver = parameters.receiver { return receiver(&shard, .failure(refusal)) }
        connection.replyError(format, refusal.status, message: refusal.message, on: &shard)
    }

    /// Ends the listing, whether it is complete or its client has gone. Writing its reply may have
    /// closed the connection, which has done this already.
    func drop(from connection: Connection, on shard: inout Shard) {
        guard let id = shard.listingID(of: connection) else { return }
        shard[.http].listings.remove(id)
        if let handler = connection.handlerID {
            shard.handlers[handler].listing = nil
        } else {
            connection.stream = .none
        }
        if connection.phase == .streaming { connection.phase = .head }
        for source in pages.indices { pages[source].release() }
        shard.clientMemory.releaseBuffer(2 * heldBytes)
    }

    // MARK: Pages

    /// Continues as far as the pages and the client's reading allow.
    func advance(for connection: Connection, on shard: inout Shard) {
        guard stage != .awaitsReadBarrier, requestMissingPages(for: connection, on: &shard) else {
            return
        }
        // A handler's page is gathered first, so it needs no space in the connection's output yet.
        let isMessage = parameters.receiver != nil
        if stage == .begun {
            // Other replies may have filled the output while a page was in flight.
            guard isMessage || shard.hasReplyCapacity(connection) else {
                return shard.makeRunnable(connection)
            }
            guard beginReply(to: connection, on: &shard) else { return }
        }
        while isMessage || connection.blockCount < ShardSettings.streamBlocksMax {
            guard isMessage || shard.hasReplyCapacity(connection) else {
                return shard.makeRunnable(connection)
            }
            guard requestMissingPages(for: connection, on: &shard) else { return }
            guard let source = nextSource, written < limit,
                !isFull(for: shard.tenant(of: connection), in: &shard.store)
            else {
                guard endReply(to: connection, on: &shard) else { return shard.close(connection) }
                return drop(from: connection, on: &shard)
            }
            let page = pages[source]
            let separator: StaticString = written > 0 ? "," : ""
            guard send(separator.bytes, to: connection, on: &shard),
                send(page.firstText, longText: page.firstLongText, to: connection, on: &shard)
            else { return shard.close(connection) }
            if stage == .collecting { lastKey = Array(page.firstKey) }
            pages[source].dropFirst()
            written += 1
        }
    }

    /// Replaces a used-up page with the next one of its source.
    func receive(_ page: ListingPage, from source: Int) {
        pages[source].release()
        pages[source] = page
        requested.remove(source)
    }

    /// The index of the page with the smallest key; nil if all are empty.
    private var nextSource: Int? {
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

    /// Requests the next page of every source whose last page is used up. True: no page is missing.
    private func requestMissingPages(for connection: Connection, on shard: inout Shard) -> Bool {
        var isComplete = true
        for source in pages.indices {
            // An empty page that is not the last one had only records that are expired or hidden.
            while pages[source].isEmpty, !pages[source].isLast, !requested.contains(source) {
                // Without its token's rights, the rest of the list would lack records in silence.
                guard shard.turn.wallMs < credential.endsAtMs else {
                    let refusal = RequestRefusal(
                        status: .unauthorized, message: "The token expired during the request")
                    fail(refusal, for: connection, on: &shard)
                    return false
                }
                let before = pages[source].lastKey
                let job = PageJob(
                    table: table, caller: credential.caller(atMs: shard.turn.wallMs),
                    prefix: prefix,
                    after: before.isEmpty ? after : before, withRecords: parameters.withRecords)
                if let groups = parts?[source] {
                    gatherPage(job, from: source, of: groups, for: connection, on: &shard)
                } else if shard.store.isMissingGroups(of: table) {
                    fail(
                        .unavailable(ErrorText(GatherFailure.moved.message)), for: connection,
                        on: &shard)
                    return false
                } else if !requestPage(job, fromShard: source, for: connection, on: &shard) {
                    break
                }
            }
            if pages[source].isEmpty, !pages[source].isLast { isComplete = false }
        }
        return isComplete
    }

    /// False: the shard's mailbox is full, so the connection tries again.
    private func requestPage(
        _ job: PageJob, fromShard source: Int, for connection: Connection, on shard: inout Shard
    ) -> Bool {
        if source == shard.shardIndex,
            let page = job.makePage(
                for: shard.tenant(of: connection),
                in: &shard.store, countedIn: shard.clientMemory, atMs: shard.turn.wallMs)
        {
            receive(page, from: source)
            return true
        }
        let head = Message.List(
            connection: connection.number, serial: serial, table: table,
            withRecords: job.withRecords,
            caller: job.caller, tenant: shard.tenant(of: connection),
            prefixCount: UInt32(prefix.count),
            afterCount: UInt32(job.after.count))
        let names = prefix + job.after
        let message = OwnedMessage(head, bodyCount: names.count) { $0.write(names.bytes) }
        if source == shard.shardIndex {
            // Once there is memory, the page is delivered like a page from another shard.
            shard.queueUntilMemoryIsFree(
                message.view, from: source, for: shard.tenant(of: connection))
        } else if !shard.mailbox(to: source).post(copyOf: message.view) {
            shard.makeRunnable(connection)
            return false
        }
        requested.insert(source)
        return true
    }

    private func gatherPage(
        _ job: PageJob, from source: Int, of groups: GroupSet, for connection: Connection,
        on shard: inout Shard
    ) {
        requested.insert(source)
        let tenant = shard.tenant(of: connection)
        guard shard.replyMemory.admits(ListingPage.bytesMax, for: tenant) else {
            let again = continuation(for: connection) { (listing, connection, _: Void, shard) in
                listing.requested.remove(source)
                listing.advance(for: connection, on: &shard)
            }
            return shard.after(ms: 20) { again(&$0, .success(())) }
        }
        let received = continuation(for: connection) {
            (listing, connection, page: GatheredPage, shard) in
            listing.freshness.remove(.acknowledged)
            listing.receive(page.makeListingPage(countedIn: shard.clientMemory), from: source)
            listing.advance(for: connection, on: &shard)
        }
        shard.gather(job, from: groups, having: freshness, for: tenant, then: received)
    }

    /// Whether a page with a limit must end here: it is long enough, or the memory for clients is
    /// used up.
    private func isFull(for tenant: Tenant, in store: inout Store) -> Bool {
        guard stage == .collecting else { return false }
        let more = gathered.text.count - heldBytes
        if more >= ReplyMemory.copiedBytesMax {
            // The text is copied once more when it is sent.
            guard store.replyMemory.tryAcquire(2 * more, for: tenant) else { return true }
            heldBytes += more
        }
        return gathered.count >= Self.gatheredBytesMax
    }

    // MARK: The reply

    /// Checks that the table exists, and writes the head if the reply is streamed. False: there is
    /// nothing more to send.
    private func beginReply(to connection: Connection, on shard: inout Shard) -> Bool {
        guard isConfigured || pages.contains(where: { $0.tableCount > 0 }) else {
            fail(.noSuchTable, for: connection, on: &shard)
            return false
        }
        stage = limit == ListQuery.unlimited ? .streaming : .collecting
        if stage == .streaming {
            var writer = unsafe connection.beginProducedReply(
                format, as: "application/json", on: &shard)
            beginCompression(into: &writer, for: shard.tenant(of: connection), in: &shard.store)
            HTTPReplyHead.writeEnd(into: &writer)
            shard.commitOutput(connection, from: writer)
            if format.contains(.headOnly) {
                drop(from: connection, on: &shard)
                return false
            }
        }
        let opening: StaticString = parameters.withRecords ? "{" : "["
        return send(opening.bytes, to: connection, on: &shard)
    }

    /// Decides whether a streamed list is compressed, and writes the matching header fields.
    private func beginCompression(
        into writer: inout ByteWriter, for tenant: Tenant, in store: inout Store
    ) {
        guard isCompressible else { return }
        HTTPReplyHead.writeField("Vary", "Accept-Encoding", into: &writer)
        let isLong =
            pages.contains { !$0.isLast }
            || pages.reduce(0) { $0 + $1.textCount } >= ShardSettings.compressedListBytesMin
        // Two copies of a part are held at most: the one that grows and the one that is sent.
        guard format.coding != .identity, isLong,
            store.replyMemory.tryAcquire(2 * ListingPage.bytesMax, for: tenant)
        else { return }
        HTTPReplyHead.writeField("Content-Encoding", format.coding.name, into: &writer)
        heldBytes = ListingPage.bytesMax
        compressor = CompressedReply(format.coding)
    }

    private func takeGathered() -> LongText {
        defer { gathered = LongText() }
        return gathered
    }

    /// Sends or gathers a part of the body. False: the connection must be closed.
    private func send(
        _ bytes: RawSpan, longText: SharedBytes? = nil, to connection: Connection,
        on shard: inout Shard
    ) -> Bool {
        if bytes.isEmpty { return true }
        if stage == .collecting || compressor != nil {
            gathered.append(bytes)
            if let longText { gathered.append(LongPart(longText)) }
            guard let compressor, gathered.count >= ListingPage.bytesMax else { return true }
            return shard.appendCompressedOutput(
                connection, takeGathered(), of: compressor, endsReply: false)
        }
        let isFramed = !connection.flags.contains(.unframed)
        if isFramed {
            var head = unsafe shard.outputWriter(for: connection)
            HTTPChunkWriter.writeChunkHead(bytes.count + (longText?.count ?? 0), into: &head)
            shard.commitOutput(connection, from: head)
        }
        guard shard.appendOutput(connection, bytes) else { return false }
        if let longText, !shard.appendOutput(connection, part: LongPart(longText)) { return false }
        let tail: StaticString = "\r\n"
        return !isFramed || shard.appendOutput(connection, tail.bytes)
    }

    /// False: the connection must be closed.
    private func endReply(to connection: Connection, on shard: inout Shard) -> Bool {
        let closing: StaticString = parameters.withRecords ? "}" : "]"
        if let compressor {
            gathered.append(closing.bytes[0])
            return shard.appendCompressedOutput(
                connection, takeGathered(), of: compressor, endsReply: true)
        }
        guard send(closing.bytes, to: connection, on: &shard) else { return false }
        if let receiver = parameters.receiver, stage == .collecting {
            receiver(
                &shard,
                .success(KeyPage(json: gathered.text, last: nextSource == nil ? nil : lastKey)))
        } else if stage == .collecting {
            return sendGathered(to: connection, on: &shard)
        } else if !connection.flags.contains(.unframed) {
            var writer = unsafe shard.outputWriter(for: connection)
            HTTPChunkWriter.writeLastChunk(into: &writer)
            shard.commitOutput(connection, from: writer)
        }
        return true
    }

    /// Sends a page with its length, and with a link to the next page if there is one.
    private func sendGathered(to connection: Connection, on shard: inout Shard) -> Bool {
        let text = takeGathered()
        let isCompressed =
            isCompressible && format.coding != .identity
            && text.count >= ShardSettings.compressedListBytesMin
        var writer = unsafe connection.beginReply(format, .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.writeFramingField(
            isCompressed ? .chunked : .length(UInt64(text.count)), into: &writer)
        if isCompressible { HTTPReplyHead.writeField("Vary", "Accept-Encoding", into: &writer) }
        if isCompressed {
            HTTPReplyHead.writeField("Content-Encoding", format.coding.name, into: &writer)
        }
        if nextSource != nil {
            HTTPReplyHead.writeFieldName("Link", into: &writer)
            shard.commitOutput(connection, from: writer)
            var link = shard.requestScratch
            writeLink(into: &link)
            guard shard.appendOutput(connection, link.bytes()) else { return false }
            writer = unsafe shard.outputWriter(for: connection)
        }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if format.contains(.headOnly) { return true }
        guard isCompressed else { return shard.appendOutput(connection, text: text) }
        return shard.appendCompressedOutput(
            connection, text, of: CompressedReply(format.coding), endsReply: true)
    }

    private func writeLink(into writer: inout ByteWriter) {
        let (prefix, path, last) = (prefix, parameters.path, lastKey)
        var query = ListQuery()
        query.prefix = prefix.bytes
        query.limit = limit
        query.writeLink(path: path.bytes, last: last.bytes, into: &writer)
    }
}
