import Buffers
import HTTPAPI
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// What a command needs on the strong tables of a cluster, or to write to its ordered tables.
enum StrongUse {
    case none
    /// The command names all its keys, so it can run in a draft (see `Draft`).
    case keys
    /// The command runs as usual once this node has caught up with the strong log.
    case readBarrier
    case unsupported

    static func of(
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
                shard.store.isStrong(target)
            {
                return inDraft(metadata, arguments, context: context, on: shard)
            }
        default: break
        }
        let needsConsensus =
            switch shard.store.consistency(of: context.table) {
            case .strong: true
            case .ordered: metadata.mayWrite
            case .eventual, .inherited:
                metadata.writesLog(arguments) && shard.store.logsNeedMajority(in: context.table)
            }
        return needsConsensus
            ? inDraft(metadata, arguments, context: context, on: shard) : .none
    }

    /// What a command needs if its table needs consensus.
    static func inDraft(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: borrowing Shard
    ) -> StrongUse {
        if metadata.command == .move || metadata.command == .copy,
            let target = Execution.targetTable(metadata, arguments, context: context, on: shard),
            target != context.table
        {
            return .unsupported
        }
        return switch metadata.command {
        case .flushdb, .flushall: .unsupported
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
}

extension CommandMetadata {
    /// Whether a command makes a log at its first key, if that holds nothing.
    func makesLog(_ arguments: RESPArguments) -> Bool {
        switch command {
        case .xadd: arguments.count > 2 && !arguments[2].equalsOption("nomkstream")
        case .xgroup:
            (5..<max(5, arguments.count)).contains { arguments[$0].equalsOption("mkstream") }
        case .restore: arguments.count > 3 && Call.isStream(payload: arguments[3])
        default: false
        }
    }

    fileprivate func writesLog(_ arguments: RESPArguments) -> Bool {
        switch command {
        case .xadd, .xtrim, .xdel, .xsetid, .xgroup, .xreadgroup, .xack, .xclaim, .xautoclaim: true
        default: makesLog(arguments)
        }
    }

    /// PFCOUNT stores the count in the value.
    fileprivate var mayWrite: Bool {
        flags.contains(.write) || command == .pfcount || command == .debug
            || command.mayWriteByScript
    }
}

/// Commands on the strong tables of a cluster, and writes to its ordered tables.
enum StrongCommands {
    static var notOnStrongTables: StaticString {
        "ERR strong and ordered tables do not support this: blocking, flushing, SORT patterns and moves between databases need eventual tables"
    }

    /// Handles a command that may use a strong table. nil: the command runs as usual, without
    /// waiting for consensus.
    static func admitCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict? {
        let context = shard[.redis].sessions[session].context
        let barrierResult = shard[.redis].sessions[session].readBarrier.takeResult()
        if shard[.redis].sessions[session].isSubscribed, context.version == 2 { return nil }
        if shard[.redis].sessions[session].multi.isOpen {
            guard metadata.command == .exec else { return nil }
            return admitExec(connection, session, metadata: metadata, on: &shard)
                ?? awaitOrderedWrites(of: connection, on: &shard)
        }
        let readsLocally =
            shard[.redis].sessions[session].readsLocally && !metadata.mayWrite
            && !metadata.command.runsScript
        let use =
            readsLocally
            ? .none : StrongUse.of(metadata, arguments, context: context, on: &shard)
        switch use {
        case .none: return awaitOrderedWrites(of: connection, on: &shard)
        case .unsupported: return shard[.redis].out.refuse(notOnStrongTables)
        case .readBarrier:
            guard let barrierResult else {
                return awaitReadBarrier(connection, session, on: &shard)
            }
            return barrierResult ? .proceed : shard[.redis].out.refuse(because: .noMajority)
        case .keys:
            if metadata.mayBlock(arguments) { return shard[.redis].out.refuse(notOnStrongTables) }
            guard shard.replySlots.hasFreeSlots(.request) else {
                return shard[.redis].waitForReplySlot(connection)
            }
            if metadata.command.runsScript,
                !shard[.redis].validateScript(metadata.command, arguments)
            {
                return .handled
            }
            let queue = CommandQueue(metadata, context: context, arguments: arguments)
            return StrongProposal(queue: queue, watched: nil, context: context)
                .propose(for: connection, on: &shard)
        }
    }

    /// Keeps a command that needs no consensus behind the connection's ordered writes.
    private static func awaitOrderedWrites(of connection: Connection, on shard: inout Shard)
        -> HookVerdict?
    {
        guard shard.hasPendingOrderedWrite(connection) else { return nil }
        if shard.pauseIfEarlierRepliesPending(connection) { return .waits }
        connection.didFinishOrderedWrites()
        return nil
    }

    private static func admitExec(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        on shard: inout Shard
    ) -> HookVerdict? {
        let context = shard[.redis].sessions[session].context
        var multi = shard[.redis].sessions[session].multi
        guard let queue = multi.prepareExec(startingWith: context, on: &shard) else { return nil }
        let watched = multi.watched
        var tables = Set(watched.map(\.table))
        var needsConsensus = tables.contains { shard.store.isStrong($0) }
        var fitsDraft = true
        for (index, entry) in queue.entries.enumerated() where entry.metadata.command != .ping {
            tables.insert(entry.context.table)
            queue.withArguments(at: index) { arguments in
                let (metadata, context) = (entry.metadata, entry.context)
                // Only a new log takes the other commands of an eventual table along.
                let isPlain =
                    metadata.writesLog(arguments) && !metadata.makesLog(arguments)
                    && !shard.store.writesNeedMajority(in: context.table)
                if !isPlain,
                    StrongUse.of(metadata, arguments, context: context, on: &shard) != .none
                {
                    needsConsensus = true
                }
                if StrongUse.inDraft(metadata, arguments, context: context, on: shard) != .keys {
                    fitsDraft = false
                }
            }
        }
        guard needsConsensus else { return nil }
        guard shard.replySlots.hasFreeSlots(.request) else {
            return shard[.redis].waitForReplySlot(connection)
        }
        shard[.redis].sessions[session].multi.discard()
        shard.metrics.countCommand(metadata)
        guard fitsDraft, tables.isSubset(of: [context.table]) else {
            return shard[.redis].out.refuse(
                "EXECABORT A transaction on a strong or ordered table takes only commands on keys of that table"
            )
        }
        return StrongProposal(queue: queue, watched: watched, context: context)
            .propose(for: connection, on: &shard)
    }

    /// Waits until this node has caught up with the strong log. The command stays in the input, and
    /// is parsed again when the result is known.
    private static func awaitReadBarrier(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> HookVerdict {
        let index = connection.number
        let wait = ClusterWait.readBarrier(session: shard[.redis].sessions[session].id)
        let isWaiting = shard.afterReadBarrier { shard, isCaughtUp in
            guard let connection = shard.endClusterWait(ofConnection: index, wait: wait),
                let session = connection.resp
            else { return }
            // If the connection's earlier writes are still in flight, leave the result unset. The
            // command then waits for another round.
            if !isCaughtUp || connection.pendingCount == 0 {
                shard[.redis].sessions[session].readBarrier.finish(isCaughtUp: isCaughtUp)
            }
        }
        guard isWaiting else { return shard[.redis].out.refuse(RedisError.busy) }
        shard.pauseForCluster(connection, until: wait)
        return .waits
    }

    /// Keeps `executeWholeCommand` from being inlined twice, for commands and for scripts.
    @inline(never)
    static func executeInDraft(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let start = out.count
        LongReplies.limitReplySize(metadata, context: context, into: &out, in: shard.store)
        Execution.executeWholeCommand(metadata, arguments, context: context, into: &out, on: &shard)
        out.countMax = 0
        if out.isFull {
            LongReplies.accountForLongReply(
                metadata, from: start, in: &out, for: context.caller, &shard.store)
        }
    }
}

/// A command or a transaction that runs in a draft, and whose records the cluster must agree on.
private struct StrongProposal {
    /// The limits for one strong request, which must run within one turn.
    private static var keysMax: Int { 4096 }
    private static var effortUsMax: Int { 20_000 }

    let queue: CommandQueue
    /// nil for a single command.
    let watched: [WatchedKey]?
    let context: RESPContext

    func propose(for connection: Connection, on shard: inout Shard) -> HookVerdict {
        guard let reservation = shard.replySlots.reserve(for: .clusterRequest) else {
            return shard[.redis].out.refuse(RedisError.busy)
        }
        guard shard.hasMemoryToCopy(bytes: queue.bytes, for: shard.tenant(of: connection)) else {
            return shard[.redis].out.refuse(RedisError.outOfClientMemory)
        }
        var names = (watched ?? []).map { RecordName(table: $0.table, key: $0.key) }
        var newLog: RecordName?
        for (index, entry) in queue.entries.enumerated() {
            queue.withArguments(at: index) { arguments in
                for index in entry.metadata.keyIndices(in: arguments)
                where arguments[index].count <= Key.bytesMax && names.count <= Self.keysMax {
                    names.append(.init(table: context.table, key: Array(arguments[index])))
                    if newLog == nil, entry.metadata.makesLog(arguments) { newLog = names.last }
                }
            }
        }
        guard names.count <= Self.keysMax else {
            return shard[.redis].out.refuse(because: .tooLarge)
        }
        let slots = names.map { name in
            let offset = shard.store.tables[name.table].slotOffset
            return Slot.forKey(name.key.bytes, offset: offset)
        }
        guard slots.allSatisfy({ $0 == slots[0] }) else {
            return shard[.redis].out.refuse(RedisError.crossSlot)
        }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else { return .handled }
        for entry in queue.entries { shard.metrics.countCommand(entry.metadata) }
        let ticket = CommandMail.reserveReplyTicket(for: connection, in: reservation, on: &shard)
        let request = makeRequest(for: names, ticket: ticket, on: &shard)
        request.newLog = newLog
        request.mayDeleteFirst =
            names.count { $0 == newLog } > 1 || queue.entries.first?.metadata.command == .restore
        let isStrong = shard.store.isStrong(context.table)
        if !isStrong { connection.didSubmitOrderedWrite() }
        let target = Slot.shard(ofGroup: Slot.group(of: slots.first ?? 0), shards: shard.shardCount)
        let tenant = shard.tenant(of: connection)
        // The client's earlier reads of an ordered table may still wait for their turn.
        shard.proposeStrongRequest(
            request, bytes: queue.bytes, for: tenant, on: target,
            behindMailOf: isStrong ? nil : tenant)
        return .handled
    }

    private func makeRequest(for names: [RecordName], ticket: UInt64, on shard: inout Shard)
        -> StrongRequest
    {
        let caller = shard.shardIndex
        let request = StrongRequest(
            names, writes: queue.entries.contains { $0.metadata.mayWrite },
            growthBytes: queue.entries.contains {
                $0.metadata.flags.contains(.denyoom) && !$0.metadata.command.runsScript
            } ? queue.bytes + shard.store.keyspace.bytesWithheld(from: context.caller) : 0,
            run: { shard in
                var scripts = StrongScripts()
                let reply = runInDraft(scripts: &scripts, on: &shard)
                return { [messages = scripts.messages] in
                    for message in messages {
                        PubSub.publishToCluster(message, through: $0.peers.exchange)
                    }
                    CommandMail.postReply(
                        reply.text.bytes, parts: reply.parts, revealing: 0, to: caller,
                        ticket: ticket, on: &$0)
                }
            },
            fail: { [context] shard, failure in
                var error = failure.reply
                if case .outOfMemory = failure {
                    let advice = shard.store.memoryAdvice(for: context.caller)
                    error = RedisError.encodedOutOfMemory(advice: advice)
                }
                let reply = Array(error.utf8)
                CommandMail.postReply(
                    reply.bytes, revealing: 0, to: caller, ticket: ticket, on: &shard)
            })
        request.author = context.caller
        return request
    }

    private func fitsOneTurn(on shard: borrowing Shard) -> Bool {
        var sum = 0
        for (index, entry) in queue.entries.enumerated() where sum <= Self.effortUsMax {
            sum += queue.withArguments(at: index) {
                Execution.estimateEffortUs(entry.metadata, $0, context: entry.context, on: shard)
            }
        }
        return sum <= Self.effortUsMax
    }

    /// Nothing pauses in a draft, so all commands of a user's request share the limit of one step.
    /// Each is estimated just before it runs, because earlier ones may have grown its values. False:
    /// the request has failed.
    private func admitCommand(at index: Int, spentUs: inout Int, on shard: inout Shard) -> Bool {
        guard context.caller.isOrdinaryUser else { return true }
        let metadata = queue.entries[index].metadata
        let effortUs = queue.withArguments(at: index) {
            Execution.estimateEffortUs(metadata, $0, context: context, on: shard)
        }
        spentUs += (effortUs - 1) * metadata.uncachedEffortFactor
        if spentUs <= Call.commandEffortUsMax { return true }
        let refusal = RequestRefusal(
            status: .contentTooLarge,
            message: "This is too much work for a strong or ordered table: nothing was changed")
        shard.currentDraft?.failRunningRequest(.refused(refusal))
        return false
    }

    private func runInDraft(scripts: inout StrongScripts, on shard: inout Shard) -> LongText {
        var out = RESPWriter(capacity: 256, countedIn: shard.clientMemory)
        out.version = context.version
        if let watched,
            watched.contains(where: { $0.hasChanged(for: context.caller, in: &shard.store) })
        {
            out.writeNullArray()
            return LongText(unsafe Array(out.written))
        }
        guard queue.entries.count == 1 || fitsOneTurn(on: shard) else {
            out.writeError(
                "EXECABORT This transaction is too much work for a strong or ordered table: split it"
            )
            return LongText(unsafe Array(out.written))
        }
        if watched != nil { out.beginArray(queue.entries.count) }
        // The reply waits until the engines have stored the write, not for this shard's journal.
        let revealed = shard.store.commitPoint.revealed
        var spentUs = 0
        for (index, entry) in queue.entries.enumerated() {
            guard admitCommand(at: index, spentUs: &spentUs, on: &shard) else { break }
            let start = out.count
            queue.withArguments(at: index) { arguments in
                guard entry.metadata.command.runsScript else {
                    return StrongCommands.executeInDraft(
                        entry.metadata, arguments, context: context, into: &out, on: &shard)
                }
                out.writeRaw(scripts.run(entry, arguments, on: &shard))
            }
            if out.count - start > ReplyMemory.inlineBytesMax {
                LongReplies.accountForLongReply(
                    entry.metadata, from: start, in: &out, for: context.caller, &shard.store)
            }
        }
        shard.store.commitPoint.reveal(upTo: revealed)
        return LongText(unsafe Array(out.written), LongReplies.referencedParts(of: out))
    }
}

extension StrongRequest.Failure {
    fileprivate var reply: String {
        switch self {
        case .noMajority: "-CLUSTERDOWN \(Shard.noMajority)\r\n"
        // Client libraries repeat a command after CLUSTERDOWN, which could apply this one twice.
        case .unconfirmed: "-UNCONFIRMED \(Shard.unconfirmed)\r\n"
        case .stalled(mayTakeEffect: true): "-UNCONFIRMED \(Shard.unapplied)\r\n"
        case .stalled(mayTakeEffect: false): "-CLUSTERDOWN \(Shard.stalled)\r\n"
        case .notHere: Shard.notHereReply
        case .missingHead: "-TRYAGAIN A part of the stream has not reached this node yet\r\n"
        case .revoked: "-TRYAGAIN \(Outcome.revokedMessage)\r\n"
        case .refused(let refusal):
            "-\(refusal.status == .serviceUnavailable ? "TRYAGAIN" : "ERR") \(refusal.message.string)\r\n"
        case .outOfMemory: RedisError.encodedOutOfMemory(advice: nil)
        case .tooSlow:
            "-ERR a script on a strong or ordered table is limited to 256 commands and 64 ms: nothing was changed\r\n"
        case .tooLarge:
            "-ERR a request on a strong or ordered table names at most 4096 keys and writes at most 14 MiB\r\n"
        }
    }
}

extension RESPWriter {
    mutating func refuse(_ error: StaticString) -> HookVerdict {
        writeError(error)
        return .handled
    }

    fileprivate mutating func refuse(because failure: StrongRequest.Failure) -> HookVerdict {
        writeEncodedError(failure.reply)
        return .handled
    }
}

extension RESPState {
    /// A command that was copied out of the input cannot be retried, so it is refused.
    fileprivate mutating func waitForReplySlot(_ connection: Connection) -> HookVerdict {
        sessions.mustSend(connection) ? out.refuse(RedisError.busy) : .waits
    }
}

/// The result of a session's wait for this node to catch up with the strong log. The command that
/// has waited takes it when it is parsed again.
struct ReadBarrier {
    private var result: Bool?

    mutating func finish(isCaughtUp: Bool) { result = isCaughtUp }

    mutating func takeResult() -> Bool? { result.take() }
}
