import Buffers
import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// `POST /{t}/keys`, `POST /{t}/store` and `POST /`: a request about many keys in progress. It works
/// through its body a limited number of keys at a time.
///
/// It is safe because `work` is only a pattern, which gets its key and its value from `items`.
@safe final class ManyKeysRequest {
    enum Kind { case read, store }

    /// How many keys are in flight at a time: enough to keep the other shards busy, and a limit on
    /// the slots for pending replies that one request takes.
    private static let windowMax = 256
    /// The longest reply. Beyond it, an error asks the client to request fewer keys.
    private static let replyBytesMax = 64 << 20

    /// The connection's slot for the reply.
    let ticket: UInt64
    private let kind: Kind
    private let work: TableWork
    private let items: ManyKeysItems
    /// The bytes counted in `ClientMemory`: the body, and the reply's own text.
    private let held: HeldBytes
    /// The name of a spread table that this node does not know. `work.table` is then not set.
    private let unknownTable: [UInt8]?
    /// The client's `X-Needletail-Token`, for the replicas.
    private let token: Stamp?

    /// True in the first of two rounds of a store, which only asks whether each write is allowed.
    private var isChecking: Bool
    private var inFlight = 0
    private var stored = 0
    /// The latest write on this shard that the reply reveals.
    private var position: CommitPosition = 0
    /// Ends the request.
    private var refusal: RequestRefusal?
    /// Why a key could not be stored. It becomes the reply only if no other key was stored.
    private var failure: RequestRefusal?
    /// The text for each key in flight, in order.
    private var window: [LongText] = []
    private var reply = LongText()

    private init(
        _ kind: Kind, ticket: UInt64, work: TableWork, body: RawSpan, held: HeldBytes,
        unknownTable: [UInt8]?, token: Stamp?
    ) {
        self.kind = kind
        self.ticket = ticket
        unsafe self.work = work
        self.held = held
        self.unknownTable = unknownTable
        self.token = token
        items = ManyKeysItems(kind == .read ? .forKeys(body) : .forRecords(body), copying: body)
        isChecking = kind == .store
        if kind == .read { reply.append(UInt8(ascii: "{")) }
    }

    @inline(never)
    static func serve(
        _ kind: Kind, _ request: borrowing Request, table name: RawSpan, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let sender = Authorization.signedInCaller(of: request, on: &shard)
        var work = unsafe TableWork(kind: kind == .read ? .get : .check, caller: sender ?? .nobody)
        if kind == .store, sender == nil {
            throw shard.accounts.unauthorized(request, in: shard.turn)
        }
        if kind == .store, let refusal = shard.writeRefusal {
            return unsafe connection.replyOutcome(format, refusal, on: &shard)
        }
        try request.requireJSON()
        work.consistency = try request.requireConsistency()
        work.ttlMs = try request.ttlMs()
        work.needsSync = work.consistency == .strong && kind == .store
        let table = shard.store.resolveTable(name, for: work.caller, writes: kind == .store)
        if table == nil, kind == .store {
            return unsafe connection.replyOutcome(
                format, shard.store.tableCreationRefusal(name, caller: work.caller), on: &shard)
        }
        let unknownTable = table == nil ? Array(name) : nil
        if let unknownTable, !shard.isTableSpread(named: unknownTable) { throw .noSuchTable }
        work.table = table ?? 0
        var format = unsafe shard.needsConsensus(work) ? format.union(.committed) : format
        if shard.store.isInCluster, kind == .store { format.insert(.withToken) }
        Authorization.addLocalRights(
            to: &work.caller, for: connection, request: request, on: &shard)
        let held = HeldBytes(countedIn: shard.clientMemory, for: shard.tenant(of: connection))
        try held.grow(by: request.bodySpan.count, in: &shard.store)
        guard
            let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format, pauses: true)
        else { return }
        let many = unsafe ManyKeysRequest(
            kind, ticket: ticket, work: work, body: request.bodySpan, held: held,
            unknownTable: unknownTable,
            token: shard.store.mapView == nil ? nil : shard.consistencyToken(of: connection))
        many.validateBody(
            memory: HeldBytes(countedIn: shard.clientMemory, for: held.tenant), on: &shard)
    }

    /// Reads the whole body before any key is touched. A long body takes several turns, and
    /// `memory` counts what the check holds between them.
    private func validateBody(memory: HeldBytes, on shard: inout Shard) {
        let bytesBefore = memory.count
        if let fault = items.continueValidation(
            hashing: shard.store.keyspace.hasher, scratch: shard.requestScratch)
        {
            let body = items.body
            refusal = RequestRefusal(
                status: fault == .tooMany ? .contentTooLarge : .badRequest,
                message: fault.errorText(in: body.bytes))
            return finish(on: &shard)
        }
        if items.isChecked { return submitNextKeys(on: &shard) }
        guard memory.tryGrow(by: items.checkBytes - bytesBefore) else {
            shard.replyMemory.signalMemoryPressure()
            refusal = .outOfClientMemory
            return finish(on: &shard)
        }
        yieldTurn(on: &shard) { self.validateBody(memory: memory, on: &$0) }
    }

    /// Continues with `step` in the turn of the request's tenant.
    private func yieldTurn(on shard: inout Shard, then step: @escaping (inout Shard) -> Void) {
        items.beginStep()
        shard.scheduleWork(
            .job(step), as: .bulk, for: shard.tenant(ofTicket: ticket) ?? held.tenant)
    }

    /// Sends requests for as many keys as the window allows, and replies when all keys are done.
    private func submitNextKeys(on shard: inout Shard) {
        while true {
            while !items.isAtEnd, refusal == nil, window.count < Self.windowMax,
                let item = items.next()
            {
                guard submit(item, on: &shard) else {
                    items.putBack(item)
                    if inFlight == 0 { shard.scheduleRetry(submitNextKeys) }
                    return
                }
            }
            guard inFlight == 0 else { return }
            moveWindowToReply()
            if refusal != nil { return finish(on: &shard) }
            if items.mustPause { return yieldTurn(on: &shard, then: submitNextKeys) }
            guard items.isAtEnd else { continue }
            guard isChecking else { return finish(on: &shard) }
            isChecking = false
            items.restart()
        }
    }

    private func moveWindowToReply() {
        for text in window where text.count > 0 {
            if reply.count > 1 { reply.append(UInt8(ascii: ",")) }
            reply.append(text)
        }
        window.removeAll(keepingCapacity: true)
        guard reply.count > Self.replyBytesMax else { return }
        refusal = RequestRefusal(
            status: .contentTooLarge,
            message: "The records are too large for one reply: ask for fewer keys at a time")
    }

    /// False: the key's shard can't take the request now.
    private func submit(_ item: ManyKeysItems.Item, on shard: inout Shard) -> Bool {
        let (key, body) = (item.key, items.body)
        // The work refers to both.
        defer { extendLifetime((key, body)) }
        var work = unsafe work
        if kind == .store {
            work.kind = isChecking ? .check : .put
            unsafe work.value = body.bytes.extracting(item.value).unsafeBuffer
            do {
                try RequestRefusal.checkValue(
                    count: item.value.count, max: shard.store.limits.valueBytesMax)
            } catch {
                refusal = error
                return true
            }
        }
        unsafe work.key = key.bytes.unsafeBuffer
        work.hash = shard.store.keyspace.hasher.hash(work.table, key.bytes)
        let target = shard.store.shard(of: key.bytes, in: work.table)
        // Requests like this one may hold all slots, and would wait for each other.
        guard inFlight == 0 || shard.replySlots.hasFreeSlots(.request),
            let slot = shard.replySlots.reserveOrSpare(for: .request)
        else { return false }
        if shard.store.isInCluster,
            unsafe unknownTable != nil || shard.mustForward(work)
                || mustForwardWrite(work, in: &shard.store)
        {
            let ticket = awaitReply(for: key, in: slot, on: &shard)
            unsafe shard.forwardWork(
                work, inUnknownTable: unknownTable, token: token, ticket: ticket)
        } else if shard.store.isInCluster, unsafe shard.needsConsensus(work) {
            unsafe shard.proposeWork(work, ticket: awaitReply(for: key, in: slot, on: &shard))
        } else if target != shard.shardIndex {
            guard let space = unsafe shard.reserveMail(for: work, to: target) else { return false }
            unsafe shard.postWork(
                work, in: space, ticket: awaitReply(for: key, in: slot, on: &shard),
                for: held.tenant)
        } else {
            unsafe runHere(work, for: key, reserving: slot, on: &shard)
        }
        return true
    }

    /// A reply that waited for this shard's disk would get this node's token.
    private func mustForwardWrite(_ work: TableWork, in store: inout Store) -> Bool {
        store.isSpread(work.table) && store.commitPoint.waitsForDisk && work.kind == .put
    }

    /// If the work has to wait for a lock or for memory, its reply arrives like one from another shard.
    private func runHere(
        _ work: TableWork, for key: [UInt8], reserving slot: consuming SlotReservation,
        on shard: inout Shard
    ) {
        if shard.hasLocks, shard.mustWaitForLock(work.hash) {
            return unsafe shard.queueUntilUnlocked(
                work, for: held.tenant, ticket: awaitReply(for: key, in: slot, on: &shard))
        }
        var outcome = unsafe shard.runWork(work, for: held.tenant)
        if outcome.status == .forbidden {
            outcome = unsafe shard.addingKeyToRefusal(of: work, outcome)
        }
        if outcome.mustWait {
            return unsafe shard.queueUntilMemoryIsFree(
                work, for: held.tenant, ticket: awaitReply(for: key, in: slot, on: &shard))
        }
        position = max(position, outcome.position)
        let index = addToWindow(key)
        let count = unsafe outcome.bodyByteCount(shard.store.owners)
        if work.kind == .get, let long = unsafe shard.sharedText(outcome, count: count) {
            return record(
                outcome.status, at: index, error: nil, body: long.span, sharedBody: long, on: &shard
            )
        }
        let body = unsafe outcome.copyBody(shard.store.owners, count: count)
        unsafe record(
            outcome.status, at: index, error: outcome.error, body: body.bytes, sharedBody: nil,
            on: &shard)
    }

    /// Returns the key's index. In the reply to a read, `"key":` precedes its record.
    private func addToWindow(_ key: [UInt8]) -> Int {
        window.append(
            LongText(kind == .read ? LossyJSONString.quoted(key) + [UInt8(ascii: ":")] : []))
        return window.count - 1
    }

    /// Returns the ticket for a key whose reply comes later.
    private func awaitReply(
        for key: [UInt8], in slot: consuming SlotReservation, on shard: inout Shard
    ) -> UInt64 {
        inFlight += 1
        let id = shard[.http].awaitedKeys.insertAssumingCapacity(self)
        let index = UInt32(addToWindow(key))
        return shard.mail.pending.makeTicket(
            in: slot, for: .part(request: id.rawValue, index: index))
    }

    /// Another shard has answered the request for one key.
    @unsafe func receive(
        _ result: WorkReply, sharedBody long: SharedBytes?, at index: Int, on shard: inout Shard
    ) {
        invariant(inFlight > 0, "an answer for a key that was not asked for")
        inFlight -= 1
        unsafe record(
            result.status, at: index, error: result.error, body: result.body.bytes,
            sharedBody: long, on: &shard)
        submitNextKeys(on: &shard)
    }

    private func record(
        _ status: HTTPStatus, at index: Int, error: @autoclosure () -> ErrorText?, body: RawSpan,
        sharedBody long: SharedBytes?, on shard: inout Shard
    ) {
        switch (kind, status) {
        case (.read, .ok):
            if let long {
                held.charge(for: long)
                return window[index].append(LongPart(long))
            }
            do {
                // Counted twice: the text grows by doubling, or is copied once more to be sent.
                try held.grow(by: 2 * body.count, in: &shard.store)
                window[index].append(body)
            } catch {
                refusal = error
            }
        case (.read, .notFound): window[index] = LongText()
        case (.store, .ok): break
        case (.store, .created): stored += 1
        case (.store, .serviceUnavailable)
        where unsafe !isChecking
            && (shard.needsConsensus(work) || shard.store.isSpread(work.table)):
            // The write is unconfirmed, but other keys of the request may have been stored.
            refusal = .unavailable(ErrorText(Shard.unconfirmed))
        case (.store, _) where !isChecking:
            failure = RequestRefusal(status: status, message: error() ?? "")
        default: refusal = RequestRefusal(status: status, message: error() ?? "")
        }
    }

    private func finish(on shard: inout Shard) {
        // Later requests need not wait for the disk, as the reply may.
        shard.resumeRequests(pausedBy: ticket)
        // The count alone would not tell the client that a revocation has stopped the request.
        let caller = unsafe work.caller
        let isRevoked = shard.store.isRevoked(caller)
        let refusal = refusal ?? (stored == 0 || isRevoked ? failure : nil)
        if kind == .store {
            reply = LongText(Array("{\"stored\":\(stored)}".utf8))
        } else {
            reply.append(UInt8(ascii: "}"))
        }
        // The reply reveals this shard's own writes, which may still wait for the disk.
        if unsafe work.needsSync { shard.store.holdRepliesUntilSynced() }
        if shard.store.commitPoint.mustDelayReply(revealing: position),
            let refusal
        {
            refusal.message.withBytes {
                let outcome = unsafe Outcome(
                    status: refusal.status, body: .message($0.unsafeBuffer), position: position)
                unsafe shard.postOutcome(outcome, to: shard.shardIndex, ticket: ticket)
            }
        } else if shard.store.commitPoint.mustDelayReply(revealing: position) {
            shard.holdReplyUntilCommitted(
                status: .ok, body: reply, revealing: position, ticket: ticket)
        } else {
            if unsafe shard.store.isSpread(work.table) {
                shard.peers.forwarding.beginReplyOfManyReplicas()
            }
            defer { shard.peers.forwarding.endReplyOfManyReplicas() }
            shard.deliverReplyInOrder(ticket) { shard, connection, format in
                if position > 0 { connection.revealedCommit = shard.turn.commitNumber }
                guard let refusal else {
                    return connection.replyText(
                        format, status: .ok, text: reply, on: &shard)
                }
                let topic = unsafe shard.store.displayText(in: work.table, key: [], isKey: false)
                shard.describePendingRefusal(of: caller, topic: topic, on: connection)
                connection.replyBody(
                    format, status: refusal.status, extras: .none, body: .error(refusal.message),
                    on: &shard)
            }
        }

    }
}
