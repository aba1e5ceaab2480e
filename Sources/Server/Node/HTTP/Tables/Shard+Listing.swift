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
        _ line: Line, _ shape: ReplyShape, _ table: TableNumber?, path: [UInt8],
        withRecords: Bool, _ credential: Credential, _ query: ListQuery,
        for question: SocketQuestion? = nil, exists: Bool = false,
        consistency: TableConsistency = .inherited, hasToken: Bool = false, name: [UInt8]? = nil
    ) {
        guard table != nil || name != nil else {
            return replyError(line, shape, .notFound, .noSuchTable)
        }
        guard !line.flags.contains(.defersReplies) else {
            return replyError(
                line, shape, .serviceUnavailable,
                "A list request cannot be pipelined behind others: send it on its own connection")
        }
        http.listingSerial &+= 1
        let listing = Listing(
            serial: http.listingSerial, path: path, query, withRecords: withRecords, credential,
            shape)
        listing.isConfigured = exists
        listing.freshness = freshness(of: table, consistency, hasToken: hasToken)
        listing.question = question
        listing.expectPages(count: nodeState.shardCount)
        let id = http.listings.insertWithinLimit(listing)
        if case .webSocket(let session) = line.session {
            unsafe http.sockets[session].listing = id
        } else {
            line.phase = .streaming
            line.stream = .listing(id)
        }
        guard let table else { return unsafe awaitTable(name ?? [], line, listing) }
        unsafe startListing(line, listing, of: table)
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
        _ line: Line, _ listing: Listing, of table: TableNumber
    ) {
        let isPublic = unsafe store.rules(of: table).showsOnlyPublic(
            to: listing.credential.asker(atMs: turn.wallMs))
        unsafe listing.table = table
        unsafe listing.isCompressible = listing.question == nil && isPublic
        if store.tables[table].isConfigured { unsafe listing.isConfigured = true }
        if store.isSpread(table), let mapView = store.mapView {
            // Groups without a replica are a part too, so that the list fails.
            let parts = (Array(mapView.sources.values) + [mapView.orphans]).filter { !$0.isEmpty }
            unsafe listing.parts = parts
            listing.expectPages(count: parts.count)
        } else if unsafe listing.freshness.contains(.agreed) {
            return unsafe awaitAgreement(line, listing)
        }
        unsafe continueListing(line, listing)
    }

    /// A step for a result that comes later. It runs only if the listing is still in progress.
    private static func resuming<Value>(
        _ line: Line, _ listing: Listing,
        _ step: @escaping (inout Shard, Line, Listing, Value) -> Void
    ) -> (inout Shard, Result<Value, GatherFailure>) -> Void {
        let (index, serial) = unsafe (line.number, listing.serial)
        return { shard, result in
            let line = shard.transport.line(index)
            guard line.state == .open, let listing = shard.listing(of: line),
                unsafe listing.serial == serial
            else { return }
            switch result {
            case .success(let value): unsafe step(&shard, line, listing, value)
            case .failure(let failure): unsafe shard.fail(line, listing, failure)
            }
            if line.state == .open { shard.makeRunnable(line) }
        }
    }

    private mutating func fail(
        _ line: Line, _ listing: Listing, _ failure: GatherFailure
    ) {
        unsafe fail(line, listing, .serviceUnavailable, ErrorText(failure.sentence))
    }

    /// A reply that has begun ends with its connection, so that no client takes it for complete.
    private mutating func fail(
        _ line: Line, _ listing: Listing, _ status: HTTPStatus,
        _ why: ErrorText
    ) {
        guard unsafe listing.stage != .streaming else { return close(line) }
        unsafe refuseListing(line, listing, status, why)
    }

    private mutating func awaitTable(
        _ name: [UInt8], _ line: Line, _ listing: Listing
    ) {
        unsafe listing.stage = .awaitsAgreement
        let found = unsafe Self.resuming(line, listing) {
            (shard, line, listing, table: TableNumber?) in
            unsafe listing.stage = .begun
            guard let table else {
                return unsafe shard.refuseListing(line, listing, .notFound, .noSuchTable)
            }
            let asker = unsafe listing.credential.asker(atMs: shard.turn.wallMs)
            let prefix = unsafe listing.prefix
            guard let refusal = unsafe shard.refusal(ofPrefix: prefix.bytes, in: table, to: asker)
            else {
                return unsafe shard.startListing(line, listing, of: table)
            }
            unsafe shard.refuseListing(line, listing, refusal.status, ErrorText(refusal.sentence))
        }
        unsafe findTable(name, having: listing.freshness, then: found)
    }

    private mutating func gatherPage(
        _ line: Line, _ listing: Listing, part: Int, of groups: GroupSet,
        after: [UInt8]
    ) {
        unsafe listing.isAsked[part] = true
        guard replyMemory.admits(ListingPage.bytesMax) else {
            let again = unsafe Self.resuming(line, listing) { (shard, line, listing, _: Void) in
                unsafe listing.isAsked[part] = false
                unsafe shard.continueListing(line, listing)
            }
            return self.after(ms: 20) { again(&$0, .success(())) }
        }
        let job = unsafe PageJob(
            table: listing.table,
            asker: listing.credential.asker(atMs: turn.wallMs),
            prefix: listing.prefix, after: after,
            withRecords: listing.withRecords)
        let take = unsafe Self.resuming(line, listing) {
            (shard, line, listing, page: GatheredPage) in
            unsafe listing.freshness.remove(.heard)
            listing.receive(page.page(countedIn: shard.clientMemory), from: part)
            unsafe shard.continueListing(line, listing)
        }
        unsafe gather(job, from: groups, having: listing.freshness, then: take)
    }

    /// Begins the listing once this node has all strong writes that were acknowledged.
    private mutating func awaitAgreement(_ line: Line, _ listing: Listing) {
        unsafe listing.stage = .awaitsAgreement
        let (index, serial) = unsafe (line.number, listing.serial)
        let isWaiting = afterAgreement { shard, isAgreed in
            let line = shard.transport.line(index)
            guard line.state == .open, let listing = shard.listing(of: line),
                unsafe listing.serial == serial
            else { return }
            unsafe listing.stage = .begun
            if isAgreed {
                unsafe shard.continueListing(line, listing)
            } else {
                unsafe shard.refuseListing(
                    line, listing, .serviceUnavailable, ErrorText(Self.noMajority))
            }
            if line.state == .open { shard.makeRunnable(line) }
        }
        if !isWaiting { unsafe refuseListing(line, listing, .serviceUnavailable, .tooBusy) }
    }

    /// Ends a listing with an error, before any of its reply was sent.
    private mutating func refuseListing(
        _ line: Line, _ listing: Listing, _ status: HTTPStatus,
        _ sentence: ErrorText
    ) {
        let (shape, question) = unsafe (listing.shape, listing.question)
        dropListing(line)
        guard hasReplyRoom(line) else { return close(line) }
        guard let question else { return replyError(line, shape, status, sentence) }
        sendError(line, id: question.id.bytes, status, sentence)
    }

    /// Continues as far as the pages and the client's reading allow.
    mutating func continueListing(_ line: Line, _ listing: Listing) {
        guard unsafe listing.stage != .awaitsAgreement, unsafe fillPages(line, listing)
        else { return }
        // The reply to a WebSocket is gathered first, so it needs no room in the connection's
        // output yet.
        let isMessage = unsafe listing.question != nil
        if unsafe listing.stage == .begun {
            // Other replies may have filled the output while a page was in flight.
            guard isMessage || hasReplyRoom(line) else { return makeRunnable(line) }
            guard unsafe answerBegins(line, listing) else { return }
        }
        while isMessage || line.blockCount < ShardSettings.streamBlocksMax {
            guard isMessage || hasReplyRoom(line) else { return makeRunnable(line) }
            guard unsafe fillPages(line, listing) else { return }
            guard let source = listing.nextSource, unsafe listing.left > 0,
                unsafe !isFull(listing)
            else {
                return unsafe endListing(line, listing)
            }
            let page = listing.pages[source]
            let separator: StaticString = listing.written > 0 ? "," : ""
            guard sendPart(line, listing, separator.bytes),
                sendPart(line, listing, page.firstText, page.firstLongText)
            else { return close(line) }
            if listing.limit > 0 { listing.lastKey = Array(page.firstKey) }
            unsafe listing.pages[source].dropFirst()
            unsafe listing.written += 1
            unsafe listing.left -= 1
        }
    }

    /// Requests the next page of every shard whose last page is used up. True: no page is missing.
    private mutating func fillPages(
        _ line: Line, _ listing: Listing
    ) -> Bool {
        var isComplete = true
        for shard in unsafe 0..<listing.pages.count {
            // An empty page that is not the last one had only records that are expired or hidden.
            while unsafe listing.pages[shard].isEmpty,
                unsafe !listing.pages[shard].isLast
            {
                if unsafe listing.isAsked[shard] {
                    isComplete = false
                    break
                }
                // Without its token's rights, the rest of the list would lack records in silence.
                guard unsafe turn.wallMs < listing.credential.endsAtMs else {
                    unsafe fail(
                        line, listing, .unauthorized, "The token expired during the request")
                    return false
                }
                let before = unsafe listing.pages[shard].lastKey
                let after =
                    unsafe before.isEmpty ? listing.after : before
                if let groups = unsafe listing.parts?[shard] {
                    unsafe gatherPage(line, listing, part: shard, of: groups, after: after)
                } else if unsafe store.lacksGroups(of: listing.table) {
                    unsafe fail(line, listing, .moved)
                    return false
                } else if shard == number {
                    let made = unsafe makePage(
                        listing.table,
                        prefix: listing.prefix,
                        after: after, withRecords: listing.withRecords,
                        asker: listing.credential.asker(atMs: turn.wallMs))
                    guard let next = made else {
                        // Once there is memory, the page is delivered like a page from another
                        // shard.
                        unsafe waitForPage(line, listing, after: after)
                        isComplete = false
                        break
                    }
                    listing.receive(next, from: shard)
                } else {
                    if unsafe postList(line, listing, after: after, to: shard) {
                        unsafe listing.isAsked[shard] = true
                    } else {
                        makeRunnable(line)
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
        guard unsafe listing.stage == .collecting else { return false }
        let gathered = unsafe listing.gathered.text.count
        let more = unsafe gathered - listing.heldBytes
        if more >= ReplyMemory.copiedBytesMax {
            // The text is copied once more when it is sent.
            guard replyMemory.reserve(2 * more) else { return true }
            unsafe listing.heldBytes = gathered
        }
        return unsafe listing.gathered.count >= Listing.gatheredBytesMax
    }

    // MARK: The answer

    /// Checks that the table exists, and writes the head if the reply is streamed. False: there is
    /// nothing more to send.
    private mutating func answerBegins(
        _ line: Line, _ listing: Listing
    ) -> Bool {
        let shape = unsafe listing.shape
        var total = 0
        for page in unsafe listing.pages { total += page.tableCount }
        if total == 0, unsafe !listing.isConfigured {
            unsafe refuseListing(line, listing, .notFound, .noSuchTable)
            return false
        }
        guard unsafe listing.limit == 0 else {
            unsafe listing.stage = .collecting
            unsafe listing.gathered = unsafe LongText([
                UInt8(ascii: listing.withRecords ? "{" : "[")
            ])
            return true
        }
        unsafe listing.stage = .streaming
        let isFramed = !shape.contains(.version10)
        if !isFramed { line.flags.formUnion([.unframed, .closeAfterReply]) }
        var writer = beginReply(line, isFramed ? shape : shape.union(.closes), .ok)
        HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
        if isFramed { HTTPReplyHead.framing(.chunked, into: &writer) }
        unsafe beginCompression(listing, into: &writer)
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)
        if shape.contains(.headOnly) {
            dropListing(line)
            return false
        }
        let opening: StaticString = unsafe listing.withRecords ? "{" : "["
        return unsafe sendPart(
            line, listing,
            opening.bytes)
    }

    /// Decides whether a streamed list is compressed, and writes the matching header fields.
    private mutating func beginCompression(
        _ listing: Listing, into writer: inout ByteWriter
    ) {
        guard unsafe listing.isCompressible else { return }
        HTTPReplyHead.field("Vary", "Accept-Encoding", into: &writer)
        let coding = unsafe listing.shape.coding
        var hasMore = false
        var count = 0
        for page in unsafe listing.pages {
            count += page.textCount
            hasMore = hasMore || !page.isLast
        }
        // Two copies of a part are held at most: the one that grows and the one that is sent.
        guard coding != .identity, hasMore || count >= ShardSettings.compressedListBytesMin,
            replyMemory.reserve(2 * ListingPage.bytesMax)
        else { return }
        HTTPReplyHead.field("Content-Encoding", coding.name, into: &writer)
        unsafe listing.heldBytes = ListingPage.bytesMax
        unsafe listing.coded = CodedReply(coding)
    }

    /// Sends the text that was collected for a compressed list.
    private mutating func sendCoded(
        _ line: Line, _ listing: Listing, _ reply: CodedReply,
        endsReply: Bool
    ) -> Bool {
        let text = unsafe listing.gathered
        unsafe listing.gathered = LongText()
        return append(line, text, of: reply, endsReply: endsReply)
    }

    private mutating func sendPart(
        _ line: Line, _ listing: Listing,
        _ bytes: RawSpan, _ long: SharedBytes? = nil
    ) -> Bool {
        if unsafe bytes.isEmpty { return true }
        if unsafe listing.stage == .collecting {
            unsafe listing.gathered.append(bytes.bytes)
            if let long { unsafe listing.gathered.append(LongPart(long)) }
            return true
        }
        if let reply = unsafe listing.coded {
            unsafe listing.gathered.append(bytes.bytes)
            if let long { unsafe listing.gathered.append(LongPart(long)) }
            return unsafe listing.gathered.count < ListingPage.bytesMax
                || sendCoded(line, listing, reply, endsReply: false)
        }
        let isFramed = !line.flags.contains(.unframed)
        if isFramed {
            guard hasReplyRoom(line) else { return false }
            var head = writer(line)
            HTTPChunkWriter.head(bytes.count + (long?.count ?? 0), into: &head)
            commit(line, head)
        }
        guard unsafe append(line, bytes.bytes) else { return false }
        if let long, !append(line, LongPart(long)) { return false }
        guard isFramed else { return true }
        let tail: StaticString = "\r\n"
        return unsafe append(
            line, tail.bytes)
    }

    private mutating func endListing(
        _ line: Line, _ listing: Listing
    ) {
        let closing: StaticString = unsafe listing.withRecords ? "}" : "]"
        if let reply = unsafe listing.coded {
            unsafe listing.gathered.append(closing.bytes[0])
            if unsafe !sendCoded(line, listing, reply, endsReply: true) { return close(line) }
            return dropListing(line)
        }
        guard
            unsafe sendPart(
                line, listing,
                closing.bytes),
            hasReplyRoom(line)
        else { return close(line) }
        if unsafe listing.stage == .collecting {
            guard unsafe sendGathered(line, listing) else { return close(line) }
        } else if !line.flags.contains(.unframed) {
            var writer = writer(line)
            HTTPChunkWriter.last(into: &writer)
            commit(line, writer)
        }
        dropListing(line)
    }

    /// Sends a page with its length, and with a link to the next page if there is one.
    private mutating func sendGathered(
        _ line: Line, _ listing: Listing
    ) -> Bool {
        if let question = unsafe listing.question {
            let last = listing.nextSource == nil ? nil : listing.lastKey
            return sendKeys(question, listing.gathered.text, last: last)
        }
        let shape = unsafe listing.shape
        let count = unsafe listing.gathered.count
        let isCoded =
            unsafe listing.isCompressible && shape.coding != .identity
            && count >= ShardSettings.compressedListBytesMin
        var writer = beginReply(line, shape, .ok)
        HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.framing(isCoded ? .chunked : .length(UInt64(count)), into: &writer)
        if unsafe listing.isCompressible {
            HTTPReplyHead.field("Vary", "Accept-Encoding", into: &writer)
        }
        if isCoded { HTTPReplyHead.field("Content-Encoding", shape.coding.name, into: &writer) }
        if listing.nextSource != nil {
            HTTPReplyHead.begin("Link", into: &writer)
            commit(line, writer)
            guard unsafe appendLink(line, listing) else { return false }
            writer = self.writer(line)
        }
        HTTPReplyHead.finish(into: &writer)
        commit(line, writer)
        if shape.contains(.headOnly) { return true }
        if isCoded {
            return unsafe sendCoded(line, listing, CodedReply(shape.coding), endsReply: true)
        }
        return unsafe append(line, listing.gathered)
    }

    private mutating func appendLink(
        _ line: Line, _ listing: Listing
    ) -> Bool {
        let prefix = listing.prefix
        let path = listing.path
        let last = listing.lastKey
        var writer = ByteWriter(http.scratch, capacity: HTTPState.scratchBytes)
        prefix.withUnsafeBytes { prefix in
            var query = ListQuery()
            query.prefix = prefix
            query.limit = listing.limit
            query.writeLink(path: path.bytes, last: last.bytes, into: &writer)
        }
        return append(line, UnsafeRawBufferPointer(writer.written).bytes)
            && hasReplyRoom(line)
    }

    /// Whether a listing is in progress and has sent nothing yet.
    @inline(never)
    mutating func owesListHead(_ line: Line) -> Bool {
        guard let listing = unsafe listing(of: line) else { return false }
        return unsafe listing.stage != .streaming
    }

    /// Replies with 503 to a listing that has waited too long for memory.
    mutating func refuseListing(_ line: Line) {
        guard let shape = unsafe listing(of: line)?.shape, hasReplyRoom(line) else {
            return close(line)
        }
        dropListing(line)
        replyError(line, shape, .serviceUnavailable, ErrorText(Outcome.tooMuchHeld))
    }

    /// Ends a listing, whether it is complete or its client has gone.
    mutating func dropListing(_ line: Line) {
        guard let id = listingID(of: line) else { return }
        let listing = http.listings.remove(id)
        if case .webSocket(let session) = line.session {
            unsafe http.sockets[session].listing = nil
        } else {
            line.stream = .none
        }
        if line.phase == .streaming { line.phase = .head }
        for shard in unsafe 0..<listing.pages.count {
            unsafe listing.pages[shard].release()
        }
        unsafe clientMemory.releaseBuffer(2 * listing.heldBytes)

    }

    // MARK: Pages

    /// A page of this shard's own records. Nil: there is no memory for it now.
    mutating func makePage(
        _ table: TableNumber, prefix: [UInt8], after: [UInt8],
        withRecords: Bool, asker: Asker, of groups: GroupSet? = nil
    ) -> ListingPage? {
        guard replyMemory.admits(ListingPage.bytesMax) else { return nil }
        let isAsked = groups.map { store.filter($0, in: table) }
        let access = store.reading(table, asker)
        var page = ListingPage()
        page.tableCount = store.keyspace.count(of: table)
        var scan = unsafe store.keyspace.list(
            table, prefix: prefix.bytes, after: after.bytes, steps: ListingPage.stepsMax)
        // The scan refers to the bytes of the prefix.
        defer { extendLifetime(prefix) }
        var last: Record?
        while !page.isFull, let record = store.keyspace.next(&scan, at: turn.wallMs) {
            if isAsked?(record) != false, access.covers(record),
                !add(record, of: table, withRecords: withRecords, to: &page)
            {
                // These records are sent now. The next page brings the rest.
                guard !page.isEmpty, let last else { return nil }
                page.end(after: last.key)
                page.hold(countedIn: clientMemory)
                return page
            }
            last = record
        }
        page.isLast = scan.isAtEnd
        if let last = scan.last { unsafe page.end(after: last.key) }
        page.hold(countedIn: clientMemory)
        return page
    }

    /// False: there is no memory for its text.
    private mutating func add(
        _ record: Record, of table: TableNumber, withRecords: Bool, to page: inout ListingPage
    ) -> Bool {
        let keyCount = unsafe LooseText.byteCount(record.key)
        let owner = unsafe store.owners.name(of: record.owner.rawValue)
        var detail = RecordText.Detail.whole
        var textCount = keyCount + (withRecords ? 1 : 0)
        var long: SharedBytes? = nil
        if withRecords {
            switch store.render(
                .record, record, of: table, .text, mayWait: true,
                measure: { unsafe RecordText.byteCount(record, owner: owner) },
                write: { unsafe RecordText.write(record, owner: owner, into: &$0) })
            {
            case .later: return false
            case .text(let text): long = text
            case .length(let count): textCount += count
            case .tooLong:
                detail = .tooLong
                textCount += unsafe RecordText.byteCount(record, owner: owner, detail)
            }
        }
        unsafe page.add(record.key, textCount: textCount, long) { [long, detail] writer in
            unsafe LooseText.write(record.key, into: &writer)
            guard withRecords else { return }
            writer.write(byte: UInt8(ascii: ":"))
            if long == nil { unsafe RecordText.write(record, owner: owner, detail, into: &writer) }
        }
        return true
    }

    private mutating func waitForPage(
        _ line: Line, _ listing: Listing, after: [UInt8]
    ) {
        unsafe listing.isAsked[number] = true
        pageRequest(line, listing, after: after).withUnsafeBytes { waitForRoom($0, from: number) }
    }

    private mutating func postList(
        _ line: Line, _ listing: Listing, after: [UInt8], to target: Int
    ) -> Bool {
        let message = pageRequest(line, listing, after: after)
        guard let place = mailbox(to: target).reserve(message.count) else { return false }
        place.copyMemory(from: message, byteCount: message.count)
        return true
    }

    /// The message that asks a shard for its next page.
    private mutating func pageRequest(_ line: Line, _ listing: Listing, after: [UInt8]) -> [UInt8] {
        let head = Message.List(
            connection: line.number, serial: listing.serial, table: listing.table,
            withRecords: listing.withRecords, asker: listing.credential.asker(atMs: turn.wallMs),
            payer: payer(of: line), prefixCount: UInt32(listing.prefix.count),
            afterCount: UInt32(after.count))
        let headBytes = withUnsafeBytes(of: head) { Array($0) }
        return headBytes + listing.prefix + after
    }

    mutating func receiveList(_ message: RawSpan, from shard: Int) {
        let head = message.unsafeLoad(as: Message.List.self)
        replyMemory.payer = head.payer
        var body = message.body(after: head)
        let prefix = body.take(head.prefixCount)
        let after = body.take(head.afterCount)
        let ticks = Clock.ticks()
        defer { if tookLong(since: ticks) { charge(head.asker, since: ticks, for: "a list") } }
        let made = makePage(
            head.table, prefix: Array(message.extracting(start..<middle)),
            after: Array(message.extracting(middle..<middle + Int(head.afterCount))),
            withRecords: head.withRecords, asker: head.asker)
        guard let page = made else { return waitForRoom(message, from: shard) }
        run(on: shard) { [number] in $0.receivePage(page, for: head, from: number) }
    }

    private mutating func receivePage(
        _ page: ListingPage, for request: Message.List, from shard: Int
    ) {
        guard Int(request.connection) < transport.slotCount,
            let listing = listing(of: transport.line(request.connection)),
            listing.serial == request.serial
        else {
            var unwanted = page
            return unwanted.release()
        }
        let line = transport.line(request.connection)
        listing.receive(page, from: shard)
        continueListing(line, listing)
        advance(line)
    }
}
