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
        _ line: Line, _ shape: ReplyShape, _ table: TableNumber?, path: UnsafeRawBufferPointer,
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
        let shards = nodeState.shardCount
        let listing = UnsafeMutablePointer<Listing>.allocate(capacity: 1)
        unsafe listing.initialize(
            to: Listing(
                table: table ?? 0, withRecords: withRecords, isConfigured: exists,
                credential: credential, shape: shape, serial: http.listingSerial,
                path: Self.copy(path), prefix: Self.copy(query.prefix),
                after: Self.copy(query.after),
                limit: query.limit == ListQuery.unlimited ? 0 : query.limit, left: query.limit,
                pages: Array(repeating: ListingPage(), count: shards),
                isAsked: Array(repeating: false, count: shards),
                freshness: freshness(of: table, consistency, hasToken: hasToken),
                question: question))
        if case .webSocket(let session) = line.session {
            unsafe session.pointee.listing = unsafe listing
        } else {
            line.phase = .streaming
            line.stream = unsafe .listing(listing)
        }
        guard let table else { return unsafe awaitTable(name ?? [], line, listing) }
        unsafe begin(line, listing, of: table)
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

    private mutating func begin(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>, of table: TableNumber
    ) {
        let isPublic = unsafe store.rules(of: table).showsOnlyPublic(
            to: listing.pointee.credential.asker(atMs: turn.wallMs))
        unsafe listing.pointee.table = table
        unsafe listing.pointee.isCompressible = listing.pointee.question == nil && isPublic
        if store.tables[table].isConfigured { unsafe listing.pointee.isConfigured = true }
        if store.isSpread(table), let mapView = store.mapView {
            // Groups without a replica are a part too, so that the list fails.
            let parts = (Array(mapView.sources.values) + [mapView.orphans]).filter { !$0.isEmpty }
            unsafe listing.pointee.parts = parts
            unsafe listing.pointee.pages = Array(repeating: ListingPage(), count: parts.count)
            unsafe listing.pointee.isAsked = Array(repeating: false, count: parts.count)
        } else if unsafe listing.pointee.freshness.contains(.agreed) {
            return unsafe awaitAgreement(line, listing)
        }
        unsafe continueListing(line, listing)
    }

    /// A step for a result that comes later. It runs only if the listing is still in progress.
    private static func resuming<Value>(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>,
        _ step: @escaping (inout Shard, Line, UnsafeMutablePointer<Listing>, Value) -> Void
    ) -> (inout Shard, Result<Value, GatherFailure>) -> Void {
        let (index, serial) = unsafe (line.number, listing.pointee.serial)
        return { shard, result in
            let line = shard.transport.line(index)
            guard line.state == .open, let listing = unsafe line.listing,
                unsafe listing.pointee.serial == serial
            else { return }
            switch result {
            case .success(let value): unsafe step(&shard, line, listing, value)
            case .failure(let failure): unsafe shard.fail(line, listing, failure)
            }
            if line.state == .open { shard.makeRunnable(line) }
        }
    }

    private mutating func fail(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>, _ failure: GatherFailure
    ) {
        unsafe fail(line, listing, .serviceUnavailable, ErrorText(failure.sentence))
    }

    /// A reply that has begun ends with its connection, so that no client takes it for complete.
    private mutating func fail(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>, _ status: HTTPStatus,
        _ why: ErrorText
    ) {
        guard unsafe listing.pointee.stage != .streaming else { return close(line) }
        unsafe refuseListing(line, listing, status, why)
    }

    private mutating func awaitTable(
        _ name: [UInt8], _ line: Line, _ listing: UnsafeMutablePointer<Listing>
    ) {
        unsafe listing.pointee.stage = .awaitsAgreement
        let found = unsafe Self.resuming(line, listing) {
            (shard, line, listing, table: TableNumber?) in
            unsafe listing.pointee.stage = .begun
            guard let table else {
                return unsafe shard.refuseListing(line, listing, .notFound, .noSuchTable)
            }
            let asker = unsafe listing.pointee.credential.asker(atMs: shard.turn.wallMs)
            let prefix = unsafe listing.pointee.prefix
            guard let refusal = unsafe shard.refusal(ofPrefix: .init(prefix), in: table, to: asker)
            else {
                return unsafe shard.begin(line, listing, of: table)
            }
            unsafe shard.refuseListing(line, listing, refusal.status, ErrorText(refusal.sentence))
        }
        unsafe findTable(name, having: listing.pointee.freshness, then: found)
    }

    private mutating func gatherPage(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>, part: Int, of groups: GroupSet,
        after: UnsafeRawBufferPointer
    ) {
        unsafe listing.pointee.isAsked[part] = true
        guard replyMemory.admits(ListingPage.bytesMax) else {
            let again = unsafe Self.resuming(line, listing) { (shard, line, listing, _: Void) in
                unsafe listing.pointee.isAsked[part] = false
                unsafe shard.continueListing(line, listing)
            }
            return self.after(ms: 20) { again(&$0, .success(())) }
        }
        let job = unsafe PageJob(
            table: listing.pointee.table,
            asker: listing.pointee.credential.asker(atMs: turn.wallMs),
            prefix: Array(listing.pointee.prefix), after: Array(after),
            withRecords: listing.pointee.withRecords)
        let take = unsafe Self.resuming(line, listing) {
            (shard, line, listing, page: GatheredPage) in
            unsafe listing.pointee.freshness.remove(.heard)
            unsafe listing.pointee.pages[part].release()
            unsafe listing.pointee.pages[part] = page.page(countedIn: shard.clientMemory)
            unsafe listing.pointee.isAsked[part] = false
            unsafe shard.continueListing(line, listing)
        }
        unsafe gather(job, from: groups, having: listing.pointee.freshness, then: take)
    }

    /// Begins the listing once this node has all strong writes that were acknowledged.
    private mutating func awaitAgreement(_ line: Line, _ listing: UnsafeMutablePointer<Listing>) {
        unsafe listing.pointee.stage = .awaitsAgreement
        let (index, serial) = unsafe (line.number, listing.pointee.serial)
        let isWaiting = afterAgreement { shard, isAgreed in
            let line = shard.transport.line(index)
            guard line.state == .open, let listing = unsafe line.listing,
                unsafe listing.pointee.serial == serial
            else { return }
            unsafe listing.pointee.stage = .begun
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
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>, _ status: HTTPStatus,
        _ sentence: ErrorText
    ) {
        let (shape, question) = unsafe (listing.pointee.shape, listing.pointee.question)
        dropListing(line)
        guard hasReplyRoom(line) else { return close(line) }
        guard let question else { return replyError(line, shape, status, sentence) }
        unsafe question.withID { unsafe sendError(line, id: $0, status, sentence) }
    }

    private static func copy(_ bytes: UnsafeRawBufferPointer) -> UnsafeMutableRawBufferPointer {
        let copy = UnsafeMutableRawBufferPointer.allocate(byteCount: bytes.count, alignment: 1)
        unsafe copy.copyMemory(from: bytes)
        return unsafe copy
    }

    /// Continues as far as the pages and the client's reading allow.
    mutating func continueListing(_ line: Line, _ listing: UnsafeMutablePointer<Listing>) {
        guard unsafe listing.pointee.stage != .awaitsAgreement, unsafe fillPages(line, listing)
        else { return }
        // The reply to a WebSocket is gathered first, so it needs no room in the connection's
        // output yet.
        let isMessage = unsafe listing.pointee.question != nil
        if unsafe listing.pointee.stage == .begun {
            // Other replies may have filled the output while a page was in flight.
            guard isMessage || hasReplyRoom(line) else { return makeRunnable(line) }
            guard unsafe answerBegins(line, listing) else { return }
        }
        while isMessage || line.blockCount < ShardSettings.streamBlocksMax {
            guard isMessage || hasReplyRoom(line) else { return makeRunnable(line) }
            guard unsafe fillPages(line, listing) else { return }
            guard let source = unsafe smallest(listing), unsafe listing.pointee.left > 0,
                unsafe !isFull(listing)
            else {
                return unsafe endListing(line, listing)
            }
            let entry = unsafe listing.pointee.pages[source].first
            let comma: StaticString = unsafe listing.pointee.written > 0 ? "," : ""
            let separator = unsafe UnsafeRawBufferPointer(
                start: comma.utf8Start, count: comma.utf8CodeUnitCount)
            let long = unsafe entry.long.map { unsafe SharedBytes.at($0) }
            guard unsafe sendPart(line, listing, separator),
                unsafe sendPart(line, listing, entry.text, long)
            else {
                return close(line)
            }
            if unsafe listing.pointee.limit > 0 {
                unsafe listing.pointee.lastKey = unsafe Array(entry.key)
            }
            unsafe listing.pointee.pages[source].dropFirst()
            unsafe listing.pointee.written += 1
            unsafe listing.pointee.left -= 1
        }
    }

    /// Requests the next page of every shard whose last page is used up. True: no page is missing.
    private mutating func fillPages(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>
    ) -> Bool {
        var isComplete = true
        for shard in unsafe 0..<listing.pointee.pages.count {
            // An empty page that is not the last one had only records that are expired or hidden.
            while unsafe listing.pointee.pages[shard].isEmpty,
                unsafe !listing.pointee.pages[shard].isLast
            {
                if unsafe listing.pointee.isAsked[shard] {
                    isComplete = false
                    break
                }
                // Without its token's rights, the rest of the list would lack records in silence.
                guard unsafe turn.wallMs < listing.pointee.credential.endsAtMs else {
                    unsafe fail(
                        line, listing, .unauthorized, "The token expired during the request")
                    return false
                }
                let before = unsafe listing.pointee.pages[shard].lastKey
                let after =
                    unsafe before.isEmpty ? UnsafeRawBufferPointer(listing.pointee.after) : before
                if let groups = unsafe listing.pointee.parts?[shard] {
                    unsafe gatherPage(line, listing, part: shard, of: groups, after: after)
                } else if unsafe store.lacksGroups(of: listing.pointee.table) {
                    unsafe fail(line, listing, .moved)
                    return false
                } else if shard == number {
                    let made = unsafe makePage(
                        listing.pointee.table,
                        prefix: UnsafeRawBufferPointer(listing.pointee.prefix),
                        after: after, withRecords: listing.pointee.withRecords,
                        asker: listing.pointee.credential.asker(atMs: turn.wallMs))
                    guard var next = made else {
                        // Once there is memory, the page is delivered like a page from another
                        // shard.
                        unsafe waitForPage(line, listing, after: after)
                        isComplete = false
                        break
                    }
                    unsafe swap(&next, &listing.pointee.pages[shard])
                    next.release()
                } else {
                    if unsafe postList(line, listing, after: after, to: shard) {
                        unsafe listing.pointee.isAsked[shard] = true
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

    private mutating func smallest(_ listing: UnsafeMutablePointer<Listing>) -> Int? {
        var best: Int? = nil
        for shard in unsafe 0..<listing.pointee.pages.count
        where unsafe !listing.pointee.pages[shard].isEmpty {
            guard let other = best else {
                best = shard
                continue
            }
            if unsafe listing.pointee.pages[shard].first.key
                .lexicographicallyPrecedes(listing.pointee.pages[other].first.key)
            {
                best = shard
            }
        }
        return best
    }

    /// Whether a page with a limit must end here: it is long enough, or the memory for clients is
    /// used up.
    private mutating func isFull(_ listing: UnsafeMutablePointer<Listing>) -> Bool {
        guard unsafe listing.pointee.stage == .collecting else { return false }
        let gathered = unsafe listing.pointee.gathered.text.count
        let more = unsafe gathered - listing.pointee.heldBytes
        if more >= ReplyMemory.copiedBytesMax {
            // The text is copied once more when it is sent.
            guard replyMemory.reserve(2 * more) else { return true }
            unsafe listing.pointee.heldBytes = gathered
        }
        return unsafe listing.pointee.gathered.count >= Listing.gatheredBytesMax
    }

    // MARK: The answer

    /// Checks that the table exists, and writes the head if the reply is streamed. False: there is
    /// nothing more to send.
    private mutating func answerBegins(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>
    ) -> Bool {
        let shape = unsafe listing.pointee.shape
        var total = 0
        for page in unsafe listing.pointee.pages { total += page.tableCount }
        if total == 0, unsafe !listing.pointee.isConfigured {
            unsafe refuseListing(line, listing, .notFound, .noSuchTable)
            return false
        }
        guard unsafe listing.pointee.limit == 0 else {
            unsafe listing.pointee.stage = .collecting
            unsafe listing.pointee.gathered = unsafe LongText([
                UInt8(ascii: listing.pointee.withRecords ? "{" : "[")
            ])
            return true
        }
        unsafe listing.pointee.stage = .streaming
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
        let opening: StaticString = unsafe listing.pointee.withRecords ? "{" : "["
        return unsafe sendPart(
            line, listing,
            UnsafeRawBufferPointer(start: opening.utf8Start, count: opening.utf8CodeUnitCount))
    }

    /// Decides whether a streamed list is compressed, and writes the matching header fields.
    private mutating func beginCompression(
        _ listing: UnsafeMutablePointer<Listing>, into writer: inout ByteWriter
    ) {
        guard unsafe listing.pointee.isCompressible else { return }
        HTTPReplyHead.field("Vary", "Accept-Encoding", into: &writer)
        let coding = unsafe listing.pointee.shape.coding
        var hasMore = false
        var count = 0
        for page in unsafe listing.pointee.pages {
            count += page.textCount
            hasMore = hasMore || !page.isLast
        }
        // Two copies of a part are held at most: the one that grows and the one that is sent.
        guard coding != .identity, hasMore || count >= ShardSettings.compressedListBytesMin,
            replyMemory.reserve(2 * ListingPage.bytesMax)
        else { return }
        HTTPReplyHead.field("Content-Encoding", coding.name, into: &writer)
        unsafe listing.pointee.heldBytes = ListingPage.bytesMax
        unsafe listing.pointee.coded = CodedReply(coding)
    }

    /// Sends the text that was collected for a compressed list.
    private mutating func sendCoded(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>, _ reply: CodedReply,
        endsReply: Bool
    ) -> Bool {
        let text = unsafe listing.pointee.gathered
        unsafe listing.pointee.gathered = LongText()
        return append(line, text, of: reply, endsReply: endsReply)
    }

    private mutating func sendPart(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>,
        _ bytes: UnsafeRawBufferPointer, _ long: SharedBytes? = nil
    ) -> Bool {
        if unsafe bytes.isEmpty { return true }
        if unsafe listing.pointee.stage == .collecting {
            unsafe listing.pointee.gathered.append(bytes.bytes)
            if let long { unsafe listing.pointee.gathered.append(LongPart(long)) }
            return true
        }
        if let reply = unsafe listing.pointee.coded {
            unsafe listing.pointee.gathered.append(bytes.bytes)
            if let long { unsafe listing.pointee.gathered.append(LongPart(long)) }
            return unsafe listing.pointee.gathered.count < ListingPage.bytesMax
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
            line, UnsafeRawBufferPointer(start: tail.utf8Start, count: tail.utf8CodeUnitCount).bytes
        )
    }

    private mutating func endListing(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>
    ) {
        let closing: StaticString = unsafe listing.pointee.withRecords ? "}" : "]"
        if let reply = unsafe listing.pointee.coded {
            unsafe listing.pointee.gathered.append(closing.utf8Start.pointee)
            if unsafe !sendCoded(line, listing, reply, endsReply: true) { return close(line) }
            return dropListing(line)
        }
        guard
            unsafe sendPart(
                line, listing,
                UnsafeRawBufferPointer(start: closing.utf8Start, count: closing.utf8CodeUnitCount)),
            hasReplyRoom(line)
        else { return close(line) }
        if unsafe listing.pointee.stage == .collecting {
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
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>
    ) -> Bool {
        if let question = unsafe listing.pointee.question {
            let hasMore = unsafe smallest(listing) != nil
            return unsafe listing.pointee.gathered.text.withUnsafeBytes { keys in
                unsafe listing.pointee.lastKey.withUnsafeBytes { last in
                    unsafe sendKeys(question, keys, last: hasMore ? last : nil)
                }
            }
        }
        let shape = unsafe listing.pointee.shape
        let count = unsafe listing.pointee.gathered.count
        let isCoded =
            unsafe listing.pointee.isCompressible && shape.coding != .identity
            && count >= ShardSettings.compressedListBytesMin
        var writer = beginReply(line, shape, .ok)
        HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.framing(isCoded ? .chunked : .length(UInt64(count)), into: &writer)
        if unsafe listing.pointee.isCompressible {
            HTTPReplyHead.field("Vary", "Accept-Encoding", into: &writer)
        }
        if isCoded { HTTPReplyHead.field("Content-Encoding", shape.coding.name, into: &writer) }
        if unsafe smallest(listing) != nil {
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
        return unsafe append(line, listing.pointee.gathered)
    }

    private mutating func appendLink(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>
    ) -> Bool {
        var query = ListQuery()
        unsafe query.prefix = unsafe UnsafeRawBufferPointer(listing.pointee.prefix)
        query.limit = unsafe listing.pointee.limit
        let path = unsafe UnsafeRawBufferPointer(listing.pointee.path)
        var writer = unsafe ByteWriter(http.scratch, capacity: HTTPState.scratchBytes)
        unsafe listing.pointee.lastKey.withUnsafeBytes { last in
            unsafe query.writeLink(path: path, last: last, into: &writer)
        }
        return unsafe append(line, UnsafeRawBufferPointer(writer.written).bytes)
            && hasReplyRoom(line)
    }

    /// Whether a listing is in progress and has sent nothing yet.
    @inline(never)
    mutating func owesListHead(_ line: Line) -> Bool {
        guard let listing = unsafe line.listing else { return false }
        return unsafe listing.pointee.stage != .streaming
    }

    /// Replies with 503 to a listing that has waited too long for memory.
    mutating func refuseListing(_ line: Line) {
        guard let shape = unsafe line.listing?.pointee.shape, hasReplyRoom(line) else {
            return close(line)
        }
        dropListing(line)
        replyError(line, shape, .serviceUnavailable, ErrorText(Outcome.tooMuchHeld))
    }

    /// Ends a listing, whether it is complete or its client has gone.
    mutating func dropListing(_ line: Line) {
        guard let listing = unsafe line.listing else { return }
        if case .webSocket(let session) = line.session {
            unsafe session.pointee.listing = nil
        } else {
            line.stream = .none
        }
        if line.phase == .streaming { line.phase = .head }
        for shard in unsafe 0..<listing.pointee.pages.count {
            unsafe listing.pointee.pages[shard].release()
        }
        unsafe clientMemory.releaseBuffer(2 * listing.pointee.heldBytes)
        unsafe listing.pointee.path.deallocate()
        unsafe listing.pointee.prefix.deallocate()
        unsafe listing.pointee.after.deallocate()
        unsafe listing.deinitialize(count: 1)
        unsafe listing.deallocate()
    }

    // MARK: Pages

    /// A page of this shard's own records. Nil: there is no memory for it now.
    mutating func makePage(
        _ table: TableNumber, prefix: UnsafeRawBufferPointer, after: UnsafeRawBufferPointer,
        withRecords: Bool, asker: Asker, of groups: GroupSet? = nil
    ) -> ListingPage? {
        guard replyMemory.admits(ListingPage.bytesMax) else { return nil }
        let isAsked = groups.map { store.filter($0, in: table) }
        let access = store.reading(table, asker)
        var page = ListingPage()
        page.tableCount = store.keyspace.count(of: table)
        var scan = unsafe store.keyspace.list(
            table, prefix: prefix, after: after, steps: ListingPage.stepsMax)
        var last = unsafe after
        while !page.isFull, let record = store.keyspace.next(&scan, at: turn.wallMs) {
            if isAsked?(record) != false, access.covers(record),
                !add(record, of: table, withRecords: withRecords, to: &page)
            {
                // These records are sent now. The next page brings the rest.
                guard !page.isEmpty else { return nil }
                unsafe page.end(after: last)
                page.hold(countedIn: clientMemory)
                return page
            }
            unsafe last = unsafe record.key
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
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>, after: UnsafeRawBufferPointer
    ) {
        unsafe listing.pointee.isAsked[number] = true
        let message = unsafe listMessage(line, listing, after)
        waitForRoom(message.view, from: number)
    }

    private mutating func postList(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>, after: UnsafeRawBufferPointer,
        to target: Int
    ) -> Bool {
        let message = unsafe listMessage(line, listing, after)
        return mailbox(to: target).post(copyOf: message.view)
    }

    private mutating func listMessage(
        _ line: Line, _ listing: UnsafeMutablePointer<Listing>,
        _ after: UnsafeRawBufferPointer
    ) -> KeptMessage {
        let head = unsafe Message.List(
            connection: line.number, serial: listing.pointee.serial,
            table: listing.pointee.table,
            withRecords: listing.pointee.withRecords,
            asker: listing.pointee.credential.asker(atMs: turn.wallMs),
            payer: payer(of: line), prefixCount: UInt32(listing.pointee.prefix.count),
            afterCount: UInt32(after.count))
        let prefix = unsafe UnsafeRawBufferPointer(listing.pointee.prefix)
        return KeptMessage(head, bodyCount: prefix.count + after.count) { body in
            unsafe body.write(prefix)
            unsafe body.write(after)
        }
    }

    mutating func receiveList(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.List.self)
        replyMemory.payer = head.payer
        var body = message.body(after: head)
        let prefix = body.take(head.prefixCount)
        let after = body.take(head.afterCount)
        let ticks = Clock.ticks()
        defer { if tookLong(since: ticks) { charge(head.asker, since: ticks, for: "a list") } }
        let made = unsafe makePage(
            head.table, prefix: prefix.unsafeBuffer, after: after.unsafeBuffer,
            withRecords: head.withRecords, asker: head.asker)
        guard let page = made else { return waitForRoom(message, from: shard) }
        let answer = Message.Page(connection: head.connection, serial: head.serial, page: page)
        guard shard == number else { return postMessage(answer, to: shard) }
        answer.withMessage(use: { receivePage($0, from: shard) })
    }

    mutating func receivePage(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Page.self)
        var page = head.page
        guard Int(head.connection) < transport.slotCount,
            let listing = unsafe transport.line(head.connection).listing,
            unsafe listing.pointee.serial == head.serial
        else { return page.release() }
        unsafe listing.pointee.pages[shard].release()
        unsafe listing.pointee.pages[shard] = page
        unsafe listing.pointee.isAsked[shard] = false
        unsafe continueListing(transport.line(head.connection), listing)
        advance(transport.line(head.connection))
    }
}
