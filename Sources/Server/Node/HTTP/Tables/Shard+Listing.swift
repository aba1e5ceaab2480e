import Accounts
import HTTPAPI
import Safety
import Storage
import Buffers
import Cluster
import Compression
import Keyspace
import Machine
import Wire

/// `GET /{t}/keys` and `GET /{t}/store`: merges the records of all shards in the order of their
/// keys. It takes one page of each shard at a time, as fast as the client reads. For a spread table
/// it takes one page of each replica instead.
extension Shard {
    /// `name` is that of a shared table which this node does not know.
    mutating func beginListing(
        _ connection: Connection, _ shape: ReplyShape, _ table: TableNumber?, path: [UInt8],
        withRecords: Bool, _ credential: Credential, _ query: ListQuery,
        for receiver: KeyPage.Receiver? = nil, exists: Bool = false,
        consistency: TableConsistency = .inherited, hasToken: Bool = false, name: [UInt8]? = nil
    ) {
        guard table != nil || name != nil else {
            return replyError(connection, shape, .notFound, .noSuchTable)
        }
        guard !connection.flags.contains(.defersReplies) else {
            return replyError(
                connection, shape, .serviceUnavailable,
                "A list request cannot be pipelined behind others: send it on its own connection")
        }
        http.listingSerial &+= 1
        let listing = Listing(
            serial: http.listingSerial, path: path, query, withRecords: withRecords, credential,
            shape)
        listing.isConfigured = exists
        listing.freshness = freshness(of: table, consistency, hasToken: hasToken)
        listing.receiver = receiver
        listing.expectPages(count: nodeState.shardCount)
        let id = http.listings.insertWithinLimit(listing)
        if let handler = connection.handlerID {
            handlers[handler].listing = id
        } else {
            connection.phase = .streaming
            connection.stream = .listing(id)
        }
        guard let table else { return awaitTable(name ?? [], connection, listing) }
        startListing(connection, listing, of: table)
    }

    /// The writes that a read of many keys must see.
    mutating func freshness(of table: TableNumber?, _ wanted: TableConsistency, hasToken: Bool)
        -> Freshness
    {
        // A token may name a strong write, also for an eventual read.
        let isAgreed =
            needsAgreement(table, wanted, isRead: true)
            || hasToken && table.map { store.isSpread($0) && store.isStrong($0) } == true
        return Freshness(isAgreed ? [.agreed] : []).union(hasToken ? .heard : [])
    }

    private mutating func startListing(
        _ connection: Connection, _ listing: Listing, of table: TableNumber
    ) {
        let isPublic = store.rules(of: table).showsOnlyPublic(
            to: listing.credential.caller(atMs: turn.wallMs))
        listing.table = table
        listing.isCompressible = listing.receiver == nil && isPublic
        if store.tables[table].isConfigured { listing.isConfigured = true }
        if store.isSpread(table), let mapView = store.mapView {
            // Groups without a replica are a part too, so that the list fails.
            let parts = (Array(mapView.sources.values) + [mapView.orphans]).filter { !$0.isEmpty }
            listing.parts = parts
            listing.expectPages(count: parts.count)
        } else if listing.freshness.contains(.agreed) {
            return awaitAgreement(connection, listing)
        }
        continueListing(connection, listing)
    }

    /// A step for a result that comes later. It runs only if the listing is still in progress.
    private static func resuming<Value>(
        _ connection: Connection, _ listing: Listing,
        _ step: @escaping (inout Shard, Connection, Listing, Value) -> Void
    ) -> (inout Shard, Result<Value, GatherFailure>) -> Void {
        let index = connection.number
        let serial = listing.serial
        return { shard, result in
            let connection = shard.transport.connection(index)
            guard connection.state == .open, let listing = shard.listing(of: connection),
                listing.serial == serial
            else { return }
            switch result {
            case .success(let value): step(&shard, connection, listing, value)
            case .failure(let failure): shard.fail(connection, listing, failure)
            }
            if connection.state == .open { shard.makeRunnable(connection) }
        }
    }

    private mutating func fail(
        _ connection: Connection, _ listing: Listing, _ failure: GatherFailure
    ) {
        fail(connection, listing, .serviceUnavailable, ErrorText(failure.message))
    }

    /// A reply that has begun ends with its connection, so that no client takes it for complete.
    private mutating func fail(
        _ connection: Connection, _ listing: Listing, _ status: HTTPStatus, _ why: ErrorText
    ) {
        guard listing.stage != .streaming else { return close(connection) }
        refuseListing(connection, listing, status, why)
    }

    private mutating func awaitTable(
        _ name: [UInt8], _ connection: Connection, _ listing: Listing
    ) {
        listing.stage = .awaitsAgreement
        let found = Self.resuming(connection, listing) {
            (shard, connection, listing, table: TableNumber?) in
            listing.stage = .begun
            guard let table else {
                return shard.refuseListing(connection, listing, .notFound, .noSuchTable)
            }
            let caller = listing.credential.caller(atMs: shard.turn.wallMs)
            let prefix = listing.prefix
            guard let refusal = shard.refusal(ofPrefix: prefix.bytes, in: table, to: caller) else {
                return shard.startListing(connection, listing, of: table)
            }
            shard.refuseListing(connection, listing, refusal.status, ErrorText(refusal.message))
        }
        findTable(name, having: listing.freshness, then: found)
    }

    private mutating func gatherPage(
        _ connection: Connection, _ listing: Listing, part: Int, of groups: GroupSet, after: [UInt8]
    ) {
        listing.isAsked[part] = true
        guard replyMemory.admits(ListingPage.bytesMax) else {
            let again = Self.resuming(connection, listing) {
                (shard, connection, listing, _: Void) in
                listing.isAsked[part] = false
                shard.continueListing(connection, listing)
            }
            return self.after(ms: 20) { again(&$0, .success(())) }
        }
        let job = PageJob(
            table: listing.table, caller: listing.credential.caller(atMs: turn.wallMs),
            prefix: listing.prefix, after: after, withRecords: listing.withRecords)
        let take = Self.resuming(connection, listing) {
            (shard, connection, listing, page: GatheredPage) in
            listing.freshness.remove(.heard)
            listing.receive(page.page(countedIn: shard.clientMemory), from: part)
            shard.continueListing(connection, listing)
        }
        gather(job, from: groups, having: listing.freshness, then: take)
    }

    /// Begins the listing once this node has all strong writes that were acknowledged.
    private mutating func awaitAgreement(_ connection: Connection, _ listing: Listing) {
        listing.stage = .awaitsAgreement
        let index = connection.number
        let serial = listing.serial
        let isWaiting = afterAgreement { shard, isAgreed in
            let connection = shard.transport.connection(index)
            guard connection.state == .open, let listing = shard.listing(of: connection),
                listing.serial == serial
            else { return }
            listing.stage = .begun
            if isAgreed {
                shard.continueListing(connection, listing)
            } else {
                shard.refuseListing(
                    connection, listing, .serviceUnavailable, ErrorText(Self.noMajority))
            }
            if connection.state == .open { shard.makeRunnable(connection) }
        }
        if !isWaiting { refuseListing(connection, listing, .serviceUnavailable, .tooBusy) }
    }

    /// Ends a listing with an error, before any of its reply was sent.
    private mutating func refuseListing(
        _ connection: Connection, _ listing: Listing, _ status: HTTPStatus, _ message: ErrorText
    ) {
        let shape = listing.shape
        let receiver = listing.receiver
        dropListing(connection)
        guard let receiver else { return replyError(connection, shape, status, message) }
        receiver(&self, .failure(RequestRefusal(status: status, message: message)))
    }

    /// Continues as far as the pages and the client's reading allow.
    mutating func continueListing(_ connection: Connection, _ listing: Listing) {
        guard listing.stage != .awaitsAgreement, fillPages(connection, listing) else { return }
        // A handler's page is gathered first, so it needs no room in the connection's
        // output yet.
        let isMessage = listing.receiver != nil
        if listing.stage == .begun {
            // Other replies may have filled the output while a page was in flight.
            guard isMessage || hasReplyRoom(connection) else { return makeRunnable(connection) }
            guard answerBegins(connection, listing) else { return }
        }
        while isMessage || connection.blockCount < ShardSettings.streamBlocksMax {
            guard isMessage || hasReplyRoom(connection) else { return makeRunnable(connection) }
            guard fillPages(connection, listing) else { return }
            guard let source = listing.nextSource, listing.left > 0, !isFull(listing) else {
                return endListing(connection, listing)
            }
            let page = listing.pages[source]
            let separator: StaticString = listing.written > 0 ? "," : ""
            guard sendPart(connection, listing, separator.bytes),
                sendPart(connection, listing, page.firstText, page.firstLongText)
            else { return close(connection) }
            if listing.limit > 0 { listing.lastKey = Array(page.firstKey) }
            listing.pages[source].dropFirst()
            listing.written += 1
            listing.left -= 1
        }
    }

    /// Requests the next page of every shard whose last page is used up. True: no page is missing.
    private mutating func fillPages(_ connection: Connection, _ listing: Listing) -> Bool {
        var isComplete = true
        for shard in 0..<listing.pages.count {
            // An empty page that is not the last one had only records that are expired or hidden.
            while listing.pages[shard].isEmpty, !listing.pages[shard].isLast {
                if listing.isAsked[shard] {
                    isComplete = false
                    break
                }
                // Without its token's rights, the rest of the list would lack records in silence.
                guard turn.wallMs < listing.credential.endsAtMs else {
                    fail(connection, listing, .unauthorized, "The token expired during the request")
                    return false
                }
                let before = listing.pages[shard].lastKey
                let after = before.isEmpty ? listing.after : before
                if let groups = listing.parts?[shard] {
                    gatherPage(connection, listing, part: shard, of: groups, after: after)
                } else if store.lacksGroups(of: listing.table) {
                    fail(connection, listing, .moved)
                    return false
                } else if shard == number {
                    let made = makePage(
                        listing.table, prefix: listing.prefix,
                        after: after, withRecords: listing.withRecords,
                        caller: listing.credential.caller(atMs: turn.wallMs))
                    guard let next = made else {
                        // Once there is memory, the page is delivered like a page from another
                        // shard.
                        waitForPage(connection, listing, after: after)
                        isComplete = false
                        break
                    }
                    listing.receive(next, from: shard)
                } else {
                    if postList(connection, listing, after: after, to: shard) {
                        listing.isAsked[shard] = true
                    } else {
                        makeRunnable(connection)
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
    private mutating func isFull(_ listing: Listing) -> Bool {
        guard listing.stage == .collecting else { return false }
        let gathered = listing.gathered.text.count
        let more = gathered - listing.heldBytes
        if more >= ReplyMemory.copiedBytesMax {
            // The text is copied once more when it is sent.
            guard replyMemory.reserve(2 * more) else { return true }
            listing.heldBytes = gathered
        }
        return listing.gathered.count >= Listing.gatheredBytesMax
    }

    // MARK: The answer

    /// Checks that the table exists, and writes the head if the reply is streamed. False: there is
    /// nothing more to send.
    private mutating func answerBegins(_ connection: Connection, _ listing: Listing) -> Bool {
        let shape = listing.shape
        var total = 0
        for page in listing.pages { total += page.tableCount }
        if total == 0, !listing.isConfigured {
            refuseListing(connection, listing, .notFound, .noSuchTable)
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
        let isFramed = !shape.contains(.version10)
        if !isFramed { connection.flags.formUnion([.unframed, .closeAfterReply]) }
        var writer = unsafe beginReply(connection, isFramed ? shape : shape.union(.closes), .ok)
        HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
        if isFramed { HTTPReplyHead.framing(.chunked, into: &writer) }
        beginCompression(listing, into: &writer)
        HTTPReplyHead.finish(into: &writer)
        commit(connection, writer)
        if shape.contains(.headOnly) {
            dropListing(connection)
            return false
        }
        let opening: StaticString = listing.withRecords ? "{" : "["
        return sendPart(connection, listing, opening.bytes)
    }

    /// Decides whether a streamed list is compressed, and writes the matching header fields.
    private mutating func beginCompression(_ listing: Listing, into writer: inout ByteWriter) {
        guard listing.isCompressible else { return }
        HTTPReplyHead.field("Vary", "Accept-Encoding", into: &writer)
        let coding = listing.shape.coding
        var hasMore = false
        var count = 0
        for page in listing.pages {
            count += page.textCount
            hasMore = hasMore || !page.isLast
        }
        // Two copies of a part are held at most: the one that grows and the one that is sent.
        guard coding != .identity, hasMore || count >= ShardSettings.compressedListBytesMin,
            replyMemory.reserve(2 * ListingPage.bytesMax)
        else { return }
        HTTPReplyHead.field("Content-Encoding", coding.name, into: &writer)
        listing.heldBytes = ListingPage.bytesMax
        listing.coded = CodedReply(coding)
    }

    /// Sends the text that was collected for a compressed list.
    private mutating func sendCoded(
        _ connection: Connection, _ listing: Listing, _ reply: CodedReply, endsReply: Bool
    ) -> Bool {
        let text = listing.gathered
        listing.gathered = LongText()
        return append(connection, text, of: reply, endsReply: endsReply)
    }

    private mutating func sendPart(
        _ connection: Connection, _ listing: Listing, _ bytes: RawSpan, _ long: SharedBytes? = nil
    ) -> Bool {
        if bytes.isEmpty { return true }
        if listing.stage == .collecting {
            listing.gathered.append(bytes)
            if let long { listing.gathered.append(LongPart(long)) }
            return true
        }
        if let reply = listing.coded {
            listing.gathered.append(bytes)
            if let long { listing.gathered.append(LongPart(long)) }
            return listing.gathered.count < ListingPage.bytesMax
                || sendCoded(connection, listing, reply, endsReply: false)
        }
        let isFramed = !connection.flags.contains(.unframed)
        if isFramed {
            var head = unsafe writer(connection)
            HTTPChunkWriter.head(bytes.count + (long?.count ?? 0), into: &head)
            commit(connection, head)
        }
        guard append(connection, bytes) else { return false }
        if let long, !append(connection, LongPart(long)) { return false }
        guard isFramed else { return true }
        let tail: StaticString = "\r\n"
        return append(connection, tail.bytes)
    }

    private mutating func endListing(_ connection: Connection, _ listing: Listing) {
        let closing: StaticString = listing.withRecords ? "}" : "]"
        if let reply = listing.coded {
            listing.gathered.append(closing.bytes[0])
            if !sendCoded(connection, listing, reply, endsReply: true) { return close(connection) }
            return dropListing(connection)
        }
        guard sendPart(connection, listing, closing.bytes) else { return close(connection) }
        if listing.stage == .collecting {
            guard sendGathered(connection, listing) else { return close(connection) }
        } else if !connection.flags.contains(.unframed) {
            var writer = unsafe writer(connection)
            HTTPChunkWriter.last(into: &writer)
            commit(connection, writer)
        }
        dropListing(connection)
    }

    /// Sends a page with its length, and with a link to the next page if there is one.
    private mutating func sendGathered(_ connection: Connection, _ listing: Listing) -> Bool {
        if let receiver = listing.receiver {
            let last = listing.nextSource == nil ? nil : listing.lastKey
            receiver(&self, .success(KeyPage(json: listing.gathered.text, last: last)))
            return true
        }
        let shape = listing.shape
        let count = listing.gathered.count
        let isCoded =
            listing.isCompressible && shape.coding != .identity
            && count >= ShardSettings.compressedListBytesMin
        var writer = unsafe beginReply(connection, shape, .ok)
        HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.framing(isCoded ? .chunked : .length(UInt64(count)), into: &writer)
        if listing.isCompressible {
            HTTPReplyHead.field("Vary", "Accept-Encoding", into: &writer)
        }
        if isCoded { HTTPReplyHead.field("Content-Encoding", shape.coding.name, into: &writer) }
        if listing.nextSource != nil {
            HTTPReplyHead.begin("Link", into: &writer)
            commit(connection, writer)
            guard appendLink(connection, listing) else { return false }
            writer = unsafe self.writer(connection)
        }
        HTTPReplyHead.finish(into: &writer)
        commit(connection, writer)
        if shape.contains(.headOnly) { return true }
        if isCoded {
            return sendCoded(connection, listing, CodedReply(shape.coding), endsReply: true)
        }
        return append(connection, listing.gathered)
    }

    private mutating func appendLink(_ connection: Connection, _ listing: Listing) -> Bool {
        let prefix = listing.prefix
        let path = listing.path
        let last = listing.lastKey
        var writer = http.scratch
        var query = ListQuery()
        query.prefix = prefix.bytes
        query.limit = listing.limit
        query.writeLink(path: path.bytes, last: last.bytes, into: &writer)
        return append(connection, writer.bytes())
    }

    /// Whether a listing is in progress and has sent nothing yet.
    @inline(never)
    mutating func owesListHead(_ connection: Connection) -> Bool {
        guard let listing = self.listing(of: connection) else { return false }
        return listing.stage != .streaming
    }

    /// Replies with 503 to a listing that has waited too long for memory.
    mutating func refuseListing(_ connection: Connection) {
        guard let shape = listing(of: connection)?.shape else {
            return close(connection)
        }
        dropListing(connection)
        replyError(connection, shape, .serviceUnavailable, ErrorText(Outcome.tooMuchHeld))
    }

    /// Ends a listing, whether it is complete or its client has gone.
    mutating func dropListing(_ connection: Connection) {
        guard let id = listingID(of: connection) else { return }
        let listing = http.listings.remove(id)
        if let handler = connection.handlerID {
            handlers[handler].listing = nil
        } else {
            connection.stream = .none
        }
        if connection.phase == .streaming { connection.phase = .head }
        for shard in 0..<listing.pages.count {
            listing.pages[shard].release()
        }
        clientMemory.releaseBuffer(2 * listing.heldBytes)

    }

    // MARK: Pages

    /// A page of this shard's own records. Nil: there is no memory for it now.
    mutating func makePage(
        _ table: TableNumber, prefix: [UInt8], after: [UInt8],
        withRecords: Bool, caller: Caller, of groups: GroupSet? = nil
    ) -> ListingPage? {
        guard replyMemory.admits(ListingPage.bytesMax) else { return nil }
        let isAsked = unsafe groups.map { unsafe store.filter($0, in: table) }
        let access = store.reading(table, caller)
        var page = ListingPage()
        page.tableCount = store.keyspace.count(of: table)
        var scan = store.keyspace.list(
            table, prefix: prefix.bytes, after: after.bytes, steps: ListingPage.stepsMax)
        var last: Record?
        while !page.isFull, let record = unsafe store.keyspace.next(&scan, at: turn.wallMs) {
            if unsafe isAsked?(record) != false, unsafe access.covers(record),
                unsafe !add(record, of: table, withRecords: withRecords, to: &page)
            {
                // These records are sent now. The next page brings the rest.
                guard !page.isEmpty, let last = unsafe last else { return nil }
                unsafe page.end(after: last.key.bytes)
                page.hold(countedIn: clientMemory)
                return page
            }
            unsafe last = record
        }
        page.isLast = scan.isAtEnd
        if let last = unsafe scan.last { unsafe page.end(after: last.key.bytes) }
        page.hold(countedIn: clientMemory)
        return page
    }

    /// False: there is no memory for its text.
    private mutating func add(
        _ record: Record, of table: TableNumber, withRecords: Bool, to page: inout ListingPage
    ) -> Bool {
        let keyCount = unsafe LooseText.byteCount(record.key.bytes)
        let owner = unsafe store.owners.name(of: record.owner.rawValue)
        var detail = RecordText.Detail.whole
        var textCount = keyCount + (withRecords ? 1 : 0)
        var long: SharedBytes? = nil
        if withRecords {
            switch unsafe store.render(
                .record, record, of: table, .text, mayWait: true,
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
        unsafe page.add(record.key.bytes, textCount: textCount, long) { [long, detail] writer in
            unsafe LooseText.write(record.key.bytes, into: &writer)
            guard withRecords else { return }
            writer.write(byte: UInt8(ascii: ":"))
            if long == nil {
                unsafe RecordText.write(record, owner: owner, detail, into: &writer)
            }
        }
        return true
    }

    private mutating func waitForPage(
        _ connection: Connection, _ listing: Listing, after: [UInt8]
    ) {
        listing.isAsked[number] = true
        let message = pageRequest(connection, listing, after: after)
        waitForRoom(message.view, from: number)
    }

    private mutating func postList(
        _ connection: Connection, _ listing: Listing, after: [UInt8], to target: Int
    ) -> Bool {
        let message = pageRequest(connection, listing, after: after)
        return mailbox(to: target).post(copyOf: message.view)
    }

    /// The message that asks a shard for its next page.
    private mutating func pageRequest(_ connection: Connection, _ listing: Listing, after: [UInt8])
        -> KeptMessage
    {
        let head = Message.List(
            connection: connection.number, serial: listing.serial, table: listing.table,
            withRecords: listing.withRecords, caller: listing.credential.caller(atMs: turn.wallMs),
            payer: payer(of: connection), prefixCount: UInt32(listing.prefix.count),
            afterCount: UInt32(after.count))
        let names = listing.prefix + after
        return KeptMessage(head, bodyCount: names.count) { $0.write(names.bytes) }
    }

    mutating func receiveList(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.List.self)
        replyMemory.payer = head.payer
        var body = message.body(after: head)
        let prefix = body.take(head.prefixCount)
        let after = body.take(head.afterCount)
        let ticks = Clock.ticks()
        defer { if tookLong(since: ticks) { charge(head.caller, since: ticks, for: "a list") } }
        let made = makePage(
            head.table, prefix: Array(prefix), after: Array(after),
            withRecords: head.withRecords, caller: head.caller)
        guard let page = made else { return waitForRoom(message, from: shard) }
        run(on: shard, for: head.payer) { [number] in $0.receivePage(page, for: head, from: number)
        }
    }

    private mutating func receivePage(
        _ page: ListingPage, for request: Message.List, from shard: Int
    ) {
        guard Int(request.connection) < transport.slotCount,
            let listing = self.listing(of: transport.connection(request.connection)),
            listing.serial == request.serial
        else {
            var unwanted = page
            return unwanted.release()
        }
        let connection = transport.connection(request.connection)
        listing.receive(page, from: shard)
        continueListing(connection, listing)
        advance(connection)
    }
}
