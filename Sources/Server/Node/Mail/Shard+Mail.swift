import Monitoring
import Pools
import Safety
import Storage
import Buffers
import Cluster
import HTTPAPI
import Keyspace
import Machine
import Wire

/// Requests for keys of other shards, and their answers.
///
/// Messages are written directly into the mailbox to the other shard. They are published once a
/// turn, after the commit point, so a batch costs one store and at most one wake-up. A request that
/// finds the mailbox full waits in its connection's input. An answer can't wait like that, or two
/// full mailboxes would wait for each other. It goes to a backlog, which is bounded by the slots of
/// the shard that asked.
extension Shard {
    mutating func mailbox(to target: Int) -> Mailbox.Writer {
        nodeState.mailboxes[number * nodeState.shardCount + target].writer
    }

    // MARK: Sending

    /// Whether the mailboxes to all other shards have room for one more request.
    @inline(__always)
    mutating func hasMailRoom() -> Bool {
        nodeState.shardCount == 1 || hasRoomInMailboxes()
    }

    private mutating func hasRoomInMailboxes() -> Bool {
        for target in 0..<nodeState.shardCount where target != number {
            if !mailbox(to: target).hasRoom(Message.requestBytesMax) { return false }
        }
        return true
    }

    /// False: the mailbox is full. Try again next turn.
    mutating func post(_ work: TableWork, to target: Int, ticket: UInt64) -> Bool {
        guard let place = unsafe mailbox(to: target).reserve(messageBytes(work)) else {
            return false
        }
        unsafe write(work, ticket: ticket, to: place)
        return true
    }

    mutating func hasRoom(for work: TableWork, at target: Int) -> Bool {
        mailbox(to: target).hasRoom(messageBytes(work))
    }

    /// Keeps work on a key of this shard until no transaction locks the key. `shard` is nil for a
    /// client of this shard.
    mutating func waitForLock(_ work: TableWork, ticket: UInt64, from shard: Int? = nil) {
        let size = messageBytes(work)
        let message = UnsafeMutableRawBufferPointer.allocate(byteCount: size, alignment: 8)
        unsafe write(work, ticket: ticket, to: message.baseAddress.unsafelyUnwrapped)
        let lockSet = KeyLocks.LockSet(keys: [work.hash])
        unsafe queueBehindLock(UnsafeRawBufferPointer(message), lockSet, from: shard ?? number)
        unsafe message.deallocate()
    }

    /// Queues a read-modify-write until this node is the write leader (the one node of the cluster
    /// that runs such writes). The connection's later requests wait behind it.
    @inline(never)
    mutating func waitForLease(_ work: TableWork, _ line: Line, ticket: UInt64) {
        let target = unsafe store.shard(of: work.key, in: work.table)
        let message = UnsafeMutableRawBufferPointer.allocate(
            byteCount: messageBytes(work), alignment: 8)
        unsafe write(work, ticket: ticket, to: message.baseAddress.unsafelyUnwrapped)
        let payer = Payer(work.asker)
        clientMemory.hold(message.count, for: payer)
        let group = unsafe leaseGroup(of: work.key, in: work.table)
        asLeader(group, pausing: line, awaitsRules: awaitsLogRules(work)) { shard, refusal in
            shard.clientMemory.give(message.count, from: payer)
            guard let refusal else { return unsafe shard.release(message, to: target) }
            unsafe shard.refuseWork(
                UnsafeRawBufferPointer(message), from: shard.number, with: .refused(refusal))
            unsafe message.deallocate()
        }
    }

    private mutating func messageBytes(_ work: TableWork) -> Int {
        let valueInline = unsafe work.value.count <= ReplyMemory.inlineBytesMax
        let ifMatchCount = unsafe work.ifMatch.map { $0.count } ?? 0
        return unsafe MemoryLayout<Message.Work>.size + work.key.count + ifMatchCount
            + work.argument.bytes.count + (valueInline ? work.value.count : 0)
    }

    private mutating func write(
        _ work: TableWork, ticket: UInt64, to place: UnsafeMutableRawPointer
    ) {
        let valueInline = unsafe work.value.count <= ReplyMemory.inlineBytesMax
        let ifMatchCount = unsafe work.ifMatch.map { $0.count } ?? -1
        let payer = work.asker.isSignedIn ? Payer(work.asker) : replyMemory.payer
        var memory: UnsafeMutableRawPointer? = nil
        if !valueInline {
            unsafe clientMemory.hold(work.value.count, for: payer)
            let copy = unsafe UnsafeMutableRawBufferPointer.allocate(
                byteCount: work.value.count, alignment: 8)
            unsafe copy.copyMemory(from: work.value)
            unsafe memory = copy.baseAddress
        }
        unsafe place.storeBytes(
            of: Message.Work(
                work: work.kind, form: work.form, contentType: work.contentType,
                needsSync: work.needsSync, isHead: work.isHead, argument: work.argument.kind,
                asker: work.asker, table: work.table, hash: work.hash, ticket: ticket,
                payer: payer, ttlMs: work.ttlMs, keyCount: UInt32(work.key.count),
                ifMatchCount: Int32(ifMatchCount), argumentCount: UInt32(work.argument.bytes.count),
                valueCount: UInt32(work.value.count), valueMemory: memory),
            as: Message.Work.self)
        var at = unsafe place + MemoryLayout<Message.Work>.size
        func add(_ bytes: UnsafeRawBufferPointer?) {
            guard let bytes = unsafe bytes, let start = bytes.baseAddress else { return }
            unsafe at.copyMemory(from: start, byteCount: bytes.count)
            unsafe at += bytes.count
        }
        unsafe add(work.key)
        unsafe add(work.ifMatch)
        unsafe add(work.argument.bytes)
        if valueInline { unsafe add(work.value) }
    }

    /// Keeps work on a key of this shard until there is memory for its answer, or diverts it to
    /// the strong log. `shard` is nil for a client of this shard.
    mutating func waitForRoom(_ work: TableWork, ticket: UInt64, from shard: Int? = nil) {
        if divert(work, ticket: ticket, from: shard ?? number) { return }
        unsafe withUnsafeTemporaryAllocation(byteCount: messageBytes(work), alignment: 8) {
            unsafe write(work, ticket: ticket, to: $0.baseAddress.unsafelyUnwrapped)
            unsafe waitForRoom(UnsafeRawBufferPointer($0), from: shard ?? number)
        }
    }

    /// Refuses work that has waited in vain.
    mutating func refuseWork(
        _ message: UnsafeRawBufferPointer, from shard: Int,
        with refusal: Outcome = .error(.serviceUnavailable, Outcome.tooMuchHeld)
    ) {
        let work = unsafe message.load(as: Message.Work.self)
        var outcome = refusal
        outcome.extras.retryAfterS = 1
        postAnswer(outcome, to: shard, ticket: work.ticket)
        freeValue(of: work)
    }

    /// Sends an outcome to the shard that asked, now or once the write it reveals is safe. An
    /// answer to this shard takes the same path and arrives at the end of the turn.
    mutating func postAnswer(_ outcome: Outcome, to target: Int, ticket: UInt64) {
        let head = Self.head(of: outcome, ticket: ticket)
        let owners = store.owners
        let count = outcome.mailedCount(owners)
        let long = sharedText(outcome, count: count)
        if target == number || store.commitPoint.mustDelay(outcome) {
            return delayAnswer(
                head, bodyCount: count, long, revealing: outcome.position, to: target
            ) {
                outcome.writeMailed(owners, into: &$0)
            }
        }
        let place = unsafe postAnswer(head, bodyCount: count, long, to: target) {
            outcome.writeMailed(owners, into: &$0)
        }
        if outcome.position > 0 { unsafe mail.revealingAnswers.append(place) }
    }

    @inline(__always)
    private static func head(of outcome: Outcome, ticket: UInt64) -> Message.Answer {
        unsafe Message.Answer(
            status: outcome.status.rawValue, hasTag: outcome.tag != nil, reason: outcome.reason,
            extras: outcome.extras, ticket: ticket, version: outcome.tag?.version ?? 0,
            stamp: outcome.tag?.stamp.rawValue ?? 0, bodyCount: 0, long: nil)
    }

    /// Replies to the HTTP client of this shard that has the ticket.
    mutating func sendAnswer(
        _ status: HTTPStatus, _ extras: AnswerExtras, _ body: ReplyBody, ticket: UInt64
    ) {
        deliver(ticket) { $0.replyBody($1, $2, status, extras, body) }
    }

    /// Sends an outcome that need not wait for this shard's journal to the shard of its client.
    mutating func sendAnswer(_ outcome: Outcome, to target: Int, ticket: UInt64) {
        let owners = store.owners
        let count = outcome.mailedCount(owners)
        let message = UnsafeMutableRawBufferPointer.allocate(
            byteCount: answerBytes(count), alignment: 8)
        unsafe write(
            Self.head(of: outcome, ticket: ticket), bodyCount: count, nil,
            to: message.baseAddress.unsafelyUnwrapped
        ) { outcome.writeMailed(owners, into: &$0) }
        unsafe release(message, to: target)
    }

    /// Returns a pointer to the answer, valid until the mailbox is published.
    @discardableResult
    private mutating func postAnswer(
        _ head: Message.Answer, bodyCount: Int, _ long: SharedBytes?, to target: Int,
        _ write: (inout ByteWriter) -> Void
    ) -> UnsafeMutableRawPointer {
        let size = answerBytes(bodyCount)
        // If there is a backlog, everything queues behind it: answers to one connection keep their
        // order.
        let reserved =
            unsafe mail.backlogs[target].isEmpty ? mailbox(to: target).reserve(size) : nil
        let place =
            unsafe reserved ?? UnsafeMutableRawPointer.allocate(byteCount: size, alignment: 8)
        unsafe self.write(head, bodyCount: bodyCount, long, to: place, write)
        if unsafe reserved == nil {
            unsafe mail.backlogs[target].append(UnsafeRawBufferPointer(start: place, count: size))
        }
        return unsafe place
    }

    private mutating func answerBytes(_ bodyCount: Int) -> Int {
        MemoryLayout<Message.Answer>.size
            + (bodyCount <= ReplyMemory.inlineBytesMax ? bodyCount : 0)
    }

    /// Writes an answer. Copies a long body into shared memory if that has not been done yet.
    private mutating func write(
        _ head: Message.Answer, bodyCount: Int, _ long: SharedBytes?,
        to place: UnsafeMutableRawPointer, _ write: (inout ByteWriter) -> Void
    ) {
        var head = head
        head.bodyCount = UInt32(bodyCount)
        if bodyCount > ReplyMemory.inlineBytesMax {
            let body = long ?? SharedBytes(bodyCount, countedIn: clientMemory, write)
            unsafe head.long = unsafe body.retained
        } else {
            let body = unsafe place + MemoryLayout<Message.Answer>.size
            var writer = unsafe ByteWriter(
                body.assumingMemoryBound(to: UInt8.self), capacity: bodyCount)
            write(&writer)
        }
        unsafe place.storeBytes(of: head, as: Message.Answer.self)
    }

    /// Holds back a reply that this shard has assembled, until the write it reveals is committed.
    mutating func delayAnswer(
        _ status: HTTPStatus, _ body: LongText, revealing position: CommitPosition, ticket: UInt64
    ) {
        let head = Self.head(of: Outcome(status: status, body: .none), ticket: ticket)
        let isLong = body.count > ReplyMemory.inlineBytesMax
        let long =
            isLong
            ? SharedBytes.make(
                body.count, countedIn: clientMemory, for: payer(of: ticket), body.write) : nil
        guard isLong == (long != nil) else {
            replyMemory.callForRoom()
            let outcome = Outcome.error(.serviceUnavailable, Outcome.tooMuchHeld)
            return postAnswer(outcome, to: number, ticket: ticket)
        }
        delayAnswer(
            head, bodyCount: body.count, long, revealing: position, to: number, body.write)
    }

    private mutating func delayAnswer(
        _ head: Message.Answer, bodyCount: Int, _ long: SharedBytes?,
        revealing position: CommitPosition, to target: Int, _ write: (inout ByteWriter) -> Void
    ) {
        let message = UnsafeMutableRawBufferPointer.allocate(
            byteCount: answerBytes(bodyCount), alignment: 8)
        unsafe self.write(
            head, bodyCount: bodyCount, long, to: message.baseAddress.unsafelyUnwrapped, write)
        unsafe store.commitPoint.hold(message, until: position, for: target)
    }

    /// Posts a message that must not get lost. It queues behind the backlog, if there is one.
    mutating func postCopy(_ message: RawSpan, to target: Int) {
        let reserved =
            unsafe mail.backlogs[target].isEmpty ? mailbox(to: target).reserve(message.count) : nil
        let place =
            unsafe reserved
            ?? UnsafeMutableRawPointer.allocate(byteCount: message.count, alignment: 8)
        unsafe place.copyMemory(
            from: message.unsafeBuffer.baseAddress.unsafelyUnwrapped, byteCount: message.count)
        if unsafe reserved == nil {
            unsafe mail.backlogs[target].append(
                UnsafeRawBufferPointer(start: place, count: message.count))
        }
    }

    /// Publishes this turn's messages to the other shards, and wakes those that sleep.
    mutating func publishMailboxes() {
        let shards = nodeState.shardCount
        guard shards > 1 else { return }
        for target in 0..<shards where target != number {
            if unsafe !mail.backlogs[target].isEmpty { drainBacklog(to: target) }
            let writer = mailbox(to: target)
            guard writer.hasUnpublished else { continue }
            writer.publish()
            if nodeState.wakeFlags[target].claimWake() {
                metrics.counters.wakeUps &+= 1
                nodeState.wakers[target].wake()
            }
        }
    }

    /// Whether a message was written after this turn's messages were published. That happens when
    /// flushing requests the next pages of a list, or serves a request that had waited for room.
    mutating func hasUnpublished() -> Bool {
        let shards = nodeState.shardCount
        guard shards > 1 else { return false }
        for target in 0..<shards where target != number {
            if mailbox(to: target).hasUnpublished { return true }
        }
        return false
    }

    mutating func hasBacklog() -> Bool {
        if !mail.postponed.isEmpty || !resp.stalled.isEmpty
            || live.publisher.behindCount > 0
        {
            return true
        }
        return hasUnsentMail()
    }

    /// Whether a message waits for room in a mailbox.
    @inline(__always)
    mutating func hasUnsentMail() -> Bool {
        for target in 0..<nodeState.shardCount
        where unsafe !mail.backlogs[target].isEmpty {
            return true
        }
        return false
    }

    private mutating func drainBacklog(to target: Int) {
        var sent = 0
        let writer = mailbox(to: target)
        while unsafe sent < mail.backlogs[target].count {
            let message = unsafe mail.backlogs[target][sent]
            guard let place = unsafe writer.reserve(message.count) else { break }
            unsafe place.copyMemory(
                from: message.baseAddress.unsafelyUnwrapped, byteCount: message.count)
            unsafe message.deallocate()
            sent += 1
        }
        unsafe mail.backlogs[target].removeFirst(sent)
    }

    // MARK: Receiving

    mutating func readMailboxes() {
        let shards = nodeState.shardCount
        guard shards > 1 else { return }
        for from in 0..<shards where from != number {
            let reader = nodeState.mailboxes[from * shards + number].reader
            // Reads that follow each other are answered together.
            var asked = 0
            var (count, endNs) = (Int32(0), UInt64(0))
            if !reader.isEmpty { takeNewRules() }
            while let message = unsafe reader.next() {
                if unsafe message.load(as: Message.Kind.self) == .read {
                    asked = unsafe addAskedReads(message, after: asked)
                    if asked < PlainRead.aheadMax { continue }
                    answerAskedReads(asked, from: from)
                    asked = 0
                    continue
                }
                metrics.counters.messages &+= 1
                if asked > 0 { answerAskedReads(asked, from: from) }
                asked = 0
                unsafe receive(message, from: from)
                if isLoopOver(&count, &endNs) { break }
            }
            if asked > 0 { answerAskedReads(asked, from: from) }
            reader.consume()
        }
    }

    /// Adds a message's reads to `askedReads`, and returns their new number. Each counts as a message.
    @inline(never)
    private mutating func addAskedReads(_ message: UnsafeRawBufferPointer, after earlier: Int)
        -> Int
    {
        if isLoading { updateTables() }
        let head = unsafe message.baseAddress.unsafelyUnwrapped.assumingMemoryBound(
            to: Message.Reads.self)
        var keys = unsafe MessageParts(of: message, after: MemoryLayout<Message.Reads>.size)
        var count = earlier
        while let key = unsafe keys.next() {
            let hash = unsafe store.keyspace.hashing.hash(head.pointee.table, key.bytes)
            let read = unsafe mail.askedReads + count
            unsafe read.pointee.head = head
            unsafe read.pointee.name = key.bytes
            unsafe read.pointee.hash = hash
            unsafe read.pointee.ticket = key.ticket
            store.keyspace.prepare(hash)
            count &+= 1
        }
        metrics.counters.messages &+= UInt64(truncatingIfNeeded: count &- earlier)
        return count
    }

    /// The sender of a message may know already that the node has loaded, or a table's new name.
    @inline(always)
    private mutating func updateTables() {
        if isLoading { takeLoaded() }
        if store.registry.hasRenamed(since: store.tables) { store.registry.update(&store.tables) }
    }

    mutating func receive(_ message: UnsafeRawBufferPointer, from shard: Int) {
        updateTables()
        switch unsafe message.load(as: Message.Kind.self) {
        case .connection:
            let connection = unsafe message.load(as: Message.Connection.self)
            open(connection.fd, listener: connection.listener)
        case .work:
            if hasLocks, case let hash = unsafe message.load(as: Message.Work.self).hash,
                mustWait(hash)
            {
                unsafe queueBehindLock(message, KeyLocks.LockSet(keys: [hash]), from: shard)
            } else {
                unsafe runMailedWork(message, from: shard)
            }
        case .answer: unsafe deliver(message)
        case .list: unsafe receiveList(message, from: shard)
        case .page: unsafe receivePage(message, from: shard)
        case .login: unsafe receiveLogin(message, from: shard)
        case .forgetLogin:
            unsafe forgetLogin(
                LoginAsker(shard: shard, ticket: message.load(as: Message.ForgetLogin.self).ticket))
        case .listen: unsafe receiveListen(message, from: shard)
        case .ask: unsafe receiveAsk(message, from: shard)
        case .catchUpPage: unsafe receiveCatchUpPage(message)
        case .event: unsafe receiveEvent(message, from: shard)
        case .lost: live.subscribers.queue.append(.lost(from: shard))
        case .command: unsafe receiveCommand(message, from: shard)
        case .order: unsafe receiveOrder(message, from: shard)
        case .survey: unsafe receiveSurvey(message)
        case .task: unsafe receiveTask(message)
        case .commandReply: unsafe receiveReply(message, from: shard)
        case .lock: unsafe receiveLockRequest(message, from: shard)
        case .release: unsafe releaseLocks(message.load(as: Message.Release.self).transaction)
        case .read: invariant(false, "plain reads have arrived outside a mailbox")
        case .readAnswer: unsafe receiveReadAnswer(message)
        case .invalidated: unsafe receiveInvalidated(message)
        case .strong: unsafe receiveStrong(message)
        case .abandoned: unsafe receiveAbandoned(message, from: shard)
        }
    }

    private mutating func runMailedWork(_ message: UnsafeRawBufferPointer, from shard: Int) {
        let head = unsafe message.load(as: Message.Work.self)
        replyMemory.payer = head.payer
        var at = MemoryLayout<Message.Work>.size
        func take(_ count: Int) -> UnsafeRawBufferPointer {
            defer { at += count }
            return unsafe UnsafeRawBufferPointer(rebasing: message[at..<at + count])
        }
        let key = unsafe take(Int(head.keyCount))
        let ifMatch = unsafe head.ifMatchCount < 0 ? nil : take(Int(head.ifMatchCount))
        var argument = unsafe TableWork.Argument(kind: head.argument)
        if head.argument != .none { unsafe argument.bytes = take(Int(head.argumentCount)) }
        let value: UnsafeRawBufferPointer
        if let memory = unsafe head.valueMemory {
            unsafe value = unsafe UnsafeRawBufferPointer(
                start: memory, count: Int(head.valueCount))
        } else {
            unsafe value = unsafe take(Int(head.valueCount))
        }
        let work = unsafe TableWork(
            kind: head.work, form: head.form, contentType: head.contentType,
            needsSync: head.needsSync, isHead: head.isHead, asker: head.asker, table: head.table,
            hash: head.hash, ttlMs: head.ttlMs, key: key, value: value, ifMatch: ifMatch,
            argument: argument)
        let start = Clock.ticks()
        var outcome = runWork(work)
        if tookLong(since: start) { charge(work, ticket: head.ticket, from: shard, since: start) }
        if outcome.mustWait {
            if divert(work, ticket: head.ticket, from: shard) { return freeValue(of: head) }
            return unsafe waitForRoom(message, from: shard)
        }
        if outcome.status.isTrouble {
            outcome = explain(outcome, of: work, to: shard, ticket: head.ticket)
        }
        postAnswer(outcome, to: shard, ticket: head.ticket)
        if tookLong(since: start) { charge(work, ticket: head.ticket, from: shard, since: start) }
        freeValue(of: head)
    }

    private func freeValue(of head: Message.Work) {
        if let memory = unsafe head.valueMemory {
            unsafe memory.deallocate()
            clientMemory.give(Int(head.valueCount), from: head.payer)
        }
    }

    private mutating func deliver(_ message: UnsafeRawBufferPointer) {
        let head = unsafe message.load(as: Message.Answer.self)
        let long = unsafe head.long.map { unsafe SharedBytes.taken($0) }
        let start = MemoryLayout<Message.Answer>.size
        let bytes =
            unsafe long?.bytes
            ?? UnsafeRawBufferPointer(rebasing: message[start..<start + Int(head.bodyCount)])
        var answer = unsafe Answer(
            status: HTTPStatus(rawValue: head.status).unsafelyUnwrapped,
            tag: head.hasTag ? (head.version, Stamp(rawValue: head.stamp)) : nil,
            reason: head.reason, extras: head.extras, body: bytes)
        defer { withExtendedLifetime(long) {} }
        if head.reason == .none { return deliver(answer, long, ticket: head.ticket) }
        let count = unsafe ErrorText.bodyCount(bytes)
        unsafe withUnsafeTemporaryAllocation(of: UInt8.self, capacity: count) { room in
            var writer = unsafe ByteWriter(room.baseAddress.unsafelyUnwrapped, capacity: count)
            unsafe ErrorText.write(bytes, into: &writer)
            unsafe answer.sentence = bytes
            unsafe answer.body = UnsafeRawBufferPointer(writer.written)
            deliver(answer, nil, ticket: head.ticket)
        }
    }

    private mutating func deliver(_ answer: Answer, _ long: SharedBytes?, ticket: UInt64) {
        guard let place = mail.pending.place(of: ticket) else { return }
        switch mail.pending.recipient(place) {
        case .manyKeys(let request, let slot):
            mail.pending.give(place)
            unsafe manyKeysReplied(request, Int(slot), answer, long)
        case .question(let question):
            mail.pending.give(place)
            unsafe questionAnswered(question, answer, long)
        case .closure:
            let then = mail.pending.takeClosure(place)
            then(&self, answer)
        case .line, .login, .transaction: deliver(ticket) { $0.replyAnswer($1, $2, answer, long) }
        }
    }
}

/// An error is mailed as its sentence, so that the receiver has it without reading JSON.
extension Outcome {
    @inline(__always)
    fileprivate func mailedCount(_ owners: OwnerNumbers) -> Int {
        if reason == .none { return bodyCount(owners) }
        return unsafe error?.withBytes { $0.count } ?? 0
    }

    @inline(__always)
    fileprivate func writeMailed(_ owners: OwnerNumbers, into writer: inout ByteWriter) {
        if reason == .none { return writeBody(owners, into: &writer) }
        unsafe error?.withBytes { unsafe writer.write($0) }
    }
}
