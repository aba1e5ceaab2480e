import Buffers
import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// A request about many keys in progress. It works through its body a limited number of keys at a
/// time.
///
/// It is safe because `work` is only a pattern, which gets its key and its value from `items`.
@safe final class ManyKeysRequest {
    enum Kind { case read, store }

    /// How many keys are in flight at a time: enough to keep the other shards busy, and a limit on
    /// the slots for pending replies that one request takes.
    static let windowMax = 256
    /// The longest reply. Beyond it, an error asks the client to request fewer keys.
    static let replyBytesMax = 64 << 20

    let kind: Kind
    /// The connection's slot for the reply.
    let ticket: UInt64
    let work: TableWork
    let items: ManyKeysItems
    /// True in the first of two rounds of a store, which only asks whether each write is allowed.
    var isChecking: Bool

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
    var reply = LongText()
    /// The bytes counted in `ClientMemory`: the body, and the reply's own text.
    let held: HeldBytes
    /// The name of a spread table that this node does not know. `work.table` is then not set.
    var unknownTable: [UInt8]? = nil
    /// The client's `X-Needletail-Token`, for the replicas.
    var token: Stamp? = nil

    init(_ kind: Kind, ticket: UInt64, work: TableWork, items: ManyKeysItems, held: HeldBytes) {
        self.kind = kind
        self.ticket = ticket
        unsafe self.work = work
        self.items = items
        self.held = held
        isChecking = kind == .store
        if kind == .read { reply.append(UInt8(ascii: "{")) }
    }
}

/// `POST /{t}/keys`, `POST /{t}/store` and `POST /`.
enum ManyKeysRoutes {
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        kind: ManyKeysRequest.Kind, table name: RawSpan, on shard: inout Shard
    ) {
        let sender = KeyRoute.authenticatedCaller(of: request, on: &shard)
        var work = unsafe TableWork(kind: kind == .read ? .get : .check, caller: sender ?? .nobody)
        if kind == .store, sender == nil {
            return connection.replyError(
                format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                on: &shard)
        }
        if kind == .store, let refusal = shard.writeRefusal {
            return unsafe connection.replyOutcome(format, refusal, on: &shard)
        }
        if let type = request.value(of: .contentType), !Request.isJSON(type) {
            return connection.replyError(
                format, .unsupportedMediaType, message: .notSentAsJSON, on: &shard)
        }
        guard let consistency = request.consistency else {
            return connection.replyError(format, .badRequest, message: .badConsistency, on: &shard)
        }
        switch TTL.find(in: request.queryItems, request.span) {
        case .absent: break
        case .duration(let milliseconds): work.ttlMs = milliseconds
        case .malformed:
            return connection.replyError(format, .badRequest, message: .badTTL, on: &shard)
        }
        work.consistency = consistency
        work.needsSync = consistency == .strong && kind == .store
        let table = shard.store.resolveTable(name, for: work.caller, writes: kind == .store)
        let unknownTable = table == nil && kind == .read ? Array(name) : nil
        guard table != nil || unknownTable.map({ shard.isTableSpread(named: $0) }) == true else {
            return unsafe kind == .store
                ? connection.replyOutcome(
                    format, shard.store.tableCreationRefusal(name, caller: work.caller), on: &shard)
                : connection.replyError(format, .notFound, message: .noSuchTable, on: &shard)
        }
        work.table = table ?? 0
        let format = unsafe shard.needsConsensus(work) ? format.union(.committed) : format
        unsafe Authorization.addLocalRights(
            to: &work, for: connection, request: request, on: &shard)
        let held = HeldBytes(countedIn: shard.clientMemory, for: shard.tenant(of: connection))
        shard.replyMemory.dropUnusedTexts(for: request.bodySpan.count)
        guard held.tryGrow(by: request.bodySpan.count) else {
            shard.replyMemory.signalMemoryPressure()
            return connection.replyError(
                format, .serviceUnavailable, message: ErrorText(Outcome.outOfClientMemory),
                on: &shard)
        }
        let parser: ManyKeysParser =
            kind == .read ? .forKeys(request.bodySpan) : .forRecords(request.bodySpan)
        let items = ManyKeysItems(parser, copying: request.bodySpan)
        let replyFormat =
            shard.store.isInCluster && kind == .store ? format.union(.withToken) : format
        guard
            let ticket = shard.enqueuePendingReplyOrRefuse(
                connection, format: replyFormat, pauses: true)
        else {
            return
        }
        let many = unsafe ManyKeysRequest(
            kind, ticket: ticket, work: work, items: items, held: held)
        many.unknownTable = unknownTable
        if shard.store.mapView != nil { many.token = shard.consistencyToken(of: connection) }
        validateBody(
            many, memory: HeldBytes(countedIn: shard.clientMemory, for: held.tenant), on: &shard)
    }

    /// Reads the whole body before any key is touched. A long body takes several turns, and
    /// `memory` counts what the check holds between them.
    private static func validateBody(
        _ request: ManyKeysRequest, memory: HeldBytes, on shard: inout Shard
    ) {
        let items = request.items
        let bytesBefore = memory.count
        if let refusal = items.continueValidation(
            hashing: shard.store.keyspace.hasher, scratch: shard.requestScratch)
        {
            let status: HTTPStatus = refusal == .tooMany ? .contentTooLarge : .badRequest
            let body = items.body
            request.refusal = (status, refusal.errorText(in: body.bytes))
            return finish(request, on: &shard)
        }
        if items.isChecked { return submitNextKeys(request, on: &shard) }
        guard memory.tryGrow(by: items.checkBytes - bytesBefore) else {
            shard.replyMemory.signalMemoryPressure()
            request.refusal = (.serviceUnavailable, ErrorText(Outcome.outOfClientMemory))
            return finish(request, on: &shard)
        }
        yieldTurn(request, on: &shard) { validateBody(request, memory: memory, on: &$0) }
    }

    /// Continues with `step` in the turn of the request's tenant.
    private static func yieldTurn(
        _ request: ManyKeysRequest, on shard: inout Shard,
        then step: @escaping (inout Shard) -> Void
    ) {
        request.items.beginStep()
        shard.scheduleWork(.job(step), as: .bulk, for: shard.tenant(ofTicket: request.ticket))
    }

    /// Sends requests for as many keys as the window allows, and replies when all keys are done.
    private static func submitNextKeys(_ request: ManyKeysRequest, on shard: inout Shard) {
        shard.replyMemory.tenant = request.held.tenant
        while true {
            while !request.items.isAtEnd, request.refusal == nil,
                request.window.count < ManyKeysRequest.windowMax
            {
                guard let item = request.items.next() else { break }
                guard submitKey(of: request, item: item, on: &shard) else {
                    request.items.putBack(item)
                    if request.inFlight == 0 {
                        shard.scheduleRetry { submitNextKeys(request, on: &$0) }
                    }
                    return
                }
            }
            guard request.inFlight == 0 else { return }
            for text in request.window where text.count > 0 {
                if request.reply.count > 1 {
                    request.reply.append(UInt8(ascii: ","))
                }
                request.reply.append(text)
            }
            request.window.removeAll(keepingCapacity: true)
            if request.reply.count > ManyKeysRequest.replyBytesMax {
                request.refusal = (
                    .contentTooLarge,
                    "The records are too large for one reply: ask for fewer keys at a time"
                )
            }
            if request.refusal != nil { return finish(request, on: &shard) }
            if request.items.mustPause {
                return yieldTurn(request, on: &shard) { submitNextKeys(request, on: &$0) }
            }
            guard request.items.isAtEnd else { continue }
            guard request.isChecking else { return finish(request, on: &shard) }
            request.isChecking = false
            request.items.restart()
        }
    }

    /// False: the key's shard can't take the request now.
    private static func submitKey(
        of request: ManyKeysRequest, item: ManyKeysItems.Item, on shard: inout Shard
    ) -> Bool {
        let key = item.key
        let body = request.items.body
        // The work refers to both.
        defer { extendLifetime((key, body)) }
        return submitKey(
            of: request, key: key.bytes, value: body.bytes.extracting(item.value), on: &shard)
    }

    private static func submitKey(
        of request: ManyKeysRequest, key: RawSpan, value: RawSpan, on shard: inout Shard
    ) -> Bool {
        var work = unsafe request.work
        if request.kind == .store {
            work.kind = request.isChecking ? .check : .put
            unsafe work.value = value.unsafeBuffer
            if value.count > shard.store.limits.valueBytesMax {
                request.refusal = (
                    .contentTooLarge,
                    ErrorText.valueTooLong(value.count, max: shard.store.limits.valueBytesMax)
                )
                return true
            }
        }
        unsafe work.key = key.unsafeBuffer
        work.hash = shard.store.keyspace.hasher.hash(work.table, key)
        let slot = request.window.count
        let target = shard.store.shard(of: key, in: work.table)
        // Requests like this one may hold all slots, and would wait for each other.
        guard request.inFlight == 0 || shard.replySlots.hasFreeSlots(.request),
            let reservation = shard.replySlots.reserveOrSpare(for: .request)
        else { return false }
        if shard.store.isInCluster, unsafe mustForward(work, of: request, on: &shard) {
            request.window.append(LongText(Self.jsonKeyPrefix(for: request, key: key)))
            let ticket = Self.makePartTicket(slot, of: request, in: reservation, on: &shard)
            unsafe shard.forwardWork(
                work, inUnknownTable: request.unknownTable, token: request.token, ticket: ticket)
            return true
        }
        if shard.store.isInCluster, unsafe shard.needsConsensus(work) {
            request.window.append(LongText(Self.jsonKeyPrefix(for: request, key: key)))
            unsafe shard.proposeWork(
                work, ticket: Self.makePartTicket(slot, of: request, in: reservation, on: &shard))
            return true
        }
        guard target != shard.shardIndex else {
            request.window.append(LongText(Self.jsonKeyPrefix(for: request, key: key)))
            if shard.hasLocks, shard.mustWaitForLock(work.hash) {
                // The reply arrives like one from another shard, once the transaction has unlocked
                // the key.
                unsafe shard.queueUntilUnlocked(
                    work,
                    ticket: Self.makePartTicket(slot, of: request, in: reservation, on: &shard))
                return true
            }
            var outcome = unsafe shard.runWork(work)
            if outcome.status == .forbidden {
                outcome = unsafe shard.addingKeyToRefusal(of: work, outcome)
            }
            if outcome.mustWait {
                // The reply comes as from another shard, once there is memory for it.
                unsafe shard.queueUntilMemoryIsFree(
                    work,
                    ticket: Self.makePartTicket(slot, of: request, in: reservation, on: &shard))
                return true
            }
            request.position = max(request.position, outcome.position)
            let count = unsafe outcome.bodyByteCount(shard.store.owners)
            if work.kind == .get, let long = unsafe shard.sharedText(outcome, count: count) {
                recordPartReply(
                    for: request, slot: slot, status: outcome.status, error: nil, body: long.span,
                    sharedBody: long, on: &shard)
                return true
            }
            let body = unsafe outcome.copyBody(shard.store.owners, count: count)
            unsafe recordPartReply(
                for: request, slot: slot, status: outcome.status, error: outcome.error,
                body: body.bytes, sharedBody: nil, on: &shard)
            return true
        }
        guard let space = unsafe shard.reserveMail(for: work, to: target) else { return false }
        unsafe shard.postWork(
            work, in: space,
            ticket: Self.makePartTicket(slot, of: request, in: reservation, on: &shard))
        request.window.append(LongText(Self.jsonKeyPrefix(for: request, key: key)))
        return true
    }

    /// The ticket for a key whose reply comes later.
    private static func makePartTicket(
        _ slot: Int, of request: ManyKeysRequest, in reservation: consuming SlotReservation,
        on shard: inout Shard
    ) -> UInt64 {
        request.inFlight += 1
        let id = shard[.http].awaitedKeys.insertAssumingCapacity(request)
        return shard.mail.pending.makeTicket(
            in: reservation, for: .part(request: id.rawValue, index: UInt32(slot)))
    }

    @inline(never)
    private static func mustForward(
        _ work: TableWork, of request: ManyKeysRequest, on shard: inout Shard
    ) -> Bool {
        if unsafe request.unknownTable != nil || shard.mustForward(work) { return true }
        // A reply that waited for this shard's disk would get this node's token.
        return shard.store.isSpread(work.table) && shard.store.commitPoint.waitsForDisk
            && work.kind == .put
    }

    /// The `"key":` that precedes a record in the reply to a read. Empty for a store.
    private static func jsonKeyPrefix(for request: ManyKeysRequest, key: RawSpan) -> [UInt8] {
        guard request.kind == .read else { return [] }
        return LossyJSONString.quoted(Array(key)) + [UInt8(ascii: ":")]
    }

    /// Another shard has answered the request for one key.
    @unsafe static func receivePartReply(
        for id: SlotID<ManyKeysRequest>, slot: Int, result: WorkReply,
        sharedBody long: SharedBytes?, on shard: inout Shard
    ) {
        let request = shard[.http].awaitedKeys.remove(id)
        invariant(request.inFlight > 0, "an answer for a key that was not asked for")
        request.inFlight -= 1
        unsafe recordPartReply(
            for: request, slot: slot, status: result.status, error: result.error,
            body: result.body.bytes, sharedBody: long, on: &shard)
        submitNextKeys(request, on: &shard)
    }

    private static func recordPartReply(
        for request: ManyKeysRequest, slot: Int, status: HTTPStatus,
        error: @autoclosure () -> ErrorText?, body: RawSpan, sharedBody long: SharedBytes?,
        on shard: inout Shard
    ) {
        switch (request.kind, status) {
        case (.read, .ok):
            if let long {
                request.held.charge(for: long)
                request.window[slot].append(LongPart(long))
            } else if reserveReplyMemory(for: request, bytes: 2 * body.count, on: &shard) {
                // Counted twice: the text grows by doubling, or is copied once more to be sent.
                request.window[slot].append(body)
            }
        case (.read, .notFound): request.window[slot] = LongText()
        case (.store, .ok): break
        case (.store, .created): request.stored += 1
        case (.store, .serviceUnavailable)
        where unsafe !request.isChecking
            && (shard.needsConsensus(request.work)
                || shard.store.isSpread(request.work.table)):
            // The write is unconfirmed, but other keys of the request may have been stored.
            request.refusal = (status, ErrorText(Shard.unconfirmed))
        case (.store, _) where !request.isChecking:
            request.failure = (status, error() ?? "")
        default: request.refusal = (status, error() ?? "")
        }
    }

    /// Counts text of the reply. False: the node may not hold more for clients, and the reply will
    /// say so.
    private static func reserveReplyMemory(
        for request: ManyKeysRequest, bytes: Int, on shard: inout Shard
    )
        -> Bool
    {
        shard.replyMemory.dropUnusedTexts(for: bytes)
        guard request.held.tryGrow(by: bytes) else {
            shard.replyMemory.signalMemoryPressure()
            request.refusal = (.serviceUnavailable, ErrorText(Outcome.outOfClientMemory))
            return false
        }
        return true
    }

    private static func finish(_ request: ManyKeysRequest, on shard: inout Shard) {
        // Later requests need not wait for the disk, as the reply may.
        shard.resumeRequests(pausedBy: request.ticket)
        let failure = request.stored == 0 ? request.failure : nil
        let refusal = request.refusal ?? failure
        if request.kind == .store {
            request.reply = LongText(Array("{\"stored\":\(request.stored)}".utf8))
        } else {
            request.reply.append(UInt8(ascii: "}"))
        }
        // The reply reveals this shard's own writes, which may still wait for the disk.
        if unsafe request.work.needsSync { shard.store.holdRepliesUntilSynced() }
        let position = request.position
        let ticket = request.ticket
        if shard.store.commitPoint.mustDelayReply(revealing: position),
            let (status, error) = refusal
        {
            error.withBytes {
                let outcome = unsafe Outcome(
                    status: status, body: .message($0.unsafeBuffer), position: position)
                unsafe shard.postOutcome(outcome, to: shard.shardIndex, ticket: ticket)
            }
        } else if shard.store.commitPoint.mustDelayReply(revealing: position) {
            shard.holdReplyUntilCommitted(
                status: .ok, body: request.reply, revealing: position, ticket: ticket)
        } else {
            if unsafe shard.store.isSpread(request.work.table) {
                shard.peers.forwarding.replyToken = Stamp(rawValue: 0)
            }
            defer { shard.peers.forwarding.replyToken = nil }
            shard.deliverReplyInOrder(ticket) { shard, connection, format in
                if position > 0 { connection.revealedTurn = shard.turn.number }
                guard let (status, error) = refusal else {
                    return connection.replyText(
                        format, status: .ok, text: request.reply, on: &shard)
                }
                let work = unsafe request.work
                let topic = shard.store.displayText(in: work.table, key: [], isKey: false)
                shard.describePendingRefusal(of: work.caller, topic: topic, on: connection)
                connection.replyBody(
                    format, status: status, extras: .none, body: .error(error), on: &shard)
            }
        }

    }
}
