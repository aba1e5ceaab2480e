import Buffers
import Keyspace
import Pools
import RedisCommands
import Safety
import Storage
import Wire

/// Commands on the strong tables of a cluster.
extension Shard {
    enum StrongUse {
        case none
        /// The command names all its keys, so it can run in a draft (see `Draft`).
        case keys
        /// The command runs as usual once this node has caught up with the strong log.
        case look
        case unsupported
    }

    static var notOnStrongTables: StaticString {
        "ERR strong tables do not support this: blocking, flushing, SORT patterns and moves between databases need eventual tables"
    }

    mutating func strongUse(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext
    ) -> StrongUse {
        switch facts.command {
        case .flushall:
            for database in 0..<Int64(RESPDatabases.count) {
                guard let table = store.tables.number(ofDatabase: database) else { continue }
                if store.isStrong(table) { return .unsupported }
            }
            return .none
        case .move, .copy:
            if let target = targetTable(facts, words, context), target != context.table {
                return store.isStrong(target) || store.isStrong(context.table)
                    ? .unsupported : .none
            }
        default: break
        }
        return store.isStrong(context.table) ? useOnStrongTable(facts, words) : .none
    }

    mutating func useOnStrongTable(_ facts: CommandFacts, _ words: RESPWords) -> StrongUse {
        switch facts.command {
        case .flushdb: .unsupported
        case .debug: words[1].isOption("populate") ? .unsupported : .none
        case .sort, .sortRO: sortsByOtherKeys(words) ? .unsupported : .keys
        case .keys, .scan, .dbsize, .randomkey, .object, .watch: .look
        // A reader changes nothing, so it can wait for the writes that this node merges.
        case .xread where facts.blocks(words): .look
        // A script without keys runs as usual, and its commands are checked one by one.
        case let command where command.runsScript:
            facts.keys(words).first == nil ? .none : .keys
        default: facts.hasKeys && !facts.flags.contains(.pubsub) ? .keys : .none
        }
    }

    /// PFCOUNT stores the count in the value.
    static func writes(_ facts: CommandFacts) -> Bool {
        facts.flags.contains(.write) || facts.command == .pfcount || facts.command == .debug
            || facts.command.mayWriteByScript
    }

    /// Handles a command that may use a strong table. nil: the command runs as usual, without
    /// waiting for the cluster's agreement.
    mutating func takeStrong(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> HookVerdict? {
        let context = sessions[session].context
        let agreement = sessions[session].agreement.take()
        if sessions[session].isSubscribed, context.version == 2 { return nil }
        if sessions[session].queue != nil {
            guard facts.command == .exec else { return nil }
            return takeStrongExec(connection, session, facts) ?? awaitLogWrites(connection)
        }
        if let verdict = takeForStrongLogs(connection, facts, words, context, isChecked: agreement)
        {
            return verdict
        }
        if sessions[session].readsLocally, !Self.writes(facts), !facts.command.runsScript {
            return nil
        }
        switch strongUse(facts, words, context) {
        case .none: return nil
        case .unsupported: return refuseCommand(Self.notOnStrongTables)
        case .look:
            guard let agreement else { return awaitAgreement(connection, session) }
            return agreement ? .proceed : refuseCommand(.noMajority)
        case .keys:
            if facts.blocks(words) { return refuseCommand(Self.notOnStrongTables) }
            return propose(facts, words, connection, context)
        }
    }

    mutating func propose(
        _ facts: CommandFacts, _ words: RESPWords, _ connection: Connection, _ context: RESPContext
    ) -> HookVerdict {
        guard replySlots.admits(.request) else { return waitForSlot() }
        let state = respState
        if facts.command.runsScript, !hasScript(facts, words, into: &state.value.out) {
            return .isAnswered
        }
        var queue = CommandQueue()
        queue.append(facts, context, words)
        return propose(queue, watched: nil, connection, context)
    }

    private mutating func takeStrongExec(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts
    ) -> HookVerdict? {
        guard var queue = sessions[session].queue, !queue.isBroken else { return nil }
        assignContexts(&queue, session)
        let watched = sessions[session].watched
        var hasStrong = watched.contains { store.isStrong($0.table) }
        var hasOthers = watched.contains { !store.isStrong($0.table) }
        for (number, entry) in queue.entries.enumerated() {
            let use = queue.withWords(number) { strongUse(entry.facts, $0, entry.context) }
            if use != .none { hasStrong = true }
            if use != .keys, entry.facts.command != .ping { hasOthers = true }
        }
        let logUse = hasStrong ? .none : strongLogUse(of: queue, watched)
        guard hasStrong || logUse != .none else { return nil }
        guard replySlots.admits(.request) else { return waitForSlot() }
        sessions[session].discardTransaction()
        countCommand(facts)
        if logUse == .unsupported { return refuseCommand(Self.notInLogTransaction) }
        if hasStrong, hasOthers {
            return refuseCommand(
                "EXECABORT A transaction on a strong table takes only commands on keys of that table"
            )
        }
        return propose(queue, watched: watched, connection, sessions[session].context)
    }

    /// Waits until this node has caught up with the strong log. The command stays in the input, and
    /// is parsed again when the result is known.
    private mutating func awaitAgreement(
        _ connection: Connection, _ session: RESPSessionID
    ) -> HookVerdict {
        let index = connection.number
        let wait = ClusterWait.agreement(session: sessions[session].id)
        let isWaiting = afterAgreement { shard, isAgreed in
            guard let connection = shard.endWait(of: index, wait), let session = connection.resp
            else { return }
            // If the connection's earlier writes are still in flight, leave the result unset. The
            // command then waits for another round.
            if !isAgreed || connection.pendingCount == 0 {
                shard.sessions[session].agreement = isAgreed
            }
        }
        guard isWaiting else { return refuseCommand(Self.busy) }
        awaitCluster(connection, wait)
        return .waits
    }

    /// Proposes a command or a transaction to the cluster. `watched` is nil for a single command.
    private mutating func propose(
        _ queue: CommandQueue, watched: [WatchedKey]?, _ connection: Connection,
        _ context: RESPContext
    ) -> HookVerdict {
        guard let reservation = replySlots.reserve(for: .clusterRequest) else {
            return refuseCommand(Self.busy)
        }
        guard mayPropose(bytes: queue.bytes) else { return refuseCommand(RedisError.outOfRoom) }
        var names = (watched ?? []).map { RecordName(table: $0.table, key: $0.key) }
        for (number, entry) in queue.entries.enumerated() {
            queue.withWords(number) { words in
                for place in entry.facts.keys(words)
                where words[place].count <= Key.bytesMax && names.count <= Self.strongKeysMax {
                    names.append(.init(table: context.table, key: Array(words[place])))
                }
            }
        }
        guard names.count <= Self.strongKeysMax else { return refuseCommand(.tooLarge) }
        let slots = names.map { name in
            let offset = store.tables[name.table].slotOffset
            return Slot.of(name.key.bytes, offset: offset)
        }
        let isOfLogs = store.hasStrongLogs(context.table)
        guard slots.allSatisfy({ $0 == slots[0] }) else {
            return refuseCommand(isOfLogs ? Self.logsCrossSlots : Self.crossSlot)
        }
        flushReplies(connection)
        guard connection.state == .open else { return .isAnswered }
        for entry in queue.entries { countCommand(entry.facts) }
        let ticket = awaitCommandReply(connection, in: reservation)
        let request = strongRequest(queue, watched, names, context, for: number, ticket: ticket)
        if isOfLogs {
            request.role = .logWrite
            connection.flags.insert(.writesStrongLog)
        }
        let target = Slot.shard(ofGroup: Slot.group(slots.first ?? 0), shards: nodeState.shardCount)
        // A diverted command has this payer too, so the two keep their order.
        let payer = isOfLogs ? Payer(context.caller) : payer(of: connection)
        propose(request, bytes: queue.bytes, for: payer, on: target)
        return .isAnswered
    }

    /// `caller` is the shard that has the ticket.
    mutating func strongRequest(
        _ queue: CommandQueue, _ watched: [WatchedKey]?, _ names: [RecordName],
        _ context: RESPContext, for caller: Int, ticket: UInt64
    ) -> StrongRequest {
        StrongRequest(
            names, writes: queue.entries.contains { Self.writes($0.facts) },
            growthBytes: queue.entries.contains {
                $0.facts.flags.contains(.denyoom) && !$0.facts.command.runsScript
            } ? queue.bytes + store.keyspace.bytesKept(from: context.caller) : 0,
            run: { shard in
                var messages: [DraftedMessage] = []
                let reply = shard.draft(queue, watched, context, &messages)
                return { [messages] in
                    for message in messages { $0.publishEverywhere(message) }
                    $0.post(reply, to: caller, ticket: ticket)
                }
            },
            fail: { $0.post(LongText(Array(Self.reply(to: $1).utf8)), to: caller, ticket: ticket) })
    }

    /// The limits for one strong request, which must run within one turn.
    private static var strongKeysMax: Int { 4096 }
    private static var strongEffortUsMax: Int { 20_000 }

    private mutating func fitsOneTurn(_ queue: CommandQueue) -> Bool {
        var sum = 0
        for (number, entry) in queue.entries.enumerated() where sum <= Self.strongEffortUsMax {
            sum += queue.withWords(number) { effort(entry.facts, $0, entry.context) }
        }
        return sum <= Self.strongEffortUsMax
    }

    private mutating func draft(
        _ queue: CommandQueue, _ watched: [WatchedKey]?, _ context: RESPContext,
        _ messages: inout [DraftedMessage]
    ) -> LongText {
        var out = RESPWriter(capacity: 256, countedIn: clientMemory)
        out.version = context.version
        for one in watched ?? [] {
            let stamp = store.stamp(one.key.bytes, one.table, for: context.caller)
            if stamp == one.stamp { continue }
            out.nullArray()
            return LongText(unsafe Array(out.written))
        }
        guard queue.entries.count == 1 || fitsOneTurn(queue) else {
            out.error("EXECABORT This transaction is too much work for a strong table: split it")
            return LongText(unsafe Array(out.written))
        }
        if watched != nil { out.array(queue.entries.count) }
        // The reply waits until the engines have stored the write, not for this shard's journal.
        let revealed = store.revealedWrite
        var steps = 0
        for (number, entry) in queue.entries.enumerated() {
            let start = out.count
            queue.withWords(number) { words in
                guard entry.facts.command.runsScript else {
                    return executeInDraft(entry.facts, words, context, into: &out)
                }
                let reply = draftScript(entry, words, &messages, steps: &steps)
                out.add(reply)
            }
            if out.count - start > ReplyMemory.inlineBytesMax {
                settleReply(entry.facts, from: start, &out)
            }
        }
        store.revealedWrite = revealed
        return LongText(unsafe Array(out.written), Self.parts(out))
    }

    /// Keeps `executeWhole` from being inlined twice, for commands and for scripts.
    @inline(never)
    mutating func executeInDraft(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        let start = out.count
        limitReply(facts, context, &out)
        executeWhole(facts, words, context, into: &out)
        out.countMax = 0
        if out.isFull { settleReply(facts, from: start, &out) }
    }

    private mutating func post(_ reply: LongText, to caller: Int, ticket: UInt64) {
        postReply(reply.text.bytes, reply.parts, telling: 0, to: caller, ticket: ticket)
    }

    // MARK: Errors

    private static func reply(to failure: StrongRequest.Failure) -> String {
        switch failure {
        case .noMajority: "-CLUSTERDOWN \(noMajority)\r\n"
        // Client libraries repeat a command after CLUSTERDOWN, which could apply this one twice.
        case .unconfirmed: "-UNCONFIRMED \(unconfirmed)\r\n"
        case .notHere: notHereReply
        case .lacksHead: "-TRYAGAIN A part of the stream has not reached this node yet\r\n"
        case .outOfMemory: "-OOM command not allowed when used memory > 'maxmemory'.\r\n"
        case .tooSlow:
            "-ERR a script on a strong table is limited to 256 commands and 64 ms: nothing was changed\r\n"
        case .tooLarge:
            "-ERR a request on a strong table names at most 4096 keys and writes at most 14 MiB\r\n"
        }
    }

    private mutating func refuseCommand(_ failure: StrongRequest.Failure) -> HookVerdict {
        resp.out.add(error: Self.reply(to: failure))
        return .isAnswered
    }

    mutating func refuseCommand(_ error: StaticString) -> HookVerdict {
        resp.out.error(error)
        return .isAnswered
    }

    /// Waits for a free reply slot. A command that was copied out of the input cannot be retried,
    /// so it is refused.
    private mutating func waitForSlot() -> HookVerdict {
        resp.mustSend ? refuseCommand(Self.busy) : .waits
    }
}
