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
        case readBarrier
        case unsupported
    }

    static var notOnStrongTables: StaticString {
        "ERR strong tables do not support this: blocking, flushing, SORT patterns and moves between databases need eventual tables"
    }

    static func consensusRequirement(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> StrongUse {
        switch metadata.command {
        case .flushall:
            for database in 0..<Int64(RESPDatabases.count) {
                guard let table = shard.store.tables.number(ofDatabase: database) else { continue }
                if shard.store.isStrong(table) { return .unsupported }
            }
            return .none
        case .move, .copy:
            if let target = Execution.targetTable(metadata, arguments, context: context, on: shard),
                target != context.table
            {
                return shard.store.isStrong(target) || shard.store.isStrong(context.table)
                    ? .unsupported : .none
            }
        default: break
        }
        return shard.store.isStrong(context.table)
            ? consensusRequirementOnStrongTable(metadata, arguments) : .none
    }

    static func consensusRequirementOnStrongTable(
        _ metadata: CommandMetadata, _ arguments: RESPArguments
    ) -> StrongUse {
        switch metadata.command {
        case .flushdb: .unsupported
        case .debug: arguments[1].equalsOption("populate") ? .unsupported : .none
        case .sort, .sortRO: CrossShardSort.sortsByOtherKeys(arguments) ? .unsupported : .keys
        case .keys, .scan, .dbsize, .randomkey, .object, .watch: .readBarrier
        // A reader changes nothing, so it can wait for the writes that this node merges.
        case .xread where metadata.mayBlock(arguments): .readBarrier
        // A script without keys runs as usual, and its commands are checked one by one.
        case let command where command.runsScript:
            metadata.keyIndices(in: arguments).first == nil ? .none : .keys
        default: metadata.hasKeys && !metadata.flags.contains(.pubsub) ? .keys : .none
        }
    }

    /// PFCOUNT stores the count in the value.
    static func mayWrite(_ metadata: CommandMetadata) -> Bool {
        metadata.flags.contains(.write) || metadata.command == .pfcount
            || metadata.command == .debug
            || metadata.command.mayWriteByScript
    }

    /// Handles a command that may use a strong table. nil: the command runs as usual, without
    /// waiting for consensus.
    static func admitCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        let context = shard[.sessions][session].context
        let barrierResult = shard[.sessions][session].barrierResult.take()
        if shard[.sessions][session].isSubscribed, context.version == 2 { return nil }
        if shard[.sessions][session].queue != nil {
            guard metadata.command == .exec else { return nil }
            return admitExec(connection, session, metadata: metadata, on: &shard)
                ?? StrongStreams.awaitLogWrites(connection, on: &shard)
        }
        if let verdict = StrongStreams.admitCommand(
            connection, metadata: metadata, arguments: arguments, context: context,
            isFlushAllowed: barrierResult, on: &shard)
        {
            return verdict
        }
        if shard[.sessions][session].readsLocally, !mayWrite(metadata), !metadata.command.runsScript
        {
            return nil
        }
        switch consensusRequirement(metadata, arguments, context: context, on: &shard) {
        case .none: return nil
        case .unsupported: return refuseCommand(notOnStrongTables, on: &shard)
        case .readBarrier:
            guard let barrierResult else {
                return awaitReadBarrier(connection, session, on: &shard)
            }
            return barrierResult ? .proceed : refuseCommand(.noMajority, on: &shard)
        case .keys:
            if metadata.mayBlock(arguments) { return refuseCommand(notOnStrongTables, on: &shard) }
            return proposeCommand(
                metadata, arguments, for: connection, context: context, on: &shard)
        }
    }

    static func proposeCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, for connection: Connection,
        context: RESPContext, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        guard shard.replySlots.hasFreeSlots(.request) else { return waitForReplySlot(on: &shard) }
        let state = unsafe shard.stateAddress(of: .redis)
        if metadata.command.runsScript,
            unsafe !Scripting.validateScriptCommand(
                metadata, arguments, into: &state.pointee.out, on: &shard)
        {
            return .handled
        }
        var queue = CommandQueue()
        queue.append(metadata, context: context, arguments: arguments)
        return propose(queue, watched: nil, for: connection, context: context, on: &shard)
    }

    private static func admitExec(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        guard var queue = shard[.sessions][session].queue, !queue.isBroken else { return nil }
        Multi.assignContexts(&queue, session, on: &shard)
        let watched = shard[.sessions][session].watched
        var hasStrong = watched.contains { shard.store.isStrong($0.table) }
        var hasOthers = watched.contains { !shard.store.isStrong($0.table) }
        for (index, entry) in queue.entries.enumerated() {
            let use = queue.withArguments(at: index) {
                consensusRequirement(entry.metadata, $0, context: entry.context, on: &shard)
            }
            if use != .none { hasStrong = true }
            if use != .keys, entry.metadata.command != .ping { hasOthers = true }
        }
        let logUse =
            hasStrong
            ? .none : StrongStreams.consensusRequirement(of: queue, watched: watched, on: &shard)
        guard hasStrong || logUse != .none else { return nil }
        guard shard.replySlots.hasFreeSlots(.request) else { return waitForReplySlot(on: &shard) }
        shard[.sessions][session].discardTransaction()
        InfoCommand.countCommand(metadata, on: &shard)
        if logUse == .unsupported {
            return refuseCommand(StrongStreams.notInLogTransaction, on: &shard)
        }
        if hasStrong, hasOthers {
            return refuseCommand(
                "EXECABORT A transaction on a strong table takes only commands on keys of that table",
                on: &shard)
        }
        return propose(
            queue, watched: watched, for: connection, context: shard[.sessions][session].context,
            on: &shard)
    }

    /// Waits until this node has caught up with the strong log. The command stays in the input, and
    /// is parsed again when the result is known.
    private static func awaitReadBarrier(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        let index = connection.number
        let wait = ClusterWait.readBarrier(session: shard[.sessions][session].id)
        let isWaiting = shard.afterReadBarrier { shard, isCaughtUp in
            guard let connection = shard.endClusterWait(ofConnection: index, wait: wait),
                let session = connection.resp
            else { return }
            // If the connection's earlier writes are still in flight, leave the result unset. The
            // command then waits for another round.
            if !isCaughtUp || connection.pendingCount == 0 {
                shard[.sessions][session].barrierResult = isCaughtUp
            }
        }
        guard isWaiting else { return refuseCommand(TransactionJournal.busyError, on: &shard) }
        shard.pauseForCluster(connection, until: wait)
        return .waits
    }

    /// Proposes a command or a transaction to the cluster. `watched` is nil for a single command.
    private static func propose(
        _ queue: CommandQueue, watched: [WatchedKey]?, for connection: Connection,
        context: RESPContext, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        guard let reservation = shard.replySlots.reserve(for: .clusterRequest) else {
            return refuseCommand(TransactionJournal.busyError, on: &shard)
        }
        guard shard.hasMemoryToCopy(bytes: queue.bytes) else {
            return refuseCommand(RedisError.outOfClientMemory, on: &shard)
        }
        var names = (watched ?? []).map { RecordName(table: $0.table, key: $0.key) }
        for (index, entry) in queue.entries.enumerated() {
            queue.withArguments(at: index) { arguments in
                for index in entry.metadata.keyIndices(in: arguments)
                where arguments[index].count <= Key.bytesMax && names.count <= strongKeysMax {
                    names.append(.init(table: context.table, key: Array(arguments[index])))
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
        guard connection.state == .open else { return .handled }
        for entry in queue.entries { InfoCommand.countCommand(entry.metadata, on: &shard) }
        let ticket = CommandMail.reserveReplyTicket(for: connection, in: reservation, on: &shard)
        let request = makeStrongRequest(
            queue, watched: watched, names: names, context: context, for: shard.shardIndex,
            ticket: ticket, on: &shard)
        if isOfLogs {
            request.role = .logWrite
            connection.flags.insert(.writesStrongLog)
        }
        let target = Slot.shard(ofGroup: Slot.group(of: slots.first ?? 0), shards: shard.shardCount)
        // A diverted command has this tenant too, so the two keep their order.
        let tenant = isOfLogs ? Tenant(context.caller) : shard.tenant(of: connection)
        shard.proposeStrongRequest(
            request, bytes: queue.bytes, for: tenant, on: target,
            behindMailOf: isOfLogs ? tenant : nil)
        return .handled
    }

    /// `caller` is the shard that has the ticket.
    static func makeStrongRequest(
        _ queue: CommandQueue, watched: [WatchedKey]?, names: [RecordName],
        context: RESPContext, for caller: Int, ticket: UInt64, on shard: inout Shard
    ) -> StrongRequest {
        let request = StrongRequest(
            names, writes: queue.entries.contains { mayWrite($0.metadata) },
            growthBytes: queue.entries.contains {
                $0.metadata.flags.contains(.denyoom) && !$0.metadata.command.runsScript
            } ? queue.bytes + shard.store.keyspace.bytesWithheld(from: context.caller) : 0,
            run: { shard in
                var messages: [StrongScripts.DraftedMessage] = []
                let reply = runInDraft(
                    queue, watched: watched, context: context, messages: &messages, on: &shard)
                return { [messages] in
                    for message in messages { PubSub.publishToCluster(message, on: &$0) }
                    postReply(reply, to: caller, ticket: ticket, on: &$0)
                }
            },
            fail: {
                postReply(
                    LongText(Array(Self.errorReply(for: $1).utf8)), to: caller, ticket: ticket,
                    on: &$0)
            })
        request.author = shard.author(of: context.caller)
        return request
    }

    /// The limits for one strong request, which must run within one turn.
    private static var strongKeysMax: Int { 4096 }
    private static var strongEffortUsMax: Int { 20_000 }

    private static func fitsOneTurn(_ queue: CommandQueue, on shard: inout Shard) -> Bool {
        var sum = 0
        for (index, entry) in queue.entries.enumerated() where sum <= strongEffortUsMax {
            sum += queue.withArguments(at: index) {
                Execution.estimateEffortUs(entry.metadata, $0, context: entry.context, on: shard)
            }
        }
        return sum <= strongEffortUsMax
    }

    private static func runInDraft(
        _ queue: CommandQueue, watched: [WatchedKey]?, context: RESPContext,
        messages: inout [StrongScripts.DraftedMessage], on shard: inout Shard
    ) -> LongText {
        var out = RESPWriter(capacity: 256, countedIn: shard.clientMemory)
        out.version = context.version
        for one in watched ?? [] {
            let stamp = shard.store.watchStamp(
                of: one.key.bytes, in: one.table, for: context.caller)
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
        for (index, entry) in queue.entries.enumerated() {
            let start = out.count
            queue.withArguments(at: index) { arguments in
                guard entry.metadata.command.runsScript else {
                    return executeInDraft(
                        entry.metadata, arguments, context: context, into: &out, on: &shard)
                }
                let reply = StrongScripts.runScriptInDraft(
                    entry, arguments: arguments, messages: &messages, steps: &steps, on: &shard)
                out.writeRaw(reply)
            }
            if out.count - start > ReplyMemory.inlineBytesMax {
                LongReplies.accountForLongReply(entry.metadata, from: start, in: &out, on: &shard)
            }
        }
        shard.store.revealedWrite = revealed
        return LongText(unsafe Array(out.written), LongReplies.referencedParts(of: out))
    }

    /// Keeps `executeWholeCommand` from being inlined twice, for commands and for scripts.
    @inline(never)
    static func executeInDraft(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let start = out.count
        LongReplies.limitReplySize(metadata, context: context, into: &out, on: &shard)
        Execution.executeWholeCommand(metadata, arguments, context: context, into: &out, on: &shard)
        out.countMax = 0
        if out.isFull {
            LongReplies.accountForLongReply(metadata, from: start, in: &out, on: &shard)
        }
    }

    private static func postReply(
        _ reply: LongText, to caller: Int, ticket: UInt64, on shard: inout Shard
    ) {
        CommandMail.postReply(
            reply.text.bytes, parts: reply.parts, revealing: 0, to: caller, ticket: ticket,
            on: &shard)
    }

    // MARK: Errors

    private static func errorReply(for failure: StrongRequest.Failure) -> String {
        switch failure {
        case .noMajority: "-CLUSTERDOWN \(Shard.noMajority)\r\n"
        // Client libraries repeat a command after CLUSTERDOWN, which could apply this one twice.
        case .unconfirmed: "-UNCONFIRMED \(Shard.unconfirmed)\r\n"
        case .notHere: Shard.notHereReply
        case .missingHead: "-TRYAGAIN A part of the stream has not reached this node yet\r\n"
        case .revoked: "-TRYAGAIN \(Shard.revokedMeanwhile)\r\n"
        case .logRuleChanged:
            "-TRYAGAIN The table rule \"logs\" is changing: nothing was changed\r\n"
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
        shard[.redis].out.writeEncodedError(errorReply(for: failure))
        return .handled
    }

    static func refuseCommand(_ error: StaticString, on shard: inout Shard) -> Monitors.HookVerdict
    {
        shard[.redis].out.writeError(error)
        return .handled
    }

    /// Waits for a free reply slot. A command that was copied out of the input cannot be retried,
    /// so it is refused.
    private static func waitForReplySlot(on shard: inout Shard) -> Monitors.HookVerdict {
        shard[.redis].mustSend ? refuseCommand(TransactionJournal.busyError, on: &shard) : .waits
    }
}
