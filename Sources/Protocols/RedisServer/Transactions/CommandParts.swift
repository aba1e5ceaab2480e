import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Commands that several shards execute together: the steps, each shard's part in them, and how the
/// replies are combined.
enum CommandParts {
    /// Sends the parts of a command's next step, or builds the command's reply after the last step.
    /// False: replies are pending.
    static func continueCommand(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        let step = transaction.step
        if queued.metadata.command == .mset || queued.metadata.command == .msetnx,
            queued.arguments.count % 2 == 0
        {
            let error =
                "ERR wrong number of arguments for '\(queued.metadata.command.rawValue)' command"
            return completeCommand(transaction, at: queued.index, reply: RESPText.error(error))
        }
        switch queued.metadata.acrossShards {
        case .split:
            if step == 0 {
                // Nothing is written or deleted unless all writes are permitted and have space in
                // the journals.
                let checks = queued.context.step != .allow && queued.metadata.flags.contains(.write)
                splitByShard(
                    queued, in: transaction,
                    on: &shard)
                var stepContext = queued.context
                if checks { stepContext.step = .check }
                transaction.step = checks ? 1 : 2
                return sendAllParts(
                    transaction, metadata: queued.metadata, context: stepContext,
                    arguments: queued.arguments, on: &shard)
            }
            if step == 1 {
                if let refusal = firstNonStatusReply(in: transaction) {
                    return completeCommand(transaction, at: queued.index, reply: refusal)
                }
                transaction.step = 2
                return sendAllParts(
                    transaction, metadata: queued.metadata, context: queued.context,
                    arguments: queued.arguments, on: &shard)
            }
            if queued.context.step == .allow {
                let result = firstNonStatusReply(in: transaction) ?? RESPText.ok
                return completeCommand(transaction, at: queued.index, reply: result)
            }
            return completeCommand(
                transaction, at: queued.index,
                reply: mergeReplies(queued, in: transaction))
        case .everyShard:
            if step == 0 {
                preparePartsForAllShards(
                    transaction, argumentIndices: Array(0..<queued.arguments.count), on: shard)
                return sendAllParts(
                    transaction, metadata: queued.metadata, context: queued.context,
                    arguments: queued.arguments, on: &shard)
            }
            return completeCommand(
                transaction, at: queued.index,
                reply: mergeReplies(queued, in: transaction))
        case .lend:
            return RemoteKeys.continueWithLentRecords(queued, in: transaction, on: &shard)
        case .move:
            return continueCopyOrRename(queued, in: transaction, on: &shard)
        case .moveElement:
            return continueListMove(queued, in: transaction, on: &shard)
        case .tryEachKey:
            return RemoteKeys.continueMultiKeyPop(queued, in: transaction, on: &shard)
        case .custom, .none: break
        }
        switch queued.metadata.command {
        case .scan:
            return continueFirstScan(queued, in: transaction, on: &shard)
        case .info:
            return continueInfo(queued, in: transaction, on: &shard)
        case .client:
            return continueClientCommand(queued, in: transaction, on: &shard)
        case .randomkey:
            return continueRandomKey(queued, in: transaction, on: &shard)
        case .xread, .xreadgroup:
            return CrossShardStreamRead.continueStreamReads(queued, in: transaction, on: &shard)
        case .smove:
            return RemoteKeys.continueSetMove(queued, in: transaction, on: &shard)
        case .sort, .sortRO:
            return CrossShardSort.continueSort(queued, in: transaction, on: &shard)
        default:
            return completeCommand(
                transaction, at: queued.index,
                reply: RESPText.error("ERR the keys are on different shards"))
        }
    }

    static func completeCommand(
        _ transaction: RESPTransaction, at commandIndex: Int, reply: [UInt8]
    ) -> Bool {
        transaction.replies[commandIndex] = reply
        transaction.step = 0
        transaction.parts = []
        transaction.savedReply = []
        return true
    }

    // MARK: One part for each shard

    private static func splitByShard(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) {
        var parts: [RESPTransaction.Part] = []
        for index in queued.metadata.keyIndices(in: queued.arguments) {
            let target = shard.store.shard(of: queued.arguments[index], in: queued.context.table)
            let indices = Array(index..<(index + Int(queued.metadata.keyStep)))
            if let part = parts.firstIndex(where: { $0.shard == target }) {
                parts[part].argumentIndices += indices
            } else {
                parts.append(RESPTransaction.Part(shard: target, argumentIndices: [0] + indices))
            }
        }
        transaction.parts = parts
    }

    private static func sendAllParts(
        _ transaction: RESPTransaction, metadata: CommandMetadata, context: RESPContext,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        for part in transaction.parts.indices {
            let chosen = transaction.parts[part].argumentIndices.map {
                Array(arguments[$0])
            }
            sendPart(
                transaction, part: part, metadata: metadata, context: context, arguments: chosen,
                on: &shard)
        }
        return false
    }

    static func sendPart(
        _ transaction: RESPTransaction, part: Int, metadata: CommandMetadata, context: RESPContext,
        arguments: [[UInt8]], on shard: inout Shard
    ) {
        let target = transaction.parts[part].shard
        transaction.parts[part].reply = []
        guard let slot = shard.replySlots.reserveOrSpare(for: .lockOwner) else {
            // Other parts may have run, so this is no TRYAGAIN.
            transaction.parts[part].reply = RESPText.error("ERR the server is too busy")
            return
        }
        let ticket = Coordinator.reserveReplyTicket(
            RESPTransaction.partSlot + part, of: transaction, in: slot, on: &shard)
        transaction.pending += 1
        PackedCommand(arguments).withArguments {
            CommandMail.postCommand(
                metadata, $0, context: context, to: target, ticket: ticket, on: &shard)
        }
    }

    static func firstError(in transaction: RESPTransaction) -> [UInt8]? {
        transaction.parts.first { RESPText.kind(of: $0.reply) == .error }?.reply
    }

    private static func firstNonStatusReply(in transaction: RESPTransaction) -> [UInt8]? {
        transaction.parts.first { RESPText.kind(of: $0.reply) != .simple }?.reply
    }

    // MARK: Joining

    private static func mergeReplies(
        _ queued: QueuedCommand, in transaction: RESPTransaction
    ) -> [UInt8] {
        let parts = transaction.parts
        if let error = firstError(in: transaction) { return error }
        switch queued.metadata.command {
        case .mget:
            var values = Array(repeating: [UInt8](), count: queued.arguments.count)
            for part in parts {
                let elements = RESPText.splitElements(part.reply)
                for (index, element) in zip(part.argumentIndices.dropFirst(), elements) {
                    values[index] = element
                }
            }
            return RESPText.arrayHead(count: queued.arguments.count - 1) + values.joined()
        case .debug where queued.arguments[1].equalsOption("digest"):
            let digests = parts.map {
                String(decoding: RESPText.parseLine($0.reply), as: UTF8.self)
            }
            return RESPText.simpleString(ValueDigest(sumOf: digests)?.text ?? "")
        case .mset, .flushdb, .flushall, .debug: return RESPText.ok
        case .msetnx: return RESPText.integer(1)
        case .keys:
            let lists = parts.map { part in
                RESPText.splitElements(part.reply)
            }
            let count = lists.reduce(0) { $0 + $1.count }
            return RESPText.arrayHead(count: count) + lists.joined().joined()
        case .pubsub: return PubSub.mergePubSubReplies(parts, queued.arguments)
        default:
            let sum = parts.reduce(Int64(0)) { sum, part in
                sum + (RESPText.parseInteger(part.reply) ?? 0)
            }
            return RESPText.integer(sum)
        }
    }

    // MARK: SCAN

    /// The reply to `SCAN 0` stops adding shards once it has this many keys.
    private static var joinedKeysMax: Int { 1024 }

    /// `SCAN 0` asks all shards, because programs expect all keys of a small database at once.
    private static func continueFirstScan(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        if transaction.step == 0 {
            preparePartsForAllShards(
                transaction, argumentIndices: Array(0..<queued.arguments.count), on: shard)
            return sendAllParts(
                transaction, metadata: queued.metadata, context: queued.context,
                arguments: queued.arguments, on: &shard)
        }
        if let error = firstError(in: transaction) {
            return completeCommand(transaction, at: queued.index, reply: error)
        }
        var cursor: [UInt8] = []
        var keys: [[UInt8]] = []
        for part in transaction.parts {
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = RESPText.splitElements(part.reply)
            cursor = elements.first ?? []
            keys += elements.dropFirst(2)
            let next = RESPText.parseBulkNumber(cursor)
            guard next == ScanCursor(shard: part.shard + 1).encoded, keys.count < joinedKeysMax
            else { break }
        }
        let head = RESPText.arrayHead(count: 2) + cursor + RESPText.arrayHead(count: keys.count)
        return completeCommand(transaction, at: queued.index, reply: head + keys.joined())
    }

    // MARK: INFO

    private static func continueInfo(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        if transaction.step == 0 {
            preparePartsForAllShards(transaction, argumentIndices: [0], on: shard)
            var stepContext = queued.context
            stepContext.step = .databases
            return sendAllParts(
                transaction, metadata: queued.metadata, context: stepContext,
                arguments: queued.arguments, on: &shard)
        }
        let texts = transaction.parts.map { part in
            RESPText.parseBulk(part.reply) ?? []
        }
        let reply = captureReply(version: queued.context.version, on: &shard) { shard, out in
            InfoCommand.writeInfo(
                queued.arguments, databases: DatabaseMetrics.sum(texts), into: &out, on: &shard)
        }
        return completeCommand(transaction, at: queued.index, reply: reply)
    }

    /// Prepares one request for each shard, made of the command's arguments at these positions.
    /// The transaction's next step handles the replies.
    private static func preparePartsForAllShards(
        _ transaction: RESPTransaction, argumentIndices: [Int], on shard: borrowing Shard
    ) {
        transaction.parts = (0..<shard.shardCount).map {
            RESPTransaction.Part(shard: $0, argumentIndices: argumentIndices)
        }
        transaction.step = 1
    }

    /// The reply that `write` writes, as bytes.
    static func captureReply(
        version: UInt8, on shard: inout Shard, _ write: (inout Shard, inout RESPWriter) -> Void
    ) -> [UInt8] {
        let state = unsafe shard.stateAddress(of: .redis)
        let start = shard[.redis].out.count
        shard[.redis].out.version = version
        unsafe write(&shard, &state.pointee.out)
        let bytes = unsafe Array(shard[.redis].out.written.bytes.extracting(droppingFirst: start))
        shard[.redis].out.rewind(to: start)
        return bytes
    }

    // MARK: CLIENT LIST and KILL

    private static func continueClientCommand(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        if transaction.step > 0 {
            return completeCommand(transaction, at: queued.index, reply: transaction.parts[0].reply)
        }
        var filter: ClientFilter?
        let refusal = captureReply(version: queued.context.version, on: &shard) { _, out in
            filter = ClientFilter.parse(queued.arguments, into: &out)
        }
        guard let filter else {
            return completeCommand(transaction, at: queued.index, reply: refusal)
        }
        transaction.parts = [RESPTransaction.Part(shard: shard.shardIndex, argumentIndices: [])]
        transaction.step = 1
        transaction.pending += 1
        let caller = clientID(of: transaction, on: &shard)
        let version = queued.context.version
        shard.collectFromAllShards {
            filter.apply(for: caller, on: &$0)
        } then: { shard, replies in
            let reply = captureReply(version: version, on: &shard) {
                filter.writeReply(merging: replies, into: &$1)
            }
            let kept = Coordinator.retainReply(
                reply.bytes, of: transaction, isNeeded: filter.kills, on: &shard)
            Coordinator.handleReply(
                transaction, slot: RESPTransaction.partSlot, reply: kept, on: &shard)
        }
        return false
    }

    /// The client's id; 0 if the client is gone.
    private static func clientID(of transaction: RESPTransaction, on shard: inout Shard)
        -> UInt64
    {
        guard let session = shard.connection(ofTicket: transaction.ticket)?.resp else { return 0 }
        return shard[.redis].sessions[session].id
    }

    // MARK: RANDOMKEY

    private static func continueRandomKey(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        guard let sizes = shard[.redis].metadata(of: .dbsize) else { return true }
        let null = RESPText.null(version: queued.context.version)
        switch transaction.step {
        case 0:
            Self.preparePartsForAllShards(transaction, argumentIndices: [], on: shard)
            for part in transaction.parts.indices {
                sendPart(
                    transaction, part: part, metadata: sizes, context: queued.context,
                    arguments: [Array("dbsize".utf8)], on: &shard)
            }
            return false
        case 1:
            if let refusal = firstError(in: transaction) {
                return completeCommand(transaction, at: queued.index, reply: refusal)
            }
            let counts = transaction.parts.map { part in
                RESPText.parseInteger(part.reply) ?? 0
            }
            let total = counts.reduce(0, +)
            guard total > 0 else {
                return completeCommand(transaction, at: queued.index, reply: null)
            }
            var chosen = Int64.random(in: 0..<total)
            var target = 0
            while chosen >= counts[target] {
                chosen -= counts[target]
                target += 1
            }
            transaction.parts = [RESPTransaction.Part(shard: target, argumentIndices: [])]
            transaction.step = 2
            sendPart(
                transaction, part: 0, metadata: queued.metadata, context: queued.context,
                arguments: [Array("randomkey".utf8)], on: &shard)
            return false
        default:
            // Perhaps the client may read none of the chosen shard's keys, but some of another
            // shard's.
            let reply = transaction.parts[0].reply
            let shards = shard.shardCount
            let tried = transaction.step - 1
            guard reply == null, tried < shards else {
                return completeCommand(transaction, at: queued.index, reply: reply)
            }
            let next = (transaction.parts[0].shard + 1) % shards
            transaction.parts = [RESPTransaction.Part(shard: next, argumentIndices: [])]
            transaction.step += 1
            sendPart(
                transaction, part: 0, metadata: queued.metadata, context: queued.context,
                arguments: [Array("randomkey".utf8)], on: &shard)
            return false
        }
    }

    // MARK: RENAME and COPY

    private static func continueCopyOrRename(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        let source = Array(queued.arguments[1])
        let isMove = queued.metadata.command == .move
        let target = isMove ? source : Array(queued.arguments[2])
        // RENAME and MOVE delete the source key.
        let isRename = queued.metadata.command != .copy
        var options: CopyOptions?
        let refusal = captureReply(version: queued.context.version, on: &shard) { shard, out in
            options = Execution.withCall(
                queued.metadata, queued.arguments, context: queued.context, into: &out, on: &shard
            ) {
                $0.parseCopyOptions()
            }
        }
        guard let copying = options else {
            return completeCommand(transaction, at: queued.index, reply: refusal)
        }
        switch transaction.step {
        case 0:
            let shardIndex = shard.store.shard(of: queued.arguments[1], in: queued.context.table)
            transaction.parts = [RESPTransaction.Part(shard: shardIndex, argumentIndices: [])]
            transaction.step = 1
            var stepContext = queued.context
            stepContext.step = .dump
            let name = isRename ? "rename" : "copy"
            sendPart(
                transaction, part: 0, metadata: queued.metadata, context: stepContext,
                arguments: [Array(name.utf8), source], on: &shard)
            return false
        case 1:
            let reply = transaction.parts[0].reply
            if RESPText.kind(of: reply) == .error {
                return completeCommand(transaction, at: queued.index, reply: reply)
            }
            guard let block = RESPText.parseBulk(reply) else {
                let missing =
                    isRename && !isMove ? RESPText.error("ERR no such key") : RESPText.integer(0)
                return completeCommand(transaction, at: queued.index, reply: missing)
            }
            let shardIndex = shard.store.shard(of: target.bytes, in: copying.table)
            transaction.parts = [RESPTransaction.Part(shard: shardIndex, argumentIndices: [])]
            transaction.step = 2
            var stepContext = queued.context
            stepContext.step = .restore
            stepContext.table = copying.table
            sendPart(
                transaction, part: 0, metadata: queued.metadata, context: stepContext,
                arguments: [
                    Array("copy".utf8), target, block, Array((copying.replaces ? "1" : "0").utf8),
                ], on: &shard)
            return false
        case 2:
            let reply = transaction.parts[0].reply
            guard isRename, RESPText.parseInteger(reply) == 1 else {
                return completeCommand(transaction, at: queued.index, reply: reply)
            }
            guard let del = shard[.redis].metadata(of: .del) else { return true }
            let shardIndex = shard.store.shard(of: queued.arguments[1], in: queued.context.table)
            transaction.parts = [RESPTransaction.Part(shard: shardIndex, argumentIndices: [])]
            transaction.step = 3
            sendPart(
                transaction, part: 0, metadata: del, context: queued.context,
                arguments: [Array("del".utf8), source], on: &shard)
            return false
        default:
            if let refusal = firstError(in: transaction) {
                return completeCommand(transaction, at: queued.index, reply: refusal)
            }
            let done = queued.metadata.command == .rename ? RESPText.ok : RESPText.integer(1)
            return completeCommand(transaction, at: queued.index, reply: done)
        }
    }

    // MARK: LMOVE

    private static func continueListMove(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        var move: (fromFront: Bool, toFront: Bool, waitsMs: UInt64?)?
        let refusal = captureReply(version: queued.context.version, on: &shard) { shard, out in
            move = Execution.withCall(
                queued.metadata, queued.arguments, context: queued.context, into: &out, on: &shard
            ) {
                $0.parseListMove()
            }
        }
        guard let (fromFront, toFront, _) = move else {
            return completeCommand(transaction, at: queued.index, reply: refusal)
        }
        let source = Array(queued.arguments[1])
        let target = Array(queued.arguments[2])
        let shards = [
            shard.store.shard(of: queued.arguments[1], in: queued.context.table),
            shard.store.shard(of: queued.arguments[2], in: queued.context.table),
        ]
        guard let lindex = shard[.redis].metadata(of: .lindex),
            let length = shard[.redis].metadata(of: .llen),
            let push = shard[.redis].metadata(of: toFront ? .lpush : .rpush),
            let pop = shard[.redis].metadata(of: fromFront ? .lpop : .rpop),
            let undo = shard[.redis].metadata(of: toFront ? .lpop : .rpop)
        else { return true }
        switch transaction.step {
        case 0:
            // Read the element, check that the target is a list, and check that the source may be
            // changed.
            transaction.parts = (shards + [shards[0]]).map {
                RESPTransaction.Part(shard: $0, argumentIndices: [])
            }
            transaction.step = 1
            let position = Array((fromFront ? "0" : "-1").utf8)
            var checked = queued.context
            checked.step = .check
            sendPart(
                transaction, part: 0, metadata: lindex, context: queued.context,
                arguments: [Array("lindex".utf8), source, position], on: &shard)
            sendPart(
                transaction, part: 1, metadata: length, context: queued.context,
                arguments: [Array("llen".utf8), target], on: &shard)
            sendPart(
                transaction, part: 2, metadata: pop, context: checked,
                arguments: [Array("pop".utf8), source], on: &shard)
            return false
        case 1:
            let reply = transaction.parts[0].reply
            guard let element = RESPText.parseBulk(reply) else {
                guard RESPText.kind(of: reply) == .null, queued.metadata.flags.contains(.blocking)
                else {
                    return completeCommand(transaction, at: queued.index, reply: reply)
                }
                return Blocking.blockAcrossShards(
                    queued, in: transaction, keys: [1], emptyReply: reply, on: &shard)
            }
            if let refusal = firstError(in: transaction) {
                return completeCommand(transaction, at: queued.index, reply: refusal)
            }
            transaction.savedReply = reply
            transaction.parts = [RESPTransaction.Part(shard: shards[1], argumentIndices: [])]
            transaction.step = 2
            sendPart(
                transaction, part: 0, metadata: push, context: queued.context,
                arguments: [Array("push".utf8), target, element], on: &shard)
            return false
        case 2:
            let reply = transaction.parts[0].reply
            if RESPText.kind(of: reply) == .error {
                return completeCommand(transaction, at: queued.index, reply: reply)
            }
            transaction.parts = [RESPTransaction.Part(shard: shards[0], argumentIndices: [])]
            transaction.step = 3
            sendPart(
                transaction, part: 0, metadata: pop, context: queued.context,
                arguments: [Array("pop".utf8), source], on: &shard)
            return false
        case 3:
            guard let refusal = firstError(in: transaction) else {
                return completeCommand(transaction, at: queued.index, reply: transaction.savedReply)
            }
            // The element could not be removed from the source, for lack of memory: remove it from
            // the target again.
            transaction.savedReply = refusal
            transaction.parts = [RESPTransaction.Part(shard: shards[1], argumentIndices: [])]
            transaction.step = 4
            sendPart(
                transaction, part: 0, metadata: undo, context: queued.context,
                arguments: [Array("pop".utf8), target], on: &shard)
            return false
        default:
            return completeCommand(transaction, at: queued.index, reply: transaction.savedReply)
        }
    }

    // MARK: A participant's side

    /// Executes a step that a coordinator asks for, other than a whole command.
    static func executeCoordinatorStep(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        switch context.step {
        case .whole, .estimateCost: break
        case .keyEvent: KeyEvents.deliverKeyEvent(arguments, context, on: &shard)
        case .monitor: Monitors.deliverToMonitors(arguments, context, on: &shard)

        case .databases:
            out.writeBulk(DatabaseMetrics.encode(DatabaseMetrics.all(in: &shard.store)))
        case .wait, .leave, .wake:
            Blocking.handleWaitNotice(metadata, arguments, context: context, into: &out, on: &shard)
        case .borrow:
            RemoteKeys.executeWithLentRecords(
                metadata, arguments, context: context, into: &out, on: &shard)
        case .stamp, .check, .allow, .lend, .dump, .restore:
            Execution.withCall(metadata, arguments, context: context, into: &out, on: &shard) {
                $0.executeCoordinatorStep()
            }
        }
    }
}
