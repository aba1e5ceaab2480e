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

    /// Blocks the command that has just run, and keeps a copy of its words.
    static func beginWaiting(
        _ head: Message.Command, _ words: RESPArguments, _ wait: (kind: ValueKind, ms: UInt64),
        from sender: Int, on shard: inout Shard
    ) {
        let retried = shard[.redis].scratch.retriedWords.take()
        let table = head.context.table
        let keys = waitedKeys(head.facts, words).map {
            WaitingClients.WaitingKey(table: table, name: Array(words[$0]))
        }
        guard let held = holdForWaiting(words, of: head.context.caller, on: &shard) else {
            let refusal = RESPTransaction.outOfRoom
            return CommandMail.postReply(
                refusal.bytes, telling: 0, to: sender, ticket: head.ticket, on: &shard)
        }
        var command = CommandQueue()
        if let retried {
            retried.withWords { _ = command.append(head.facts, head.context, $0) }
        } else {
            command.append(head.facts, head.context, words)
        }
        countWaiting(1, on: shard)
        block(
            WaitingClients.Client(
                caller: sender, ticket: head.ticket, keys: keys, kind: wait.kind,
                untilMs: wait.ms == 0 ? 0 : shard.turn.nowMs + wait.ms, command: command,
                held: held,
                group: waitedGroup(head.facts, words)), on: &shard)
        // The client may have left while its command waited for a lock.
        AbandonedCommands.askWhetherAbandoned(head.ticket, of: sender, on: &shard)
    }

    /// Counts what a blocked command takes on all shards: its words, the names of its keys twice,
    /// and a queue for each key. nil: client memory is full. A short command always fits.
    private static func holdForWaiting(
        _ words: RESPArguments, of caller: Caller, on shard: inout Shard
    )
        -> HeldBytes?
    {
        let bytes = 3 * words.packedBytes + words.count * WaitingClients.keyBytes
        let held = shard.makeMemoryReservation(for: caller)
        shard.replyMemory.dropUnusedTexts(for: bytes)
        if held.tryGrow(by: bytes, isNeeded: bytes <= WaitingClients.shortBytesMax) { return held }
        shard.replyMemory.signalMemoryPressure()
        return nil
    }

    /// The keys that a client waits for. The target key of a move is not one of them.
    private static func waitedKeys(_ facts: CommandMetadata, _ words: RESPArguments) -> [Int] {
        if facts.command == .blmove || facts.command == .brpoplpush { return [1] }
        return Array(facts.keyIndices(in: words))
    }

    private static func waitedKind(_ command: RESPCommand) -> ValueKind {
        switch command {
        case .bzpopmin, .bzpopmax, .bzmpop: .sortedSet
        case .xread, .xreadgroup: .log
        default: .list
        }
    }

    private static func waitedGroup(_ facts: CommandMetadata, _ words: RESPArguments) -> [UInt8]? {
        facts.command == .xreadgroup ? Array(words[StreamReadIndices(words).group]) : nil
    }

    private static func countWaiting(_ more: Int, on shard: borrowing Shard) {
        shard[.redis].shared.blockedClients.wrappingAdd(more, ordering: .relaxed)
    }

    // MARK: Serving

    /// Notes a change that may unblock a waiting client.
    static func noteForWaiting(_ changed: ChangedKey, on shard: inout Shard) {
        shard.store.hasBlockedClients = !shard[.redis].waiting.isEmpty
        if !shard.store.hasBlockedClients { shard.store.hasBlockedConsumers = false }
        shard[.redis].waiting.note(.init(table: changed.table, name: changed.key))
    }

    private static func block(_ client: WaitingClients.Client, on shard: inout Shard) {
        shard.store.hasBlockedClients = true
        if client.group != nil { shard.store.hasBlockedConsumers = true }
        shard[.redis].waiting.add(client)
        // The key's group may have left while the command was on its way here.
        if shard.store.mapView != nil { Guests.releaseIfMoved(client, on: &shard) }
    }

    /// Called after each command or transaction. The client that has waited longest is served
    /// first.
    @inline(__always)
    static func serveWaiting(on shard: inout Shard) {
        if shard[.redis].waiting.hasChanged { serveQueues(on: &shard) }
    }

    @inline(never)
    private static func serveQueues(on shard: inout Shard) {
        guard !shard[.redis].isServingWaiting, shard.store.journalRange.transaction == 0 else {
            return
        }
        shard[.redis].isServingWaiting = true
        var locked: [WaitingClients.WaitingKey] = []
        let endNs = Clock.monotonicNs() + servingNsMax
        while let key = shard[.redis].waiting.nextChanged() {
            // No client may take a transaction's writes before the transaction has ended.
            let hash = shard.store.keyspace.hasher.hash(key.table, key.name.bytes)
            guard !(shard.hasLocks && shard.mustWaitForLock(hash)), mayServe(key, on: &shard) else {
                locked.append(key)
                continue
            }
            if serveStreamReaders(key, untilNs: endNs, on: &shard),
                serveElements(key, untilNs: endNs, on: &shard)
            {
                continue
            }
            shard[.redis].waiting.note(key)
            shard[.redis].waiting.postponeChanged()
        }
        for key in locked { shard[.redis].waiting.note(key) }
        shard[.redis].isServingWaiting = false
    }

    /// In a cluster, only the write leader hands out elements. Any node serves readers.
    private static func mayServe(_ key: WaitingClients.WaitingKey, on shard: inout Shard) -> Bool {
        if !shard.store.isInCluster || shard.store.isStrong(key.table) { return true }
        if shard[.redis].waiting.hasOnlyReaders(key) { return true }
        if case .granted = shard.requestLease(
            shard.leaseGroup(of: RecordName(table: key.table, key: key.name)))
        {
            return true
        }
        return false
    }

    /// False: the time is over. At least one client has been served then.
    private static func serveElements(
        _ key: WaitingClients.WaitingKey, untilNs: UInt64, on shard: inout Shard
    ) -> Bool {
        // A client that blocked before its table became strong would pop without agreement.
        if shard.store.isStrong(key.table) { return true }
        // Elements stay reserved for clients that were already woken, until those decline them.
        var promised = 0
        for number in shard[.redis].waiting.queue(key) {
            guard let client = shard[.redis].waiting[number] else { continue }
            let found = unsafe shard.store.keyspace.get(
                key.name.bytes, in: key.table, at: shard.turn.wallMs)
            guard let found = unsafe found, unsafe found.kind != .log else { return true }
            guard unsafe found.kind == client.kind else { continue }
            let count =
                unsafe found.kind == .list
                ? unsafe ListEncoding(found.value).count : unsafe Members(found.value).count
            guard count > promised else { return true }
            if let command = client.command {
                if runBlocked(command, for: client, on: &shard) {
                    shard[.redis].waiting.remove(number)
                    countWaiting(-1, on: shard)
                    if Clock.monotonicNs() > untilNs { return false }
                }
                continue
            }
            promised += 1
            if client.isCalled { continue }
            shard[.redis].waiting.call(number)
            sendWaitNotice(.call, client.ticket, [], to: client.caller, on: &shard)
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
        if !isStream, !shard.store.hasBlockedConsumers { return true }
        let isStrong = shard.store.isStrong(key.table)
        var doneGroups = Set<[UInt8]>()
        for number in shard[.redis].waiting.queue(key) {
            guard let client = shard[.redis].waiting[number], client.kind == .log,
                client.group.map({ !isStrong && !doneGroups.contains($0) }) ?? isStream
            else { continue }
            if let command = client.command {
                if runBlocked(command, for: client, on: &shard) {
                    shard[.redis].waiting.remove(number)
                    countWaiting(-1, on: shard)
                    if Clock.monotonicNs() > untilNs { return false }
                    continue
                }
            } else if !client.isCalled {
                shard[.redis].waiting.call(number)
                sendWaitNotice(.call, client.ticket, [], to: client.caller, on: &shard)
            }
            if let group = client.group { doneGroups.insert(group) }
        }
        return true
    }

    /// Runs the command of a blocked client. False: it found no element after all.
    private static func runBlocked(
        _ command: CommandQueue, for client: WaitingClients.Client, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        let start = shard[.redis].out.count
        let revealedBefore = shard.store.revealedWrite
        let version = shard[.redis].out.version
        let mayWait = shard[.redis].scratch.mayWait
        let commandClient = shard.store.commandClient
        shard.store.revealedWrite = 0
        shard[.redis].scratch.mayWait = true
        let entry = command.entries[0]
        shard[.redis].out.version = entry.context.version
        command.withWords(0) { words in
            unsafe Execution.execute(
                entry.facts, words, entry.context, into: &state.pointee.out, on: &shard)
        }
        let isServed = shard[.redis].scratch.waits == nil
        shard[.redis].scratch.waits = nil
        shard[.redis].scratch.retriedWords = nil
        if isServed {
            let reply = unsafe shard[.redis].out.written.bytes.extracting(droppingFirst: start)
            CommandMail.postReply(
                reply, LongReplies.parts(shard[.redis].out, from: start),
                telling: shard.store.revealedWrite, to: client.caller, ticket: client.ticket,
                on: &shard)
        }
        shard.store.commandClient = commandClient
        shard[.redis].scratch.mayWait = mayWait
        shard.store.revealedWrite = revealedBefore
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
        _ step: PartStep, _ ticket: UInt64, _ keys: [[UInt8]], to target: Int,
        from home: Int? = nil, on shard: inout Shard
    ) {
        guard let facts = shard[.redis].facts(of: .unwatch) else { return }
        var context = RESPContext(table: 0)
        context.step = step
        let words =
            ["wait", "\(home ?? shard.shardIndex)", "\(ticket)"].map { Array($0.utf8) } + keys
        PackedCommand(words).withWords {
            CommandMail.post(facts, $0, context, to: target, ticket: 0, on: &shard)
        }
    }

    /// Ends the wait of a command on one shard: at once, and again in its client's turn, because the
    /// command may still wait for that.
    private static func sendLeave(
        _ ticket: UInt64, of connection: Connection, error: String? = nil, to target: Int,
        on shard: inout Shard
    ) {
        let words = error.map { [Array($0.utf8)] } ?? []
        sendWaitNotice(.leave, ticket, words, to: target, on: &shard)
        let home = shard.shardIndex
        guard target != home else { return }
        shard.run(onShard: target, for: shard.tenant(of: connection)) {
            sendWaitNotice(.leave, ticket, words, to: target, from: home, on: &$0)
        }
    }

    /// Handles a message from `sendWaitNotice` or from the last parts of a blocking transaction.
    /// Its words are a consumer's group or any name, the asking shard, the ticket of the reply, and
    /// the keys.
    static func executeWaiting(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let caller = RESPNumber.parseInteger(words[1]),
            let ticket = UInt64(String(decoding: words[2]))
        else { return }
        switch context.step {
        case .wait:
            let keys = (3..<words.count).map {
                WaitingClients.WaitingKey(table: context.table, name: Array(words[$0]))
            }
            block(
                WaitingClients.Client(
                    caller: Int(caller), ticket: ticket, keys: keys,
                    kind: waitedKind(facts.command), untilMs: 0, command: nil,
                    group: facts.command == .xreadgroup ? Array(words[0]) : nil), on: &shard)
            out.writeOK()
        case .leave:
            endWaiting(
                ticket, of: Int(caller), error: words.count > 3 ? Array(words[3]) : nil, on: &shard)
        default: shard[.redis].called.append(ticket)
        }
    }

    /// Takes a client out of this shard's queues. Its reply is `error`, or else that of a timeout.
    static func endWaiting(
        _ ticket: UInt64, of caller: Int, error: [UInt8]? = nil, on shard: inout Shard
    ) {
        guard let client = shard[.redis].waiting.remove(caller: caller, ticket: ticket),
            // The client's reply slot stays reserved until it gets a reply.
            client.command != nil
        else { return }
        guard let error else { return answerNothing(client, on: &shard) }
        countWaiting(-1, on: shard)
        CommandMail.postReply(error.bytes, telling: 0, to: caller, ticket: ticket, on: &shard)
    }

    private static func answerNothing(_ client: WaitingClients.Client, on shard: inout Shard) {
        countWaiting(-1, on: shard)
        let version = client.command?.entries.first?.context.version ?? 2
        let nothing = RESPText.nullArray(version: version)
        CommandMail.postReply(
            nothing.bytes, telling: 0, to: client.caller, ticket: client.ticket, on: &shard)
    }

    // MARK: Keys on several shards

    /// Called when all keys of a command are empty. Asks their shards for a wake-up while the keys
    /// are still locked, so that no element is missed. Then the transaction ends, and the client
    /// keeps waiting.
    static func wait(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, _ keys: [Int], _ nothing: [UInt8],
        on shard: inout Shard
    ) -> Bool {
        guard transaction.kind == .single, facts.flags.contains(.blocking) else {
            return CommandParts.answered(transaction, number, nothing)
        }
        if transaction.waitsUntilMs == nil {
            let ms = timeoutMs(facts, words)
            transaction.waitsUntilMs = ms == 0 ? 0 : shard.turn.nowMs + ms
        }
        let untilMs = transaction.waitsUntilMs ?? 0
        if untilMs != 0, untilMs <= shard.turn.nowMs {
            let nothing = context.version == 3 ? "_\r\n" : "*-1\r\n"
            return CommandParts.answered(transaction, number, Array(nothing.utf8))
        }
        guard let held = holdForWaiting(words, of: context.caller, on: &shard) else {
            return CommandParts.answered(transaction, number, RESPTransaction.outOfRoom)
        }
        transaction.heldForWaiting = held
        var parts: [RESPTransaction.Part] = []
        for place in keys {
            let target = shard.store.shard(of: words[place], in: context.table)
            if let part = parts.firstIndex(where: { $0.shard == target }) {
                parts[part].words.append(place)
            } else {
                parts.append(RESPTransaction.Part(shard: target, words: [place]))
            }
        }
        transaction.parts = parts
        transaction.isParked = true
        transaction.waitsOn = parts.map(\.shard)
        var asked = context
        asked.step = .wait
        let ticket = transaction.ticket
        let name = waitedGroup(facts, words) ?? Array("wait".utf8)
        let head = [name, Array("\(shard.shardIndex)".utf8), Array("\(ticket)".utf8)]
        for part in parts.indices {
            let names = parts[part].words.map { Array(words[$0]) }
            CommandParts.sendPart(transaction, part, facts, asked, head + names, on: &shard)
        }
        return false
    }

    /// The timeout of a command whose words were checked.
    private static func timeoutMs(_ facts: CommandMetadata, _ words: RESPArguments) -> UInt64 {
        if facts.readsStreams {
            return UInt64(RESPNumber.parseInteger(words[StreamReadIndices(words).timeout]) ?? 0)
        }
        let timeout = words[facts.countAt > 0 ? 1 : words.count - 1]
        return UInt64(((RESPNumber.parseDouble(timeout) ?? 0) * 1000).rounded(.up))
    }

    /// Saves the command of a transaction whose client keeps waiting, for the retry.
    static func park(_ transaction: RESPTransaction, on shard: inout Shard) {
        let ticket = transaction.ticket
        let untilMs = transaction.waitsUntilMs ?? 0
        countWaiting(1, on: shard)
        shard[.redis].parked[ticket] = ParkedCommand(
            queue: transaction.queue, shards: transaction.waitsOn,
            untilMs: untilMs, held: transaction.heldForWaiting)
        guard untilMs > 0 else { return }
        block(
            WaitingClients.Client(
                caller: ownClock, ticket: ticket, keys: [], kind: .list, untilMs: untilMs,
                command: nil), on: &shard)
    }

    /// Replaces the shard number in an entry that only tracks a client's timeout.
    private static var ownClock: Int { -1 }

    /// Removes a client from the wait queues, because it has its reply or has disconnected.
    static func leaveQueues(_ ticket: UInt64, _ shards: [Int], on shard: inout Shard) {
        for index in shards { sendWaitNotice(.leave, ticket, [], to: index, on: &shard) }
    }

    /// Runs once a turn: retries the commands of woken clients, and replies to clients that timed
    /// out.
    static func pollBlockedClients(on shard: inout Shard) {
        Monitors.resumePaused(on: &shard)
        if shard[.redis].waiting.hasLeaving {
            shard[.redis].waiting.tidy(keyCount: WaitingClients.tidiedKeysPerTurn)
        }
        if shard[.redis].waiting.hasPostponed { shard[.redis].waiting.resumePostponed() }
        serveWaiting(on: &shard)
        if !shard[.redis].called.isEmpty {
            let called = shard[.redis].called
            shard[.redis].called = []
            for ticket in called { tryAgain(ticket, on: &shard) }
        }
        while let client = shard[.redis].waiting.nextDue(at: shard.turn.nowMs) {
            if client.caller == ownClock {
                endParked(client.ticket, on: &shard)
            } else {
                answerNothing(client, on: &shard)
            }
        }
    }

    static func waitingDueMs(on shard: inout Shard) -> UInt64? {
        let due = shard[.redis].waiting.dueMs
        guard let endsMs = Monitors.pauseEndsMs(on: &shard) else { return due }
        return min(due ?? endsMs, endsMs)
    }
    static func hasWaitingWork(on shard: inout Shard) -> Bool {
        !shard[.redis].called.isEmpty || shard[.redis].waiting.hasLeaving
            || shard[.redis].waiting.hasPostponed
    }

    private static func tryAgain(_ ticket: UInt64, on shard: inout Shard) {
        guard let parked = shard[.redis].parked[ticket] else { return }
        if parked.queue.writes {
            switch shard.requestLeases(
                ClusterCommands.leases(of: parked.queue, on: &shard), isBlindWrite: false)
            {
            case (.granted, _): break
            case (.waits, let group):
                return shard.whenWriteLeader(of: group) { shard, _ in tryAgain(ticket, on: &shard) }
            case (.refused, _): return shard.peers.leaseWaiters.woken.append(ticket)
            }
        }
        shard[.redis].parked[ticket] = nil
        countWaiting(-1, on: shard)
        shard[.redis].waiting.remove(caller: ownClock, ticket: ticket)
        let hasBegun = Coordinator.beginTransaction(again: parked, ticket, on: &shard)
        if hasBegun { return }
        leaveQueues(ticket, parked.shards, on: &shard)
        answerWaiting(
            ticket,
            "-MISCONF The node cannot write to its disk, so it refuses writes; see /ready\r\n",
            on: &shard)
    }

    /// Sends a reply to a client of this shard that waits for it.
    static func answerWaiting(_ ticket: UInt64, _ reply: String, on shard: inout Shard) {
        let bytes = Array(reply.utf8)
        shard.deliverReplyInOrder(ticket) { shard, connection, _ in
            ErrorCounting.countError(
                bytes, of: ErrorCounting.lastCommand(of: connection, on: shard), connection,
                on: &shard)
            let isSent = shard.appendOutput(connection, bytes.bytes)
            if !isSent { shard.close(connection) }
        }
    }

    // MARK: Clients that leave

    static var unblocked: String { "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n" }
    static var sentTooMuch: String {
        "-UNBLOCKED a blocked client may send at most 1 MiB of further commands\r\n"
    }

    /// Ends a client's wait with `error`, or else as a timeout does. False: the client does not
    /// wait, or is being served.
    static func unblock(_ connection: Connection, error: String?, on shard: inout Shard) -> Bool {
        guard connection.flags.contains(.waiting), connection.lastPending != PendingReplies.none
        else {
            return false
        }
        if let session = connection.resp, let passing = shard[.sessions][session].passing,
            GuestLinks.unblockPassed(passing, error: error, on: &shard)
        {
            return true
        }
        let target = shard.mail.pending[connection.lastPending].waitsOn
        let ticket = shard.mail.pending.ticket(at: connection.lastPending)
        if target > 0 {
            sendLeave(ticket, of: connection, error: error, to: Int(target) - 1, on: &shard)
            return true
        }
        return endParked(ticket, error: error, on: &shard)
    }

    /// Answers a blocking transaction that waits, with `error` or else as a timeout does. False: it
    /// does not wait.
    @discardableResult
    private static func endParked(_ ticket: UInt64, error: String? = nil, on shard: inout Shard)
        -> Bool
    {
        guard let parked = shard[.redis].parked.removeValue(forKey: ticket) else {
            return false
        }
        countWaiting(-1, on: shard)
        shard[.redis].waiting.remove(caller: ownClock, ticket: ticket)
        leaveQueues(ticket, parked.shards, on: &shard)
        let version = parked.queue.entries[0].context.version
        answerWaiting(ticket, error ?? (version == 3 ? "_\r\n" : "*-1\r\n"), on: &shard)
        return true
    }

    /// Cancels the wait of a blocked connection. Such a connection is closed when its client
    /// leaves.
    static func forgetWaiting(_ place: UInt32, of connection: Connection, on shard: inout Shard) {
        let target = shard.mail.pending[place].waitsOn
        let ticket = shard.mail.pending.ticket(at: place)
        if target > 0 { return sendLeave(ticket, of: connection, to: Int(target) - 1, on: &shard) }
        endParked(ticket, on: &shard)
    }
}
