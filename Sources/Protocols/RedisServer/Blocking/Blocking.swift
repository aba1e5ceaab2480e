import Buffers
import Cluster
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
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

    static var unblockedError: String { "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n" }
    static var sentTooMuchError: String {
        "-UNBLOCKED a blocked client may send at most 1 MiB of further commands\r\n"
    }

    /// Blocks the command that has just run, and keeps a copy of its arguments.
    static func blockClient(
        _ head: Message.Command, arguments: RESPArguments, wait: (kind: ValueKind, ms: UInt64),
        from sender: Int, on shard: inout Shard
    ) {
        let (metadata, context) = (head.metadata, head.context)
        let retried = shard[.redis].scratch.retriedArguments.take()
        // The target key of a move is not waited for.
        let isMove = metadata.command == .blmove || metadata.command == .brpoplpush
        let keys = (isMove ? [1] : Array(metadata.keyIndices(in: arguments))).map {
            WaitingKey(table: context.table, name: Array(arguments[$0]))
        }
        guard let held = shard.replyMemory.reserveForWait(of: arguments, by: context.caller) else {
            let refusal = RESPText.outOfClientMemory
            return CommandMail.postReply(
                refusal.bytes, revealing: 0, to: sender, ticket: head.ticket, on: &shard)
        }
        var command = CommandQueue()
        if let retried {
            retried.withArguments { _ = command.append(metadata, context: context, arguments: $0) }
        } else {
            command.append(metadata, context: context, arguments: arguments)
        }
        shard[.redis].shared.countBlockedClients(1)
        let client = WaitingClient(
            caller: sender, ticket: head.ticket, keys: keys, kind: wait.kind,
            group: metadata.consumerGroup(in: arguments),
            untilMs: wait.ms == 0 ? 0 : shard.turn.nowMs + wait.ms, command: command, held: held)
        client.beginWaiting(on: &shard)
        // The client may have left while its command waited for a lock.
        let query = Message.Abandoned(isQuery: true, isOld: false, ticket: head.ticket)
        if sender != shard.shardIndex {
            shard.postMessage(query, to: sender)
        } else if query.isClientGone(on: &shard) {
            unblockWaitingClient(head.ticket, of: sender, on: &shard)
        }
    }

    /// Handles a `WaitNotice`, or a last part of a blocking transaction. The arguments are a
    /// consumer's group or any name, the asking shard, the ticket of the reply, and the keys.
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
                WaitingKey(table: context.table, name: Array(arguments[$0]))
            }
            let client = WaitingClient(
                caller: Int(caller), ticket: ticket, keys: keys, kind: metadata.waitedValueKind,
                group: metadata.command == .xreadgroup ? Array(arguments[0]) : nil)
            client.beginWaiting(on: &shard)
            out.writeOK()
        case .leave:
            let error = arguments.count > 3 ? Array(arguments[3]) : nil
            unblockWaitingClient(ticket, of: Int(caller), error: error, on: &shard)
        default: shard[.redis].parked.wake([ticket])
        }
    }

    // MARK: Serving

    /// Called after each command or transaction. The client that has waited longest is served
    /// first.
    @inline(__always)
    static func serveBlockedClients(on shard: inout Shard) {
        if shard[.redis].waiting.hasChanged { serveChangedKeys(on: &shard) }
    }

    @inline(never)
    private static func serveChangedKeys(on shard: inout Shard) {
        guard shard.store.transactions.current == 0, shard[.redis].waiting.beginServing() else {
            return
        }
        var withoutLease: [WaitingKey] = []
        let endNs = Clock.monotonicNs() + servingNsMax
        while let key = shard[.redis].waiting.popChangedKey() {
            if key.waitsForLock(on: &shard) { continue }
            guard key.hasNeededLease(on: &shard) else {
                withoutLease.append(key)
                continue
            }
            let isDone =
                key.serveStreamReaders(untilNs: endNs, on: &shard)
                && key.servePopWaiters(untilNs: endNs, on: &shard)
            if !isDone || Clock.monotonicNs() > endNs {
                shard[.redis].waiting.postponeChangedKeys(and: isDone ? nil : key)
            }
        }
        shard[.redis].waiting.endServing(skipped: withoutLease)
        // The next command of a pipeline may wake as many again.
        shard.turn.isClockDue = true
    }

    /// Runs once a turn: retries the commands of woken clients, and replies to clients that timed
    /// out.
    static func pollBlockedClients(on shard: inout Shard) {
        shard[.redis].waiting.beginTurn()
        serveBlockedClients(on: &shard)
        if shard[.redis].parked.hasWoken {
            for ticket in shard[.redis].parked.takeWoken() {
                let command = shard[.redis].parked[ticket]
                command?.retry(on: &shard)
            }
        }
        while let client = shard[.redis].waiting.popTimedOutClient(at: shard.turn.nowMs) {
            if client.caller == ParkedCommand.timeoutOnlyCaller {
                let command = shard[.redis].parked[client.ticket]
                command?.end(on: &shard)
            } else {
                client.refuse(with: nil, on: &shard)
            }
        }
    }

    // MARK: Ending a wait

    /// Takes a client out of this shard's queues. Its reply is `error`, or else that of a timeout.
    static func unblockWaitingClient(
        _ ticket: UInt64, of caller: Int, error: [UInt8]? = nil, on shard: inout Shard
    ) {
        let client = shard[.redis].waiting.remove(caller: caller, ticket: ticket)
        // The client's reply slot stays reserved until it gets a reply.
        if client?.command != nil { client?.refuse(with: error, on: &shard) }
    }

    /// Nobody would serve the clients that began to wait for a pop before their table needed a majority.
    static func endWaitsThatNeedMajority(on shard: inout Shard) {
        guard shard.store.isInCluster else { return }
        let error = "-\(StrongCommands.notOnStrongTables)\r\n"
        for client in Array(shard[.redis].waiting.all) where client.command != nil {
            guard !client.onlyReads, let table = client.keys.first?.table,
                shard.store.writesNeedMajority(in: table)
            else { continue }
            unblockWaitingClient(
                client.ticket, of: client.caller, error: Array(error.utf8), on: &shard)
        }
        for command in shard[.redis].parked.all where command.queue.writes {
            guard shard.store.writesNeedMajority(in: command.context.table) else { continue }
            command.end(error: error, on: &shard)
        }
    }

    /// Ends a client's wait with `error`, or else as a timeout does. False: the client does not
    /// wait, or is being served.
    static func unblockClient(_ connection: Connection, error: String?, on shard: inout Shard)
        -> Bool
    {
        guard connection.flags.contains(.blocked), connection.lastPending != PendingReplies.none
        else { return false }
        if let session = connection.resp,
            let forwarding = shard[.redis].sessions[session].proxy.forwarding,
            let flow = forwarding.blockedFlow
        {
            shard.sendFlowMessage(Array((error ?? "").utf8), tag: ProxyControl.unblockTag, on: flow)
            return true
        }
        return cancelWait(at: connection.lastPending, of: connection, error: error, on: &shard)
    }

    /// Cancels the wait for one of a connection's pending replies. False: it is no blocked command.
    @discardableResult
    static func cancelWait(
        at index: UInt32, of connection: Connection, error: String? = nil, on shard: inout Shard
    ) -> Bool {
        let target = Int(shard.mail.pending[index].waitsOn) - 1
        let ticket = shard.mail.pending.ticket(at: index)
        guard target >= 0 else {
            let command = shard[.redis].parked[ticket]
            return command?.end(error: error, on: &shard) ?? false
        }
        // At once, and again in the client's turn, because the command may still wait for that.
        let notice = WaitNotice.leave(ticket, error: error)
        let home = shard.shardIndex
        notice.send(to: target, from: home, on: &shard)
        guard target != home else { return true }
        shard.run(onShard: target, for: shard.tenant(of: connection)) {
            notice.send(to: target, from: home, on: &$0)
        }
        return true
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
}

extension WaitingKey {
    /// No client may take a transaction's writes before the transaction has ended. True: the key is
    /// locked, and its clients are served when it has had its turn in the line for that lock.
    fileprivate func waitsForLock(on shard: inout Shard) -> Bool {
        guard shard.hasLocks else { return false }
        let lockSet = KeyLocks.LockSet(keys: [shard.store.keyspace.hasher.hash(table, name.bytes)])
        guard shard.transactions.locks.isHeldOrReserved(lockSet) else { return false }
        guard shard[.redis].waiting.beginLockWait(of: self) else { return true }
        shard.whenUnlocked(lockSet) { shard in
            shard[.redis].waiting.endLockWait(of: self)
            Blocking.serveBlockedClients(on: &shard)
        }
        return true
    }

    /// In a cluster, only the write leader hands out elements. Any node serves readers.
    fileprivate func hasNeededLease(on shard: inout Shard) -> Bool {
        if !shard.store.isInCluster || shard.store.writesNeedMajority(in: table) { return true }
        if shard[.redis].waiting.hasOnlyReaders(self) { return true }
        let group = shard.leaseGroup(of: RecordName(table: table, key: name))
        if case .granted = shard.requestLease(group) { return true }
        return false
    }

    /// False: the time is over. At least one client has been served then.
    fileprivate func servePopWaiters(untilNs: UInt64, on shard: inout Shard) -> Bool {
        // A client that blocked before its table became strong or ordered would pop without consensus.
        if shard.store.writesNeedMajority(in: table) { return true }
        // Elements stay reserved for clients that were already woken, until those decline them.
        var reservedCount = 0
        for id in shard[.redis].waiting.clientIDs(waitingFor: self) {
            guard let client = shard[.redis].waiting[id] else { continue }
            let found = unsafe shard.store.keyspace.get(
                name.bytes, in: table, at: shard.turn.wallMs)
            guard let found = unsafe found, unsafe found.kind != .log else { return true }
            guard unsafe found.kind == client.kind else { continue }
            let count =
                unsafe found.kind == .list
                ? unsafe ListEncoding(found.value).count : unsafe Members(found.value).count
            guard count > reservedCount else { return true }
            if client.isHeldUpByLock(id: id, on: &shard) { continue }
            if client.command == nil { reservedCount += 1 }
            if client.serve(id: id, on: &shard), Clock.monotonicNs() > untilNs { return false }
        }
        return true
    }

    /// Every XREAD gets a stream's new entries. The consumers of a group take turns until one finds
    /// none. They also run if the stream is gone, and then fail. False: the time is over.
    fileprivate func serveStreamReaders(untilNs: UInt64, on shard: inout Shard) -> Bool {
        let isStream =
            unsafe shard.store.keyspace.get(name.bytes, in: table, at: shard.turn.wallMs)?.kind
            == .log
        let hasReaders = isStream || shard.store.watchers.hasBlockedConsumers
        let needsMajority = hasReaders && shard.store.writesNeedMajority(in: table)
        var doneGroups = Set<[UInt8]>()
        for id in hasReaders ? shard[.redis].waiting.remainingReaders(of: self) : [] {
            guard let client = shard[.redis].waiting[id], client.kind == .log,
                client.group.map({ !needsMajority && !doneGroups.contains($0) }) ?? isStream,
                !client.isHeldUpByLock(id: id, on: &shard)
            else { continue }
            if !client.serve(id: id, on: &shard), let group = client.group {
                doneGroups.insert(group)
            }
            // A reader that finds nothing has looked at all its streams too.
            if Clock.monotonicNs() > untilNs {
                shard[.redis].waiting.pauseReaders(of: self, after: id)
                return false
            }
        }
        shard[.redis].waiting.finishReaders(of: self)
        return true
    }
}

extension WaitingClient {
    func beginWaiting(on shard: inout Shard) {
        shard.store.watchers.clientDidBlock(isConsumer: group != nil)
        shard[.redis].waiting.add(self)
        // The key's group may have left while the command was on its way here.
        if shard.store.mapView != nil { unblockIfKeyMoved(on: &shard) }
    }

    /// Ends the wait if this node no longer serves one of the keys. A proxied session's command is
    /// then sent to the new replica.
    func unblockIfKeyMoved(on shard: inout Shard) {
        let hasMoved = keys.contains {
            shard.store.location(of: $0.name.bytes, in: $0.table) != .here
        }
        guard hasMoved else { return }
        shard.runLater(onShard: caller) { [ticket] shard in
            guard let connection = shard.connection(ofTicket: ticket) else { return }
            _ = Blocking.unblockClient(connection, error: Shard.notHereReply, on: &shard)
        }
    }

    /// A command uses all its keys, such as the target of a move, and not only the one that has
    /// changed. True: another of them is locked, so the client lines up for them as a new command
    /// does, or is refused as that would be.
    fileprivate func isHeldUpByLock(id: UInt64, on shard: inout Shard) -> Bool {
        if isInLineForLocks { return true }
        guard shard.hasLocks, let command else { return false }
        let (metadata, context) = (command.entries[0].metadata, command.entries[0].context)
        let lockSet = command.withArguments(at: 0) {
            CommandLocks.lockSet(metadata, $0, context: context, on: shard)
        }
        guard shard.transactions.locks.isHeldOrReserved(lockSet) else { return false }
        let mayLock = command.withArguments(at: 0) {
            CommandLocks.mayLock(metadata, $0, context: context, on: &shard)
        }
        guard mayLock else {
            let error = RESPText.error(RedisError.noPermission)
            Blocking.unblockWaitingClient(ticket, of: caller, error: error, on: &shard)
            return true
        }
        shard[.redis].waiting.beginLockWait(id: id)
        shard.whenUnlocked(lockSet) { shard in
            shard[.redis].waiting.endLockWait(id: id)
            Blocking.serveBlockedClients(on: &shard)
        }
        return true
    }

    /// Runs the client's command, or wakes the shard that has it. True: the client has its reply.
    fileprivate func serve(id: UInt64, on shard: inout Shard) -> Bool {
        guard let command else {
            if shard[.redis].waiting.wake(id: id) {
                WaitNotice.wake(ticket).send(to: caller, from: shard.shardIndex, on: &shard)
            }
            return false
        }
        guard run(command, on: &shard) else { return false }
        shard[.redis].waiting.remove(id: id)
        shard[.redis].shared.countBlockedClients(-1)
        return true
    }

    /// False: the command found no element after all.
    private func run(_ command: CommandQueue, on shard: inout Shard) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        let start = shard[.redis].out.count
        let revealedBefore = shard.store.commitPoint.takeRevealed()
        let version = shard[.redis].out.version
        let mayWait = exchange(&shard[.redis].scratch.mayWait, with: true)
        let commandClient = shard.store.watchers.commandClient
        let entry = command.entries[0]
        shard[.redis].out.version = entry.context.version
        command.withArguments(at: 0) { arguments in
            unsafe Execution.execute(
                entry.metadata, arguments, context: entry.context, into: &state.pointee.out,
                on: &shard)
        }
        let isServed = shard[.redis].scratch.waits.take() == nil
        shard[.redis].scratch.retriedArguments = nil
        if isServed {
            let reply = unsafe shard[.redis].out.written.bytes.extracting(droppingFirst: start)
            CommandMail.postReply(
                reply, parts: LongReplies.referencedParts(of: shard[.redis].out, from: start),
                revealing: shard.store.commitPoint.revealed, to: caller, ticket: ticket, on: &shard)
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

    /// Answers a client that has left its queues, with `error` or else as a timeout does.
    fileprivate func refuse(with error: [UInt8]?, on shard: inout Shard) {
        shard[.redis].shared.countBlockedClients(-1)
        let version = command?.entries.first?.context.version ?? 2
        let reply = error ?? RESPText.nullArray(version: version)
        CommandMail.postReply(reply.bytes, revealing: 0, to: caller, ticket: ticket, on: &shard)
    }
}

extension CommandMetadata {
    fileprivate var waitedValueKind: ValueKind {
        switch command {
        case .bzpopmin, .bzpopmax, .bzmpop: .sortedSet
        case .xread, .xreadgroup: .log
        default: .list
        }
    }

    func consumerGroup(in arguments: RESPArguments) -> [UInt8]? {
        command == .xreadgroup ? Array(arguments[StreamReadIndices(arguments).group]) : nil
    }
}

extension ReplyMemory {
    /// Counts what a blocked command takes on all shards: its arguments, the names of its keys
    /// twice, and a queue for each key. nil: client memory is full. A short command always fits.
    mutating func reserveForWait(of arguments: RESPArguments, by caller: Caller) -> HeldBytes? {
        let bytes = 3 * arguments.packedBytes + arguments.count * WaitingClients.keyBytes
        let held = HeldBytes(countedIn: client, for: Tenant(caller))
        return tryGrow(held, by: bytes, isNeeded: bytes <= WaitingClients.shortBytesMax)
            ? held : nil
    }
}
