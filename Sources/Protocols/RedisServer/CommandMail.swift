import Buffers
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

extension Message {
    /// A RESP command, sent to the shard that owns its keys. The packed arguments follow in the
    /// same message, or are in memory of their own if they are long.
    ///
    /// It is safe because each use of its unmanaged reference needs an `unsafe` mark.
    @safe struct Command: MessageHead {
        static var kind: Kind { .command }
        let kind = Self.kind
        /// 0: no reply is expected.
        let ticket: UInt64
        private(set) var context: RESPContext
        let metadata: CommandMetadata
        let packedBytes: UInt32
        /// The arguments of a long command, retained for the receiver.
        let memory: Unmanaged<OwnedBytes>?

        mutating func denyWrites() { context.caller = context.caller.adding(.writesNothing) }

        mutating func makeIrrevocable() { context.caller = context.caller.irrevocable }

        mutating func makeWhole() { context.step = .whole }
    }

    /// The complete reply to a command, as the client receives it.
    ///
    /// It is safe because each use of its unmanaged reference needs an `unsafe` mark.
    @safe struct CommandReply: MessageHead {
        static var kind: Kind { .commandReply }
        let kind = Self.kind
        let ticket: UInt64
        fileprivate(set) var count: UInt32
        /// The position of the last record that the command's transaction has in the journal of the
        /// replying shard; 0: none.
        let last: CommitPosition
        /// The write that this reply reveals did not reach the journal. The client gets an error
        /// instead.
        private(set) var isWithheld = false
        /// Retained for the receiver. nil: the reply's bytes follow in the same message.
        fileprivate(set) var long: Unmanaged<LongReply>?

        mutating func withhold() { isWithheld = true }
    }
}

/// Sends commands to other shards, and their replies back.
enum CommandMail {
    // MARK: Sending

    /// Like `enqueuePendingReply`. A command whose reply is discarded takes a slot too, which
    /// limits how many commands are in flight.
    @inline(__always)
    static func reserveReplyTicket(
        for connection: Connection, in slot: consuming SlotReservation, pauses: Bool = false,
        on shard: inout Shard
    ) -> UInt64 {
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: pauses)
        guard let session = connection.resp else { return ticket }
        let command = shard[.redis].sessions[session].info.lastCommand
        let isMuted = shard[.redis].sessions[session].mode.isMuted
        shard.mail.pending[connection.lastPending].command = command
        if isMuted { shard.mail.pending[connection.lastPending].isMuted = true }
        return ticket
    }

    /// Sends a command to the shard that owns its keys. The reply gets the next position in the
    /// connection's order of replies. False: there is no capacity now, so the command must be tried
    /// again next turn.
    static func sendCommand(
        for connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments,
        context: RESPContext, to target: Int, on shard: inout Shard
    ) -> Bool {
        let packed = arguments.packedBytes
        let isInline = packed <= ReplyMemory.inlineBytesMax
        let size = MemoryLayout<Message.Command>.stride + (isInline ? packed : 0)
        guard
            target == shard.shardIndex || shard.hasMailCapacity(for: size, to: target)
                || shard[.redis].sessions[session].mustSend
        else {
            return false
        }
        guard let slot = shard.replySlots.reserve(for: .request) else {
            guard shard[.redis].sessions[session].mustSend else { return false }
            shard[.redis].out.writeError(RedisError.busy)
            return true
        }
        if !isInline, !shard.replyMemory.admits(packed, for: Tenant(context.caller)) {
            shard[.redis].out.writeError(RedisError.outOfClientMemory)
            return true
        }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return true }
        let blocks = metadata.flags.contains(.blocking)
        let ticket = reserveReplyTicket(for: connection, in: slot, pauses: blocks, on: &shard)
        if blocks {
            shard.mail.pending[connection.lastPending].waitsOn = UInt8(target + 1)
            connection.didBlock()
        }
        postCommand(metadata, arguments, context: context, to: target, ticket: ticket, on: &shard)
        return true
    }

    /// Puts a command into a shard's mailbox, or into the backlog if the mailbox is full. A command
    /// for this shard itself runs at once, or waits while its keys are locked.
    static func postCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        to target: Int, ticket: UInt64, on shard: inout Shard
    ) {
        let packed = arguments.packedBytes
        let isInline = packed <= ReplyMemory.inlineBytesMax
        var memory: Unmanaged<OwnedBytes>? = nil
        if !isInline {
            shard.clientMemory.forceAcquire(packed, for: Tenant(context.caller))
            unsafe memory = .passRetained(OwnedBytes(packing: arguments))
        }
        let head = unsafe Message.Command(
            ticket: ticket, context: context, metadata: metadata, packedBytes: UInt32(packed),
            memory: memory)
        let bodyCount = isInline ? packed : 0
        func writeBody(_ body: inout ByteWriter) {
            if isInline { unsafe arguments.pack(to: body.appendUninitialized(packed)) }
        }
        if target == shard.shardIndex {
            head.withMessage(bodyCount: bodyCount, body: { writeBody(&$0) }) {
                receiveCommand($0, from: target, on: &shard)
            }
        } else {
            shard.postMessage(head, to: target, bodyCount: bodyCount, body: { writeBody(&$0) })
        }
    }

    /// Runs a step that has no reply on every shard. `context.step` says what the words mean.
    static func announce(_ words: [[UInt8]], context: RESPContext, on shard: inout Shard) {
        let metadata = shard[.redis].lookup.metadata(of: .publish)
        PackedCommand(words).withArguments { arguments in
            for other in 0..<shard.shardCount where other != shard.shardIndex {
                postCommand(metadata, arguments, context: context, to: other, ticket: 0, on: &shard)
            }
            if context.step == .monitor {
                Monitors.deliverToMonitors(arguments, context, on: &shard)
            } else {
                KeyEvents.deliverKeyEvent(arguments, context, on: &shard)
            }
        }
    }

    // MARK: Receiving

    /// `wasDeferred`: the command has waited among its transaction's `DeferredCommands`, and is
    /// next.
    static func receiveCommand(
        _ message: MessageView, from sender: Int, wasDeferred: Bool = false, on shard: inout Shard
    ) {
        var head = message.head(as: Message.Command.self)
        let packed =
            unsafe head.memory.map { unsafe UnsafeRawPointer($0.takeUnretainedValue().start) }
            ?? message.bytes.unsafeBuffer.baseAddress! + MemoryLayout<Message.Command>.stride
        let arguments = unsafe RESPArguments(packed: packed)
        if head.context.ownsLocks {
            shard.transactions.locks.beginUse(by: head.context.transaction)
            if head.context.step == .estimateCost {
                shard.turn.isClockDue = true
                CostEstimate.replyWithEstimate(head, arguments, to: sender, on: &shard)
                return head.freeArguments(on: &shard)
            }
            if !shard.transactions.unlockedKeys.isEmpty {
                head.denyWritesIfKeysUnlocked(arguments, on: shard)
            }
        } else if shard.hasLocks,
            CommandLocks.mustWait(head.metadata, arguments, context: head.context, on: &shard)
        {
            guard
                head.metadata.hasOneKey
                    || CommandLocks.mayLock(
                        head.metadata, arguments, context: head.context, on: &shard)
            else {
                return head.refuse(from: sender, with: RedisError.noPermission, on: &shard)
            }
            if shard[.redis].scripts.hasOverdueScript {
                return head.refuse(from: sender, with: RedisError.busyScript, on: &shard)
            }
            guard shard.replyMemory.admits(message.count, for: Tenant(head.context.caller)) else {
                return head.refuse(from: sender, with: RedisError.outOfClientMemory, on: &shard)
            }
            return head.queueBehindLock(message, arguments, from: sender, on: &shard)
        }
        if head.context.ownsLocks, !wasDeferred, !shard[.redis].deferredCommands.isEmpty,
            shard[.redis].deferredCommands.defers(
                (OwnedMessage(copying: message), sender), of: head.context.transaction)
        {
            return
        }
        // It was sent as a plain write. Its client's later writes may have been agreed meanwhile.
        if shard.store.isInCluster, head.context.step == .whole, !head.context.ownsLocks,
            head.metadata.flags.contains(.write), shard.store.isOrdered(head.context.table)
        {
            return head.refuse(from: sender, with: RedisError.needsMajority, on: &shard)
        }
        if head.context.step == .whole,
            LongCommands.isLong(head.metadata, arguments, context: head.context, on: &shard)
        {
            guard CommandLocks.mayLock(head.metadata, arguments, context: head.context, on: &shard)
            else {
                return head.refuse(from: sender, with: RedisError.noPermission, on: &shard)
            }
            return LongCommands.startLongCommand(head, arguments, from: sender, on: &shard)
        }
        if head.context.step == .borrow,
            LongCommands.isLongWithLentRecords(
                head.metadata, arguments, context: head.context, on: &shard)
        {
            return LongCommands.startLongCommand(head, arguments, from: sender, on: &shard)
        }
        head.executeAndReply(arguments, from: sender, on: &shard)
    }

    /// Sends a reply to the shard that waits for it: now, or once the write it reveals is durable.
    static func postReply(
        _ bytes: RawSpan, parts: [LongText.Part] = [], revealing position: CommitPosition,
        last: CommitPosition = 0, to target: Int, ticket: UInt64, on shard: inout Shard
    ) {
        if shard.store.commitPoint.waitsForDisk,
            shard.store.commitPoint.mustDelayReply(revealing: position)
        {
            return holdReplyUntilDurable(
                bytes, parts: parts, revealing: position, last: last, to: target, ticket: ticket,
                at: &shard.store.commitPoint)
        }
        if target == shard.shardIndex {
            return deliverReply(
                ticket: ticket, bytes, parts: parts, last: last, from: shard.shardIndex, on: &shard)
        }
        let head = Self.makeHead(forReply: bytes, parts: parts, last: last, ticket: ticket)
        shard.postMessage(head, to: target, revealsWrite: position > 0, bodyCount: Int(head.count))
        {
            if head.count > 0 { $0.write(bytes) }
        }
    }

    /// Holds a reply back until the write that it reveals, at `position`, is durable.
    static func holdReplyUntilDurable(
        _ bytes: RawSpan, parts: [LongText.Part] = [], revealing position: CommitPosition,
        last: CommitPosition = 0, to target: Int, ticket: UInt64, at commitPoint: inout CommitPoint
    ) {
        let head = Self.makeHead(forReply: bytes, parts: parts, last: last, ticket: ticket)
        let message = OwnedMessage(head, bodyCount: Int(head.count)) {
            if head.count > 0 { $0.write(bytes) }
        }
        commitPoint.hold(message.storage, until: position, for: target)
    }

    /// A long reply is copied, and its message has no body.
    @inline(always)
    private static func makeHead(
        forReply bytes: RawSpan, parts: [LongText.Part], last: CommitPosition, ticket: UInt64
    ) -> Message.CommandReply {
        var head = unsafe Message.CommandReply(ticket: ticket, count: 0, last: last, long: nil)
        if parts.isEmpty, bytes.count <= ReplyMemory.inlineBytesMax {
            head.count = UInt32(bytes.count)
        } else {
            unsafe head.long = .passRetained(LongReply(LongText(Array(bytes), parts)))
        }
        return head
    }

    static func receiveReply(_ message: MessageView, from sender: Int, on shard: inout Shard) {
        let head = message.head(as: Message.CommandReply.self)
        let long = unsafe head.long?.takeRetainedValue()
        if head.isWithheld {
            let refusal: StaticString = "-MISCONF The node cannot write to its disk\r\n"
            return deliverReply(
                ticket: head.ticket, refusal.bytes, parts: [], last: head.last, from: sender,
                on: &shard)
        }
        if let long {
            let text = long.text.text
            return deliverReply(
                ticket: head.ticket, text.bytes, parts: long.text.parts, last: head.last,
                from: sender, on: &shard)
        }
        var body = message.body(after: head)
        deliverReply(
            ticket: head.ticket, body.read(count: head.count), parts: [], last: head.last,
            from: sender, on: &shard)
    }

    private static func deliverReply(
        ticket: UInt64, _ bytes: RawSpan, parts: [LongText.Part], last: CommitPosition,
        from sender: Int, on shard: inout Shard
    ) {
        guard let index = shard.mail.pending.index(ofTicket: ticket) else { return }
        if case .transaction(let id, let slot) = shard.mail.pending.recipient(at: index) {
            shard.mail.pending.releaseSlot(at: index)
            let transaction = shard[.redis].coordinator[SlotID(rawValue: id)]
            return transaction.receiveReply(
                bytes, parts: parts, slot: Int(slot), last: last, from: sender, on: &shard)
        }
        // Replies that have only waited for the disk name no command, and are counted already.
        if bytes.first == UInt8(ascii: "-"),
            let command = shard.mail.pending[index].command,
            let connection = shard.connection(ofTicket: ticket)
        {
            ErrorCounting.countError(Array(bytes), of: command, for: connection, on: &shard)
        }
        let isMuted = shard.mail.pending[index].isMuted
        if parts.isEmpty, !isMuted,
            shard.connection(ofTicket: ticket)?.flags.contains(.logsRefusals) == false
        {
            return shard.deliverReplyInOrder(ticket, whole: bytes)
        }
        shard.deliverReplyInOrder(ticket) { shard, connection, _ in
            if connection.flags.contains(.logsRefusals) {
                shard.metrics.loggedRequests.command(of: connection, ticket: ticket)?
                    .log(ifRefusedBy: bytes, for: connection, on: &shard)
            }
            if isMuted { return }
            if !shard.appendOutput(connection, text: bytes, parts: parts) {
                shard.close(connection)
            }
        }
    }
}

extension Message.Command {
    /// Runs a command that need not wait and is not long, and sends its reply.
    @inline(always)
    fileprivate func executeAndReply(
        _ arguments: RESPArguments, from sender: Int, on shard: inout Shard
    ) {
        let state = unsafe shard.stateAddress(of: .redis)
        let start = shard[.redis].out.count
        let revealedBefore = shard.store.commitPoint.takeRevealed()
        shard[.redis].out.version = context.version
        let range = shard.store.transactions.enter(context.transaction)
        // An earlier step has reserved journal space for this one. Release it, so that this step
        // can use it.
        if context.ownsLocks { shard.store.releaseJournalSpace(for: context.transaction) }
        shard[.redis].scratch.mayWait =
            metadata.flags.contains(.blocking) && !context.ownsLocks && ticket != 0
        unsafe Execution.execute(
            metadata, arguments, context: context, into: &state.pointee.out, on: &shard)
        shard[.redis].scratch.mayWait = false
        if let wait = shard[.redis].scratch.waits {
            shard[.redis].scratch.waits = nil
            Blocking.blockClient(self, arguments: arguments, wait: wait, from: sender, on: &shard)
            shard.store.transactions.leave(for: range)
            shard.store.commitPoint.reveal(upTo: revealedBefore)
            return freeArguments(on: &shard)
        }
        let last = shard.store.transactions.markUncommitted()
        shard.store.transactions.leave(for: range)
        let reply = unsafe shard[.redis].out.written.bytes.extracting(droppingFirst: start)
        if ticket != 0 {
            CommandMail.postReply(
                reply, parts: LongReplies.referencedParts(of: shard[.redis].out, from: start),
                revealing: shard.store.commitPoint.revealed, last: last, to: sender, ticket: ticket,
                on: &shard)
        }
        shard.store.commitPoint.reveal(upTo: revealedBefore)
        if start == 0 {
            shard[.redis].out.removeAll()
        } else {
            shard[.redis].out.rewind(to: start)
        }
        freeArguments(on: &shard)
        Blocking.serveBlockedClients(on: &shard)
    }

    @inline(never)
    fileprivate func queueBehindLock(
        _ message: MessageView, _ arguments: RESPArguments, from sender: Int, on shard: inout Shard
    ) {
        let lockSet = CommandLocks.lockSet(metadata, arguments, context: context, on: shard)
        guard
            metadata.flags.contains(.write)
                || ClusterCommands.isReadModifyWrite(metadata, arguments)
        else {
            return shard.queueBehindLock(message, lockSet: lockSet, from: sender, withoutLease: nil)
        }
        shard.queueBehindLock(message, lockSet: lockSet, from: sender) { shard, _ in
            refuse(from: sender, with: Shard.lostLeaseInRESP, on: &shard)
        }
    }

    fileprivate func freeArguments(on shard: inout Shard) {
        guard let memory = unsafe memory else { return }
        shard.turn.isClockDue = true
        unsafe memory.release()
        shard.clientMemory.release(Int(packedBytes), from: Tenant(context.caller))
    }

    /// Refuses a command that would have to wait for a lock, or to take one.
    fileprivate func refuse(
        from sender: Int, with reason: StaticString, on shard: inout Shard
    ) {
        if ticket != 0 {
            let refusal = RESPText.error(reason)
            CommandMail.postReply(
                refusal.bytes, revealing: 0, to: sender, ticket: ticket, on: &shard)
        }
        freeArguments(on: &shard)
    }
}

extension OwnedBytes {
    convenience init(packing arguments: RESPArguments) {
        unsafe self.init(uninitializedCount: arguments.packedBytes)
        unsafe arguments.pack(to: start)
    }
}
