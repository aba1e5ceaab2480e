import Buffers
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import Storage
import Wire

extension Message {
    /// A RESP command, sent to the shard that owns its keys. The packed words follow in the same
    /// message, or are in memory of their own if they are long.
    ///
    /// It is safe because each use of its unmanaged reference needs an `unsafe` mark.
    @safe struct Command: MessageHead {
        static var kind: Kind { .command }
        let kind = Self.kind
        /// 0: no reply is expected.
        var ticket: UInt64
        var context: RESPContext
        var facts: CommandFacts
        var packedBytes: UInt32
        /// The words of a long command, retained for the receiver.
        var memory: Unmanaged<OwnedBytes>?
    }

    /// The complete reply to a command, as the client receives it.
    ///
    /// It is safe because each use of its unmanaged reference needs an `unsafe` mark.
    @safe struct CommandReply: MessageHead {
        static var kind: Kind { .commandReply }
        let kind = Self.kind
        var ticket: UInt64
        var count: UInt32
        /// The position of the last record that the command's transaction has in the journal of the
        /// replying shard; 0: none.
        var last: CommitPosition
        /// The write that this reply reveals did not reach the journal. The client gets an error
        /// instead.
        var isWithheld = false
        /// Retained for the receiver. nil: the reply's bytes follow in the same message.
        var long: Unmanaged<LongReply>?
    }
}

/// Sends commands to other shards, and their replies back.
extension Shard {
    // MARK: Sending

    /// Like `awaitAnswer`. A command whose reply is discarded takes a slot too, which limits how
    /// many commands are in flight.
    @inline(__always)
    mutating func awaitCommandReply(
        _ connection: Connection, in slot: consuming SlotReservation, pauses: Bool = false
    ) -> UInt64 {
        let ticket = awaitAnswer(connection, [], in: slot, pauses: pauses)
        mail.pending[connection.lastPending].command = lastCommand(of: connection)
        if resp.mutes {
            mail.pending[connection.lastPending].isMuted = true
        }
        return ticket
    }

    /// Sends a command to the shard that owns its keys. The reply gets the next place in the
    /// connection's order of replies. False: there is no room now, so the command must be tried
    /// again next turn.
    mutating func sendCommand(
        _ connection: Connection, _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        to target: Int
    ) -> Bool {
        let packed = words.packedBytes
        let isInline = packed <= ReplyMemory.inlineBytesMax
        let size = MemoryLayout<Message.Command>.stride + (isInline ? packed : 0)
        let mustSend = resp.mustSend
        guard mustSend || target == number || mailbox(to: target).hasRoom(size) else {
            return false
        }
        guard let slot = replySlots.reserve(for: .request) else {
            guard mustSend else { return false }
            resp.out.error(Self.busy)
            return true
        }
        if !isInline, !replyMemory.admits(packed) {
            resp.out.error(RedisError.outOfRoom)
            return true
        }
        flushReplies(connection)
        guard connection.state == .open else { return true }
        let blocks = facts.flags.contains(.blocking)
        let ticket = awaitCommandReply(connection, in: slot, pauses: blocks)
        if blocks {
            mail.pending[connection.lastPending].waitsOn = UInt8(target + 1)
            connection.flags.insert(.waiting)
        }
        post(facts, words, context, to: target, ticket: ticket)
        return true
    }

    /// Puts a command into a shard's mailbox, or into the backlog if the mailbox is full. A command
    /// for this shard itself runs at once, or waits while its keys are locked.
    mutating func post(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext, to target: Int,
        ticket: UInt64
    ) {
        let packed = words.packedBytes
        let isInline = packed <= ReplyMemory.inlineBytesMax
        var memory: Unmanaged<OwnedBytes>? = nil
        if !isInline {
            clientMemory.hold(packed, for: Payer(context.caller))
            unsafe memory = .passRetained(OwnedBytes(packing: words))
        }
        let head = unsafe Message.Command(
            ticket: ticket, context: context, facts: facts, packedBytes: UInt32(packed),
            memory: memory)
        let bodyCount = isInline ? packed : 0
        func writeBody(_ body: inout ByteWriter) {
            if isInline { unsafe words.pack(to: body.reserve(packed)) }
        }
        if target == number {
            head.withMessage(bodyCount: bodyCount, body: { writeBody(&$0) }) {
                receiveCommand($0, from: target)
            }
        } else {
            postMessage(head, to: target, bodyCount: bodyCount, body: { writeBody(&$0) })
        }
    }

    // MARK: Receiving

    /// `isFollower`: the command has waited among its transaction's `Followers`, and is next.
    mutating func receiveCommand(
        _ message: MessageView, from shard: Int, isFollower: Bool = false
    ) {
        var head = message.head(as: Message.Command.self)
        replyMemory.payer = Payer(head.context.caller)
        let packed =
            unsafe head.memory.map { unsafe UnsafeRawPointer($0.takeUnretainedValue().start) }
            ?? message.bytes.unsafeBuffer.baseAddress! + MemoryLayout<Message.Command>.stride
        let words = unsafe RESPWords(packed: packed)
        if head.context.ownsLocks {
            if head.context.step == .weigh {
                turn.isClockDue = true
                replyWeight(head, words, to: shard)
                return freeWords(head)
            }
            if !transactions.unlockedKeys.isEmpty { restrictToLocked(&head, words) }
        } else if hasLocks, mustWait(head.facts, words, head.context) {
            guard head.facts.hasOneKey || mayLock(head.facts, words, head.context) else {
                return refuseToWait(head, from: shard, RedisError.noPermission)
            }
            if hasOverdueScript { return refuseToWait(head, from: shard, Self.busyScript) }
            guard replyMemory.admits(message.count) else {
                return refuseToWait(head, from: shard, RedisError.outOfRoom)
            }
            let lockSet = lockSet(head.facts, words, head.context)
            return queueBehindLock(message, lockSet, from: shard)
        }
        if head.context.ownsLocks, !isFollower, hasFollowers,
            queueAsFollower(message, of: head.context.transaction, from: shard)
        {
            return
        }
        if store.agreesOnLogs, mustDivert(head.facts, words, head.context) {
            if let why = refusalToDivert(head.facts, words, head.context) {
                return refuseToWait(head, from: shard, why)
            }
            divert(head.facts, words, head.context, ticket: head.ticket, from: shard)
            return freeWords(head)
        }
        if head.context.step == .whole, isLong(head.facts, words, head.context) {
            guard mayLock(head.facts, words, head.context) else {
                return refuseToWait(head, from: shard, RedisError.noPermission)
            }
            return beginLong(head, words, from: shard)
        }
        if head.context.step == .borrow, isLongWithLent(head.facts, words, head.context) {
            return beginLong(head, words, from: shard)
        }
        let state = respState
        let start = resp.out.count
        let revealedBefore = store.revealedWrite
        store.revealedWrite = 0
        resp.out.version = head.context.version
        let range = store.journalRange
        store.journalRange = JournalRange(transaction: head.context.transaction)
        // An earlier step has reserved journal space for this one. Release it, so that this step
        // can use it.
        if head.context.ownsLocks { store.releaseJournalRoom(for: head.context.transaction) }
        scratch.mayWait =
            head.facts.flags.contains(.blocking) && !head.context.ownsLocks && head.ticket != 0
        execute(head.facts, words, head.context, into: &state.value.out)
        scratch.mayWait = false
        if let wait = scratch.waits {
            scratch.waits = nil
            beginWaiting(head, words, wait, from: shard)
            store.journalRange = range
            store.revealedWrite = revealedBefore
            return freeWords(head)
        }
        let last = store.journalRange.last
        store.noteUncommitted(store.journalRange)
        store.journalRange = range
        let reply = unsafe resp.out.written.bytes.extracting(droppingFirst: start)
        if head.ticket != 0 {
            postReply(
                reply, Self.parts(resp.out, from: start), telling: store.revealedWrite,
                last: last, to: shard, ticket: head.ticket)
        }
        store.revealedWrite = revealedBefore
        if start == 0 {
            resp.out.removeAll()
        } else {
            resp.out.rewind(to: start)
        }
        freeWords(head)
        serveWaiting()
    }

    private mutating func freeWords(_ head: Message.Command) {
        guard let memory = unsafe head.memory else { return }
        turn.isClockDue = true
        unsafe memory.release()
        clientMemory.give(Int(head.packedBytes), from: Payer(head.context.caller))
    }

    /// Refuses a command that would have to wait for a lock, or to take one.
    private mutating func refuseToWait(
        _ head: Message.Command, from shard: Int, _ why: StaticString
    ) {
        if head.ticket != 0 {
            let refusal = RESPText.error(why)
            postReply(refusal.bytes, telling: 0, to: shard, ticket: head.ticket)
        }
        freeWords(head)
    }

    /// Sends a reply to the shard that waits for it: now, or once the write it reveals is durable.
    mutating func postReply(
        _ bytes: RawSpan, _ parts: [LongText.Part] = [],
        telling position: CommitPosition, last: CommitPosition = 0, to target: Int,
        ticket: UInt64
    ) {
        if store.commitPoint.waitsForDisk, store.commitPoint.mustDelay(position) {
            return delayReply(
                bytes, parts, telling: position, last: last, to: target, ticket: ticket)
        }
        if target == number {
            return deliverReply(ticket, bytes, parts, last, from: number)
        }
        let head = Self.head(ofReply: bytes, parts, last: last, ticket: ticket)
        postMessage(head, to: target, revealsWrite: position > 0, bodyCount: Int(head.count)) {
            if head.count > 0 { $0.write(bytes) }
        }
    }

    /// Holds a reply back until the write that it reveals, at `position`, is durable.
    mutating func delayReply(
        _ bytes: RawSpan, _ parts: [LongText.Part] = [],
        telling position: CommitPosition, last: CommitPosition = 0, to target: Int,
        ticket: UInt64
    ) {
        let head = Self.head(ofReply: bytes, parts, last: last, ticket: ticket)
        let message = KeptMessage(head, bodyCount: Int(head.count)) {
            if head.count > 0 { $0.write(bytes) }
        }
        store.commitPoint.hold(message.storage, until: position, for: target)
    }

    /// A long reply is copied, and its message has no body.
    @inline(always)
    private static func head(
        ofReply bytes: RawSpan, _ parts: [LongText.Part], last: CommitPosition, ticket: UInt64
    ) -> Message.CommandReply {
        var head = unsafe Message.CommandReply(ticket: ticket, count: 0, last: last, long: nil)
        if parts.isEmpty, bytes.count <= ReplyMemory.inlineBytesMax {
            head.count = UInt32(bytes.count)
        } else {
            unsafe head.long = .passRetained(LongReply(LongText(Array(bytes), parts)))
        }
        return head
    }

    /// Marks a reply whose write did not reach the journal. See `Shard.commit`.
    func withholdReply(_ place: UnsafeMutableRawPointer) {
        unsafe place.assumingMemoryBound(to: Message.CommandReply.self).pointee.isWithheld = true
    }

    mutating func receiveReply(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.CommandReply.self)
        let long = unsafe head.long?.takeRetainedValue()
        if head.isWithheld {
            let refusal: StaticString = "-MISCONF The node cannot write to its disk\r\n"
            return deliverReply(head.ticket, refusal.bytes, [], head.last, from: shard)
        }
        if let long {
            let text = long.text.text
            return deliverReply(head.ticket, text.bytes, long.text.parts, head.last, from: shard)
        }
        var body = message.body(after: head)
        deliverReply(head.ticket, body.take(head.count), [], head.last, from: shard)
    }

    private mutating func deliverReply(
        _ ticket: UInt64, _ bytes: RawSpan, _ parts: [LongText.Part],
        _ last: CommitPosition, from shard: Int
    ) {
        guard let place = mail.pending.place(of: ticket) else { return }
        if case .transaction(let id, let slot) = mail.pending.recipient(place) {
            mail.pending.give(place)
            return deliverToTransaction(id, slot: Int(slot), bytes, parts, last, from: shard)
        }
        // Replies that have only waited for the disk name no command, and are counted already.
        if bytes.first == UInt8(ascii: "-"),
            let command = mail.pending[place].command,
            let connection = connection(of: ticket)
        {
            countError(Array(bytes), of: command, connection)
        }
        let isMuted = mail.pending[place].isMuted
        if parts.isEmpty, !isMuted, connection(of: ticket)?.flags.contains(.logsRefusals) == false {
            return deliverInOrder(ticket, whole: bytes)
        }
        deliverInOrder(ticket) { shard, connection, _ in
            if connection.flags.contains(.logsRefusals) {
                shard.logRefusal(connection, ticket, reply: bytes)
            }
            if isMuted { return }
            if !shard.append(connection, bytes, parts) { shard.close(connection) }
        }
    }

    @inline(never)
    private mutating func deliverToTransaction(
        _ id: SlotID<RESPTransaction>, slot: Int, _ bytes: RawSpan,
        _ parts: [LongText.Part], _ last: CommitPosition, from shard: Int
    ) {
        let transaction = resp.coordinated[id]
        if last > 0 { transaction.note(last, of: shard) }
        if parts.isEmpty, bytes.count <= ReplyMemory.inlineBytesMax {
            let reply = keep(bytes, of: transaction, isNeeded: last > 0)
            return transactionReplied(transaction, slot, reply)
        }
        if transaction.passesOn(slot) {
            transaction.longReplies[slot] = LongText(Array(bytes), parts)
            return transactionReplied(transaction, slot, [])
        }
        let all = LongText(Array(bytes), parts).flattened(
            heldBy: transaction.heldReplies, isNeeded: last > 0)
        if all == nil { replyMemory.callForRoom() }
        transactionReplied(transaction, slot, all ?? RESPTransaction.outOfRoom)
    }
}

extension OwnedBytes {
    convenience init(packing words: RESPWords) {
        unsafe self.init(uninitializedCount: words.packedBytes)
        unsafe words.pack(to: start)
    }
}
