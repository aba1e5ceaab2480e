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
    static func sendParts(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let step = transaction.step
        if facts.command == .mset || facts.command == .msetnx, words.count % 2 == 0 {
            let error = "ERR wrong number of arguments for '\(facts.command.rawValue)' command"
            return answered(transaction, number, RESPText.error(error))
        }
        switch facts.acrossShards {
        case .split:
            if step == 0 {
                // Nothing is written or deleted unless all writes are permitted and have space in
                // the journals.
                let checks = context.step != .allow && facts.flags.contains(.write)
                splitByShard(transaction, facts, context, words, on: &shard)
                var stepContext = context
                if checks { stepContext.step = .check }
                transaction.step = checks ? 1 : 2
                return sendSplit(transaction, facts, stepContext, words, on: &shard)
            }
            if step == 1 {
                if let refusal = firstRefusal(transaction) {
                    return answered(transaction, number, refusal)
                }
                transaction.step = 2
                return sendSplit(transaction, facts, context, words, on: &shard)
            }
            if context.step == .allow {
                let answer = firstRefusal(transaction) ?? RESPText.ok
                return answered(transaction, number, answer)
            }
            return answered(transaction, number, joined(transaction, facts, context, words))
        case .everyShard:
            if step == 0 {
                addressEveryShard(transaction, words: Array(0..<words.count), on: shard)
                return sendSplit(transaction, facts, context, words, on: &shard)
            }
            return answered(transaction, number, joined(transaction, facts, context, words))
        case .lend:
            return RemoteKeys.sendLending(transaction, number, facts, context, words, on: &shard)
        case .move: return sendCopy(transaction, number, facts, context, words, on: &shard)
        case .moveElement: return sendMove(transaction, number, facts, context, words, on: &shard)
        case .tryEachKey:
            return RemoteKeys.sendInTurn(transaction, number, facts, context, words, on: &shard)
        case .custom, .none: break
        }
        switch facts.command {
        case .scan: return sendFirstScan(transaction, number, facts, context, words, on: &shard)
        case .info: return sendInfo(transaction, number, facts, context, words, on: &shard)
        case .client: return sendClients(transaction, number, context, words, on: &shard)
        case .randomkey: return sendRandomKey(transaction, number, facts, context, on: &shard)
        case .xread, .xreadgroup:
            return StreamsAcross.sendStreamReads(
                transaction, number, facts, context, words, on: &shard)
        case .smove: return RemoteKeys.sendMember(transaction, number, context, words, on: &shard)
        case .sort, .sortRO:
            return SortingAcross.sendSorting(transaction, number, facts, context, words, on: &shard)
        default:
            return answered(
                transaction, number, RESPText.error("ERR the keys are on different shards"))
        }
    }

    static func answered(_ transaction: RESPTransaction, _ number: Int, _ reply: [UInt8]) -> Bool {
        transaction.replies[number] = reply
        transaction.step = 0
        transaction.parts = []
        transaction.kept = []
        return true
    }

    // MARK: One part for each shard

    private static func splitByShard(
        _ transaction: RESPTransaction, _ facts: CommandMetadata, _ context: RESPContext,
        _ words: RESPArguments, on shard: inout Shard
    ) {
        var parts: [RESPTransaction.Part] = []
        for place in facts.keyIndices(in: words) {
            let target = shard.store.shard(of: words[place], in: context.table)
            let places = Array(place..<(place + Int(facts.keyStep)))
            if let part = parts.firstIndex(where: { $0.shard == target }) {
                parts[part].words += places
            } else {
                parts.append(RESPTransaction.Part(shard: target, words: [0] + places))
            }
        }
        transaction.parts = parts
    }

    private static func sendSplit(
        _ transaction: RESPTransaction, _ facts: CommandMetadata, _ context: RESPContext,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        for part in transaction.parts.indices {
            let chosen = transaction.parts[part].words.map {
                Array(words[$0])
            }
            sendPart(transaction, part, facts, context, chosen, on: &shard)
        }
        return false
    }

    static func sendPart(
        _ transaction: RESPTransaction, _ part: Int, _ facts: CommandMetadata,
        _ context: RESPContext,
        _ words: [[UInt8]], on shard: inout Shard
    ) {
        let target = transaction.parts[part].shard
        transaction.parts[part].reply = []
        guard let slot = shard.replySlots.reserveOrSpare(for: .lockOwner) else {
            // Other parts may have run, so this is no TRYAGAIN.
            transaction.parts[part].reply = RESPText.error("ERR the server is too busy")
            return
        }
        let ticket = Coordinator.awaitReply(
            RESPTransaction.partSlot + part, of: transaction, in: slot, on: &shard)
        transaction.pending += 1
        PackedCommand(words).withWords {
            CommandMail.post(facts, $0, context, to: target, ticket: ticket, on: &shard)
        }
    }

    static func firstError(_ transaction: RESPTransaction) -> [UInt8]? {
        transaction.parts.first { RESPText.kind(of: $0.reply) == .error }?.reply
    }

    private static func firstRefusal(_ transaction: RESPTransaction) -> [UInt8]? {
        transaction.parts.first { RESPText.kind(of: $0.reply) != .simple }?.reply
    }

    // MARK: Joining

    private static func joined(
        _ transaction: RESPTransaction, _ facts: CommandMetadata, _ context: RESPContext,
        _ words: RESPArguments
    ) -> [UInt8] {
        let parts = transaction.parts
        if let error = firstError(transaction) { return error }
        switch facts.command {
        case .mget:
            var values = Array(repeating: [UInt8](), count: words.count)
            for part in parts {
                let elements = RESPText.splitElements(part.reply)
                for (place, element) in zip(part.words.dropFirst(), elements) {
                    values[place] = element
                }
            }
            return RESPText.arrayHead(count: words.count - 1) + values.joined()
        case .debug where words[1].equalsOption("digest"):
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
        case .pubsub: return PubSub.joinedChannels(parts, words)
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
    private static func sendFirstScan(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        if transaction.step == 0 {
            addressEveryShard(transaction, words: Array(0..<words.count), on: shard)
            return sendSplit(transaction, facts, context, words, on: &shard)
        }
        if let error = firstError(transaction) {
            return answered(transaction, number, error)
        }
        var cursor: [UInt8] = []
        var keys: [[UInt8]] = []
        for part in transaction.parts {
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = RESPText.splitElements(part.reply)
            cursor = elements.first ?? []
            keys += elements.dropFirst(2)
            let next = RESPText.parseBulkNumber(cursor)
            guard next == ScanCursor(shard: part.shard + 1).text, keys.count < joinedKeysMax
            else { break }
        }
        let head = RESPText.arrayHead(count: 2) + cursor + RESPText.arrayHead(count: keys.count)
        return answered(transaction, number, head + keys.joined())
    }

    // MARK: INFO

    private static func sendInfo(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        if transaction.step == 0 {
            addressEveryShard(transaction, words: [0], on: shard)
            var stepContext = context
            stepContext.step = .databases
            return sendSplit(transaction, facts, stepContext, words, on: &shard)
        }
        let texts = transaction.parts.map { part in
            RESPText.parseBulk(part.reply) ?? []
        }
        let reply = written(context.version, on: &shard) { shard, out in
            InfoCommand.info(words, DatabaseMetrics.sum(texts), into: &out, on: &shard)
        }
        return answered(transaction, number, reply)
    }

    /// Prepares one request for each shard, made of the command's arguments at these positions.
    /// The transaction's next step handles the replies.
    private static func addressEveryShard(
        _ transaction: RESPTransaction, words: [Int], on shard: borrowing Shard
    ) {
        transaction.parts = (0..<shard.shardCount).map {
            RESPTransaction.Part(shard: $0, words: words)
        }
        transaction.step = 1
    }

    /// The reply that `write` writes, as bytes.
    static func written(
        _ version: UInt8, on shard: inout Shard, _ write: (inout Shard, inout RESPWriter) -> Void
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

    private static func sendClients(
        _ transaction: RESPTransaction, _ number: Int, _ context: RESPContext,
        _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        if transaction.step > 0 {
            return answered(transaction, number, transaction.parts[0].reply)
        }
        var filter: ClientFilter?
        let refusal = written(context.version, on: &shard) { _, out in
            filter = ClientFilter.read(words, into: &out)
        }
        guard let filter else { return answered(transaction, number, refusal) }
        transaction.parts = [RESPTransaction.Part(shard: shard.shardIndex, words: [])]
        transaction.step = 1
        transaction.pending += 1
        let caller = clientNumber(transaction, on: &shard)
        shard.collectFromAllShards {
            ClientList.clients(filter, caller: caller, on: &$0)
        } then: { shard, answers in
            let reply = written(context.version, on: &shard) {
                filter.reply(to: answers, into: &$1)
            }
            let kept = Coordinator.keep(
                reply.bytes, of: transaction, isNeeded: filter.kills, on: &shard)
            Coordinator.transactionReplied(transaction, RESPTransaction.partSlot, kept, on: &shard)
        }
        return false
    }

    /// The client's id; 0 if the client is gone.
    private static func clientNumber(_ transaction: RESPTransaction, on shard: inout Shard)
        -> UInt64
    {
        guard let session = shard.connection(ofTicket: transaction.ticket)?.resp else { return 0 }
        return shard[.sessions][session].id
    }

    // MARK: RANDOMKEY

    private static func sendRandomKey(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, on shard: inout Shard
    ) -> Bool {
        guard let sizes = shard[.redis].facts(of: .dbsize) else { return true }
        let null = RESPText.null(version: context.version)
        switch transaction.step {
        case 0:
            Self.addressEveryShard(transaction, words: [], on: shard)
            for part in transaction.parts.indices {
                sendPart(transaction, part, sizes, context, [Array("dbsize".utf8)], on: &shard)
            }
            return false
        case 1:
            if let refusal = firstError(transaction) {
                return answered(transaction, number, refusal)
            }
            let counts = transaction.parts.map { part in
                RESPText.parseInteger(part.reply) ?? 0
            }
            let total = counts.reduce(0, +)
            guard total > 0 else { return answered(transaction, number, null) }
            var chosen = Int64.random(in: 0..<total)
            var target = 0
            while chosen >= counts[target] {
                chosen -= counts[target]
                target += 1
            }
            transaction.parts = [RESPTransaction.Part(shard: target, words: [])]
            transaction.step = 2
            sendPart(transaction, 0, facts, context, [Array("randomkey".utf8)], on: &shard)
            return false
        default:
            // Perhaps the client may read none of the chosen shard's keys, but some of another
            // shard's.
            let reply = transaction.parts[0].reply
            let shards = shard.shardCount
            let tried = transaction.step - 1
            guard reply == null, tried < shards else {
                return answered(transaction, number, reply)
            }
            let next = (transaction.parts[0].shard + 1) % shards
            transaction.parts = [RESPTransaction.Part(shard: next, words: [])]
            transaction.step += 1
            sendPart(transaction, 0, facts, context, [Array("randomkey".utf8)], on: &shard)
            return false
        }
    }

    // MARK: RENAME and COPY

    private static func sendCopy(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let source = Array(words[1])
        let isMove = facts.command == .move
        let target = isMove ? source : Array(words[2])
        // RENAME and MOVE delete the source key.
        let isRename = facts.command != .copy
        var options: CopyOptions?
        let refusal = written(context.version, on: &shard) { shard, out in
            options = Execution.withCall(facts, words, context, into: &out, on: &shard) {
                $0.copyOptions()
            }
        }
        guard let copying = options else { return answered(transaction, number, refusal) }
        switch transaction.step {
        case 0:
            let index = shard.store.shard(of: words[1], in: context.table)
            transaction.parts = [RESPTransaction.Part(shard: index, words: [])]
            transaction.step = 1
            var stepContext = context
            stepContext.step = .dump
            let word = isRename ? "rename" : "copy"
            sendPart(transaction, 0, facts, stepContext, [Array(word.utf8), source], on: &shard)
            return false
        case 1:
            let reply = transaction.parts[0].reply
            if RESPText.kind(of: reply) == .error {
                return answered(transaction, number, reply)
            }
            guard let block = RESPText.parseBulk(reply) else {
                let missing =
                    isRename && !isMove ? RESPText.error("ERR no such key") : RESPText.integer(0)
                return answered(transaction, number, missing)
            }
            let index = shard.store.shard(of: target.bytes, in: copying.table)
            transaction.parts = [RESPTransaction.Part(shard: index, words: [])]
            transaction.step = 2
            var stepContext = context
            stepContext.step = .restore
            stepContext.table = copying.table
            sendPart(
                transaction, 0, facts, stepContext,
                [Array("copy".utf8), target, block, Array((copying.replaces ? "1" : "0").utf8)],
                on: &shard)
            return false
        case 2:
            let reply = transaction.parts[0].reply
            guard isRename, RESPText.parseInteger(reply) == 1 else {
                return answered(transaction, number, reply)
            }
            guard let del = shard[.redis].facts(of: .del) else { return true }
            let index = shard.store.shard(of: words[1], in: context.table)
            transaction.parts = [RESPTransaction.Part(shard: index, words: [])]
            transaction.step = 3
            sendPart(transaction, 0, del, context, [Array("del".utf8), source], on: &shard)
            return false
        default:
            if let refusal = firstError(transaction) {
                return answered(transaction, number, refusal)
            }
            let done = facts.command == .rename ? RESPText.ok : RESPText.integer(1)
            return answered(transaction, number, done)
        }
    }

    // MARK: LMOVE

    private static func sendMove(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        var move: (fromFront: Bool, toFront: Bool, waitsMs: UInt64?)?
        let refusal = written(context.version, on: &shard) { shard, out in
            move = Execution.withCall(facts, words, context, into: &out, on: &shard) {
                $0.elementMove()
            }
        }
        guard let (fromFront, toFront, _) = move else {
            return answered(transaction, number, refusal)
        }
        let source = Array(words[1])
        let target = Array(words[2])
        let shards = [
            shard.store.shard(of: words[1], in: context.table),
            shard.store.shard(of: words[2], in: context.table),
        ]
        guard let index = shard[.redis].facts(of: .lindex),
            let length = shard[.redis].facts(of: .llen),
            let push = shard[.redis].facts(of: toFront ? .lpush : .rpush),
            let pop = shard[.redis].facts(of: fromFront ? .lpop : .rpop),
            let undo = shard[.redis].facts(of: toFront ? .lpop : .rpop)
        else { return true }
        switch transaction.step {
        case 0:
            // Read the element, check that the target is a list, and check that the source may be
            // changed.
            transaction.parts = (shards + [shards[0]]).map {
                RESPTransaction.Part(shard: $0, words: [])
            }
            transaction.step = 1
            let place = Array((fromFront ? "0" : "-1").utf8)
            var checked = context
            checked.step = .check
            sendPart(
                transaction, 0, index, context, [Array("lindex".utf8), source, place], on: &shard)
            sendPart(transaction, 1, length, context, [Array("llen".utf8), target], on: &shard)
            sendPart(transaction, 2, pop, checked, [Array("pop".utf8), source], on: &shard)
            return false
        case 1:
            let reply = transaction.parts[0].reply
            guard let element = RESPText.parseBulk(reply) else {
                guard RESPText.kind(of: reply) == .null, facts.flags.contains(.blocking) else {
                    return answered(transaction, number, reply)
                }
                return Blocking.wait(
                    transaction, number, facts, context, words, [1], reply, on: &shard)
            }
            if let refusal = firstError(transaction) {
                return answered(transaction, number, refusal)
            }
            transaction.kept = reply
            transaction.parts = [
                RESPTransaction.Part(shard: shards[1], words: [])
            ]
            transaction.step = 2
            sendPart(
                transaction, 0, push, context, [Array("push".utf8), target, element], on: &shard)
            return false
        case 2:
            let reply = transaction.parts[0].reply
            if RESPText.kind(of: reply) == .error {
                return answered(transaction, number, reply)
            }
            transaction.parts = [
                RESPTransaction.Part(shard: shards[0], words: [])
            ]
            transaction.step = 3
            sendPart(transaction, 0, pop, context, [Array("pop".utf8), source], on: &shard)
            return false
        case 3:
            guard let refusal = firstError(transaction) else {
                return answered(transaction, number, transaction.kept)
            }
            // The element could not be removed from the source, for lack of memory: remove it from
            // the target again.
            transaction.kept = refusal
            transaction.parts = [
                RESPTransaction.Part(shard: shards[1], words: [])
            ]
            transaction.step = 4
            sendPart(transaction, 0, undo, context, [Array("pop".utf8), target], on: &shard)
            return false
        default:
            return answered(transaction, number, transaction.kept)
        }
    }

    // MARK: A participant's side

    /// Executes a step that a coordinator asks for, other than a whole command.
    static func executeStep(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        switch context.step {
        case .whole, .weigh: break
        case .keyEvent: PubSub.deliverKeyEvent(words, context, on: &shard)
        case .monitor: Monitors.deliverToMonitors(words, context, on: &shard)

        case .databases:
            out.writeBulk(DatabaseMetrics.encode(DatabaseMetrics.all(in: &shard.store)))
        case .wait, .leave, .call:
            Blocking.executeWaiting(facts, words, context, into: &out, on: &shard)
        case .borrow: RemoteKeys.executeWithLent(facts, words, context, into: &out, on: &shard)
        case .stamp, .check, .allow, .lend, .dump, .restore:
            Execution.withCall(facts, words, context, into: &out, on: &shard) { $0.runStep() }
        }
    }
}
