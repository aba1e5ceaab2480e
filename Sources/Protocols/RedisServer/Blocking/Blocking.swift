import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Serves blocked clients, which wait for elements.
///
/// If all keys of a client are on one shard, the client waits there. That shard runs the command as
/// soon as a key has an element. If the keys are on several shards, the client's own shard keeps
/// the command and joins the queue of each key. When a key's shard wakes it, it retries the command
/// as a transaction.
enum Blocking {
    /// One change can wake thousands of clients. After this time, the rest waits for the next turn.
    private static var servingNsMax: UInt64 { 10_000_000 }

    /// Blocks the command that has just run, and keeps a copy of its arguments.
    static func blockClient(
        _ head: Message.Command, arguments: RESPArguments, wait: (kind: ValueKind, ms: UInt64),
        from sender: Int, on shard: inout Shard
    ) {
        let retried = shard[.redis].scratch.retriedArguments.take()
        let table = head.context.table
        let keys = waitedKeyIndices(head.metadata, arguments).map {
            WaitingClients.WaitingKey(table: table, name: Array(arguments[$0]))
        }
        guard let held = reserveMemoryForWait(arguments, of: head.context.caller, on: &shard) else {
            let refusal = RESPTransaction.outOfClientMemory
            return CommandMail.postReply(
                refusal.bytes, revealing: 0, to: sender, ticket: head.ticket, on: &shard)
        }
        var command = CommandQueue()
        if let retried {
            retried.withArguments {
                _ = command.append(head.metadata, context: head.context, arguments: $0)
            }
        } else {
            command.append(head.metadata, context: head.context, arguments: arguments)
        }
        adjustBlockedCount(by: 1, on: shard)
        addWaitingClient(
            WaitingClients.Client(
                caller: sender, ticket: head.ticket, keys: keys, kind: wait.kind,
                untilMs: wait.ms == 0 ? 0 : shard.turn.nowMs + wait.ms, command: command,
                held: held,
                group: waitedConsumerGroup(head.metadata, arguments)), on: &shard)
        // The client may have left while its command waited for a lock.
        AbandonedCommands.endWaitIfAbandoned(head.ticket, of: sender, on: &shard)
    }

    /// Counts what a blocked command takes on all shards: its arguments, the names of its keys
    /// twice, and a queue for each key. nil: client memory is full. A short command always fits.
    private static func reserveMemoryForWait(
        _ arguments: RESPArguments, of caller: Caller, on shard: inout Shard
    )
        -> HeldBytes?
    {
        let bytes = 3 * arguments.packedBytes + arguments.count * WaitingClients.keyBytes
        let held = shard.makeMemoryReservation(for: caller)
        shard.replyMemory.dropUnusedTexts(for: bytes)
        if held.tryGrow(by: bytes, isNeeded: bytes <= WaitingClients.shortBytesMax) { return held }
        shard.replyMemory.signalMemoryPressure()
        return nil
    }

    /// The keys that a client waits for. The target key of a move is not one of them.
    private static func waitedKeyIndices(_ metadata: CommandMetadata, _ arguments: RESPArguments)
        -> [Int]
    {
        if metadata.command == .blmove || metadata.command == .brpoplpush { return [1] }
        return Array(metadata.keyIndices(in: arguments))
    }

    private static func waitedValueKind(_ command: RESPCommand) -> ValueKind {
        switch command {
        case .bzpopmin, .bzpopmax, .bzmpop: .sortedSet
        case .xread, .xreadgroup: .log
        default: .list
        }
    }

    private static func waitedConsumerGroup(_ metadata: CommandMetadata, _ arguments: RESPArguments)
        -> [UInt8]?
    {
        metadata.command == .xreadgroup ? Array(arguments[StreamReadIndices(arguments).group]) : nil
    }

    private static func adjustBlockedCount(by change: Int, on shard: borrowing Shard) {
        shard[.redis].shared.countBlockedClients(change)
    }

    // MARK: Serving

    /// Records a change that may unblock a waiting client.
    static func markKeyChanged(_ changed: ChangedKey, on shard: inout Shard) {
        shard.store.watchers.reviewBlockedClients(areLeft: !shard[.redis].blocked.waiting.isEmpty)
        shard[.redis].blocked.waiting.markChanged(.init(table: changed.table, name: changed.key))
    }

    private static func addWaitingClient(_ client: WaitingClients.Client, on shard: inout Shard) {
        shard.store.watchers.clientDidBlock(isConsumer: client.group != nil)
        shard[.redis].blocked.waiting.add(client)
        // The key's group may have left while the command was on its way here.
        if shard.store.mapView != nil { ProxiedSessions.unblockIfKeyMoved(client, on: &shard) }
    }

    /// Called after each command or transaction. The client that has waited longest is served
    /// first.
    @inline(__always)
    static func serveBlockedClients(on shard: inout Shard) {
        if shard[.redis].blocked.waiting.hasChanged { serveChangedKeys(on: &shard) }
    }

    @inline(never)
    private static func serveChangedKeys(on shard: inout Shard) {
        guard !shard[.redis].blocked.isServingWaiting, shard.store.transactions.current == 0
        else {
            return
        }
        shard[.redis].blocked.isServingWaiting = true
        var locked: [WaitingClients.WaitingKey] = []
        let endNs = Clock.monotonicNs() + servingNsMax
        while let key = shard[.redis].blocked.waiting.popChangedKey() {
            // No client may take a transaction's writes before the transaction has ended.
            let hash = shard.store.keyspace.hasher.hash(key.table, key.name.bytes)
            guard !(shard.hasLocks && shard.mustWaitForLock(hash)),
                mayServeWaiters(of: key, on: &shard)
            else {
                locked.append(key)
                continue
            }
            if serveStreamReaders(key, untilNs: endNs, on: &shard),
                servePopWaiters(key, untilNs: endNs, on: &shard)
            {
                continue
            }
            shard[.redis].blocked.waiting.markChanged(key)
            shard[.redis].blocked.waiting.postponeChangedKeys()
        }
        for key in locked { shard[.redis].blocked.waiting.markChanged(key) }
        shard[.redis].blocked.isServingWaiting = false
    }

    /// In a cluster, only the write leader hands out elements. Any node serves readers.
    private static func mayServeWaiters(of key: WaitingClients.WaitingKey, on shard: inout Shard)
        -> Bool
    {
        if !shard.store.isInCluster || shard.store.writesNeedMajority(in: key.table) { return true }
        if shard[.redis].blocked.waiting.hasOnlyReaders(key) { return true }
        if case .granted = shard.requestLease(
            shard.leaseGroup(of: RecordName(table: key.table, key: key.name)))
        {
            return true
        }
        return false
    }

    /// False: the time is over. At least one client has been served then.
    private static func servePopWaiters(
        _ key: WaitingClients.WaitingKey, untilNs: UInt64, on shard: inout Shard
    ) -> Bool {
        // A client that blocked before its table became strong or ordered would pop without consensus.
        if shard.store.writesNeedMajority(in: key.table) { return true }
        // Elements stay reserved for clients that were already woken, until those decline them.
        var reservedCount = 0
        for id in shard[.redis].blocked.waiting.clientIDs(waitingFor: key) {
            guard let client = shard[.redis].blocked.waiting[id] else { continue }
            let found = unsafe shard.store.keyspace.get(
                key.name.bytes, in: key.table, at: shard.turn.wallMs)
            guard let found = unsafe found, unsafe found.kind != .log else { return true }
            guard unsafe found.kind == client.kind else { continue }
            let count =
                unsafe found.kind == .list
                ? unsafe ListEncoding(found.value).count : unsafe Members(found.value).count
            guard count > reservedCount else { return true }
            if let command = client.command {
                if runBlockedCommand(command, for: client, on: &shard) {
                    shard[.redis].blocked.waiting.remove(id: id)
                    adjustBlockedCount(by: -1, on: shard)
                    if Clock.monotonicNs() > untilNs { return false }
                }
                continue
            }
            reservedCount += 1
            if client.isWoken { continue }
            shard[.redis].blocked.waiting.markWoken(id: id)
            sendWaitNotice(.wake, ticket: client.ticket, keys: [], to: client.caller, on: &shard)
        }
        return true
    }

    /// Every XREAD gets a stream's new entries. The consumers of a group take turns until one finds
    /// none. They also run if the stream is gone, and then fail. False: the time is over.
    private static func serveStreamReaders(
        _ key: WaitingClients.WaitingKey, untilNs: UInt64, on shard: inout Shard
    ) -> Bool {
        let isStream =
            unsafe shard.store.keyspace.get(key.name.bytes, in: key.table, at: shard.turn.wallMs)?
            .kind == .log
        if !isStream, !shard.store.watchers.hasBlockedConsumers { return true }
        let needsMajority = shard.store.writesNeedMajority(in: key.table)
        var doneGroups = Set<[UInt8]>()
        for id in shard[.redis].blocked.waiting.clientIDs(waitingFor: key) {
            guard let client = shard[.redis].blocked.waiting[id], client.kind == .log,
                client.group.map({ !needsMajority && !doneGroups.contains($0) }) ?? isStream
            else { continue }
            if let command = client.command {
                if runBlockedCommand(command, for: client, on: &shard) {
                    shard[.redis].blocked.waiting.remove(id: id)
                    adjustBlockedCount(by: -1, on: shard)
                    if Clock.monotonicNs() > untilNs { return false }
                    continue
                }
            } else if !client.isWoken {
                shard[.redis].blocked.waiting.markWoken(id: id)
                sendWaitNotice(
                    .wake, ticket: client.ticket, keys: [], to: client.caller, on: &shard)
            }
            if let group = client.group { doneGroups.insert(group) }
        }
        return true
    }

    /// Runs the command of a blocked client. False: it found no element after all.
    private static func runBlockedCommand(
        _ command: CommandQueue, for client: WaitingClients.Client, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        let start = shard[.redis].out.count
        let revealedBefore = shard.store.commitPoint.takeRevealed()
        let version = shard[.redis].out.version
        let mayWait = shard[.redis].scratch.mayWait
        let commandClient = shard.store.watchers.commandClient
        shard[.redis].scratch.mayWait = true
        let entry = command.entries[0]
        shard[.redis].out.version = entry.context.version
        command.withArguments(at: 0) { arguments in
            unsafe Execution.execute(
                entry.metadata, arguments, context: entry.context, into: &state.pointee.out,
                on: &shard)
        }
        let isServed = shard[.redis].scratch.waits == nil
        shard[.redis].scratch.waits = nil
        shard[.redis].scratch.retriedArguments = nil
        if isServed {
            let reply = unsafe shard[.redis].out.written.bytes.extracting(droppingFirst: start)
            CommandMail.postReply(
                reply, parts: LongReplies.referencedParts(of: shard[.redis].out, from: start),
                revealing: shard.store.commitPoint.revealed, to: client.caller,
                ticket: client.ticket,
                on: &shard)
        }
        shard.store.watchers.beginCommand(of: commandClient)
        shard[.redis].scratch.mayWait = mayWait
        shard.store.commitPoint.reveal(upTo: revealedBefore)
        shard[.redis].out.version = version
        if start == 0 {
            shard[.redis].out.removeAll()
        } else {
            shard[.redis].out.rewind(to: start)
        }
        return isServed
    }

    // MARK: Between shards

    /// Sends a notice between a client's shard and the shard of one of its keys. No reply is
    /// expected.
    private static func sendWaitNotice(
        _ step: PartStep, ticket: UInt64, keys: [[UInt8]], to target: Int,
        from home: Int? = nil, on shard: inout Shard
    ) {
        guard let metadata = shard[.redis].metadata(of: .unwatch) else { return }
        var context = RESPContext(table: 0)
        context.step = step
        let arguments =
            ["wait", "\(home ?? shard.shardIndex)", "\(ticket)"].map { Array($0.utf8) } + keys
        PackedCommand(arguments).withArguments {
            CommandMail.postCommand(
                metadata, $0, context: context, to: target, ticket: 0, on: &shard)
        }
    }

    /// Ends the wait of a command on one shard: at once, and again in its client's turn, because the
    /// command may still wait for that.
    private static func sendCancelWait(
        _ ticket: UInt64, of connection: Connection, error: String? = nil, to target: Int,
        on shard: inout Shard
    ) {
        let arguments = error.map { [Array($0.utf8)] } ?? []
        sendWaitNotice(.leave, ticket: ticket, keys: arguments, to: target, on: &shard)
        let home = shard.shardIndex
        guard target != home else { return }
        shard.run(onShard: target, for: shard.tenant(of: connection)) {
            sendWaitNotice(.leave, ticket: ticket, keys: arguments, to: target, from: home, on: &$0)
        }
    }

    /// Handles a message from `sendWaitNotice` or from the last parts of a blocking transaction.
    /// Its arguments are a consumer's group or any name, the asking shard, the ticket of the reply,
    /// and the keys.
    static func handleWaitNotice(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let caller = RESPNumber.parseInteger(arguments[1]),
            let ticket = UInt64(String(decoding: arguments[2]))
        else { return }
        switch context.step {
        case .wait:
            let keys = (3..<arguments.count).map {
                WaitingClients.WaitingKey(table: context.table, name: Array(arguments[$0]))
            }
            addWaitingClient(
                WaitingClients.Client(
                    caller: Int(caller), ticket: ticket, keys: keys,
                    kind: waitedValueKind(metadata.command), untilMs: 0, command: nil,
                    group: metadata.command == .xreadgroup ? Array(arguments[0]) : nil), on: &shard)
            out.writeOK()
        case .leave:
            unblockWaitingClient(
                ticket, of: Int(caller), error: arguments.count > 3 ? Array(arguments[3]) : nil,
                on: &shard)
        default: shard[.redis].blocked.woken.append(ticket)
        }
    }

    /// Takes a client out of this shard's queues. Its reply is `error`, or else that of a timeout.
    static func unblockWaitingClient(
        _ ticket: UInt64, of caller: Int, error: [UInt8]? = nil, on shard: inout Shard
    ) {
        guard let client = shard[.redis].blocked.waiting.remove(caller: caller, ticket: ticket),
            // The client's reply slot stays reserved until it gets a reply.
            client.command != nil
        else { return }
        guard let error else { return sendTimeoutReply(to: client, on: &shard) }
        adjustBlockedCount(by: -1, on: shard)
        CommandMail.postReply(error.bytes, revealing: 0, to: caller, ticket: ticket, on: &shard)
    }

    /// Nobody would serve the clients that began to wait for a pop before their table needed a majority.
    static func endWaitsThatNeedMajority(on shard: inout Shard) {
        guard shard.store.isInCluster else { return }
        let error = "-\(StrongCommands.notOnStrongTables)\r\n"
        for client in Array(shard[.redis].blocked.waiting.all) where client.command != nil {
            guard !client.onlyReads, let table = client.keys.first?.table,
                shard.store.writesNeedMajority(in: table)
            else { continue }
            unblockWaitingClient(
                client.ticket, of: client.caller, error: Array(error.utf8), on: &shard)
        }
        for (ticket, parked) in shard[.redis].blocked.parked where parked.queue.writes {
            guard shard.store.writesNeedMajority(in: parked.queue.entries[0].context.table) else {
                continue
            }
            endParkedCommand(ticket, error: error, on: &shard)
        }
    }

    private static func sendTimeoutReply(to client: WaitingClients.Client, on shard: inout Shard) {
        adjustBlockedCount(by: -1, on: shard)
        let version = client.command?.entries.first?.context.version ?? 2
        let emptyReply = RESPText.nullArray(version: version)
        CommandMail.postReply(
            emptyReply.bytes, revealing: 0, to: client.caller, ticket: client.ticket, on: &shard)
    }

    // MARK: Keys on several shards

    /// Called when all keys of a command are empty. Asks their shards for a wake-up while the keys
    /// are still locked, so that no element is missed. Then the transaction ends, and the client
    /// keeps waiting.
    static func blockAcrossShards(
        _ queued: QueuedCommand, in transaction: RESPTransaction, keys: [Int], emptyReply: [UInt8],
        on shard: inout Shard
    ) -> Bool {
        guard transaction.kind == .single, queued.metadata.flags.contains(.blocking) else {
            return CommandParts.completeCommand(transaction, at: queued.index, reply: emptyReply)
        }
        if transaction.waitsUntilMs == nil {
            let ms = timeoutMs(queued.metadata, queued.arguments)
            transaction.waitsUntilMs = ms == 0 ? 0 : shard.turn.nowMs + ms
        }
        let untilMs = transaction.waitsUntilMs ?? 0
        if untilMs != 0, untilMs <= shard.turn.nowMs {
            let emptyReply = queued.context.version == 3 ? "_\r\n" : "*-1\r\n"
            return CommandParts.completeCommand(
                transaction, at: queued.index, reply: Array(emptyReply.utf8))
        }
        guard
            let held = reserveMemoryForWait(queued.arguments, of: queued.context.caller, on: &shard)
        else {
            return CommandParts.completeCommand(
                transaction, at: queued.index, reply: RESPTransaction.outOfClientMemory)
        }
        transaction.heldForWaiting = held
        var parts: [RESPTransaction.Part] = []
        for index in keys {
            let target = shard.store.shard(of: queued.arguments[index], in: queued.context.table)
            if let part = parts.firstIndex(where: { $0.shard == target }) {
                parts[part].argumentIndices.append(index)
            } else {
                parts.append(RESPTransaction.Part(shard: target, argumentIndices: [index]))
            }
        }
        transaction.parts = parts
        transaction.isParked = true
        transaction.waitsOn = parts.map(\.shard)
        var stepContext = queued.context
        stepContext.step = .wait
        let ticket = transaction.ticket
        let name = waitedConsumerGroup(queued.metadata, queued.arguments) ?? Array("wait".utf8)
        let head = [name, Array("\(shard.shardIndex)".utf8), Array("\(ticket)".utf8)]
        for part in parts.indices {
            let names = parts[part].argumentIndices.map { Array(queued.arguments[$0]) }
            CommandParts.sendPart(
                transaction, part: part, metadata: queued.metadata, context: stepContext,
                arguments: head + names, on: &shard)
        }
        return false
    }

    /// The timeout of a command whose arguments were checked.
    private static func timeoutMs(_ metadata: CommandMetadata, _ arguments: RESPArguments) -> UInt64
    {
        if metadata.readsStreams {
            return UInt64(
                RESPNumber.parseInteger(arguments[StreamReadIndices(arguments).timeout]) ?? 0)
        }
        let timeout = arguments[metadata.countAt > 0 ? 1 : arguments.count - 1]
        return UInt64(((RESPNumber.parseDouble(timeout) ?? 0) * 1000).rounded(.up))
    }

    /// Saves the command of a transaction whose client keeps waiting, for the retry.
    static func parkBlockedCommand(_ transaction: RESPTransaction, on shard: inout Shard) {
        let ticket = transaction.ticket
        let untilMs = transaction.waitsUntilMs ?? 0
        adjustBlockedCount(by: 1, on: shard)
        shard[.redis].blocked.parked[ticket] = ParkedCommand(
            queue: transaction.queue, shards: transaction.waitsOn,
            untilMs: untilMs, held: transaction.heldForWaiting)
        guard untilMs > 0 else { return }
        addWaitingClient(
            WaitingClients.Client(
                caller: timeoutOnlyCaller, ticket: ticket, keys: [], kind: .list, untilMs: untilMs,
                command: nil), on: &shard)
    }

    /// Replaces the shard number in an entry that only tracks a client's timeout.
    private static var timeoutOnlyCaller: Int { -1 }

    /// Removes a client from the wait queues, because it has its reply or has disconnected.
    static func leaveWaitQueues(_ ticket: UInt64, shards: [Int], on shard: inout Shard) {
        for index in shards {
            sendWaitNotice(.leave, ticket: ticket, keys: [], to: index, on: &shard)
        }
    }

    /// Runs once a turn: retries the commands of woken clients, and replies to clients that timed
    /// out.
    static func pollBlockedClients(on shard: inout Shard) {
        CommandHooks.resumePausedConnections(on: &shard)
        if shard[.redis].blocked.waiting.hasDeparted {
            shard[.redis].blocked.waiting.purgeDepartedClients(
                keysMax: WaitingClients.purgedKeysPerTurn)
        }
        if shard[.redis].blocked.waiting.hasPostponed {
            shard[.redis].blocked.waiting.resumePostponedKeys()
        }
        serveBlockedClients(on: &shard)
        if !shard[.redis].blocked.woken.isEmpty {
            let called = shard[.redis].blocked.woken
            shard[.redis].blocked.woken = []
            for ticket in called { retryParkedCommand(ticket, on: &shard) }
        }
        while let client = shard[.redis].blocked.waiting.popTimedOutClient(at: shard.turn.nowMs) {
            if client.caller == timeoutOnlyCaller {
                endParkedCommand(client.ticket, on: &shard)
            } else {
                sendTimeoutReply(to: client, on: &shard)
            }
        }
    }

    static func nextDeadlineMs(on shard: inout Shard) -> UInt64? {
        let due = shard[.redis].blocked.waiting.nextDeadlineMs
        guard let endsMs = shard[.redis].paused.dueMs(shard[.redis].shared) else { return due }
        return min(due ?? endsMs, endsMs)
    }
    static func hasPendingWork(on shard: inout Shard) -> Bool {
        !shard[.redis].blocked.woken.isEmpty || shard[.redis].blocked.waiting.hasDeparted
            || shard[.redis].blocked.waiting.hasPostponed
    }

    private static func retryParkedCommand(_ ticket: UInt64, on shard: inout Shard) {
        guard let parked = shard[.redis].blocked.parked[ticket] else { return }
        if parked.queue.writes {
            switch shard.requestLeases(
                ClusterCommands.neededLeases(for: parked.queue, in: &shard.store), isBlindWrite: false)
            {
            case (.granted, _): break
            case (.waits, let group):
                return shard.whenWriteLeader(of: group) { shard, _ in
                    retryParkedCommand(ticket, on: &shard)
                }
            case (.refused, _): return shard.peers.leaseWaiters.woken.append(ticket)
            }
        }
        shard[.redis].blocked.parked[ticket] = nil
        adjustBlockedCount(by: -1, on: shard)
        shard[.redis].blocked.waiting.remove(caller: timeoutOnlyCaller, ticket: ticket)
        let hasBegun = Coordinator.retryTransaction(parked, ticket: ticket, on: &shard)
        if hasBegun { return }
        leaveWaitQueues(ticket, shards: parked.shards, on: &shard)
        sendReply(
            ticket: ticket,
            "-MISCONF The node cannot write to its disk, so it refuses writes; see /ready\r\n",
            on: &shard)
    }

    /// Sends a reply to a client of this shard that waits for it.
    static func sendReply(ticket: UInt64, _ reply: String, on shard: inout Shard) {
        let bytes = Array(reply.utf8)
        shard.deliverReplyInOrder(ticket) { shard, connection, _ in
            ErrorCounting.countError(
                bytes, of: shard[.redis].sessions.lastCommand(of: connection), for: connection,
                on: &shard)
            let isSent = shard.appendOutput(connection, bytes.bytes)
            if !isSent { shard.close(connection) }
        }
    }

    // MARK: Clients that leave

    static var unblockedError: String { "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n" }
    static var sentTooMuchError: String {
        "-UNBLOCKED a blocked client may send at most 1 MiB of further commands\r\n"
    }

    /// Ends a client's wait with `error`, or else as a timeout does. False: the client does not
    /// wait, or is being served.
    static func unblockClient(_ connection: Connection, error: String?, on shard: inout Shard)
        -> Bool
    {
        guard connection.flags.contains(.waiting), connection.lastPending != PendingReplies.none
        else {
            return false
        }
        if let session = connection.resp,
            let forwarding = shard[.redis].sessions[session].proxy.forwarding,
            ProxyLinks.unblockForwardedCommand(forwarding, error: error, on: &shard)
        {
            return true
        }
        let target = shard.mail.pending[connection.lastPending].waitsOn
        let ticket = shard.mail.pending.ticket(at: connection.lastPending)
        if target > 0 {
            sendCancelWait(ticket, of: connection, error: error, to: Int(target) - 1, on: &shard)
            return true
        }
        return endParkedCommand(ticket, error: error, on: &shard)
    }

    /// Answers a blocking transaction that waits, with `error` or else as a timeout does. False: it
    /// does not wait.
    @discardableResult
    private static func endParkedCommand(
        _ ticket: UInt64, error: String? = nil, on shard: inout Shard
    )
        -> Bool
    {
        guard let parked = shard[.redis].blocked.parked.removeValue(forKey: ticket) else {
            return false
        }
        adjustBlockedCount(by: -1, on: shard)
        shard[.redis].blocked.waiting.remove(caller: timeoutOnlyCaller, ticket: ticket)
        leaveWaitQueues(ticket, shards: parked.shards, on: &shard)
        let version = parked.queue.entries[0].context.version
        sendReply(ticket: ticket, error ?? (version == 3 ? "_\r\n" : "*-1\r\n"), on: &shard)
        return true
    }

    /// Cancels the wait of a blocked connection. Such a connection is closed when its client
    /// leaves.
    static func cancelWait(at index: UInt32, of connection: Connection, on shard: inout Shard) {
        let target = shard.mail.pending[index].waitsOn
        let ticket = shard.mail.pending.ticket(at: index)
        if target > 0 {
            return sendCancelWait(ticket, of: connection, to: Int(target) - 1, on: &shard)
        }
        endParkedCommand(ticket, on: &shard)
    }
}
