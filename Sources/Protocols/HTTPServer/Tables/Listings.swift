public import Accounts
import Buffers
import Cluster
import Compression
public import HTTPAPI
public import Keyspace
import Machine
import Safety
public import ShardRuntime
import Storage
import Wire

/// `GET /{t}/keys` and `GET /{t}/store`: merges the records of all shards in the order of their
/// keys. It takes one page of each shard at a time, as fast as the client reads. For a spread table
/// it takes one page of each replica instead.
public enum Listings {
    /// What a client wants listed, apart from the range in its query.
    struct Parameters {
        var table: TableNumber?
        /// The name of a shared table which this node does not know.
        var unknownName: [UInt8]?
        var credential: Credential
        var withRecords = false
        /// The request's path, for the link to the next page.
        var path: [UInt8] = []
        /// Whether the table counts as existing even if it has no records.
        var exists = false
        var consistency = TableConsistency.inherited
        /// Whether the client sent the token of a write that it must see.
        var hasToken = false
    }

    static func beginListing(
        _ parameters: Parameters, query: ListQuery, for connection: Connection, format: ReplyFormat,
        receiver: KeyPage.Receiver? = nil, on shard: inout Shard
    ) {
        guard parameters.table != nil || parameters.unknownName != nil else {
            return connection.replyError(format, .notFound, message: .noSuchTable, on: &shard)
        }
        guard !connection.flags.contains(.defersReplies) else {
            return connection.replyError(
                format, .serviceUnavailable,
                message:
                    "A list request cannot be pipelined behind others: send it on its own connection",
                on: &shard)
        }
        shard[.http].listingSerial &+= 1
        let listing = Listing(
            serial: shard[.http].listingSerial, path: parameters.path, query: query,
            withRecords: parameters.withRecords, credential: parameters.credential, format: format)
        listing.isConfigured = parameters.exists
        listing.freshness = requiredFreshness(
            of: parameters.table, consistency: parameters.consistency,
            hasToken: parameters.hasToken, on: &shard)
        listing.receiver = receiver
        listing.expectPages(count: shard.shardCount)
        let id = shard[.http].listings.insertAssumingCapacity(listing)
        if let handler = connection.handlerID {
            shard.handlers[handler].listing = id.rawValue
        } else {
            connection.phase = .streaming
            connection.stream = .listing(id.rawValue)
        }
        guard let table = parameters.table else {
            return resolveUnknownTable(
                named: parameters.unknownName ?? [], for: connection, listing: listing, on: &shard)
        }
        startListingTable(connection, listing, of: table, on: &shard)
    }

    /// The writes that a read of many keys must see.
    static func requiredFreshness(
        of table: TableNumber?, consistency wanted: TableConsistency, hasToken: Bool,
        on shard: inout Shard
    ) -> Freshness {
        // A token may name a strong write, also for an eventual read.
        let needsReadBarrier =
            shard.needsConsensus(table: table, requested: wanted, isRead: true)
            || hasToken
                && table.map { shard.store.isSpread($0) && shard.store.isStrong($0) } == true
        return Freshness(needsReadBarrier ? [.committed] : []).union(hasToken ? .acknowledged : [])
    }

    private static func startListingTable(
        _ connection: Connection, _ listing: Listing, of table: TableNumber, on shard: inout Shard
    ) {
        let isPublic = shard.store.rules(of: table).canReadOnlyPublicRecords(
            listing.credential.caller(atMs: shard.turn.wallMs))
        listing.table = table
        listing.isCompressible = listing.receiver == nil && isPublic
        if shard.store.tables[table].isConfigured { listing.isConfigured = true }
        if shard.store.isSpread(table), let mapView = shard.store.mapView {
            // Groups without a replica are a part too, so that the list fails.
            let parts = (Array(mapView.sources.values) + [mapView.orphans]).filter { !$0.isEmpty }
            listing.parts = parts
            listing.expectPages(count: parts.count)
        } else if listing.freshness.contains(.committed) {
            return awaitReadBarrier(connection, listing, on: &shard)
        }
        continueListing(connection, listing, on: &shard)
    }

    /// A step for a result that comes later. It runs only if the listing is still in progress.
    private static func makeContinuation<Value>(
        _ connection: Connection, listing: Listing,
        step: @escaping (inout Shard, Connection, Listing, Value) -> Void
    ) -> (inout Shard, Result<Value, GatherFailure>) -> Void {
        let index = connection.number
        let serial = listing.serial
        return { shard, result in
            let connection = shard.transport.connection(index)
            guard connection.state == .open, let listing = Self.listing(of: connection, on: shard),
                listing.serial == serial
            else { return }
            switch result {
            case .success(let value): step(&shard, connection, listing, value)
            case .failure(let failure):
                fail(connection, listing: listing, failure: failure, on: &shard)
            }
            if connection.state == .open { shard.makeRunnable(connection) }
        }
    }

    private static func fail(
        _ connection: Connection, listing: Listing, failure: GatherFailure,
        on shard: inout Shard
    ) {
        fail(
            connection, listing: listing, status: .serviceUnavailable,
            message: ErrorText(failure.message), on: &shard)
    }

    /// A reply that has begun ends with its connection, so that no client takes it for complete.
    private static func fail(
        _ connection: Connection, listing: Listing, status: HTTPStatus, message reason: ErrorText,
        on shard: inout Shard
    ) {
        guard listing.stage != .streaming else { return shard.close(connection) }
        refuseListing(connection, listing: listing, status: status, message: reason, on: &shard)
    }

    private static func resolveUnknownTable(
        named name: [UInt8], for connection: Connection, listing: Listing, on shard: inout Shard
    ) {
        listing.stage = .awaitsReadBarrier
        let found = makeContinuation(connection, listing: listing) {
            (shard, connection, listing, table: TableNumber?) in
            listing.stage = .begun
            guard let table else {
                return refuseListing(
                    connection, listing: listing, status: .notFound, message: .noSuchTable,
                    on: &shard)
            }
            let caller = listing.credential.caller(atMs: shard.turn.wallMs)
            let prefix = listing.prefix
            guard
                let refusal = TableRoutes.accessRefusal(
                    forPrefix: prefix.bytes, in: table, caller: caller, on: &shard)
            else {
                return startListingTable(connection, listing, of: table, on: &shard)
            }
            refuseListing(
                connection, listing: listing, status: refusal.status,
                message: ErrorText(refusal.message), on: &shard)
        }
        shard.findTableOnReplicas(name, having: listing.freshness, then: found)
    }

    private static func gatherPage(
        _ connection: Connection, _ listing: Listing, part: Int, of groups: GroupSet,
        after: [UInt8], on shard: inout Shard
    ) {
        listing.isRequested[part] = true
        guard shard.replyMemory.admits(ListingPage.bytesMax) else {
            let again = makeContinuation(connection, listing: listing) {
                (shard, connection, listing, _: Void) in
                listing.isRequested[part] = false
                continueListing(connection, listing, on: &shard)
            }
            return shard.after(ms: 20) { again(&$0, .success(())) }
        }
        let job = PageJob(
            table: listing.table, caller: listing.credential.caller(atMs: shard.turn.wallMs),
            prefix: listing.prefix, after: after, withRecords: listing.withRecords)
        let receivePage = makeContinuation(connection, listing: listing) {
            (shard, connection, listing, page: GatheredPage) in
            listing.freshness.remove(.acknowledged)
            listing.receive(page.makeListingPage(countedIn: shard.clientMemory), from: part)
            continueListing(connection, listing, on: &shard)
        }
        shard.gather(job, from: groups, having: listing.freshness, then: receivePage)
    }

    /// Begins the listing once this node has all strong writes that were acknowledged.
    private static func awaitReadBarrier(
        _ connection: Connection, _ listing: Listing, on shard: inout Shard
    ) {
        listing.stage = .awaitsReadBarrier
        let index = connection.number
        let serial = listing.serial
        let isWaiting = shard.afterReadBarrier { shard, isCommitted in
            let connection = shard.transport.connection(index)
            guard connection.state == .open, let listing = Self.listing(of: connection, on: shard),
                listing.serial == serial
            else { return }
            listing.stage = .begun
            if isCommitted {
                continueListing(connection, listing, on: &shard)
            } else {
                refuseListing(
                    connection, listing: listing, status: .serviceUnavailable,
                    message: ErrorText(Shard.noMajority), on: &shard)
            }
            if connection.state == .open { shard.makeRunnable(connection) }
        }
        if !isWaiting {
            refuseListing(
                connection, listing: listing, status: .serviceUnavailable, message: .tooBusy,
                on: &shard)
        }
    }

    /// Ends a listing with an error, before any of its reply was sent.
    private static func refuseListing(
        _ connection: Connection, listing: Listing, status: HTTPStatus, message: ErrorText,
        on shard: inout Shard
    ) {
        let format = listing.format
        let receiver = listing.receiver
        dropListing(connection, on: &shard)
        guard let receiver else {
            return connection.replyError(format, status, message: message, on: &shard)
        }
        receiver(&shard, .failure(RequestRefusal(status: status, message: message)))
    }

    /// Continues as far as the pages and the client's reading allow.
    static func continueListing(_ connection: Connection, _ listing: Listing, on shard: inout Shard)
    {
        guard listing.stage != .awaitsReadBarrier,
            requestMissingPages(connection, listing, on: &shard)
        else {
            return
        }
        // A handler's page is gathered first, so it needs no space in the connection's
        // output yet.
        let isMessage = listing.receiver != nil
        if listing.stage == .begun {
            // Other replies may have filled the output while a page was in flight.
            guard isMessage || shard.hasReplyCapacity(connection) else {
                return shard.makeRunnable(connection)
            }
            guard beginReply(connection, listing, on: &shard) else { return }
        }
        while isMessage || connection.blockCount < ShardSettings.streamBlocksMax {
            guard isMessage || shard.hasReplyCapacity(connection) else {
                return shard.makeRunnable(connection)
            }
            guard requestMissingPages(connection, listing, on: &shard) else { return }
            guard let source = listing.nextSource, listing.remaining > 0,
                !isPageFull(listing, on: &shard)
            else {
                return endListing(connection, listing, on: &shard)
            }
            let page = listing.pages[source]
            let separator: StaticString = listing.written > 0 ? "," : ""
            guard sendPart(connection, listing: listing, bytes: separator.bytes, on: &shard),
                sendPart(
                    connection, listing: listing, bytes: page.firstText,
                    longText: page.firstLongText, on: &shard)
            else { return shard.close(connection) }
            if listing.limit > 0 { listing.lastKey = Array(page.firstKey) }
            listing.pages[source].dropFirst()
            listing.written += 1
            listing.remaining -= 1
        }
    }

    /// Requests the next page of every shard whose last page is used up. True: no page is missing.
    private static func requestMissingPages(
        _ connection: Connection, _ listing: Listing, on shard: inout Shard
    ) -> Bool {
        var isComplete = true
        for index in 0..<listing.pages.count {
            // An empty page that is not the last one had only records that are expired or hidden.
            while listing.pages[index].isEmpty, !listing.pages[index].isLast {
                if listing.isRequested[index] {
                    isComplete = false
                    break
                }
                // Without its token's rights, the rest of the list would lack records in silence.
                guard shard.turn.wallMs < listing.credential.endsAtMs else {
                    fail(
                        connection, listing: listing, status: .unauthorized,
                        message: "The token expired during the request", on: &shard)
                    return false
                }
                let before = listing.pages[index].lastKey
                let after = before.isEmpty ? listing.after : before
                if let groups = listing.parts?[index] {
                    gatherPage(
                        connection, listing, part: index, of: groups, after: after, on: &shard)
                } else if shard.store.isMissingGroups(of: listing.table) {
                    fail(connection, listing: listing, failure: .moved, on: &shard)
                    return false
                } else if index == shard.shardIndex {
                    let made = makePage(
                        listing.table, prefix: listing.prefix, after: after,
                        withRecords: listing.withRecords,
                        caller: listing.credential.caller(atMs: shard.turn.wallMs), on: &shard)
                    guard let next = made else {
                        // Once there is memory, the page is delivered like a page from another
                        // shard.
                        queuePageUntilMemoryIsFree(connection, listing, after: after, on: &shard)
                        isComplete = false
                        break
                    }
                    listing.receive(next, from: index)
                } else {
                    if postPageRequest(connection, listing, after: after, to: index, on: &shard) {
                        listing.isRequested[index] = true
                    } else {
                        shard.makeRunnable(connection)
                    }
                    isComplete = false
                    break
                }
            }
        }
        return isComplete
    }

    /// Whether a page with a limit must end here: it is long enough, or the memory for clients is
    /// used up.
    private static func isPageFull(_ listing: Listing, on shard: inout Shard) -> Bool {
        guard listing.stage == .collecting else { return false }
        let gathered = listing.gathered.text.count
        let more = gathered - listing.heldBytes
        if more >= ReplyMemory.copiedBytesMax {
            // The text is copied once more when it is sent.
            guard shard.replyMemory.tryAcquire(2 * more) else { return true }
            listing.heldBytes = gathered
        }
        return listing.gathered.count >= Listing.gatheredBytesMax
    }

    // MARK: The reply

    /// Checks that the table exists, and writes the head if the reply is streamed. False: there is
    /// nothing more to send.
    private static func beginReply(
        _ connection: Connection, _ listing: Listing, on shard: inout Shard
    ) -> Bool {
        let format = listing.format
        var total = 0
        for page in listing.pages { total += page.tableCount }
        if total == 0, !listing.isConfigured {
            refuseListing(
                connection, listing: listing, status: .notFound, message: .noSuchTable, on: &shard)
            return false
        }
        guard listing.limit == 0 else {
            listing.stage = .collecting
            listing.gathered = LongText([
                UInt8(ascii: listing.withRecords ? "{" : "[")
            ])
            return true
        }
        listing.stage = .streaming
        let isFramed = !format.contains(.version10)
        if !isFramed { connection.flags.formUnion([.unframed, .closeAfterReply]) }
        var writer = unsafe connection.beginReply(
            isFramed ? format : format.union(.closes), .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
        if isFramed { HTTPReplyHead.writeFramingField(.chunked, into: &writer) }
        beginCompression(listing, into: &writer, on: &shard)
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if format.contains(.headOnly) {
            dropListing(connection, on: &shard)
            return false
        }
        let opening: StaticString = listing.withRecords ? "{" : "["
        return sendPart(connection, listing: listing, bytes: opening.bytes, on: &shard)
    }

    /// Decides whether a streamed list is compressed, and writes the matching header fields.
    private static func beginCompression(
        _ listing: Listing, into writer: inout ByteWriter, on shard: inout Shard
    ) {
        guard listing.isCompressible else { return }
        HTTPReplyHead.writeField("Vary", "Accept-Encoding", into: &writer)
        let coding = listing.format.coding
        var hasMore = false
        var count = 0
        for page in listing.pages {
            count += page.textCount
            hasMore = hasMore || !page.isLast
        }
        // Two copies of a part are held at most: the one that grows and the one that is sent.
        guard coding != .identity, hasMore || count >= ShardSettings.compressedListBytesMin,
            shard.replyMemory.tryAcquire(2 * ListingPage.bytesMax)
        else { return }
        HTTPReplyHead.writeField("Content-Encoding", coding.name, into: &writer)
        listing.heldBytes = ListingPage.bytesMax
        listing.compressor = CompressedReply(coding)
    }

    /// Sends the text that was collected for a compressed list.
    private static func sendCompressed(
        _ connection: Connection, listing: Listing, compressor reply: CompressedReply,
        endsReply: Bool, on shard: inout Shard
    ) -> Bool {
        let text = listing.gathered
        listing.gathered = LongText()
        return shard.appendCompressedOutput(connection, text, of: reply, endsReply: endsReply)
    }

    private static func sendPart(
        _ connection: Connection, listing: Listing, bytes: RawSpan, longText: SharedBytes? = nil,
        on shard: inout Shard
    ) -> Bool {
        if bytes.isEmpty { return true }
        if listing.stage == .collecting {
            listing.gathered.append(bytes)
            if let longText { listing.gathered.append(LongPart(longText)) }
            return true
        }
        if let reply = listing.compressor {
            listing.gathered.append(bytes)
            if let longText { listing.gathered.append(LongPart(longText)) }
            return listing.gathered.count < ListingPage.bytesMax
                || sendCompressed(
                    connection, listing: listing, compressor: reply, endsReply: false, on: &shard)
        }
        let isFramed = !connection.flags.contains(.unframed)
        if isFramed {
            var head = unsafe shard.outputWriter(for: connection)
            HTTPChunkWriter.writeChunkHead(bytes.count + (longText?.count ?? 0), into: &head)
            shard.commitOutput(connection, from: head)
        }
        guard shard.appendOutput(connection, bytes) else { return false }
        if let longText, !shard.appendOutput(connection, part: LongPart(longText)) { return false }
        guard isFramed else { return true }
        let tail: StaticString = "\r\n"
        return shard.appendOutput(connection, tail.bytes)
    }

    private static func endListing(
        _ connection: Connection, _ listing: Listing, on shard: inout Shard
    ) {
        let closing: StaticString = listing.withRecords ? "}" : "]"
        if let reply = listing.compressor {
            listing.gathered.append(closing.bytes[0])
            if !sendCompressed(
                connection, listing: listing, compressor: reply, endsReply: true, on: &shard)
            {
                return shard.close(connection)
            }
            return dropListing(connection, on: &shard)
        }
        guard sendPart(connection, listing: listing, bytes: closing.bytes, on: &shard) else {
            return shard.close(connection)
        }
        if listing.stage == .collecting {
            guard sendGathered(connection, listing, on: &shard) else {
                return shard.close(connection)
            }
        } else if !connection.flags.contains(.unframed) {
            var writer = unsafe shard.outputWriter(for: connection)
            HTTPChunkWriter.writeLastChunk(into: &writer)
            shard.commitOutput(connection, from: writer)
        }
        dropListing(connection, on: &shard)
    }

    /// Sends a page with its length, and with a link to the next page if there is one.
    private static func sendGathered(
        _ connection: Connection, _ listing: Listing, on shard: inout Shard
    ) -> Bool {
        if let receiver = listing.receiver {
            let last = listing.nextSource == nil ? nil : listing.lastKey
            receiver(&shard, .success(KeyPage(json: listing.gathered.text, last: last)))
            return true
        }
        let format = listing.format
        let count = listing.gathered.count
        let isCompressed =
            listing.isCompressible && format.coding != .identity
            && count >= ShardSettings.compressedListBytesMin
        var writer = unsafe connection.beginReply(format, .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.writeFramingField(
            isCompressed ? .chunked : .length(UInt64(count)), into: &writer)
        if listing.isCompressible {
            HTTPReplyHead.writeField("Vary", "Accept-Encoding", into: &writer)
        }
        if isCompressed {
            HTTPReplyHead.writeField("Content-Encoding", format.coding.name, into: &writer)
        }
        if listing.nextSource != nil {
            HTTPReplyHead.writeFieldName("Link", into: &writer)
            shard.commitOutput(connection, from: writer)
            guard appendLink(connection, listing, on: &shard) else { return false }
            writer = unsafe shard.outputWriter(for: connection)
        }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)
        if format.contains(.headOnly) { return true }
        if isCompressed {
            return sendCompressed(
                connection, listing: listing, compressor: CompressedReply(format.coding),
                endsReply: true, on: &shard)
        }
        return shard.appendOutput(connection, text: listing.gathered)
    }

    private static func appendLink(
        _ connection: Connection, _ listing: Listing, on shard: inout Shard
    ) -> Bool {
        let prefix = listing.prefix
        let path = listing.path
        let last = listing.lastKey
        var writer = shard.requestScratch
        var query = ListQuery()
        query.prefix = prefix.bytes
        query.limit = listing.limit
        query.writeLink(path: path.bytes, last: last.bytes, into: &writer)
        return shard.appendOutput(connection, writer.bytes())
    }

    /// Whether a listing is in progress and has sent nothing yet.
    @inline(never)
    static func isReplyHeadPending(_ connection: Connection, on shard: inout Shard) -> Bool {
        guard let listing = Self.listing(of: connection, on: shard) else { return false }
        return listing.stage != .streaming
    }

    /// Replies with 503 to a listing that has waited too long for memory.
    static func refuseTimedOutListing(_ connection: Connection, on shard: inout Shard) {
        guard let format = listing(of: connection, on: shard)?.format else {
            return shard.close(connection)
        }
        dropListing(connection, on: &shard)
        connection.replyError(
            format, .serviceUnavailable, message: ErrorText(Outcome.outOfClientMemory), on: &shard)
    }

    /// Ends a listing, whether it is complete or its client has gone.
    static func dropListing(_ connection: Connection, on shard: inout Shard) {
        guard let id = shard.listingID(of: connection).map(ListingID.init) else { return }
        let listing = shard[.http].listings.remove(id)
        if let handler = connection.handlerID {
            shard.handlers[handler].listing = nil
        } else {
            connection.stream = .none
        }
        if connection.phase == .streaming { connection.phase = .head }
        for index in 0..<listing.pages.count {
            listing.pages[index].release()
        }
        shard.clientMemory.releaseBuffer(2 * listing.heldBytes)

    }

    // MARK: Pages

    /// A page of this shard's own records. Nil: there is no memory for it now.
    static func makePage(
        _ table: TableNumber, prefix: [UInt8], after: [UInt8], withRecords: Bool, caller: Caller,
        of groups: GroupSet? = nil, on shard: inout Shard
    ) -> ListingPage? {
        guard shard.replyMemory.admits(ListingPage.bytesMax) else { return nil }
        let isRequested = unsafe groups.map { unsafe shard.store.recordFilter(for: $0, in: table) }
        let access = shard.store.readAccess(to: table, for: caller)
        var page = ListingPage()
        page.tableCount = shard.store.keyspace.recordCount(of: table)
        var scan = shard.store.keyspace.beginListing(
            table, prefix: prefix.bytes, after: after.bytes, steps: ShardSettings.walkStepsMax)
        var last: Record?
        while !page.isFull,
            let record = unsafe shard.store.keyspace.nextRecord(&scan, at: shard.turn.wallMs)
        {
            if unsafe isRequested?(record) != false, unsafe access.permits(record),
                unsafe !addRecord(
                    record, of: table, withRecords: withRecords, to: &page, on: &shard)
            {
                // These records are sent now. The next page brings the rest.
                guard !page.isEmpty, let last = unsafe last else { return nil }
                unsafe page.setLastKey(last.key.bytes)
                page.countMemory(in: shard.clientMemory)
                return page
            }
            unsafe last = record
        }
        page.isLast = scan.isAtEnd
        if let last = unsafe scan.last { unsafe page.setLastKey(last.key.bytes) }
        page.countMemory(in: shard.clientMemory)
        return page
    }

    /// False: there is no memory for its text.
    private static func addRecord(
        _ record: Record, of table: TableNumber, withRecords: Bool, to page: inout ListingPage,
        on shard: inout Shard
    ) -> Bool {
        let keyCount = unsafe LossyJSONString.encodedCount(record.key.bytes)
        let owner = unsafe shard.store.owners.name(of: record.owner.rawValue)
        var detail = RecordText.Detail.whole
        var textCount = keyCount + (withRecords ? 1 : 0)
        var long: SharedBytes? = nil
        if withRecords {
            switch unsafe shard.store.render(
                .record, record: record, of: table, as: .text, mayWait: true,
                measure: { unsafe RecordText.byteCount(record, owner: owner) },
                write: { unsafe RecordText.write(record, owner: owner, into: &$0) })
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
                unsafe RecordText.write(record, owner: owner, detail, into: &writer)
            }
        }
        return true
    }

    private static func queuePageUntilMemoryIsFree(
        _ connection: Connection, _ listing: Listing, after: [UInt8], on shard: inout Shard
    ) {
        listing.isRequested[shard.shardIndex] = true
        let message = pageRequest(connection, listing, after: after, on: &shard)
        shard.queueUntilMemoryIsFree(message.view, from: shard.shardIndex)
    }

    private static func postPageRequest(
        _ connection: Connection, _ listing: Listing, after: [UInt8], to target: Int,
        on shard: inout Shard
    ) -> Bool {
        let message = pageRequest(connection, listing, after: after, on: &shard)
        return shard.mailbox(to: target).post(copyOf: message.view)
    }

    /// The message that asks a shard for its next page.
    private static func pageRequest(
        _ connection: Connection, _ listing: Listing, after: [UInt8], on shard: inout Shard
    ) -> OwnedMessage {
        let head = Message.List(
            connection: connection.number, serial: listing.serial, table: listing.table,
            withRecords: listing.withRecords,
            caller: listing.credential.caller(atMs: shard.turn.wallMs),
            tenant: shard.tenant(of: connection), prefixCount: UInt32(listing.prefix.count),
            afterCount: UInt32(after.count))
        let names = listing.prefix + after
        return OwnedMessage(head, bodyCount: names.count) { $0.write(names.bytes) }
    }

    static func receivePageRequest(_ message: MessageView, from sender: Int, on shard: inout Shard)
    {
        let head = message.head(as: Message.List.self)
        shard.replyMemory.tenant = head.tenant
        var body = message.body(after: head)
        let prefix = body.read(count: head.prefixCount)
        let after = body.read(count: head.afterCount)
        let ticks = Clock.cycleCount()
        defer {
            if shard.tookLong(sinceTicks: ticks) {
                shard.chargeTime(to: head.caller, since: ticks, for: "a list")
            }
        }
        let made = makePage(
            head.table, prefix: Array(prefix), after: Array(after), withRecords: head.withRecords,
            caller: head.caller, on: &shard)
        guard let page = made else { return shard.queueUntilMemoryIsFree(message, from: sender) }
        shard.run(onShard: sender, for: head.tenant) { [number = shard.shardIndex] in
            receivePage(page, for: head, from: number, on: &$0)
        }
    }

    private static func receivePage(
        _ page: ListingPage, for request: Message.List, from sender: Int, on shard: inout Shard
    ) {
        guard Int(request.connection) < shard.transport.slotCount,
            let listing = Self.listing(
                of: shard.transport.connection(request.connection), on: shard),
            listing.serial == request.serial
        else {
            var unwanted = page
            return unwanted.release()
        }
        let connection = shard.transport.connection(request.connection)
        listing.receive(page, from: sender)
        continueListing(connection, listing, on: &shard)
        shard.serveBufferedInput(connection)
    }

    /// The listing in progress on the connection.
    static func listing(of connection: Connection, on shard: borrowing Shard) -> Listing? {
        shard.listingID(of: connection).map { shard[.http].listings[ListingID(rawValue: $0)] }
    }

    /// Collects a page of keys for the connection's handler. `name` is that of a shared table which
    /// this node does not know.
    public static func listKeys(
        of table: TableNumber?, named name: [UInt8]?, _ query: ListQuery, as credential: Credential,
        for connection: Connection, on shard: inout Shard, then: @escaping KeyPage.Receiver
    ) {
        let parameters = Parameters(table: table, unknownName: name, credential: credential)
        beginListing(
            parameters, query: query, for: connection, format: [], receiver: then, on: &shard)
    }

    /// Whether a page of `listKeys` is being collected. A connection may have only one.
    public static func isListingKeys(for connection: Connection, on shard: borrowing Shard) -> Bool
    {
        shard.listingID(of: connection) != nil
    }
}
