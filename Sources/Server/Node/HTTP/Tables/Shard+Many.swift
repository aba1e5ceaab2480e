import HTTPAPI
import Storage
import Buffers
import Keyspace
import Wire

/// A request about many keys in progress. It works through its body a limited number of keys at a
/// time.
@safe struct ManyKeysRequest {
    enum Kind { case read, store }

    /// How many keys are in flight at a time: enough to keep the other shards busy, and a limit on
    /// the slots for pending replies that one request takes.
    static let windowMax = 256
    /// The longest reply. Beyond it, an error asks the client to request fewer keys.
    static let answerBytesMax = 64 << 20

    let kind: Kind
    /// The connection's slot for the reply.
    let ticket: UInt64
    let work: TableWork
    let body: UnsafeMutableRawBufferPointer
    let scratch: UnsafeMutablePointer<UInt8>
    var walk: ManyBody
    var walkEnded = false
    /// Positions of items that a later item with the same key overrides; they are skipped.
    /// `itemPlace` is the position of the next item, `skipped` how many were skipped so far.
    let overridden: [Int]
    var itemPlace = 0
    var skipped = 0
    /// True in the first of two rounds of a store, which only asks whether each write is allowed.
    var isChecking: Bool
    /// An item that could not be sent to its shard yet.
    var pending: (key: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer)? = nil
    var inFlight = 0
    var stored = 0
    /// The latest write on this shard that the reply reveals.
    var position: CommitPosition = 0
    /// Ends the request.
    var refusal: (status: HTTPStatus, error: ErrorText)? = nil
    /// Why a key could not be stored. It becomes the reply only if no other key was stored.
    var failure: (status: HTTPStatus, error: ErrorText)? = nil
    /// The text for each key in flight, in order.
    var window: [LongText] = []
    var answer = LongText()
    /// The bytes counted in `ClientMemory`: the body, and the reply's own text.
    let held: HeldBytes
    /// The name of a spread table that this node does not know. `work.table` is then not set.
    var unknownTable: [UInt8]? = nil
    /// The client's `X-Needletail-Token`, for the replicas.
    var token: Stamp? = nil
}

/// `POST /{t}/keys`, `POST /{t}/store` and `POST /`.
extension Shard {
    mutating func routeMany(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, kind: ManyKeysRequest.Kind,
        table name: UnsafeRawBufferPointer
    ) {
        var work = unsafe TableWork(
            kind: kind == .read ? .get : .check, table: 0, hash: 0,
            key: UnsafeRawBufferPointer(start: nil, count: 0))
        let isKnown = identify(request, &work)
        if kind == .store, !isKnown {
            return replyError(line, shape, .unauthorized, tokenRefusal(request))
        }
        if kind == .store, let refusal = writeRefusal { return replyOutcome(line, shape, refusal) }
        if let type = unsafe request.field(.contentType), unsafe !Request.isJSON(type.bytes) {
            return replyError(line, shape, .unsupportedMediaType, .notSentAsJSON)
        }
        guard let consistency = request.consistency else {
            return replyError(line, shape, .badRequest, .badConsistency)
        }
        switch unsafe TTL.find(in: request.queryItems, request.bytes.bytes) {
        case .absent: break
        case .lasts(let milliseconds): work.ttlMs = milliseconds
        case .malformed: return replyError(line, shape, .badRequest, .badTTL)
        }
        work.consistency = consistency
        work.needsSync = consistency == .strong && kind == .store
        let table = unsafe store.table(name, for: work.asker, writes: kind == .store)
        let unknownTable = table == nil && kind == .read ? unsafe Array(name) : nil
        guard table != nil || unknownTable.map({ isSpread(named: $0) }) == true else {
            return unsafe kind == .store
                ? replyOutcome(line, shape, store.tableRefusal(name, work.asker))
                : replyError(line, shape, .notFound, .noSuchTable)
        }
        work.table = table ?? 0
        let shape = needsAgreement(work) ? shape.union(.agreed) : shape
        addLocalRights(&work, line, request)
        let held = HeldBytes(countedIn: clientMemory, for: payer(of: line))
        unsafe replyMemory.dropUnusedTexts(for: request.body.count)
        guard unsafe held.grow(by: request.body.count) else {
            replyMemory.callForRoom()
            return replyError(
                line, shape, .serviceUnavailable, ErrorText(Outcome.tooMuchHeld))
        }
        let body = unsafe UnsafeMutableRawBufferPointer.allocate(
            byteCount: request.body.count, alignment: 1)
        unsafe body.copyMemory(from: request.body)
        let room = UnsafeMutablePointer<UInt8>.allocate(capacity: ManyBody.scratchBytesMin)
        let walk = unsafe Self.walk(kind, body, room)
        let keyCount: Int
        switch walk.check() {
        case .success(let count): keyCount = count
        case .failure(let refusal):
            let sentence = unsafe refusal.sentence(in: UnsafeRawBufferPointer(body))
            unsafe body.deallocate()
            unsafe room.deallocate()
            let status: HTTPStatus = refusal == .tooMany ? .contentTooLarge : .badRequest
            return replyError(line, shape, status, sentence)
        }
        let keysRequest = UnsafeMutablePointer<ManyKeysRequest>.allocate(capacity: 1)
        unsafe keysRequest.initialize(
            to: ManyKeysRequest(
                kind: kind,
                ticket: awaitAnswer(
                    line, store.isInCluster && kind == .store ? shape.union(.withToken) : shape,
                    pauses: true),
                work: work, body: body,
                scratch: room, walk: walk,
                overridden: walk.overridden(count: keyCount, hashing: store.keyspace.hashing),
                isChecking: kind == .store,
                answer: LongText(kind == .read ? [UInt8(ascii: "{")] : []), held: held,
                unknownTable: unknownTable,
                token: store.mapView == nil ? nil : clientToken(of: line))
        )
        unsafe continueManyKeys(keysRequest)
    }

    private static func walk(
        _ kind: ManyKeysRequest.Kind, _ body: UnsafeMutableRawBufferPointer,
        _ room: UnsafeMutablePointer<UInt8>
    ) -> ManyBody {
        let bytes = UnsafeRawBufferPointer(body)
        return switch kind {
        case .read:
            unsafe ManyBody.keys(bytes, scratch: room, scratchBytes: ManyBody.scratchBytesMin)
        case .store:
            unsafe ManyBody.store(bytes, scratch: room, scratchBytes: ManyBody.scratchBytesMin)
        }
    }

    /// Sends requests for as many keys as the window allows, and replies when all keys are done.
    private mutating func continueManyKeys(_ keysRequest: UnsafeMutablePointer<ManyKeysRequest>) {
        replyMemory.payer = unsafe keysRequest.pointee.held.payer
        while true {
            while unsafe !keysRequest.pointee.walkEnded, unsafe keysRequest.pointee.refusal == nil,
                unsafe keysRequest.pointee.window.count < ManyKeysRequest.windowMax
            {
                guard let item = unsafe nextItem(keysRequest) else { break }
                guard unsafe ask(keysRequest, item) else {
                    unsafe keysRequest.pointee.pending = unsafe item
                    if unsafe keysRequest.pointee.inFlight == 0 {
                        mail.postponed.append { unsafe $0.continueManyKeys(keysRequest) }
                    }
                    return
                }
            }
            guard unsafe keysRequest.pointee.inFlight == 0 else { return }
            for text in unsafe keysRequest.pointee.window where text.count > 0 {
                if unsafe keysRequest.pointee.answer.count > 1 {
                    unsafe keysRequest.pointee.answer.append(UInt8(ascii: ","))
                }
                unsafe keysRequest.pointee.answer.append(text)
            }
            unsafe keysRequest.pointee.window.removeAll(keepingCapacity: true)
            if unsafe keysRequest.pointee.answer.count > ManyKeysRequest.answerBytesMax {
                unsafe keysRequest.pointee.refusal = (
                    .contentTooLarge,
                    "The records are too large for one reply: ask for fewer keys at a time"
                )
            }
            if unsafe keysRequest.pointee.refusal != nil { return unsafe finish(keysRequest) }
            guard unsafe keysRequest.pointee.walkEnded else { continue }
            guard unsafe keysRequest.pointee.isChecking else { return unsafe finish(keysRequest) }
            unsafe keysRequest.pointee.isChecking = false
            unsafe keysRequest.pointee.walkEnded = false
            unsafe keysRequest.pointee.itemPlace = 0
            unsafe keysRequest.pointee.skipped = 0
            unsafe keysRequest.pointee.walk = unsafe Self.walk(
                keysRequest.pointee.kind, keysRequest.pointee.body, keysRequest.pointee.scratch)
        }
    }

    private mutating func nextItem(
        _ keysRequest: UnsafeMutablePointer<ManyKeysRequest>
    ) -> (key: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer)? {
        if let item = unsafe keysRequest.pointee.pending {
            unsafe keysRequest.pointee.pending = nil
            return unsafe item
        }
        while case .item(let key, let value) = unsafe keysRequest.pointee.walk.next() {
            let place = unsafe keysRequest.pointee.itemPlace
            unsafe keysRequest.pointee.itemPlace += 1
            let skipped = unsafe keysRequest.pointee.skipped
            guard unsafe skipped < keysRequest.pointee.overridden.count,
                unsafe keysRequest.pointee.overridden[skipped] == place
            else { return unsafe (key, value) }
            unsafe keysRequest.pointee.skipped += 1
        }
        unsafe keysRequest.pointee.walkEnded = true
        return nil
    }

    /// False: the key's shard can't take the request now.
    private mutating func ask(
        _ keysRequest: UnsafeMutablePointer<ManyKeysRequest>,
        _ item: (key: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer)
    ) -> Bool {
        var work = unsafe keysRequest.pointee.work
        if unsafe keysRequest.pointee.kind == .store {
            work.kind = unsafe keysRequest.pointee.isChecking ? .check : .put
            unsafe work.value = unsafe item.value
            if unsafe item.value.count > store.limits.valueBytesMax {
                unsafe keysRequest.pointee.refusal = (
                    .contentTooLarge,
                    ErrorText.valueTooLong(item.value.count, max: store.limits.valueBytesMax)
                )
                return true
            }
        }
        unsafe work.key = unsafe item.key
        work.hash = unsafe store.keyspace.hashing.hash(work.table, work.key)
        let slot = unsafe keysRequest.pointee.window.count
        let target = unsafe store.shard(of: work.key, in: work.table)
        guard mail.pending.hasFreeForRequest else { return false }
        if store.isInCluster, unsafe isPassed(work, of: keysRequest) {
            unsafe keysRequest.pointee.window.append(LongText(text(keysRequest, work.key)))
            let ticket = unsafe awaitPart(slot, of: keysRequest)
            unsafe pass(
                work, inUnknown: keysRequest.pointee.unknownTable, token: keysRequest.pointee.token,
                ticket: ticket)
            return true
        }
        if store.isInCluster, needsAgreement(work) {
            unsafe keysRequest.pointee.window.append(LongText(text(keysRequest, work.key)))
            propose(work, ticket: unsafe awaitPart(slot, of: keysRequest))
            return true
        }
        guard target != number else {
            unsafe keysRequest.pointee.window.append(LongText(text(keysRequest, work.key)))
            if hasLocks, mustWait(work.hash) {
                // The answer arrives like one from another shard, once the transaction has unlocked
                // the key.
                waitForLock(work, ticket: unsafe awaitPart(slot, of: keysRequest))
                return true
            }
            var outcome = runWork(work)
            if outcome.status == .forbidden { outcome = namingKey(of: work, outcome) }
            if outcome.mustWait {
                // The answer comes as from another shard, once there is memory for it.
                waitForRoom(work, ticket: unsafe awaitPart(slot, of: keysRequest))
                return true
            }
            unsafe keysRequest.pointee.position = unsafe max(
                keysRequest.pointee.position, outcome.position)
            let count = outcome.bodyCount(store.owners)
            if work.kind == .get, let long = sharedText(outcome, count: count) {
                unsafe partReplied(keysRequest, slot, outcome.status, nil, long.bytes, long)
                return true
            }
            let body = UnsafeMutableRawBufferPointer.allocate(byteCount: count, alignment: 8)
            defer { unsafe body.deallocate() }
            if count > 0 {
                var writer = unsafe ByteWriter(
                    body.baseAddress.unsafelyUnwrapped.assumingMemoryBound(to: UInt8.self),
                    capacity: count)
                outcome.writeBody(store.owners, into: &writer)
            }
            unsafe partReplied(
                keysRequest, slot, outcome.status, outcome.error, UnsafeRawBufferPointer(body), nil)
            return true
        }
        guard hasRoom(for: work, at: target) else { return false }
        _ = post(work, to: target, ticket: unsafe awaitPart(slot, of: keysRequest))
        unsafe keysRequest.pointee.window.append(LongText(text(keysRequest, work.key)))
        return true
    }

    /// The ticket for a key whose answer comes later.
    private mutating func awaitPart(
        _ slot: Int, of keysRequest: UnsafeMutablePointer<ManyKeysRequest>
    ) -> UInt64 {
        unsafe keysRequest.pointee.inFlight += 1
        return unsafe mail.pending.ticket(for: .manyKeys(keysRequest, slot: UInt32(slot)))
    }

    @inline(never)
    private mutating func isPassed(
        _ work: TableWork, of keysRequest: UnsafeMutablePointer<ManyKeysRequest>
    ) -> Bool {
        if unsafe keysRequest.pointee.unknownTable != nil || isPassed(work) { return true }
        // A reply that waited for this shard's disk would get this node's token.
        return store.isSpread(work.table) && store.commitPoint.waitsForDisk && work.kind == .put
    }

    /// The `"key":` that precedes a record in the reply to a read. Empty for a store.
    private mutating func text(
        _ keysRequest: UnsafeMutablePointer<ManyKeysRequest>, _ key: UnsafeRawBufferPointer
    ) -> [UInt8] {
        guard unsafe keysRequest.pointee.kind == .read else { return [] }
        let count = unsafe JSONString.encodedCount(key)
        return unsafe Array(unsafeUninitializedCapacity: count + 1) { place, initialized in
            let room = unsafe UnsafeMutableRawBufferPointer(start: place.baseAddress, count: count)
            let written = unsafe JSONString.encode(key, into: room) ?? 0
            unsafe place[written] = UInt8(ascii: ":")
            initialized = written + 1
        }
    }

    /// Another shard has answered the request for one key.
    mutating func manyKeysReplied(
        _ keysRequest: UnsafeMutablePointer<ManyKeysRequest>, _ slot: Int, _ answer: Answer,
        _ long: SharedBytes?
    ) {
        unsafe keysRequest.pointee.inFlight -= 1
        unsafe partReplied(keysRequest, slot, answer.status, answer.error, answer.body, long)
        unsafe continueManyKeys(keysRequest)
    }

    private mutating func partReplied(
        _ keysRequest: UnsafeMutablePointer<ManyKeysRequest>, _ slot: Int, _ status: HTTPStatus,
        _ error: @autoclosure () -> ErrorText?, _ body: UnsafeRawBufferPointer, _ long: SharedBytes?
    ) {
        switch unsafe (keysRequest.pointee.kind, status) {
        case (.read, .ok):
            if let long {
                unsafe keysRequest.pointee.held.refer(to: long)
                unsafe keysRequest.pointee.window[slot].append(LongPart(long))
            } else if unsafe count(keysRequest, 2 * body.count) {
                // Counted twice: the text grows by doubling, or is copied once more to be sent.
                unsafe keysRequest.pointee.window[slot].append(body.bytes)
            }
        case (.read, .notFound): unsafe keysRequest.pointee.window[slot] = LongText()
        case (.store, .ok): break
        case (.store, .created): unsafe keysRequest.pointee.stored += 1
        case (.store, .serviceUnavailable)
        where unsafe !keysRequest.pointee.isChecking
            && (needsAgreement(keysRequest.pointee.work)
                || store.isSpread(keysRequest.pointee.work.table)):
            // The write is unconfirmed, but other keys of the request may have been stored.
            unsafe keysRequest.pointee.refusal = (status, ErrorText(Self.unconfirmed))
        case (.store, _) where unsafe !keysRequest.pointee.isChecking:
            unsafe keysRequest.pointee.failure = (status, error() ?? "")
        default: unsafe keysRequest.pointee.refusal = (status, error() ?? "")
        }
    }

    /// Counts text of the reply. False: the node may not hold more for clients, and the reply will
    /// say so.
    private mutating func count(_ keysRequest: UnsafeMutablePointer<ManyKeysRequest>, _ bytes: Int)
        -> Bool
    {
        replyMemory.dropUnusedTexts(for: bytes)
        guard unsafe keysRequest.pointee.held.grow(by: bytes) else {
            replyMemory.callForRoom()
            unsafe keysRequest.pointee.refusal = (
                .serviceUnavailable, ErrorText(Outcome.tooMuchHeld)
            )
            return false
        }
        return true
    }

    private mutating func finish(_ keysRequest: UnsafeMutablePointer<ManyKeysRequest>) {
        // Later requests need not wait for the disk, as the reply may.
        unsafe endPause(keysRequest.pointee.ticket)
        let failure = unsafe keysRequest.pointee.stored == 0 ? keysRequest.pointee.failure : nil
        let refusal = unsafe keysRequest.pointee.refusal ?? failure
        if unsafe keysRequest.pointee.kind == .store {
            unsafe keysRequest.pointee.answer = LongText(
                Array(unsafe "{\"stored\":\(keysRequest.pointee.stored)}".utf8))
        } else {
            unsafe keysRequest.pointee.answer.append(UInt8(ascii: "}"))
        }
        // The reply reveals this shard's own writes, which may still wait for the disk.
        if unsafe keysRequest.pointee.work.needsSync { store.syncBeforeRevealing() }
        let (position, ticket) = unsafe (keysRequest.pointee.position, keysRequest.pointee.ticket)
        if store.commitPoint.mustDelay(position), let (status, error) = refusal {
            unsafe error.withBytes {
                let outcome = unsafe Outcome(
                    status: status, body: .sentence($0), position: position)
                postAnswer(outcome, to: number, ticket: ticket)
            }
        } else if store.commitPoint.mustDelay(position) {
            unsafe delayAnswer(.ok, keysRequest.pointee.answer, revealing: position, ticket: ticket)
        } else {
            if unsafe store.isSpread(keysRequest.pointee.work.table) {
                peers.passing.replyToken = Stamp(rawValue: 0)
            }
            defer { peers.passing.replyToken = nil }
            deliver(ticket) { shard, line, shape in
                if position > 0 { line.revealedTurn = shard.turn.number }
                guard let (status, error) = refusal else {
                    return unsafe shard.replyText(line, shape, .ok, keysRequest.pointee.answer)
                }
                let work = unsafe keysRequest.pointee.work
                let topic = shard.store.text(in: work.table, key: [], isKey: false)
                shard.expectRefusal(of: work.asker, topic: topic, on: line)
                shard.replyBody(line, shape, status, .none, .error(error))
            }
        }
        unsafe keysRequest.pointee.body.deallocate()
        unsafe keysRequest.pointee.scratch.deallocate()
        unsafe keysRequest.deinitialize(count: 1)
        unsafe keysRequest.deallocate()
    }
}
