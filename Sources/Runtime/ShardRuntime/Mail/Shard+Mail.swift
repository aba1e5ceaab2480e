package import Buffers
public import HTTPAPI
package import Keyspace
public import Machine
import Monitoring
package import Pools
public import Safety
import Storage
import Synchronization
public import Wire

/// Requests for keys of other shards, and their replies.
///
/// Messages are written directly into the mailbox to the other shard. They are published once a
/// turn, after the commit point, so a batch costs one store and at most one wake-up. A request that
/// finds the mailbox full waits in its connection's input. A reply can't wait like that, or two
/// full mailboxes would wait for each other. It goes to a backlog, which is bounded by the slots of
/// the shard that asked.
extension Shard {
    /// The mailbox to another shard. Write to it at once: only this call makes the turn publish it.
    @inlinable @inline(always)
    package mutating func mailbox(to target: Int) -> Mailbox.Writer {
        mail.unpublishedTargets.insert(target)
        mail.maybeFullTargets.insert(target)
        return writer(to: target)
    }

    @inlinable @inline(always)
    mutating func writer(to target: Int) -> Mailbox.Writer {
        nodeState.mailboxes[shardIndex &* shardCount &+ target].writer
    }

    // MARK: Sending

    /// Whether the mailboxes to all other shards have capacity for one more request.
    @inline(__always)
    public mutating func hasMailCapacity() -> Bool {
        mail.maybeFullTargets.isEmpty || allMailboxesHaveCapacity()
    }

    /// Whether the mailbox to one shard has capacity for a message.
    @inlinable @inline(always)
    package mutating func hasMailCapacity(for bytes: Int, to target: Int) -> Bool {
        writer(to: target).hasCapacity(for: bytes)
    }

    private mutating func allMailboxesHaveCapacity() -> Bool {
        for target in mail.maybeFullTargets.shards(of: shardCount)
        where !writer(to: target).hasCapacity(for: Message.requestBytesMax) {
            return false
        }
        mail.maybeFullTargets = ShardMask()
        return true
    }

    /// nil: the mailbox is full.
    package mutating func reserveMail(for work: TableWork, to target: Int) -> MailReservation<
        Message.Work
    >? {
        MailReservation.make(in: mailbox(to: target), bodyCount: work.messageBodyCount)
    }

    package mutating func postWork(
        _ work: TableWork, in space: consuming MailReservation<Message.Work>, ticket: UInt64,
        from connection: Connection? = nil, for tenant: Tenant? = nil
    ) {
        unsafe space.post(messageHead(of: work, ticket: ticket, from: connection, for: tenant)) {
            unsafe work.writeMessageBody(into: &$0)
        }
    }

    /// Runs work on its key's shard, which may be this one. If the mailbox is full, the work waits
    /// in the backlog.
    mutating func sendWorkToKeyShard(_ work: TableWork, ticket: UInt64) {
        let target = unsafe store.shard(of: work.key.bytes, in: work.table)
        unsafe dispatchMessage(makeWorkMessage(work, ticket: ticket), to: target)
    }

    /// Keeps work on a key of this shard until no transaction locks the key. `shard` is nil for a
    /// client of this shard.
    package mutating func queueUntilUnlocked(
        _ work: TableWork, for tenant: Tenant, ticket: UInt64, from shard: Int? = nil
    ) {
        let message = unsafe makeWorkMessage(work, ticket: ticket, for: tenant)
        queueWorkBehindLock(message.view, from: shard ?? shardIndex)
    }

    @inline(never)
    private mutating func queueWorkBehindLock(_ message: MessageView, from sender: Int) {
        let head = message.head(as: Message.Work.self)
        let lockSet = KeyLocks.LockSet(keys: [head.hash])
        guard head.work.isWrite else {
            return queueBehindLock(message, lockSet: lockSet, from: sender, withoutLease: nil)
        }
        queueBehindLock(message, lockSet: lockSet, from: sender) { shard, message in
            shard.resumeWorkWithoutLease(message, from: sender)
        }
    }

    /// A plain write needs no lease, but the group of a spread table may have left with it. Work
    /// that awaits no reply has not asked for the lease, and nobody would notice its refusal.
    private mutating func resumeWorkWithoutLease(_ message: MessageView, from sender: Int) {
        let head = message.head(as: Message.Work.self)
        let isConditional = head.ifMatchCount >= 0 || head.argument == .ifNoneMatch
        guard head.ticket != PendingReplies.noTicket,
            head.work.isReadModifyWrite(isConditional: isConditional) || store.isSpread(head.table)
        else { return handleMessage(message, from: sender) }
        refuseWrite(message, from: sender, with: .error(.serviceUnavailable, Self.lostLease))
    }

    private mutating func refuseWrite(_ message: MessageView, from shard: Int, with why: Outcome) {
        unsafe refuseWork(message, from: shard, with: why)
    }

    /// Queues a read-modify-write until this node is the write leader (the one node of the cluster
    /// that runs such writes). The connection's later requests wait behind it.
    @inline(never)
    mutating func queueUntilWriteLeader(
        _ work: TableWork, for connection: Connection, ticket: UInt64
    ) {
        let target = unsafe store.shard(of: work.key.bytes, in: work.table)
        let message = unsafe makeWorkMessage(work, ticket: ticket, from: connection)
        let tenant = Tenant(work.caller)
        clientMemory.forceAcquire(message.count, for: tenant)
        let group = unsafe leaseGroup(of: work.key.bytes, in: work.table)
        pauseForCluster(connection, until: .lease(group: group))
        whenWriteLeader(of: group) { shard, refusal in
            shard.clientMemory.release(message.count, from: tenant)
            guard let refusal else { return shard.dispatchMessage(message, to: target) }
            shard.refuseWrite(message.view, from: shard.shardIndex, with: .refused(refusal))
        }
    }

    private mutating func makeWorkMessage(
        _ work: TableWork, ticket: UInt64, from connection: Connection? = nil,
        for tenant: Tenant? = nil
    ) -> OwnedMessage {
        let head = unsafe messageHead(of: work, ticket: ticket, from: connection, for: tenant)
        return OwnedMessage(head, bodyCount: work.messageBodyCount) {
            unsafe work.writeMessageBody(into: &$0)
        }
    }

    /// Copies a long value, so the message must end in `freeLongValue`.
    @inline(always)
    private mutating func messageHead(
        of work: TableWork, ticket: UInt64, from connection: Connection?, for payer: Tenant?
    ) -> Message.Work {
        let client = (connection ?? clientConnection(awaiting: ticket)).map { self.tenant(of: $0) }
        let tenant = work.caller.isSignedIn ? Tenant(work.caller) : payer ?? client ?? .backend
        return unsafe Message.Work(
            work: work.kind, form: work.form, contentType: work.contentType,
            needsSync: work.needsSync, isHead: work.isHead, argument: work.argument.kind,
            caller: work.caller, table: work.table, hash: work.hash, ticket: ticket,
            tenant: tenant, client: client, ttlMs: work.ttlMs, keyCount: UInt32(work.key.count),
            ifMatchCount: Int32(work.ifMatch?.count ?? -1),
            argumentCount: UInt32(work.argument.bytes.count), valueCount: UInt32(work.value.count),
            valueMemory: work.hasLongValue ? copyLongValue(work.value.bytes, for: tenant) : nil)
    }

    @inline(never)
    private func copyLongValue(_ value: RawSpan, for tenant: Tenant) -> Unmanaged<OwnedBytes> {
        clientMemory.forceAcquire(value.count, for: tenant)
        return unsafe .passRetained(OwnedBytes(copying: value))
    }

    /// Keeps work on a key of this shard until there is memory for its reply. `shard` is nil for
    /// a client of this shard.
    package mutating func queueUntilMemoryIsFree(
        _ work: TableWork, for tenant: Tenant, ticket: UInt64, from shard: Int? = nil
    ) {
        let message = unsafe makeWorkMessage(work, ticket: ticket, for: tenant)
        queueUntilMemoryIsFree(message.view, from: shard ?? shardIndex, for: tenant)
    }

    /// Refuses work that has waited in vain.
    @unsafe package mutating func refuseWork(
        _ message: MessageView, from shard: Int,
        with refusal: Outcome = .error(.serviceUnavailable, Outcome.outOfClientMemory)
    ) {
        let work = message.head(as: Message.Work.self)
        var outcome = refusal
        outcome.extras.retryAfterS = 1
        unsafe postOutcome(outcome, to: shard, ticket: work.ticket)
        unsafe freeLongValue(of: work)
    }

    /// Sends an outcome to the shard that asked, now or once the write it reveals is safe. A
    /// reply to this shard takes the same path and arrives at the end of the turn.
    @unsafe package mutating func postOutcome(_ outcome: Outcome, to target: Int, ticket: UInt64) {
        let owners = store.owners
        let count = unsafe outcome.messageBodyCount(owners)
        if target == shardIndex || store.commitPoint.mustWaitForSync(outcome) {
            let message = unsafe makeReplyMessage(
                outcome, count: count, long: sharedText(outcome, count: count), ticket: ticket)
            return store.commitPoint.hold(message.storage, until: outcome.position, for: target)
        }
        var head = unsafe Self.replyHead(of: outcome, count: count, ticket: ticket)
        let isLong = count > ReplyMemory.inlineBytesMax
        if isLong {
            let body =
                unsafe sharedText(outcome, count: count) ?? copyBody(of: outcome, count: count)
            unsafe head.long = body.retained
        }
        postMessage(
            head, to: target, revealsWrite: outcome.position > 0, bodyCount: isLong ? 0 : count
        ) {
            if !isLong { unsafe outcome.writeMessageBody(owners, into: &$0) }
        }
    }

    @unsafe @inline(__always)
    private static func replyHead(of outcome: Outcome, count: Int, ticket: UInt64)
        -> Message.WorkReply
    {
        unsafe Message.WorkReply(
            status: outcome.status.rawValue, hasTag: outcome.tag != nil, reason: outcome.reason,
            extras: outcome.extras, ticket: ticket, version: outcome.tag?.version ?? 0,
            stamp: outcome.tag?.stamp.rawValue ?? 0, bodyCount: UInt32(count), long: nil)
    }

    /// Replies to the HTTP client of this shard that has the ticket.
    public mutating func sendReply(
        status: HTTPStatus, extras: ReplyExtras, body: ReplyBody, ticket: UInt64
    ) {
        deliverReplyInOrder(ticket) { shard, connection, format in
            shard.requestServer.sendReply(
                to: connection, format: format, status: status, extras: extras, body: body,
                on: &shard
            )
        }
    }

    /// Sends an outcome that need not wait for this shard's journal to the shard of its client.
    @unsafe public mutating func sendOutcomeNow(_ outcome: Outcome, to target: Int, ticket: UInt64)
    {
        let count = unsafe outcome.messageBodyCount(store.owners)
        unsafe dispatchMessage(
            makeReplyMessage(outcome, count: count, long: nil, ticket: ticket), to: target)
    }

    /// Copies a long body into shared memory, unless it is in `long` already.
    @unsafe @inline(never)
    private func makeReplyMessage(
        _ outcome: Outcome, count: Int, long: SharedBytes?, ticket: UInt64
    )
        -> OwnedMessage
    {
        var head = unsafe Self.replyHead(of: outcome, count: count, ticket: ticket)
        guard count > ReplyMemory.inlineBytesMax else {
            return OwnedMessage(head, bodyCount: count) {
                unsafe outcome.writeMessageBody(store.owners, into: &$0)
            }
        }
        let body = unsafe long ?? copyBody(of: outcome, count: count)
        unsafe head.long = body.retained
        return OwnedMessage(head, bodyCount: 0) { _ in }
    }

    @unsafe @inline(never)
    private func copyBody(of outcome: Outcome, count: Int) -> SharedBytes {
        SharedBytes(count, countedIn: clientMemory) {
            unsafe outcome.writeMessageBody(store.owners, into: &$0)
        }
    }

    /// Holds back a reply that this shard has assembled, until the write it reveals is committed.
    package mutating func holdReplyUntilCommitted(
        status: HTTPStatus, body: LongText, revealing position: CommitPosition, ticket: UInt64
    ) {
        let outcome = Outcome(status: status, body: .none)
        let message: OwnedMessage
        if body.count <= ReplyMemory.inlineBytesMax {
            let head = unsafe Self.replyHead(of: outcome, count: body.count, ticket: ticket)
            message = OwnedMessage(head, bodyCount: body.count, body: body.write)
        } else if let long = SharedBytes.make(
            body.count, countedIn: clientMemory, for: tenant(ofTicket: ticket) ?? .backend,
            body.write)
        {
            message = unsafe makeReplyMessage(
                outcome, count: body.count, long: long, ticket: ticket)
        } else {
            replyMemory.signalMemoryPressure()
            let refusal = Outcome.error(.serviceUnavailable, Outcome.outOfClientMemory)
            return unsafe postOutcome(refusal, to: shardIndex, ticket: ticket)
        }
        store.commitPoint.hold(message.storage, until: position, for: shardIndex)
    }

    /// Publishes this turn's messages to the other shards, and wakes those that sleep.
    @inline(__always)
    mutating func publishMailboxes() {
        if !mail.unpublishedTargets.isEmpty || hasMailBacklog() { publishMailAndBacklogs() }
    }

    private mutating func publishMailAndBacklogs() {
        // A published reply belongs to its reader, and one from a backlog is freed.
        if unsafe !mail.revealingReplies.isEmpty {
            unsafe mail.revealingReplies.removeAll(keepingCapacity: true)
        }
        for target in mail.backloggedTargets.take().shards(of: shardCount) {
            drainMailBacklog(to: target)
        }
        for target in mail.unpublishedTargets.take().shards(of: shardCount) {
            let writer = writer(to: target)
            guard writer.hasUnpublished else { continue }
            writer.publish()
            nodeState.doorbells[target].ring(from: shardIndex)
            wakeShardIfAsleep(target)
        }
    }

    private mutating func wakeShardIfAsleep(_ target: Int) {
        guard nodeState.doorbells[target].tryClaimWake() else { return }
        metrics.counters.wakeUps &+= 1
        nodeState.wakers[target].wake()
    }

    /// Whether a message was written after this turn's messages were published. That happens when
    /// flushing requests the next pages of a list, or serves a request that had waited for
    /// capacity.
    mutating func hasUnpublishedMail() -> Bool {
        for target in mail.unpublishedTargets.shards(of: shardCount)
        where writer(to: target).hasUnpublished {
            return true
        }
        return false
    }

    /// Whether a message waits for space in a mailbox.
    @inline(__always)
    mutating func hasMailBacklog() -> Bool { !mail.backloggedTargets.isEmpty }

    private mutating func drainMailBacklog(to target: Int) {
        var sent = 0
        let writer = mailbox(to: target)
        for message in mail.backlogs[target] {
            guard writer.post(copyOf: message.view) else { break }
            sent += 1
        }
        mail.backlogs[target].removeFirst(sent)
        if !mail.backlogs[target].isEmpty { mail.backloggedTargets.insert(target) }
    }

    // MARK: Receiving

    mutating func readMailboxes() {
        for from in mail.doorbell.takeSenders().shards(of: shardCount) {
            let reader = nodeState.mailboxes[from &* shardCount &+ shardIndex].reader
            guard !reader.isEmpty else { continue }
            turn.isIdle = false
            applyNewGuards()
            readMailbox(reader, from: from)
        }
    }

    /// In a busy turn, the messages of one tenant that follow each other are timed together.
    @inline(never)
    private mutating func readMailbox(_ reader: Mailbox.Reader, from shard: Int) {
        // Reads that follow each other are answered together.
        var queuedReads = 0
        var count = Int32(0)
        var endNs = UInt64(0)
        var stepLine: WaitingMail.Line?
        var stepTicks = UInt64(0)
        beginTimedStep()
        while let bytes = unsafe reader.next() {
            let message = unsafe MessageView(unchecked: bytes.bytes)
            if turn.isBusy, case let line = waitingLine(of: message),
                line != stepLine || tookLong(sinceTicks: stepTicks)
            {
                flushQueuedReads(&queuedReads, from: shard)
                chargeStepTime(to: stepLine.take()?.tenant)
                stepTicks = Clock.cycleCount()
                if let line, postponeMailIfNeeded(message, from: shard, in: line) { continue }
                stepLine = line
            }
            if message.kind == .read {
                queuedReads = requestServer.queueReads(
                    of: message, after: queuedReads, from: shard, on: &self)
            } else {
                metrics.counters.messages &+= 1
                flushQueuedReads(&queuedReads, from: shard)
                handleMessage(message, from: shard)
            }
            if !turn.isBusy, isCharging { chargeStepTime(to: tenant(of: message)) }
            if shouldYieldLoop(count: &count, endNs: &endNs) {
                mail.doorbell.ring(from: shard)
                break
            }
        }
        flushQueuedReads(&queuedReads, from: shard)
        endTimedStep(of: stepLine?.tenant)
        reader.releaseReadMessages()
        if nodeState.isWaiting[shard].load(ordering: .relaxed) { wakeShardIfAsleep(shard) }
    }

    private mutating func waitingLine(of message: MessageView) -> WaitingMail.Line? {
        if message.kind == .command { return commandServer?.waitingLine(of: message) }
        return tenant(of: message).map {
            WaitingMail.Line(of: $0, isLocking: message.kind == .lock)
        }
    }

    /// Whose turn a message waits for while the shard is busy. All that a connection sends about keys
    /// has one tenant, so it keeps its order. nil: the message never waits, and may overtake.
    private mutating func tenant(of message: MessageView) -> Tenant? {
        switch message.kind {
        case .work: return message.head(as: Message.Work.self).client
        case .read, .list: return requestServer.tenant(of: message)
        case .lock: return Tenant(message.head(as: Message.Lock.self).user)
        case .task: return message.head(as: Message.Task.self).tenant
        case .command: return commandServer?.waitingLine(of: message)?.tenant
        case .subscriptionRequest: return streamServer.tenant(of: message)
        default: return nil
        }
    }

    @inline(__always)
    private mutating func flushQueuedReads(_ count: inout Int, from shard: Int) {
        if count > 0 { requestServer.serveQueuedReads(count: count, from: shard, on: &self) }
        count = 0
    }

    /// Runs a message that has waited for its tenant's turn.
    mutating func receivePostponedMessage(_ message: MessageView, from shard: Int) {
        applyNewGuards()
        guard message.kind != .read else {
            var queuedReads = requestServer.queueReads(
                of: message, after: 0, from: shard, on: &self)
            return flushQueuedReads(&queuedReads, from: shard)
        }
        metrics.counters.messages &+= 1
        handleMessage(message, from: shard)
    }

    /// The sender of a message may know already that the node has loaded, or a table's new name.
    @inline(__always)
    package mutating func refreshTables() {
        if isLoading { installLoadedRecords() }
        if store.registry.hasReassignedNumbers(since: store.tables) {
            store.catalog.refresh()
        }
    }

    package mutating func handleMessage(_ message: MessageView, from shard: Int) {
        refreshTables()
        switch message.kind {
        case .connection:
            let connection = message.head(as: Message.AcceptedSocket.self)
            openConnection(fd: connection.fd, listener: connection.listener)
        case .work:
            if hasLocks, case let hash = message.head(as: Message.Work.self).hash,
                mustWaitForLock(hash)
            {
                queueWorkBehindLock(message, from: shard)
            } else {
                runMailedWork(message, from: shard, hasWaited: false)
            }
        case .reply: receiveWorkReply(message)
        case .list, .readReply: requestServer.handleMessage(message, from: shard, on: &self)
        case .subscribe, .subscriptionRequest, .event, .lost:
            streamServer.handleMessage(message, from: shard, on: &self)
        case .login: receiveLogin(message, from: shard)
        case .cancelLogin:
            cancelLogin(
                of: LoginCaller(
                    shard: shard, ticket: message.head(as: Message.CancelLogin.self).ticket)
            )
        case .command, .commandReply, .invalidated, .abandoned:
            commandServer?.handleMessage(message, from: shard, on: &self)
        case .accountOperation: receiveAccountOperation(message, from: shard)
        case .task: receiveTask(message)
        case .lock: receiveLockRequest(message, from: shard)
        case .release: releaseLocks(message.head(as: Message.Release.self).transaction)
        case .read: invariant(false, "plain reads have arrived outside a mailbox")
        case .unused: break
        }
    }

    /// Runs work whose key is not locked, and sends its outcome.
    package mutating func runMailedWork(_ message: MessageView, from shard: Int, hasWaited: Bool) {
        let head = message.head(as: Message.Work.self)
        var body = message.body(after: head)
        let key = unsafe body.read(count: head.keyCount).unsafeBuffer
        let ifMatch =
            unsafe head.ifMatchCount < 0 ? nil : body.read(count: head.ifMatchCount).unsafeBuffer
        var argument = unsafe TableWork.Argument(kind: head.argument)
        if head.argument != .none {
            unsafe argument.bytes = body.read(count: head.argumentCount).unsafeBuffer
        }
        let value: UnsafeRawBufferPointer
        if let long = unsafe head.valueMemory {
            unsafe value = UnsafeRawBufferPointer(long.takeUnretainedValue().memory)
        } else {
            unsafe value = body.read(count: head.valueCount).unsafeBuffer
        }
        var work = unsafe TableWork(
            kind: head.work, form: head.form, contentType: head.contentType,
            needsSync: head.needsSync, isHead: head.isHead, caller: head.caller, table: head.table,
            hash: head.hash, ttlMs: head.ttlMs, key: key, value: value, ifMatch: ifMatch)
        unsafe work.argument = argument
        let start = Clock.cycleCount()
        var outcome = unsafe runWork(work, for: head.tenant, hasWaited: hasWaited)
        if tookLong(sinceTicks: start) { unsafe chargeTime(for: work, since: start) }
        if outcome.mustWait {
            return queueUntilMemoryIsFree(message, from: shard, for: head.tenant)
        }
        if outcome.status.isReportable {
            outcome = unsafe explainRefusal(outcome, of: work, to: shard, ticket: head.ticket)
        }
        unsafe postOutcome(outcome, to: shard, ticket: head.ticket)
        if tookLong(sinceTicks: start) { unsafe chargeTime(for: work, since: start) }
        unsafe freeLongValue(of: head)
    }

    @unsafe private func freeLongValue(of head: Message.Work) {
        if let memory = unsafe head.valueMemory {
            unsafe memory.release()
            clientMemory.release(Int(head.valueCount), from: head.tenant)
        }
    }

    private mutating func receiveWorkReply(_ message: MessageView) {
        let head = message.head(as: Message.WorkReply.self)
        let long = unsafe head.long.map { unsafe SharedBytes.takeRetained($0) }
        var body = message.body(after: head)
        let bytes = unsafe long?.bytes ?? body.read(count: head.bodyCount).unsafeBuffer
        var reply = unsafe WorkReply(
            status: HTTPStatus(rawValue: head.status)!,
            tag: head.hasTag ? (head.version, Stamp(rawValue: head.stamp)) : nil,
            reason: head.reason, extras: head.extras, body: bytes)
        defer { withExtendedLifetime(long) {} }
        if head.reason == .none {
            return unsafe deliverToRecipient(reply, long: long, ticket: head.ticket)
        }
        let count = unsafe ErrorText.bodyByteCount(bytes.bytes)
        unsafe withUnsafeTemporaryAllocation(of: UInt8.self, capacity: count) { buffer in
            var writer = unsafe ByteWriter(buffer.baseAddress.unsafelyUnwrapped, capacity: count)
            unsafe ErrorText.write(bytes.bytes, into: &writer)
            unsafe reply.message = bytes
            unsafe reply.body = UnsafeRawBufferPointer(writer.written)
            unsafe deliverToRecipient(reply, long: nil, ticket: head.ticket)
        }
    }

    @unsafe private mutating func deliverToRecipient(
        _ reply: WorkReply, long: SharedBytes?, ticket: UInt64
    ) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        switch mail.pending.recipient(at: index) {
        case .part(let request, let partIndex):
            mail.pending.releaseSlot(at: index)
            unsafe requestServer.receivePartReply(
                reply, long: long, asPart: Int(partIndex), of: request, on: &self)
        case .operation(let id):
            mail.pending.releaseSlot(at: index)
            completeOperation(id, with: reply, long: long)
        case .closure:
            let then = mail.pending.takeClosure(at: index)
            then(&self, reply)
        case .connection, .login, .transaction:
            deliverReplyInOrder(ticket) { shard, connection, format in
                unsafe shard.requestServer.sendReply(
                    to: connection, format: format, with: reply, long: long, on: &shard)
            }
        }
    }
}

/// An error is mailed as its sentence, so that the receiver has it without reading JSON.
extension Outcome {
    @unsafe @inline(__always)
    fileprivate func messageBodyCount(_ owners: OwnerNumbers) -> Int {
        if reason == .none { return unsafe bodyByteCount(owners) }
        return unsafe error?.withBytes { $0.count } ?? 0
    }

    @unsafe @inline(__always)
    fileprivate func writeMessageBody(_ owners: OwnerNumbers, into writer: inout ByteWriter) {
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
    @safe fileprivate var messageBodyCount: Int {
        let fields = unsafe key.count + (ifMatch?.count ?? 0) + argument.bytes.count
        return hasLongValue ? fields : fields + valueCount
    }

    @inline(always)
    fileprivate func writeMessageBody(into writer: inout ByteWriter) {
        unsafe writer.write(key)
        if let ifMatch = unsafe ifMatch { unsafe writer.write(ifMatch) }
        unsafe writer.write(argument.bytes)
        if !hasLongValue { unsafe writer.write(value) }
    }
}
