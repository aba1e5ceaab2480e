import Accounts
import Buffers
import HTTPAPI
import Identity
import Keyspace
import Machine
import Monitoring
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// `POST /{t}/append`: entries for many logs.
///
/// It reads the entries, asks whether the client may write each key, and then submits an ordinary
/// append for each entry. So every log has the guarantees of a single append, wherever it lives. All of this runs
/// in short steps, in the turn of the client's tenant. If the client leaves, the batch stops.
final class BatchAppend {
    private enum Phase { case checkingRights, appending }

    /// A step ends by what its appends have cost on this shard. Those that it sends to other shards
    /// cost nearly nothing here, so their number and their bytes are limited too.
    private static var stepNs: UInt64 { Scheduler.quantumNs }
    private static var entriesPerStep: Int { 64 }
    private static var valueBytesPerStep: Int { 256 << 10 }
    /// The appends in flight share syncs and rounds of consensus. Each holds a reply slot.
    private static var inFlightMax: Int { 512 }
    /// The limit while slots are scarce. A client's connections then bound its slots.
    private static var inFlightMin: Int { 2 }
    /// Each append in flight may hold a copy of the value.
    private static var inFlightBytesMax: Int { 1 << 20 }
    /// A batch that has met 503 for this long gives up its other keys, each of which could wait as
    /// long. Its client repeats them, perhaps at another node. Our clients wait 5 s at first.
    private static var unavailableTimeoutMs: UInt64 { 3000 }
    /// About what an event takes on the link besides its value: key, ids, frames and packet headers.
    private static var eventOverheadBytes: Int { 400 }

    private let table: TableNumber
    private let caller: Caller
    private let parameters: Parameters
    /// Whose rate the entries count against; nil if none applies.
    private let rateSubject: RateSubject?
    /// Counts the body, its entries and the reply.
    private let held: HeldBytes
    private let ticket: UInt64
    /// Later requests wait until the batch ends, but earlier ones may still be under way.
    private let isOnlyPendingRequest: Bool

    /// nil once it is read. `progress` then has it.
    private var body: BatchBody?
    private var progress: BatchProgress!
    private var phase = Phase.checkingRights
    private var inFlight = 0
    private var inFlightBytes = 0
    /// A step is running or due, so a result need not schedule one.
    private var isStepScheduled = true
    /// When a key first got 503.
    private var unavailableSinceMs: UInt64?
    /// Since when the shard has had no capacity for the next key.
    private var busySinceMs: UInt64?
    /// About what its events have taken since the batch has last looked at the link.
    private var unpacedBytes = 0
    /// Ends the batch before anything is stored.
    private var refusal: RequestRefusal?
    private var retryAfterS: UInt32 = 0

    /// What the query and the header fields ask of each append.
    private struct Parameters {
        let options: AppendOptions
        let idempotencyKey: [UInt8]?
        let consistency: TableConsistency
        let ttlMs: Int64

        init(_ request: borrowing Request) throws(RequestRefusal) {
            try request.requireJSON()
            guard request.value(of: .ifMatch) == nil else {
                throw .badRequest(
                    "If-Match names the version of one log, so a batch does not take it")
            }
            consistency = try request.requireConsistency()
            ttlMs = try request.ttlMs()
            options = try AppendOptions(request)
            if let key = try request.idempotencyKey() {
                idempotencyKey = Array(key)
            } else {
                idempotencyKey = nil
            }
        }
    }

    @inline(never)
    init(
        _ request: borrowing Request, table name: RawSpan, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        var caller = try Authorization.requireCaller(of: request, on: &shard)
        let parameters = try Parameters(request)
        let entryOptions = try EntryOptions.parse(request.queryItems, in: request.span)
        let body = try BatchBody(
            request.bodySpan, options: entryOptions, valueBytesMax: shard.store.limits.valueBytesMax
        )
        guard let table = shard.store.resolveTable(name, for: caller, writes: true) else {
            let outcome = shard.store.tableCreationRefusal(name, caller: caller)
            let topic = TopicText.make(table: Array(name), key: [], isKey: false)
            let message = unsafe outcome.error ?? ""
            throw RequestRefusal(status: outcome.status, message: message.addingTopic(topic))
        }
        if parameters.consistency == .strong, shard.store.isInCluster,
            !shard.store.logsNeedMajority(in: table)
        {
            throw .badRequest(ErrorText(Shard.strongStream))
        }
        let held = HeldBytes(countedIn: shard.clientMemory, for: shard.tenant(of: connection))
        try held.grow(to: request.bodySpan.count, in: &shard.store)
        guard let slot = shard.replySlots.reserve(for: .request) else { throw .tooBusy }
        var format = format
        if shard.store.isInCluster { format.insert(.withToken) }
        if shard.store.logsNeedMajority(in: table) { format.insert(.committed) }
        Authorization.addLocalRights(to: &caller, for: connection, request: request, on: &shard)
        self.table = table
        self.caller = caller
        self.parameters = parameters
        self.body = body
        self.held = held
        rateSubject =
            shard.accounts.rates.countsAll
            ? RateLimits.rateSubject(of: request, from: connection, on: &shard) : nil
        isOnlyPendingRequest = connection.pendingCount == 0
        ticket = shard.enqueuePendingReply(connection, format: format, in: slot, pauses: true)
    }

    // MARK: Steps

    func step(on shard: inout Shard) {
        guard let connection = shard.connection(ofTicket: ticket), refusal == nil else {
            isStepScheduled = false
            if inFlight == 0 { finish(on: &shard) }
            return
        }
        shard.recordProgress(ofReply: ticket)
        let start = Clock.cycleCount()
        defer { chargeTimeIfLong(since: start, on: &shard) }
        guard body != nil else { return submitEntries(from: connection, on: &shard) }
        do {
            try continueReading(on: &shard)
        } catch {
            refusal = error
        }
        scheduleStep(on: &shard)
    }

    /// A step runs outside its request, so the log of a slow turn would not know whose it was.
    private func chargeTimeIfLong(since start: UInt64, on shard: inout Shard) {
        guard shard.tookLong(sinceTicks: start) else { return }
        let name = LoggedRequest.printable(shard.store.name(of: table))
        shard.chargeTime(to: caller, since: start, for: "POST /\(name)/append")
    }

    private func scheduleStep(on shard: inout Shard) {
        isStepScheduled = true
        if let pauseMs = takeLinkPauseMs(on: &shard) {
            return shard.after(ms: pauseMs, scheduleStep)
        }
        shard.scheduleWork(.job(step), as: .bulk, for: held.tenant)
    }

    /// Each append may become a short send to a subscriber. If those queued for the link, all other
    /// pushes and replies would wait behind them. The pause is bounded, because others may fill it too.
    private func takeLinkPauseMs(on shard: inout Shard) -> UInt64? {
        let bytes = exchange(&unpacedBytes, with: 0)
        guard bytes > 0, shard.transport.isPaced else { return nil }
        let bandwidth = shard.transport.pacer.bandwidth
        if bandwidth.admitsShortSend(atNs: shard.turn.startNs) { return nil }
        return 1 + bandwidth.transmitNs(bytes: bytes) / 1_000_000
    }

    private func continueReading(on shard: inout Shard) throws(RequestRefusal) {
        // While it is taken out, its arrays have one owner and are not copied.
        guard var body = self.body.take() else { return }
        let isRead = try body.continueReading(hashing: shard.store.keyspace.hasher)
        // This covers the reply too, which can't be refused once the entries are stored.
        try held.grow(to: body.memoryBytes, in: &shard.store)
        guard isRead else {
            self.body = body
            return
        }
        progress = BatchProgress(body, isRepeatable: parameters.idempotencyKey != nil)
        try countAgainstRate(
            shard.accounts.rates.buckets, in: &shard.store, atNs: shard.turn.startNs)
    }

    private func countAgainstRate(_ rates: RequestRates, in store: inout Store, atNs nowNs: UInt64)
        throws(RequestRefusal)
    {
        let count = progress.body.entries.count
        guard let rateSubject, count > 1 else { return }
        let burst = Int(rates.limit.burst)
        guard count <= burst else {
            throw RequestRefusal(
                status: .contentTooLarge,
                message:
                    "Each append counts against --rate: send at most \(burst) \(progress.body.itemsName) at a time"
            )
        }
        // The request itself has counted as the first append.
        guard
            let waitS = rates.acquireOrRetryAfterS(
                exactly: count - 1, for: rateSubject, nowNs: nowNs)
        else { return }
        RateLimits.countRefusal(of: rateSubject, in: &store)
        retryAfterS = UInt32(clamping: waitS)
        throw RequestRefusal(status: .tooManyRequests, message: .overRate)
    }

    /// Submits the next entries. What follows is another step, or the wait for a result.
    private func submitEntries(from connection: Connection, on shard: inout Shard) {
        // Like deep pipelines, batches leave half of the reply slots to other requests.
        let inFlightLimit =
            shard.replySlots.isUnderHalfFull ? usefulInFlight(in: &shard.store) : Self.inFlightMin
        let budget = shard.makeStepBudget(ns: Self.stepNs)
        var entriesLeft = Self.entriesPerStep
        var bytesLeft = Self.valueBytesPerStep
        while entriesLeft > 0, bytesLeft > 0, let position = nextEntry(inFlightLimit: inFlightLimit)
        {
            let isSubmitted =
                phase == .appending
                ? submitAppend(at: position, from: connection, on: &shard)
                : submitAccessCheck(at: position, from: connection, on: &shard)
            guard isSubmitted else {
                busySinceMs = busySinceMs ?? shard.turn.nowMs
                return shard.scheduleRetry(scheduleStep)
            }
            progress.didTakeNext()
            let bytes = sentBytes(at: position)
            entriesLeft -= 1
            bytesLeft -= bytes
            if phase == .appending {
                unpacedBytes += min(bytes + Self.eventOverheadBytes, Bandwidth.shortBytesMax)
            }
            if shard.hasUsedUp(budget) { break }
        }
        if inFlight > 0, nextEntry(inFlightLimit: inFlightLimit) == nil {
            isStepScheduled = false
            return
        }
        if progress.next == nil, refusal == nil {
            guard phase == .checkingRights else { return finish(on: &shard) }
            phase = .appending
            progress.restart()
        }
        scheduleStep(on: &shard)
    }

    /// The position of the next entry, if the batch may have it in flight beside the others.
    private func nextEntry(inFlightLimit: Int) -> Int? {
        guard refusal == nil, let position = progress.next else { return nil }
        let bytes = inFlightBytes + sentBytes(at: position)
        let fits = inFlight < inFlightLimit && bytes <= Self.inFlightBytesMax
        return fits || inFlight == 0 ? position : nil
    }

    /// A check of rights carries no value.
    private func sentBytes(at position: Int) -> Int {
        phase == .appending ? progress.body.entries[position].value.count : 0
    }

    private func usefulInFlight(in store: inout Store) -> Int {
        let repliesAreDelayed =
            store.isInCluster || store.commitPoint.waitsForDisk
            || parameters.consistency == .strong || store.consistency(of: table) == .strong
        // Otherwise more would only queue on the other shards, ahead of the tenant's other
        // requests.
        return repliesAreDelayed ? Self.inFlightMax : Self.entriesPerStep
    }

    /// False: the shard has no capacity for the work now.
    private func submitAccessCheck(
        at position: Int, from connection: Connection, on shard: inout Shard
    ) -> Bool {
        let key = progress.body.entries[position].key
        if shard.store.mayWriteAnyRecord(at: key.bytes, in: table, as: caller) { return true }
        return unsafe shard.withWork(.check, as: caller, in: table, key: key) { shard, work in
            unsafe submit(work, at: position, from: connection, on: &shard)
        }
    }

    /// False: the shard has no capacity for the work now.
    private func submitAppend(at position: Int, from connection: Connection, on shard: inout Shard)
        -> Bool
    {
        let entry = progress.body.entries[position]
        let key = entry.key
        var options = parameters.options
        if let field = parameters.idempotencyKey {
            options.idempotencyKey = shard.store.digest(
                ofIdempotencyKey: field.bytes, for: key.bytes, number: entry.number,
                by: caller.principal)
        }
        let entryOptions = progress.body.options(at: position)
        let text = progress.body.text
        let value = text.bytes.extracting(entry.value)
        return unsafe shard.withWork(.append, as: caller, in: table, key: key, value: value) {
            shard, work in
            work.consistency = parameters.consistency
            work.needsSync = parameters.consistency == .strong
            work.ttlMs = parameters.ttlMs
            work.isPartOfBatch = isOnlyPendingRequest
            return unsafe work.with(options, entryOptions) {
                unsafe submit($0, at: position, from: connection, on: &shard)
            }
        }
    }

    private func submit(
        _ work: TableWork, at position: Int, from connection: Connection, on shard: inout Shard
    ) -> Bool {
        let sinceMs = unavailableSinceMs ?? busySinceMs ?? shard.turn.nowMs
        if shard.turn.nowMs - sinceMs >= Self.unavailableTimeoutMs {
            let error: ErrorText = "The batch has waited too long, and left this log out: try again"
            let result = WorkResult(status: .serviceUnavailable, error: error, body: [])
            record(result, at: position, in: &shard.store, atMs: shard.turn.nowMs)
            return true
        }
        let bytes = sentBytes(at: position)
        inFlight += 1
        inFlightBytes += bytes
        let isSubmitted = unsafe shard.submitWork(part: work, from: connection) { shard, result in
            self.receive(result, at: position, on: &shard)
        }
        if isSubmitted {
            busySinceMs = nil
        } else {
            inFlight -= 1
            inFlightBytes -= bytes
        }
        return isSubmitted
    }

    // MARK: Results

    private func receive(_ result: WorkResult, at position: Int, on shard: inout Shard) {
        inFlight -= 1
        inFlightBytes -= sentBytes(at: position)
        record(result, at: position, in: &shard.store, atMs: shard.turn.nowMs)
        if !isStepScheduled { scheduleStep(on: &shard) }
    }

    private func record(
        _ result: WorkResult, at position: Int, in store: inout Store, atMs nowMs: UInt64
    ) {
        if phase == .appending { return addToReply(result, at: position, atMs: nowMs) }
        guard result.status != .ok, refusal == nil else { return }
        var message = result.error ?? ""
        // A 403 has named its key already.
        if result.status != .forbidden {
            let key = progress.body.entries[position].key
            message = message.addingTopic(store.displayText(in: table, key: key, isKey: true))
        }
        refusal = RequestRefusal(status: result.status, message: message)
    }

    private func addToReply(_ result: WorkResult, at position: Int, atMs nowMs: UInt64) {
        var status = result.status
        if status == .created {
            if let offset = LogOffset(inReplyToAppend: result.body) {
                return progress.didStore(at: position, offset: offset)
            }
            status = .serviceUnavailable
        }
        // A single 412 has the record in place of an error.
        let fallback: ErrorText =
            status == .preconditionFailed ? "The key exists already" : "The outcome is unknown"
        progress.didFail(at: position, status: status, error: result.error ?? fallback)
        if status == .serviceUnavailable, unavailableSinceMs == nil { unavailableSinceMs = nowMs }
        let missingBytes = progress.memoryBytes - held.count
        if missingBytes > 0 { _ = held.tryGrow(by: missingBytes, isNeeded: true) }
    }

    private func finish(on shard: inout Shard) {
        if shard.store.isSpread(table) { shard.peers.forwarding.beginReplyOfManyReplicas() }
        defer { shard.peers.forwarding.endReplyOfManyReplicas() }
        // The connection's output counts the reply from here on.
        held.shrink(by: held.count)
        shard.deliverReplyInOrder(ticket) { shard, connection, format in
            guard let refusal else {
                return connection.replyBody(
                    format, status: .ok, extras: .none, body: .json(progress.reply), on: &shard)
            }
            let topic = shard.store.displayText(in: table, key: [], isKey: false)
            shard.describePendingRefusal(of: caller, topic: topic, on: connection)
            let extras = ReplyExtras(retryAfterS: retryAfterS)
            connection.replyBody(
                format, status: refusal.status, extras: extras, body: .error(refusal.message),
                on: &shard)
        }
    }

}

extension LogOffset {
    /// The offset in `{"offset":"…"}`. nil: another node has sent something else.
    fileprivate init?(inReplyToAppend body: [UInt8]) {
        let start = #"{"offset":""#.utf8.count
        guard body.count >= start + Self.textBytes else { return nil }
        self.init(body.bytes.extracting(start..<start + Self.textBytes))
    }
}

extension HeldBytes {
    /// Counts more bytes of a request about many keys. Throws 503 if client memory is full.
    func grow(by bytes: Int, in store: inout Store) throws(RequestRefusal) {
        guard store.replyMemory.tryGrow(self, by: bytes) else { throw .outOfClientMemory }
    }

    fileprivate func grow(to bytes: Int, in store: inout Store) throws(RequestRefusal) {
        if bytes > count { try grow(by: bytes - count, in: &store) }
    }
}
