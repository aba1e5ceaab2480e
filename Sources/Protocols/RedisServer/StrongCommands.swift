import Buffers
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Commands on the strong tables of a cluster.
enum StrongCommands {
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

    static func strongUse(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: inout Shard
    ) -> StrongUse {
        switch facts.command {
        case .flushall:
            for database in 0..<Int64(RESPDatabases.count) {
                guard let table = shard.store.tables.number(ofDatabase: database) else { continue }
                if shard.store.isStrong(table) { return .unsupported }
            }
            return .none
        case .move, .copy:
            if let target = Execution.targetTable(facts, words, context, on: shard),
                target != context.table
            {
                return shard.store.isStrong(target) || shard.store.isStrong(context.table)
                    ? .unsupported : .none
            }
        default: break
        }
        return shard.store.isStrong(context.table) ? useOnStrongTable(facts, words) : .none
    }

    static func useOnStrongTable(_ facts: CommandMetadata, _ words: RESPArguments) -> StrongUse {
        switch facts.command {
        case .flushdb: .unsupported
        case .debug: words[1].equalsOption("populate") ? .unsupported : .none
        case .sort, .sortRO: SortingAcross.sortsByOtherKeys(words) ? .unsupported : .keys
        case .keys, .scan, .dbsize, .randomkey, .object, .watch: .look
        // A reader changes nothing, so it can wait for the writes that this node merges.
        case .xread where facts.mayBlock(words): .look
        // A script without keys runs as usual, and its commands are checked one by one.
        case let command where command.runsScript:
            facts.keyIndices(in: words).first == nil ? .none : .keys
        default: facts.hasKeys && !facts.flags.contains(.pubsub) ? .keys : .none
        }
    }

    /// PFCOUNT stores the count in the value.
    static func writes(_ facts: CommandMetadata) -> Bool {
        facts.flags.contains(.write) || facts.command == .pfcount || facts.command == .debug
            || facts.command.mayWriteByScript
    }

    /// Handles a command that may use a strong table. nil: the command runs as usual, without
    /// waiting for the cluster's agreement.
    static func takeStrong(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        let context = shard[.sessions][session].context
        let agreement = shard[.sessions][session].agreement.take()
        if shard[.sessions][session].isSubscribed, context.version == 2 { return nil }
        if shard[.sessions][session].queue != nil {
            guard facts.command == .exec else { return nil }
            return takeStrongExec(connection, session, facts, on: &shard)
                ?? StrongStreams.awaitLogWrites(connection, on: &shard)
        }
        if let verdict = StrongStreams.takeForStrongLogs(
            connection, facts, words, context, isChecked: agreement, on: &shard)
        {
            return verdict
        }
        if shard[.sessions][session].readsLocally, !writes(facts), !facts.command.runsScript {
            return nil
        }
        switch strongUse(facts, words, context, on: &shard) {
        case .none: return nil
        case .unsupported: return refuseCommand(notOnStrongTables, on: &shard)
        case .look:
            guard let agreement else { return awaitAgreement(connection, session, on: &shard) }
            return agreement ? .proceed : refuseCommand(.noMajority, on: &shard)
        case .keys:
            if facts.mayBlock(words) { return refuseCommand(notOnStrongTables, on: &shard) }
            return propose(facts, words, connection, context, on: &shard)
        }
    }

    static func propose(
        _ facts: CommandMetadata, _ words: RESPArguments, _ connection: Connection,
        _ context: RESPContext,
        on shard: inout Shard
    ) -> Monitors.HookVerdict {
        guard shard.replySlots.hasFreeSlots(.request) else { return waitForSlot(on: &shard) }
        let state = unsafe shard.stateAddress(of: .redis)
        if facts.command.runsScript,
            unsafe !Scripting.hasScript(facts, words, into: &state.pointee.out, on: &shard)
        {
            return .isAnswered
        }
        var queue = CommandQueue()
        queue.append(facts, context, words)
        return propose(queue, watched: nil, connection, context, on: &shard)
    }

    private static func takeStrongExec(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        guard var queue = shard[.sessions][session].queue, !queue.isBroken else { return nil }
        Multi.assignContexts(&queue, session, on: &shard)
        let watched = shard[.sessions][session].watched
        var hasStrong = watched.contains { shard.store.isStrong($0.table) }
        var hasOthers = watched.contains { !shard.store.isStrong($0.table) }
        for (number, entry) in queue.entries.enumerated() {
            let use = queue.withWords(number) {
                strongUse(entry.facts, $0, entry.context, on: &shard)
            }
            if use != .none { hasStrong = true }
            if use != .keys, entry.facts.command != .ping { hasOthers = true }
        }
        let logUse = hasStrong ? .none : StrongStreams.strongLogUse(of: queue, watched, on: &shard)
        guard hasStrong || logUse != .none else { return nil }
        guard shard.replySlots.hasFreeSlots(.request) else { return waitForSlot(on: &shard) }
        shard[.sessions][session].discardTransaction()
        InfoCommand.countCommand(facts, on: &shard)
        if logUse == .unsupported {
            return refuseCommand(StrongStreams.notInLogTransaction, on: &shard)
        }
        if hasStrong, hasOthers {
            return refuseCommand(
                "EXECABORT A transaction on a strong table takes only commands on keys of that table",
                on: &shard)
        }
        return propose(
            queue, watched: watched, connection, shard[.sessions][session].context, on: &shard)
    }

    /// Waits until this node has caught up with the strong log. The command stays in the input, and
    /// is parsed again when the result is known.
    private static func awaitAgreement(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        let index = connection.number
        let wait = ClusterWait.readBarrier(session: shard[.sessions][session].id)
        let isWaiting = shard.afterReadBarrier { shard, isAgreed in
            guard let connection = shard.endClusterWait(ofConnection: index, wait: wait),
                let session = connection.resp
            else { return }
            // If the connection's earlier writes are still in flight, leave the result unset. The
            // command then waits for another round.
            if !isAgreed || connection.pendingCount == 0 {
                shard[.sessions][session].agreement = isAgreed
            }
        }
        guard isWaiting else { return refuseCommand(TransactionJournal.busy, on: &shard) }
        shard.pauseForCluster(connection, until: wait)
        return .waits
    }

    /// Proposes a command or a transaction to the cluster. `watched` is nil for a single command.
    private static func propose(
        _ queue: CommandQueue, watched: [WatchedKey]?, _ connection: Connection,
        _ context: RESPContext, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        guard let reservation = shard.replySlots.reserve(for: .clusterRequest) else {
            return refuseCommand(TransactionJournal.busy, on: &shard)
        }
        guard shard.hasMemoryToCopy(bytes: queue.bytes) else {
            return refuseCommand(RedisError.outOfRoom, on: &shard)
        }
        var names = (watched ?? []).map { RecordName(table: $0.table, key: $0.key) }
        for (number, entry) in queue.entries.enumerated() {
            queue.withWords(number) { words in
                for place in entry.facts.keyIndices(in: words)
                where words[place].count <= Key.bytesMax && names.count <= strongKeysMax {
                    names.append(.init(table: context.table, key: Array(words[place])))
                }
            }
        }
        guard names.count <= strongKeysMax else { return refuseCommand(.tooLarge, on: &shard) }
        let slots = names.map { name in
            let offset = shard.store.tables[name.table].slotOffset
            return Slot.forKey(name.key.bytes, offset: offset)
        }
        let isOfLogs = shard.store.hasStrongLogs(context.table)
        guard slots.allSatisfy({ $0 == slots[0] }) else {
            return refuseCommand(
                isOfLogs ? StrongStreams.logsCrossSlots : SpreadKeys.crossSlot, on: &shard)
        }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return .isAnswered }
        for entry in queue.entries { InfoCommand.countCommand(entry.facts, on: &shard) }
        let ticket = CommandMail.awaitCommandReply(connection, in: reservation, on: &shard)
        let request = strongRequest(
            queue, watched, names, context, for: shard.shardIndex, ticket: ticket, on: &shard)
        if isOfLogs {
            request.role = .logWrite
            connection.flags.insert(.writesStrongLog)
        }
        let target = Slot.shard(ofGroup: Slot.group(of: slots.first ?? 0), shards: shard.shardCount)
        // A diverted command has this tenant too, so the two keep their order.
        let payer = isOfLogs ? Tenant(context.caller) : shard.tenant(of: connection)
        shard.proposeStrongRequest(request, bytes: queue.bytes, for: payer, on: target)
        return .isAnswered
    }

    /// `caller` is the shard that has the ticket.
    static func strongRequest(
        _ queue: CommandQueue, _ watched: [WatchedKey]?, _ names: [RecordName],
        _ context: RESPContext, for caller: Int, ticket: UInt64, on shard: inout Shard
    ) -> StrongRequest {
        StrongRequest(
            names, writes: queue.entries.contains { writes($0.facts) },
            growthBytes: queue.entries.contains {
                $0.facts.flags.contains(.denyoom) && !$0.facts.command.runsScript
            } ? queue.bytes + shard.store.keyspace.bytesWithheld(from: context.caller) : 0,
            run: { shard in
                var messages: [StrongScripts.DraftedMessage] = []
                let reply = draft(queue, watched, context, &messages, on: &shard)
                return { [messages] in
                    for message in messages { PubSub.publishEverywhere(message, on: &$0) }
                    post(reply, to: caller, ticket: ticket, on: &$0)
                }
            },
            fail: {
                post(LongText(Array(Self.reply(to: $1).utf8)), to: caller, ticket: ticket, on: &$0)
            })
    }

    /// The limits for one strong request, which must run within one turn.
    private static var strongKeysMax: Int { 4096 }
    private static var strongEffortUsMax: Int { 20_000 }

    private static func fitsOneTurn(_ queue: CommandQueue, on shard: inout Shard) -> Bool {
        var sum = 0
        for (number, entry) in queue.entries.enumerated() where sum <= strongEffortUsMax {
            sum += queue.withWords(number) {
                Execution.effort(entry.facts, $0, entry.context, on: shard)
            }
        }
        return sum <= strongEffortUsMax
    }

    private static func draft(
        _ queue: CommandQueue, _ watched: [WatchedKey]?, _ context: RESPContext,
        _ messages: inout [StrongScripts.DraftedMessage], on shard: inout Shard
    ) -> LongText {
        var out = RESPWriter(capacity: 256, countedIn: shard.clientMemory)
        out.version = context.version
        for one in watched ?? [] {
            let stamp = shard.store.stamp(one.key.bytes, one.table, for: context.caller)
            if stamp == one.stamp { continue }
            out.writeNullArray()
            return LongText(unsafe Array(out.written))
        }
        guard queue.entries.count == 1 || fitsOneTurn(queue, on: &shard) else {
            out.writeError(
                "EXECABORT This transaction is too much work for a strong table: split it")
            return LongText(unsafe Array(out.written))
        }
        if watched != nil { out.beginArray(queue.entries.count) }
        // The reply waits until the engines have stored the write, not for this shard's journal.
        let revealed = shard.store.revealedWrite
        var steps = 0
        for (number, entry) in queue.entries.enumerated() {
            let start = out.count
            queue.withWords(number) { words in
                guard entry.facts.command.runsScript else {
                    return executeInDraft(entry.facts, words, context, into: &out, on: &shard)
                }
                let reply = StrongScripts.draftScript(
                    entry, words, &messages, steps: &steps, on: &shard)
                out.writeRaw(reply)
            }
            if out.count - start > ReplyMemory.inlineBytesMax {
                LongReplies.settleReply(entry.facts, from: start, &out, on: &shard)
            }
        }
        shard.store.revealedWrite = revealed
        return LongText(unsafe Array(out.written), LongReplies.parts(out))
    }

    /// Keeps `executeWhole` from being inlined twice, for commands and for scripts.
    @inline(never)
    static func executeInDraft(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let start = out.count
        LongReplies.limitReply(facts, context, &out, on: &shard)
        Execution.executeWhole(facts, words, context, into: &out, on: &shard)
        out.countMax = 0
        if out.isFull { LongReplies.settleReply(facts, from: start, &out, on: &shard) }
    }

    private static func post(
        _ reply: LongText, to caller: Int, ticket: UInt64, on shard: inout Shard
    ) {
        CommandMail.postReply(
            reply.text.bytes, reply.parts, telling: 0, to: caller, ticket: ticket, on: &shard)
    }

    // MARK: Errors

    private static func reply(to failure: StrongRequest.Failure) -> String {
        switch failure {
        case .noMajority: "-CLUSTERDOWN \(Shard.noMajority)\r\n"
        // Client libraries repeat a command after CLUSTERDOWN, which could apply this one twice.
        case .unconfirmed: "-UNCONFIRMED \(Shard.unconfirmed)\r\n"
        case .notHere: Shard.notHereReply
        case .missingHead: "-TRYAGAIN A part of the stream has not reached this node yet\r\n"
        case .outOfMemory: "-OOM command not allowed when used memory > 'maxmemory'.\r\n"
        case .tooSlow:
            "-ERR a script on a strong table is limited to 256 commands and 64 ms: nothing was changed\r\n"
        case .tooLarge:
            "-ERR a request on a strong table names at most 4096 keys and writes at most 14 MiB\r\n"
        }
    }

    private static func refuseCommand(_ failure: StrongRequest.Failure, on shard: inout Shard)
        -> Monitors.HookVerdict
    {
        shard[.redis].out.writeEncodedError(reply(to: failure))
        return .isAnswered
    }

    static func refuseCommand(_ error: StaticString, on shard: inout Shard) -> Monitors.HookVerdict
    {
        shard[.redis].out.writeError(error)
        return .isAnswered
    }

    /// Waits for a free reply slot. A command that was copied out of the input cannot be retried,
    /// so it is refused.
    private static func waitForSlot(on shard: inout Shard) -> Monitors.HookVerdict {
        shard[.redis].mustSend ? refuseCommand(TransactionJournal.busy, on: &shard) : .waits
    }
}
