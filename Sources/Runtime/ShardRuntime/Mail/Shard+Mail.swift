package import Buffers
public import HTTPAPI
package import Keyspace
public import Machine
import Monitoring
import Pools
public import Safety
import Storage
import Synchronization
public import Wire

/// Requests for keys of other shards, and their answers.
///
/// Messages are written directly into the mailbox to the other shard. They are published once a
/// turn, after the commit point, so a batch costs one store and at most one wake-up. A request that
/// finds the mailbox full waits in its connection's input. An answer can't wait like that, or two
/// full mailboxes would wait for each other. It goes to a backlog, which is bounded by the slots of
/// the shard that asked.
extension Shard {
    @inlinable package mutating func mailbox(to target: Int) -> Mailbox.Writer {
        nodeState.mailboxes[number * shardCount + target].writer
    }

    // MARK: Sending

    /// Whether the mailboxes to all other shards have room for one more request.
    @inline(__always)
    public mutating func hasMailRoom() -> Bool {
        shardCount == 1 || hasRoomInMailboxes()
    }

    private mutating func hasRoomInMailboxes() -> Bool {
        for target in 0..<shardCount where target != number {
            if !mailbox(to: target).hasCapacity(for: Message.requestBytesMax) { return false }
        }
        return true
    }

    /// nil: the mailbox is full.
    package mutating func reserveMail(for work: TableWork, to target: Int) -> MailReservation<
        Message.Work
    >? {
        MailReservation.make(in: mailbox(to: target), bodyCount: work.mailedCount)
    }

    package mutating func post(
        _ work: TableWork, in space: consuming MailReservation<Message.Work>, ticket: UInt64,
        from connection: Connection? = nil
    ) {
        unsafe space.post(head(of: work, ticket: ticket, from: connection)) {
            unsafe work.writeMailed(into: &$0)
        }
    }

    /// Runs work on its key's shard, which may be this one. If the mailbox is full, the work waits
    /// in the backlog.
    mutating func send(_ work: TableWork, ticket: UInt64) {
        let target = unsafe store.shard(of: work.key.bytes, in: work.table)
        let payer = replyMemory.tenant
        unsafe release(keep(work, ticket: ticket), to: target)
        replyMemory.tenant = payer
    }

    /// Keeps work on a key of this shard until no transaction locks the key. `shard` is nil for a
    /// client of this shard.
    package mutating func waitForLock(_ work: TableWork, ticket: UInt64, from shard: Int? = nil) {
        let message = unsafe keep(work, ticket: ticket)
        queueBehindLock(message.view, KeyLocks.LockSet(keys: [work.hash]), from: shard ?? number)
    }

    /// Queues a read-modify-write until this node is the write leader (the one node of the cluster
    /// that runs such writes). The connection's later requests wait behind it.
    @inline(never)
    mutating func waitForLease(_ work: TableWork, _ connection: Connection, ticket: UInt64) {
        let target = unsafe store.shard(of: work.key.bytes, in: work.table)
        let message = unsafe keep(work, ticket: ticket, from: connection)
        let payer = Tenant(work.caller)
        clientMemory.forceAcquire(message.count, for: payer)
        let group = unsafe leaseGroup(of: work.key.bytes, in: work.table)
        unsafe asLeader(group, pausing: connection, awaitsRules: awaitsLogRules(work)) {
            shard, refusal in
            shard.clientMemory.release(message.count, from: payer)
            guard let refusal else { return shard.release(message, to: target) }
            unsafe shard.refuseWork(message.view, from: shard.number, with: .refused(refusal))
        }
    }

    private mutating func keep(
        _ work: TableWork, ticket: UInt64, from connection: Connection? = nil
    )
        -> KeptMessage
    {
        let head = unsafe head(of: work, ticket: ticket, from: connection)
        return KeptMessage(head, bodyCount: work.mailedCount) {
            unsafe work.writeMailed(into: &$0)
        }
    }

    /// Copies a long value, so the message must end in `freeValue`.
    @inline(always)
    private mutating func head(of work: TableWork, ticket: UInt64, from connection: Connection?)
        -> Message.Work
    {
        let client = (connection ?? client(awaiting: ticket)).map { self.payer(of: $0) }
        let payer = work.caller.isSignedIn ? Tenant(work.caller) : replyMemory.tenant
        return unsafe Message.Work(
            work: work.kind, form: work.form, contentType: work.contentType,
            needsSync: work.needsSync, isHead: work.isHead, argument: work.argument.kind,
            caller: work.caller, table: work.table, hash: work.hash, ticket: ticket,
            payer: payer, client: client, ttlMs: work.ttlMs, keyCount: UInt32(work.key.count),
            ifMatchCount: Int32(work.ifMatch?.count ?? -1),
            argumentCount: UInt32(work.argument.bytes.count), valueCount: UInt32(work.value.count),
            valueMemory: work.hasLongValue ? copyValue(work.value.bytes, for: payer) : nil)
    }

    @inline(never)
    private func copyValue(_ value: RawSpan, for payer: Tenant) -> Unmanaged<OwnedBytes> {
        clientMemory.forceAcquire(value.count, for: payer)
        return unsafe .passRetained(OwnedBytes(copying: value))
    }

    /// Keeps work on a key of this shard until there is memory for its answer, or diverts it to
    /// the strong log. `shard` is nil for a client of this shard.
    package mutating func waitForRoom(_ work: TableWork, ticket: UInt64, from shard: Int? = nil) {
        if unsafe divert(work, ticket: ticket, from: shard ?? number) { return }
        let message = unsafe keep(work, ticket: ticket)
        waitForRoom(message.view, from: shard ?? number)
    }

    /// Refuses work that has waited in vain.
    @unsafe package mutating func refuseWork(
        _ message: MessageView, from shard: Int,
        with refusal: Outcome = .error(.serviceUnavailable, Outcome.tooMuchHeld)
    ) {
        let work = message.head(as: Message.Work.self)
        var outcome = refusal
        outcome.extras.retryAfterS = 1
        unsafe postAnswer(outcome, to: shard, ticket: work.ticket)
        unsafe freeValue(of: work)
    }

    /// Sends an outcome to the shard that asked, now or once the write it reveals is safe. An
    /// answer to this shard takes the same path and arrives at the end of the turn.
    @unsafe package mutating func postAnswer(_ outcome: Outcome, to target: Int, ticket: UInt64) {
        let owners = store.owners
        let count = unsafe outcome.mailedCount(owners)
        if target == number || store.commitPoint.mustDelay(outcome) {
            let message = unsafe keep(
                outcome, count: count, sharedText(outcome, count: count), ticket: ticket)
            return store.commitPoint.hold(message.storage, until: outcome.position, for: target)
        }
        var head = unsafe Self.head(of: outcome, count: count, ticket: ticket)
        let isLong = count > ReplyMemory.inlineBytesMax
        if isLong {
            let body =
                unsafe sharedText(outcome, count: count) ?? copyBody(of: outcome, count: count)
            unsafe head.long = body.retained
        }
        postMessage(
            head, to: target, revealsWrite: outcome.position > 0, bodyCount: isLong ? 0 : count
        ) {
            if !isLong { unsafe outcome.writeMailed(owners, into: &$0) }
        }
    }

    @unsafe @inline(__always)
    private static func head(of outcome: Outcome, count: Int, ticket: UInt64) -> Message.WorkAnswer
    {
        unsafe Message.WorkAnswer(
            status: outcome.status.rawValue, hasTag: outcome.tag != nil, reason: outcome.reason,
            extras: outcome.extras, ticket: ticket, version: outcome.tag?.version ?? 0,
            stamp: outcome.tag?.stamp.rawValue ?? 0, bodyCount: UInt32(count), long: nil)
    }

    /// Replies to the HTTP client of this shard that has the ticket.
    public mutating func sendAnswer(
        _ status: HTTPStatus, _ extras: AnswerExtras, _ body: ReplyBody, ticket: UInt64
    ) {
        deliverInOrder(ticket) { shard, connection, shape in
            shard.requestServer.reply(
                to: connection, shape: shape, status: status, extras: extras, body: body, on: &shard
            )
        }
    }

    /// Sends an outcome that need not wait for this shard's journal to the shard of its client.
    @unsafe public mutating func sendAnswer(_ outcome: Outcome, to target: Int, ticket: UInt64) {
        let count = unsafe outcome.mailedCount(store.owners)
        unsafe release(keep(outcome, count: count, nil, ticket: ticket), to: target)
    }

    /// Copies a long body into shared memory, unless it is in `long` already.
    @unsafe @inline(never)
    private func keep(_ outcome: Outcome, count: Int, _ long: SharedBytes?, ticket: UInt64)
        -> KeptMessage
    {
        var head = unsafe Self.head(of: outcome, count: count, ticket: ticket)
        guard count > ReplyMemory.inlineBytesMax else {
            return KeptMessage(head, bodyCount: count) {
                unsafe outcome.writeMailed(store.owners, into: &$0)
            }
        }
        let body = unsafe long ?? copyBody(of: outcome, count: count)
        unsafe head.long = body.retained
        return KeptMessage(head, bodyCount: 0) { _ in }
    }

    @unsafe @inline(never)
    private func copyBody(of outcome: Outcome, count: Int) -> SharedBytes {
        SharedBytes(count, countedIn: clientMemory) {
            unsafe outcome.writeMailed(store.owners, into: &$0)
        }
    }

    /// Holds back a reply that this shard has assembled, until the write it reveals is committed.
    package mutating func delayAnswer(
        _ status: HTTPStatus, _ body: LongText, revealing position: CommitPosition, ticket: UInt64
    ) {
        let outcome = Outcome(status: status, body: .none)
        let message: KeptMessage
        if body.count <= ReplyMemory.inlineBytesMax {
            let head = unsafe Self.head(of: outcome, count: body.count, ticket: ticket)
            message = KeptMessage(head, bodyCount: body.count, body: body.write)
        } else if let long = SharedBytes.make(
            body.count, countedIn: clientMemory, for: payer(of: ticket), body.write)
        {
            message = unsafe keep(outcome, count: body.count, long, ticket: ticket)
        } else {
            replyMemory.signalMemoryPressure()
            let refusal = Outcome.error(.serviceUnavailable, Outcome.tooMuchHeld)
            return unsafe postAnswer(refusal, to: number, ticket: ticket)
        }
        store.commitPoint.hold(message.storage, until: position, for: number)
    }

    /// Publishes this turn's messages to the other shards, and wakes those that sleep.
    mutating func publishMailboxes() {
        let shards = shardCount
        guard shards > 1 else { return }
        // A published answer belongs to its reader, and one from a backlog is freed.
        if unsafe !mail.revealingAnswers.isEmpty {
            unsafe mail.revealingAnswers.removeAll(keepingCapacity: true)
        }
        for target in 0..<shards where target != number {
            if !mail.backlogs[target].isEmpty { drainBacklog(to: target) }
            let writer = mailbox(to: target)
            guard writer.hasUnpublished else { continue }
            writer.publish()
            wakeIfAsleep(target)
        }
    }

    private mutating func wakeIfAsleep(_ target: Int) {
        guard nodeState.wakeFlags[target].tryClaimWake() else { return }
        metrics.counters.wakeUps &+= 1
        nodeState.wakers[target].wake()
    }

    /// Whether a message was written after this turn's messages were published. That happens when
    /// flushing requests the next pages of a list, or serves a request that had waited for room.
    mutating func hasUnpublished() -> Bool {
        let shards = shardCount
        guard shards > 1 else { return false }
        for target in 0..<shards where target != number {
            if mailbox(to: target).hasUnpublished { return true }
        }
        return false
    }

    /// Whether a message waits for room in a mailbox.
    @inline(__always)
    mutating func hasUnsentMail() -> Bool {
        for target in 0..<shardCount where !mail.backlogs[target].isEmpty {
            return true
        }
        return false
    }

    private mutating func drainBacklog(to target: Int) {
        var sent = 0
        let writer = mailbox(to: target)
        for message in mail.backlogs[target] {
            guard writer.post(copyOf: message.view) else { break }
            sent += 1
        }
        mail.backlogs[target].removeFirst(sent)
    }

    // MARK: Receiving

    mutating func readMailboxes() {
        let shards = shardCount
        guard shards > 1 else { return }
        for from in 0..<shards where from != number {
            let reader = nodeState.mailboxes[from * shards + number].reader
            guard !reader.isEmpty else { continue }
            turn.isIdle = false
            takeNewRules()
            read(reader, from: from)
        }
    }

    /// In a busy turn, the messages of one tenant that follow each other are timed together.
    @inline(never)
    private mutating func read(_ reader: Mailbox.Reader, from shard: Int) {
        // Reads that follow each other are answered together.
        var asked = 0
        var count = Int32(0)
        var endNs = UInt64(0)
        var stepLine: WaitingMail.Line?
        var stepTicks = UInt64(0)
        beginStep()
        while let bytes = unsafe reader.next() {
            let message = unsafe MessageView(unchecked: bytes.bytes)
            if turn.isBusy, case let line = line(of: message),
                line != stepLine || tookLong(since: stepTicks)
            {
                answerReads(&asked, from: shard)
                chargeStep(to: stepLine.take()?.payer)
                stepTicks = Clock.cycleCount()
                if let line, postponeMail(message, from: shard, in: line) { continue }
                stepLine = line
            }
            if message.kind == .read {
                asked = requestServer.queueReads(of: message, after: asked, from: shard, on: &self)
            } else {
                metrics.counters.messages &+= 1
                answerReads(&asked, from: shard)
                receive(message, from: shard)
            }
            if !turn.isBusy, isCharging { chargeStep(to: payer(of: message)) }
            if isLoopOver(&count, &endNs) { break }
        }
        answerReads(&asked, from: shard)
        endStep(of: stepLine?.payer)
        reader.releaseReadMessages()
        if nodeState.isWaiting[shard].load(ordering: .relaxed) { wakeIfAsleep(shard) }
    }

    private mutating func line(of message: MessageView) -> WaitingMail.Line? {
        if message.kind == .command { return commandServer?.line(of: message) }
        return payer(of: message).map { WaitingMail.Line(of: $0, isLocking: message.kind == .lock) }
    }

    /// Whose turn a message waits for while the shard is busy. All that a connection sends about keys
    /// has one tenant, so it keeps its order. nil: the message never waits, and may overtake.
    private mutating func payer(of message: MessageView) -> Tenant? {
        switch message.kind {
        case .work: return message.head(as: Message.Work.self).client
        case .read, .list: return requestServer.payer(of: message)
        case .lock: return Tenant(message.head(as: Message.Lock.self).user)
        case .task: return message.head(as: Message.Task.self).payer
        case .command: return commandServer?.line(of: message)?.payer
        case .ask: return streamServer.payer(of: message)
        default: return nil
        }
    }

    @inline(__always)
    private mutating func answerReads(_ count: inout Int, from shard: Int) {
        if count > 0 { requestServer.answerReads(count: count, from: shard, on: &self) }
        count = 0
    }

    /// Runs a message that has waited for its tenant's turn.
    mutating func receivePostponed(_ message: MessageView, from shard: Int) {
        takeNewRules()
        guard message.kind != .read else {
            var asked = requestServer.queueReads(of: message, after: 0, from: shard, on: &self)
            return answerReads(&asked, from: shard)
        }
        metrics.counters.messages &+= 1
        receive(message, from: shard)
    }

    /// The sender of a message may know already that the node has loaded, or a table's new name.
    @inline(__always)
    package mutating func updateTables() {
        if isLoading { takeLoaded() }
        if store.registry.hasReassignedNumbers(since: store.tables) {
            store.registry.refreshCopy(&store.tables)
        }
    }

    package mutating func receive(_ message: MessageView, from shard: Int) {
        updateTables()
        switch message.kind {
        case .connection:
            let connection = message.head(as: Message.AcceptedSocket.self)
            open(connection.fd, listener: connection.listener)
        case .work:
            if hasLocks, case let hash = message.head(as: Message.Work.self).hash, mustWait(hash) {
                queueBehindLock(message, KeyLocks.LockSet(keys: [hash]), from: shard)
            } else {
                runMailedWork(message, from: shard)
            }
        case .answer: receiveAnswer(message)
        case .list, .readAnswer: requestServer.receive(message, from: shard, on: &self)
        case .listen, .ask, .event, .lost: streamServer.receive(message, from: shard, on: &self)
        case .login: receiveLogin(message, from: shard)
        case .forgetLogin:
            forgetLogin(
                LoginCaller(shard: shard, ticket: message.head(as: Message.ForgetLogin.self).ticket)
            )
        case .command, .commandReply, .invalidated, .abandoned:
            commandServer?.receive(message, from: shard, on: &self)
        case .order: receiveOrder(message, from: shard)
        case .task: receiveTask(message)
        case .lock: receiveLockRequest(message, from: shard)
        case .release: releaseLocks(message.head(as: Message.Release.self).transaction)
        case .read: invariant(false, "plain reads have arrived outside a mailbox")
        case .unused: break
        }
    }

    private mutating func runMailedWork(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Work.self)
        replyMemory.tenant = head.payer
        var body = message.body(after: head)
        let key = unsafe body.take(head.keyCount).unsafeBuffer
        let ifMatch = unsafe head.ifMatchCount < 0 ? nil : body.take(head.ifMatchCount).unsafeBuffer
        var argument = unsafe TableWork.Argument(kind: head.argument)
        if head.argument != .none {
            unsafe argument.bytes = body.take(head.argumentCount).unsafeBuffer
        }
        let value: UnsafeRawBufferPointer
        if let long = unsafe head.valueMemory {
            unsafe value = UnsafeRawBufferPointer(long.takeUnretainedValue().memory)
        } else {
            unsafe value = body.take(head.valueCount).unsafeBuffer
        }
        var work = unsafe TableWork(
            kind: head.work, form: head.form, contentType: head.contentType,
            needsSync: head.needsSync, isHead: head.isHead, caller: head.caller, table: head.table,
            hash: head.hash, ttlMs: head.ttlMs, key: key, value: value, ifMatch: ifMatch)
        unsafe work.argument = argument
        let start = Clock.cycleCount()
        var outcome = unsafe runWork(work)
        if tookLong(since: start) { unsafe charge(work, since: start) }
        if outcome.mustWait {
            if unsafe divert(work, ticket: head.ticket, from: shard) {
                return unsafe freeValue(of: head)
            }
            return waitForRoom(message, from: shard)
        }
        if outcome.status.isTrouble {
            outcome = unsafe explain(outcome, of: work, to: shard, ticket: head.ticket)
        }
        unsafe postAnswer(outcome, to: shard, ticket: head.ticket)
        if tookLong(since: start) { unsafe charge(work, since: start) }
        unsafe freeValue(of: head)
    }

    @unsafe private func freeValue(of head: Message.Work) {
        if let memory = unsafe head.valueMemory {
            unsafe memory.release()
            clientMemory.release(Int(head.valueCount), from: head.payer)
        }
    }

    private mutating func receiveAnswer(_ message: MessageView) {
        let head = message.head(as: Message.WorkAnswer.self)
        let long = unsafe head.long.map { unsafe SharedBytes.takeRetained($0) }
        var body = message.body(after: head)
        let bytes = unsafe long?.bytes ?? body.take(head.bodyCount).unsafeBuffer
        var answer = unsafe WorkAnswer(
            status: HTTPStatus(rawValue: head.status)!,
            tag: head.hasTag ? (head.version, Stamp(rawValue: head.stamp)) : nil,
            reason: head.reason, extras: head.extras, body: bytes)
        defer { withExtendedLifetime(long) {} }
        if head.reason == .none { return unsafe passToRecipient(answer, long, ticket: head.ticket) }
        let count = unsafe ErrorText.bodyByteCount(bytes.bytes)
        unsafe withUnsafeTemporaryAllocation(of: UInt8.self, capacity: count) { room in
            var writer = unsafe ByteWriter(room.baseAddress.unsafelyUnwrapped, capacity: count)
            unsafe ErrorText.write(bytes.bytes, into: &writer)
            unsafe answer.message = bytes
            unsafe answer.body = UnsafeRawBufferPointer(writer.written)
            unsafe passToRecipient(answer, nil, ticket: head.ticket)
        }
    }

    @unsafe private mutating func passToRecipient(
        _ answer: WorkAnswer, _ long: SharedBytes?, ticket: UInt64
    ) {
        guard let place = mail.pending.place(of: ticket) else { return }
        switch mail.pending.recipient(place) {
        case .part(let request, let index):
            mail.pending.give(place)
            unsafe requestServer.receive(
                answer, long: long, asPart: Int(index), of: request, on: &self)
        case .operation(let id):
            mail.pending.give(place)
            answerOperation(id, answer, long)
        case .closure:
            let then = mail.pending.takeClosure(place)
            then(&self, answer)
        case .connection, .login, .transaction:
            deliverInOrder(ticket) { shard, connection, shape in
                unsafe shard.requestServer.reply(
                    to: connection, shape: shape, with: answer, long: long, on: &shard)
            }
        }
    }
}

/// An error is mailed as its sentence, so that the receiver has it without reading JSON.
extension Outcome {
    @unsafe @inline(__always)
    fileprivate func mailedCount(_ owners: OwnerNumbers) -> Int {
        if reason == .none { return unsafe bodyCount(owners) }
        return unsafe error?.withBytes { $0.count } ?? 0
    }

    @unsafe @inline(__always)
    fileprivate func writeMailed(_ owners: OwnerNumbers, into writer: inout ByteWriter) {
        if reason == .none { return unsafe writeBody(owners, into: &writer) }
        unsafe error?.withBytes { writer.write($0) }
    }
}

/// The body of a `Message.Work`.
extension TableWork {
    /// It is safe because it reads no bytes.
    @safe fileprivate var hasLongValue: Bool { valueCount > ReplyMemory.inlineBytesMax }

    /// It is safe because it reads no bytes.
    @inline(always)
    @safe fileprivate var mailedCount: Int {
        let fields = unsafe key.count + (ifMatch?.count ?? 0) + argument.bytes.count
        return hasLongValue ? fields : fields + valueCount
    }

    @inline(always)
    fileprivate func writeMailed(into writer: inout ByteWriter) {
        unsafe writer.write(key)
        if let ifMatch = unsafe ifMatch { unsafe writer.write(ifMatch) }
        unsafe writer.write(argument.bytes)
        if !hasLongValue { unsafe writer.write(value) }
    }
}
