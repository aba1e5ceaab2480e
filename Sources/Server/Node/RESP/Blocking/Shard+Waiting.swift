import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import Storage
import Synchronization
import Wire

/// Serves blocked clients, which wait for elements.
///
/// If all keys of a client are on one shard, the client waits there. That shard runs the command as
/// soon as a key has an element. If the keys are on several shards, the client's own shard keeps
/// the command and joins the queue of each key. When a key's shard wakes it, it retries the command
/// as a transaction.
extension Shard {
    /// One change can wake thousands of clients. After this time, the rest waits for the next turn.
    private static var servingNsMax: UInt64 { 10_000_000 }

    /// Blocks the command that has just run, and keeps a copy of its words.
    mutating func beginWaiting(
        _ head: Message.Command, _ words: RESPWords, _ wait: (kind: ValueKind, ms: UInt64),
        from shard: Int
    ) {
        let retried = scratch.retriedWords.take()
        let table = head.context.table
        let keys = waitedKeys(head.facts, words).map {
            WaitingClients.WaitingKey(table: table, name: Array(words[$0]))
        }
        guard let held = holdForWaiting(words, of: head.context.caller) else {
            let refusal = RESPTransaction.outOfRoom
            return postReply(refusal.bytes, telling: 0, to: shard, ticket: head.ticket)
        }
        var command = CommandQueue()
        if let retried {
            retried.withWords { _ = command.append(head.facts, head.context, $0) }
        } else {
            command.append(head.facts, head.context, words)
        }
        countWaiting(1)
        block(
            WaitingClients.Client(
                caller: shard, ticket: head.ticket, keys: keys, kind: wait.kind,
                untilMs: wait.ms == 0 ? 0 : turn.nowMs + wait.ms, command: command, held: held,
                group: waitedGroup(head.facts, words)))
        // The client may have left while its command waited for a lock.
        askWhetherAbandoned(head.ticket, of: shard)
    }

    /// Counts what a blocked command takes on all shards: its words, the names of its keys twice,
    /// and a queue for each key. nil: client memory is full. A short command always fits.
    private mutating func holdForWaiting(_ words: RESPWords, of caller: Caller) -> HeldBytes? {
        let bytes = 3 * words.packedBytes + words.count * WaitingClients.keyBytes
        let held = memory(for: caller)
        replyMemory.dropUnusedTexts(for: bytes)
        if held.grow(by: bytes, isNeeded: bytes <= WaitingClients.shortBytesMax) { return held }
        replyMemory.callForRoom()
        return nil
    }

    /// The keys that a client waits for. The target key of a move is not one of them.
    private func waitedKeys(_ facts: CommandFacts, _ words: RESPWords) -> [Int] {
        if facts.command == .blmove || facts.command == .brpoplpush { return [1] }
        return Array(facts.keys(words))
    }

    private func waitedKind(_ command: RESPCommand) -> ValueKind {
        switch command {
        case .bzpopmin, .bzpopmax, .bzmpop: .sortedSet
        case .xread, .xreadgroup: .log
        default: .list
        }
    }

    private func waitedGroup(_ facts: CommandFacts, _ words: RESPWords) -> [UInt8]? {
        facts.command == .xreadgroup ? Array(words[StreamReadPlaces(words).group]) : nil
    }

    private func countWaiting(_ more: Int) {
        nodeState.blockedClients.wrappingAdd(more, ordering: .relaxed)
    }

    // MARK: Serving

    /// Notes a change that may unblock a waiting client.
    mutating func noteForWaiting(_ changed: ChangedKey) {
        store.hasBlockedClients = !resp.waiting.isEmpty
        if !store.hasBlockedClients { store.hasBlockedConsumers = false }
        resp.waiting.note(.init(table: changed.table, name: changed.key))
    }

    private mutating func block(_ client: WaitingClients.Client) {
        store.hasBlockedClients = true
        if client.group != nil { store.hasBlockedConsumers = true }
        resp.waiting.add(client)
        // The key's group may have left while the command was on its way here.
        if store.mapView != nil { releaseIfMoved(client) }
    }

    /// Called after each command or transaction. The client that has waited longest is served
    /// first.
    @inline(__always)
    mutating func serveWaiting() {
        if resp.waiting.hasChanged { serveQueues() }
    }

    @inline(never)
    private mutating func serveQueues() {
        guard !resp.isServingWaiting, store.journalRange.transaction == 0 else {
            return
        }
        resp.isServingWaiting = true
        var locked: [WaitingClients.WaitingKey] = []
        let endNs = Clock.monotonicNs() + Self.servingNsMax
        while let key = resp.waiting.nextChanged() {
            // No client may take a transaction's writes before the transaction has ended.
            let hash = store.keyspace.hashing.hash(key.table, key.name.bytes)
            guard !(hasLocks && mustWait(hash)), mayServe(key) else {
                locked.append(key)
                continue
            }
            if serveStreamReaders(key, untilNs: endNs), serveElements(key, untilNs: endNs) {
                continue
            }
            resp.waiting.note(key)
            resp.waiting.postponeChanged()
        }
        for key in locked { resp.waiting.note(key) }
        resp.isServingWaiting = false
    }

    /// In a cluster, only the write leader hands out elements. Any node serves readers.
    private mutating func mayServe(_ key: WaitingClients.WaitingKey) -> Bool {
        if !store.isInCluster || store.isStrong(key.table) { return true }
        if resp.waiting.hasOnlyReaders(key) { return true }
        if case .here = requestLease(leaseGroup(of: RecordName(table: key.table, key: key.name))) {
            return true
        }
        return false
    }

    /// False: the time is over. At least one client has been served then.
    private mutating func serveElements(_ key: WaitingClients.WaitingKey, untilNs: UInt64) -> Bool {
        // A client that blocked before its table became strong would pop without agreement.
        if store.isStrong(key.table) { return true }
        // Elements stay reserved for clients that were already woken, until those decline them.
        var promised = 0
        for number in resp.waiting.queue(key) {
            guard let client = resp.waiting[number] else { continue }
            let found = unsafe store.keyspace.get(key.name.bytes, in: key.table, at: turn.wallMs)
            guard let found = unsafe found, unsafe found.kind != .log else { return true }
            guard unsafe found.kind == client.kind else { continue }
            let count =
                unsafe found.kind == .list
                ? unsafe ListForm(found.value).count : unsafe Members(found.value).count
            guard count > promised else { return true }
            if let command = client.command {
                if runBlocked(command, for: client) {
                    resp.waiting.remove(number)
                    countWaiting(-1)
                    if Clock.monotonicNs() > untilNs { return false }
                }
                continue
            }
            promised += 1
            if client.isCalled { continue }
            resp.waiting.call(number)
            sendWaitNotice(.call, client.ticket, [], to: client.caller)
        }
        return true
    }

    /// Every XREAD gets a stream's new entries. The consumers of a group take turns until one finds
    /// none. They also run if the stream is gone, and then fail. False: the time is over.
    private mutating func serveStreamReaders(_ key: WaitingClients.WaitingKey, untilNs: UInt64)
        -> Bool
    {
        let isStream =
            unsafe store.keyspace.get(key.name.bytes, in: key.table, at: turn.wallMs)?.kind == .log
        if !isStream, !store.hasBlockedConsumers { return true }
        let isStrong = store.isStrong(key.table)
        var doneGroups = Set<[UInt8]>()
        for number in resp.waiting.queue(key) {
            guard let client = resp.waiting[number], client.kind == .log,
                client.group.map({ !isStrong && !doneGroups.contains($0) }) ?? isStream
            else { continue }
            if let command = client.command {
                if runBlocked(command, for: client) {
                    resp.waiting.remove(number)
                    countWaiting(-1)
                    if Clock.monotonicNs() > untilNs { return false }
                    continue
                }
            } else if !client.isCalled {
                resp.waiting.call(number)
                sendWaitNotice(.call, client.ticket, [], to: client.caller)
            }
            if let group = client.group { doneGroups.insert(group) }
        }
        return true
    }

    /// Runs the command of a blocked client. False: it found no element after all.
    private mutating func runBlocked(
        _ command: CommandQueue, for client: WaitingClients.Client
    ) -> Bool {
        let state = respState
        let start = resp.out.count
        let revealedBefore = store.revealedWrite
        let version = resp.out.version
        let mayWait = scratch.mayWait
        let commandClient = store.commandClient
        store.revealedWrite = 0
        scratch.mayWait = true
        let entry = command.entries[0]
        resp.out.version = entry.context.version
        command.withWords(0) { words in
            execute(entry.facts, words, entry.context, into: &state.value.out)
        }
        let isServed = scratch.waits == nil
        scratch.waits = nil
        scratch.retriedWords = nil
        if isServed {
            let reply = unsafe resp.out.written.bytes.extracting(droppingFirst: start)
            postReply(
                reply, Self.parts(resp.out, from: start), telling: store.revealedWrite,
                to: client.caller, ticket: client.ticket)
        }
        store.commandClient = commandClient
        scratch.mayWait = mayWait
        store.revealedWrite = revealedBefore
        resp.out.version = version
        if start == 0 {
            resp.out.removeAll()
        } else {
            resp.out.rewind(to: start)
        }
        return isServed
    }

    // MARK: Between shards

    /// Sends a notice between a client's shard and the shard of one of its keys. No reply is
    /// expected.
    private mutating func sendWaitNotice(
        _ step: PartStep, _ ticket: UInt64, _ keys: [[UInt8]], to target: Int, from home: Int? = nil
    ) {
        guard let facts = resp.facts(of: .unwatch) else { return }
        var context = RESPContext(table: 0)
        context.step = step
        let words = ["wait", "\(home ?? number)", "\(ticket)"].map { Array($0.utf8) } + keys
        PackedCommand(words).withWords { post(facts, $0, context, to: target, ticket: 0) }
    }

    /// Ends the wait of a command on one shard: at once, and again in its client's turn, because the
    /// command may still wait for that.
    private mutating func sendLeave(
        _ ticket: UInt64, of connection: Connection, error: String? = nil, to target: Int
    ) {
        let words = error.map { [Array($0.utf8)] } ?? []
        sendWaitNotice(.leave, ticket, words, to: target)
        let home = number
        guard target != home else { return }
        run(on: target, for: payer(of: connection)) {
            $0.sendWaitNotice(.leave, ticket, words, to: target, from: home)
        }
    }

    /// Handles a message from `sendWaitNotice` or from the last parts of a blocking transaction.
    /// Its words are a consumer's group or any name, the asking shard, the ticket of the reply, and
    /// the keys.
    mutating func executeWaiting(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        guard let caller = RESPNumber.integer(words[1]),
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
                    group: facts.command == .xreadgroup ? Array(words[0]) : nil))
            out.ok()
        case .leave:
            endWaiting(ticket, of: Int(caller), error: words.count > 3 ? Array(words[3]) : nil)
        default: resp.called.append(ticket)
        }
    }

    /// Takes a client out of this shard's queues. Its reply is `error`, or else that of a timeout.
    mutating func endWaiting(_ ticket: UInt64, of caller: Int, error: [UInt8]? = nil) {
        guard let client = resp.waiting.remove(caller: caller, ticket: ticket),
            // The client's reply slot stays reserved until it gets a reply.
            client.command != nil
        else { return }
        guard let error else { return answerNothing(client) }
        countWaiting(-1)
        postReply(error.bytes, telling: 0, to: caller, ticket: ticket)
    }

    private mutating func answerNothing(_ client: WaitingClients.Client) {
        countWaiting(-1)
        let version = client.command?.entries.first?.context.version ?? 2
        let nothing = RESPText.nullArray(version: version)
        postReply(nothing.bytes, telling: 0, to: client.caller, ticket: client.ticket)
    }

    // MARK: Keys on several shards

    /// Called when all keys of a command are empty. Asks their shards for a wake-up while the keys
    /// are still locked, so that no element is missed. Then the transaction ends, and the client
    /// keeps waiting.
    mutating func wait(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords, _ keys: [Int],
        _ nothing: [UInt8]
    ) -> Bool {
        guard transaction.kind == .single, facts.flags.contains(.blocking) else {
            return answered(transaction, number, nothing)
        }
        if transaction.waitsUntilMs == nil {
            let ms = timeoutMs(facts, words)
            transaction.waitsUntilMs = ms == 0 ? 0 : turn.nowMs + ms
        }
        let untilMs = transaction.waitsUntilMs ?? 0
        if untilMs != 0, untilMs <= turn.nowMs {
            let nothing = context.version == 3 ? "_\r\n" : "*-1\r\n"
            return answered(transaction, number, Array(nothing.utf8))
        }
        guard let held = holdForWaiting(words, of: context.caller) else {
            return answered(transaction, number, RESPTransaction.outOfRoom)
        }
        transaction.heldForWaiting = held
        var parts: [RESPTransaction.Part] = []
        for place in keys {
            let shard = store.shard(of: words[place], in: context.table)
            if let part = parts.firstIndex(where: { $0.shard == shard }) {
                parts[part].words.append(place)
            } else {
                parts.append(RESPTransaction.Part(shard: shard, words: [place]))
            }
        }
        transaction.parts = parts
        transaction.isParked = true
        transaction.waitsOn = parts.map(\.shard)
        var asked = context
        asked.step = .wait
        let ticket = transaction.ticket
        let name = waitedGroup(facts, words) ?? Array("wait".utf8)
        let head = [name, Array("\(self.number)".utf8), Array("\(ticket)".utf8)]
        for part in parts.indices {
            let names = parts[part].words.map { Array(words[$0]) }
            sendPart(transaction, part, facts, asked, head + names)
        }
        return false
    }

    /// The timeout of a command whose words were checked.
    private func timeoutMs(_ facts: CommandFacts, _ words: RESPWords) -> UInt64 {
        if facts.readsStreams {
            return UInt64(RESPNumber.integer(words[StreamReadPlaces(words).timeout]) ?? 0)
        }
        let timeout = words[facts.countAt > 0 ? 1 : words.count - 1]
        return UInt64(((RESPNumber.double(timeout) ?? 0) * 1000).rounded(.up))
    }

    /// Saves the command of a transaction whose client keeps waiting, for the retry.
    mutating func park(_ transaction: RESPTransaction) {
        let ticket = transaction.ticket
        let untilMs = transaction.waitsUntilMs ?? 0
        countWaiting(1)
        resp.parked[ticket] = ParkedCommand(
            queue: transaction.queue, shards: transaction.waitsOn,
            untilMs: untilMs, held: transaction.heldForWaiting)
        guard untilMs > 0 else { return }
        block(
            WaitingClients.Client(
                caller: Self.ownClock, ticket: ticket, keys: [], kind: .list, untilMs: untilMs,
                command: nil))
    }

    /// Replaces the shard number in an entry that only tracks a client's timeout.
    private static var ownClock: Int { -1 }

    /// Removes a client from the wait queues, because it has its reply or has disconnected.
    mutating func leaveQueues(_ ticket: UInt64, _ shards: [Int]) {
        for shard in shards { sendWaitNotice(.leave, ticket, [], to: shard) }
    }

    /// Runs once a turn: retries the commands of woken clients, and replies to clients that timed
    /// out.
    mutating func pollBlockedClients() {
        resumePaused()
        if resp.waiting.hasLeaving {
            resp.waiting.tidy(keyCount: WaitingClients.tidiedKeysPerTurn)
        }
        if resp.waiting.hasPostponed { resp.waiting.resumePostponed() }
        serveWaiting()
        if !resp.called.isEmpty {
            let called = resp.called
            resp.called = []
            for ticket in called { tryAgain(ticket) }
        }
        while let client = resp.waiting.nextDue(at: turn.nowMs) {
            if client.caller == Self.ownClock {
                endParked(client.ticket)
            } else {
                answerNothing(client)
            }
        }
    }

    var waitingDueMs: UInt64? {
        mutating get {
            let due = resp.waiting.dueMs
            guard let endsMs = pauseEndsMs else { return due }
            return min(due ?? endsMs, endsMs)
        }
    }
    var hasWaitingWork: Bool {
        mutating get {
            !resp.called.isEmpty || resp.waiting.hasLeaving || resp.waiting.hasPostponed
        }
    }

    private mutating func tryAgain(_ ticket: UInt64) {
        guard let parked = resp.parked[ticket] else { return }
        if parked.queue.writes {
            switch requestLeases(leases(of: parked.queue), isPlain: false) {
            case (.here, _): break
            case (.waits, let group): return asLeader(group) { shard, _ in shard.tryAgain(ticket) }
            case (.refused, _): return peers.leaseWaiters.woken.append(ticket)
            }
        }
        resp.parked[ticket] = nil
        countWaiting(-1)
        resp.waiting.remove(caller: Self.ownClock, ticket: ticket)
        let hasBegun = beginTransaction(again: parked, ticket)
        if hasBegun { return }
        leaveQueues(ticket, parked.shards)
        answerWaiting(
            ticket,
            "-MISCONF The node cannot write to its disk, so it refuses writes; see /ready\r\n")
    }

    /// Sends a reply to a client of this shard that waits for it.
    mutating func answerWaiting(_ ticket: UInt64, _ reply: String) {
        let bytes = Array(reply.utf8)
        deliverInOrder(ticket) { shard, connection, _ in
            shard.countError(bytes, of: shard.lastCommand(of: connection), connection)
            let isSent = shard.append(connection, bytes.bytes)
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
    mutating func unblock(_ connection: Connection, error: String?) -> Bool {
        guard connection.flags.contains(.waiting), connection.lastPending != PendingReplies.none
        else {
            return false
        }
        if let session = connection.resp, let passing = sessions[session].passing,
            unblockPassed(passing, error: error)
        {
            return true
        }
        let target = mail.pending[connection.lastPending].waitsOn
        let ticket = mail.pending.ticket(connection.lastPending)
        if target > 0 {
            sendLeave(ticket, of: connection, error: error, to: Int(target) - 1)
            return true
        }
        return endParked(ticket, error: error)
    }

    /// Answers a blocking transaction that waits, with `error` or else as a timeout does. False: it
    /// does not wait.
    @discardableResult
    private mutating func endParked(_ ticket: UInt64, error: String? = nil) -> Bool {
        guard let parked = resp.parked.removeValue(forKey: ticket) else {
            return false
        }
        countWaiting(-1)
        resp.waiting.remove(caller: Self.ownClock, ticket: ticket)
        leaveQueues(ticket, parked.shards)
        let version = parked.queue.entries[0].context.version
        answerWaiting(ticket, error ?? (version == 3 ? "_\r\n" : "*-1\r\n"))
        return true
    }

    /// Cancels the wait of a blocked connection. Such a connection is closed when its client
    /// leaves.
    mutating func forgetWaiting(_ place: UInt32, of connection: Connection) {
        let target = mail.pending[place].waitsOn
        let ticket = mail.pending.ticket(place)
        if target > 0 { return sendLeave(ticket, of: connection, to: Int(target) - 1) }
        endParked(ticket)
    }
}
