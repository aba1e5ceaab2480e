import Monitoring
import RedisCommands
import Safety
import Storage
import Wire

/// Commands that several shards execute together: the steps, each shard's part in them, and how the
/// replies are combined.
extension Shard {
    /// Sends the parts of a command's next step, or builds the command's reply after the last step.
    /// False: replies are pending.
    mutating func sendParts(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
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
                splitByShard(transaction, facts, context, words)
                var stepContext = context
                if checks { stepContext.step = .check }
                transaction.step = checks ? 1 : 2
                return sendSplit(transaction, facts, stepContext, words)
            }
            if step == 1 {
                if let refusal = firstRefusal(transaction) {
                    return answered(transaction, number, refusal)
                }
                transaction.step = 2
                return sendSplit(transaction, facts, context, words)
            }
            if context.step == .allow {
                let answer = firstRefusal(transaction) ?? RESPText.ok
                return answered(transaction, number, answer)
            }
            return answered(transaction, number, joined(transaction, facts, context, words))
        case .everyShard:
            if step == 0 {
                addressEveryShard(transaction, words: Array(0..<words.count))
                return sendSplit(transaction, facts, context, words)
            }
            return answered(transaction, number, joined(transaction, facts, context, words))
        case .lend: return sendLending(transaction, number, facts, context, words)
        case .move: return sendCopy(transaction, number, facts, context, words)
        case .moveElement: return sendMove(transaction, number, facts, context, words)
        case .inTurn: return sendInTurn(transaction, number, facts, context, words)
        case .ownSteps, .none: break
        }
        switch facts.command {
        case .scan: return sendFirstScan(transaction, number, facts, context, words)
        case .info: return sendInfo(transaction, number, facts, context, words)
        case .client: return sendClients(transaction, number, context, words)
        case .randomkey: return sendRandomKey(transaction, number, facts, context)
        case .xread, .xreadgroup:
            return sendStreamReads(transaction, number, facts, context, words)
        case .smove: return sendMember(transaction, number, context, words)
        case .sort, .sortRO: return sendSorting(transaction, number, facts, context, words)
        default:
            return answered(
                transaction, number, RESPText.error("ERR the keys are on different shards"))
        }
    }

    mutating func answered(
        _ transaction: RESPTransaction, _ number: Int, _ reply: [UInt8]
    ) -> Bool {
        transaction.replies[number] = reply
        transaction.step = 0
        transaction.parts = []
        transaction.kept = []
        return true
    }

    // MARK: One part for each shard

    private mutating func splitByShard(
        _ transaction: RESPTransaction, _ facts: CommandFacts,
        _ context: RESPContext, _ words: RESPWords
    ) {
        var parts: [RESPTransaction.Part] = []
        for place in facts.keys(words) {
            let shard = store.shard(of: words[place], in: context.table)
            let places = Array(place..<(place + Int(facts.keyStep)))
            if let part = parts.firstIndex(where: { $0.shard == shard }) {
                parts[part].words += places
            } else {
                parts.append(RESPTransaction.Part(shard: shard, words: [0] + places))
            }
        }
        transaction.parts = parts
    }

    private mutating func sendSplit(
        _ transaction: RESPTransaction, _ facts: CommandFacts,
        _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        for part in transaction.parts.indices {
            let chosen = transaction.parts[part].words.map {
                Array(words[$0])
            }
            sendPart(transaction, part, facts, context, chosen)
        }
        return false
    }

    mutating func sendPart(
        _ transaction: RESPTransaction, _ part: Int, _ facts: CommandFacts,
        _ context: RESPContext, _ words: [[UInt8]]
    ) {
        let shard = transaction.parts[part].shard
        transaction.parts[part].reply = []
        guard let slot = replySlots.reserveOrSpare(for: .lockOwner) else {
            // Other parts may have run, so this is no TRYAGAIN.
            transaction.parts[part].reply = RESPText.error("ERR the server is too busy")
            return
        }
        let ticket = awaitReply(RESPTransaction.partSlot + part, of: transaction, in: slot)
        transaction.pending += 1
        PackedCommand(words).withWords { post(facts, $0, context, to: shard, ticket: ticket) }
    }

    mutating func firstError(_ transaction: RESPTransaction) -> [UInt8]? {
        transaction.parts.first { RESPText.kind(of: $0.reply) == .error }?.reply
    }

    private mutating func firstRefusal(_ transaction: RESPTransaction) -> [UInt8]? {
        transaction.parts.first { RESPText.kind(of: $0.reply) != .simple }?.reply
    }

    // MARK: Joining

    private mutating func joined(
        _ transaction: RESPTransaction, _ facts: CommandFacts,
        _ context: RESPContext, _ words: RESPWords
    ) -> [UInt8] {
        let parts = transaction.parts
        if let error = firstError(transaction) { return error }
        switch facts.command {
        case .mget:
            var values = Array(repeating: [UInt8](), count: words.count)
            for part in parts {
                let elements = RESPText.elements(part.reply)
                for (place, element) in zip(part.words.dropFirst(), elements) {
                    values[place] = element
                }
            }
            return RESPText.array(words.count - 1) + values.joined()
        case .debug where words[1].isOption("digest"):
            let digests = parts.map {
                String(decoding: RESPText.line($0.reply), as: UTF8.self)
            }
            return RESPText.simple(ValueDigest(sumOf: digests)?.text ?? "")
        case .mset, .flushdb, .flushall, .debug: return RESPText.ok
        case .msetnx: return RESPText.integer(1)
        case .keys:
            let lists = parts.map { part in
                RESPText.elements(part.reply)
            }
            let count = lists.reduce(0) { $0 + $1.count }
            return RESPText.array(count) + lists.joined().joined()
        case .pubsub: return joinedChannels(parts, words)
        default:
            let sum = parts.reduce(Int64(0)) { sum, part in
                sum + (RESPText.number(part.reply) ?? 0)
            }
            return RESPText.integer(sum)
        }
    }

    // MARK: SCAN

    /// The reply to `SCAN 0` stops adding shards once it has this many keys.
    private static var joinedKeysMax: Int { 1024 }

    /// `SCAN 0` asks all shards, because programs expect all keys of a small database at once.
    private mutating func sendFirstScan(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        if transaction.step == 0 {
            addressEveryShard(transaction, words: Array(0..<words.count))
            return sendSplit(transaction, facts, context, words)
        }
        if let error = firstError(transaction) {
            return answered(transaction, number, error)
        }
        var cursor: [UInt8] = []
        var keys: [[UInt8]] = []
        for part in transaction.parts {
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = RESPText.elements(part.reply)
            cursor = elements.first ?? []
            keys += elements.dropFirst(2)
            let next = RESPText.bulkNumber(cursor)
            guard next == ScanCursor(shard: part.shard + 1).text, keys.count < Self.joinedKeysMax
            else { break }
        }
        let head = RESPText.array(2) + cursor + RESPText.array(keys.count)
        return answered(transaction, number, head + keys.joined())
    }

    // MARK: INFO

    private mutating func sendInfo(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        if transaction.step == 0 {
            addressEveryShard(transaction, words: [0])
            var stepContext = context
            stepContext.step = .databases
            return sendSplit(transaction, facts, stepContext, words)
        }
        let texts = transaction.parts.map { part in
            RESPText.bulk(part.reply) ?? []
        }
        let reply = written(context.version) { shard, out in
            shard.info(words, DatabaseMetrics.sum(texts), into: &out)
        }
        return answered(transaction, number, reply)
    }

    /// Prepares one request for each shard, made of the command's arguments at these positions.
    /// The transaction's next step handles the replies.
    private func addressEveryShard(_ transaction: RESPTransaction, words: [Int]) {
        transaction.parts = (0..<nodeState.shardCount).map {
            RESPTransaction.Part(shard: $0, words: words)
        }
        transaction.step = 1
    }

    /// The reply that `write` writes, as bytes.
    mutating func written(
        _ version: UInt8, _ write: (inout Shard, inout RESPWriter) -> Void
    ) -> [UInt8] {
        let state = respState
        let start = resp.out.count
        resp.out.version = version
        write(&self, &state.value.out)
        let bytes = unsafe Array(resp.out.written.bytes.extracting(droppingFirst: start))
        resp.out.rewind(to: start)
        return bytes
    }

    // MARK: CLIENT LIST and KILL

    private mutating func sendClients(
        _ transaction: RESPTransaction, _ number: Int, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        if transaction.step > 0 {
            return answered(transaction, number, transaction.parts[0].reply)
        }
        var filter: ClientFilter?
        let refusal = written(context.version) { _, out in
            filter = ClientFilter.read(words, into: &out)
        }
        guard let filter else { return answered(transaction, number, refusal) }
        transaction.parts = [RESPTransaction.Part(shard: self.number, words: [])]
        transaction.step = 1
        transaction.pending += 1
        let caller = clientNumber(transaction)
        askAllShards {
            $0.clients(filter, caller: caller)
        } then: { shard, answers in
            let reply = shard.written(context.version) { filter.reply(to: answers, into: &$1) }
            let kept = shard.keep(reply.bytes, of: transaction, isNeeded: filter.kills)
            shard.transactionReplied(transaction, RESPTransaction.partSlot, kept)
        }
        return false
    }

    /// The client's id; 0 if the client is gone.
    private mutating func clientNumber(_ transaction: RESPTransaction) -> UInt64 {
        guard let session = connection(of: transaction.ticket)?.resp else { return 0 }
        return sessions[session].id
    }

    // MARK: RANDOMKEY

    private mutating func sendRandomKey(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandFacts, _ context: RESPContext
    ) -> Bool {
        guard let sizes = resp.facts(of: .dbsize) else { return true }
        let null = RESPText.null(version: context.version)
        switch transaction.step {
        case 0:
            addressEveryShard(transaction, words: [])
            for part in transaction.parts.indices {
                sendPart(transaction, part, sizes, context, [Array("dbsize".utf8)])
            }
            return false
        case 1:
            if let refusal = firstError(transaction) {
                return answered(transaction, number, refusal)
            }
            let counts = transaction.parts.map { part in
                RESPText.number(part.reply) ?? 0
            }
            let total = counts.reduce(0, +)
            guard total > 0 else { return answered(transaction, number, null) }
            var chosen = Int64.random(in: 0..<total)
            var shard = 0
            while chosen >= counts[shard] {
                chosen -= counts[shard]
                shard += 1
            }
            transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
            transaction.step = 2
            sendPart(transaction, 0, facts, context, [Array("randomkey".utf8)])
            return false
        default:
            // Perhaps the client may read none of the chosen shard's keys, but some of another
            // shard's.
            let reply = transaction.parts[0].reply
            let shards = nodeState.shardCount
            let tried = transaction.step - 1
            guard reply == null, tried < shards else {
                return answered(transaction, number, reply)
            }
            let next = (transaction.parts[0].shard + 1) % shards
            transaction.parts = [RESPTransaction.Part(shard: next, words: [])]
            transaction.step += 1
            sendPart(transaction, 0, facts, context, [Array("randomkey".utf8)])
            return false
        }
    }

    // MARK: RENAME and COPY

    private mutating func sendCopy(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let source = Array(words[1])
        let isMove = facts.command == .move
        let target = isMove ? source : Array(words[2])
        // RENAME and MOVE delete the source key.
        let isRename = facts.command != .copy
        var options: CopyOptions?
        let refusal = written(context.version) { shard, out in
            options = shard.withCall(facts, words, context, into: &out) { $0.copyOptions() }
        }
        guard let copying = options else { return answered(transaction, number, refusal) }
        switch transaction.step {
        case 0:
            let shard = store.shard(of: words[1], in: context.table)
            transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
            transaction.step = 1
            var stepContext = context
            stepContext.step = .dump
            let word = isRename ? "rename" : "copy"
            sendPart(transaction, 0, facts, stepContext, [Array(word.utf8), source])
            return false
        case 1:
            let reply = transaction.parts[0].reply
            if RESPText.kind(of: reply) == .error {
                return answered(transaction, number, reply)
            }
            guard let block = RESPText.bulk(reply) else {
                let missing =
                    isRename && !isMove ? RESPText.error("ERR no such key") : RESPText.integer(0)
                return answered(transaction, number, missing)
            }
            let shard = store.shard(of: target.bytes, in: copying.table)
            transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
            transaction.step = 2
            var stepContext = context
            stepContext.step = .restore
            stepContext.table = copying.table
            sendPart(
                transaction, 0, facts, stepContext,
                [Array("copy".utf8), target, block, Array((copying.replaces ? "1" : "0").utf8)])
            return false
        case 2:
            let reply = transaction.parts[0].reply
            guard isRename, RESPText.number(reply) == 1 else {
                return answered(transaction, number, reply)
            }
            guard let del = resp.facts(of: .del) else { return true }
            let shard = store.shard(of: words[1], in: context.table)
            transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
            transaction.step = 3
            sendPart(transaction, 0, del, context, [Array("del".utf8), source])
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

    private mutating func sendMove(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        var move: (fromFront: Bool, toFront: Bool, waitsMs: UInt64?)?
        let refusal = written(context.version) { shard, out in
            move = shard.withCall(facts, words, context, into: &out) { $0.elementMove() }
        }
        guard let (fromFront, toFront, _) = move else {
            return answered(transaction, number, refusal)
        }
        let source = Array(words[1])
        let target = Array(words[2])
        let shards = [
            store.shard(of: words[1], in: context.table),
            store.shard(of: words[2], in: context.table),
        ]
        guard let index = resp.facts(of: .lindex),
            let length = resp.facts(of: .llen),
            let push = resp.facts(of: toFront ? .lpush : .rpush),
            let pop = resp.facts(of: fromFront ? .lpop : .rpop),
            let undo = resp.facts(of: toFront ? .lpop : .rpop)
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
            sendPart(transaction, 0, index, context, [Array("lindex".utf8), source, place])
            sendPart(transaction, 1, length, context, [Array("llen".utf8), target])
            sendPart(transaction, 2, pop, checked, [Array("pop".utf8), source])
            return false
        case 1:
            let reply = transaction.parts[0].reply
            guard let element = RESPText.bulk(reply) else {
                guard RESPText.kind(of: reply) == .null, facts.flags.contains(.blocking) else {
                    return answered(transaction, number, reply)
                }
                return wait(transaction, number, facts, context, words, [1], reply)
            }
            if let refusal = firstError(transaction) {
                return answered(transaction, number, refusal)
            }
            transaction.kept = reply
            transaction.parts = [
                RESPTransaction.Part(shard: shards[1], words: [])
            ]
            transaction.step = 2
            sendPart(transaction, 0, push, context, [Array("push".utf8), target, element])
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
            sendPart(transaction, 0, pop, context, [Array("pop".utf8), source])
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
            sendPart(transaction, 0, undo, context, [Array("pop".utf8), target])
            return false
        default:
            return answered(transaction, number, transaction.kept)
        }
    }

    // MARK: A participant's side

    /// Executes a step that a coordinator asks for, other than a whole command.
    mutating func executeStep(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        switch context.step {
        case .whole, .weigh: break
        case .keyEvent: deliverKeyEvent(words, context)
        case .monitor: deliverToMonitors(words, context)

        case .databases: out.bulk(DatabaseMetrics.text(DatabaseMetrics.all(in: &store)))
        case .wait, .leave, .call: executeWaiting(facts, words, context, into: &out)
        case .borrow: executeWithLent(facts, words, context, into: &out)
        case .stamp, .check, .allow, .lend, .dump, .restore:
            withCall(facts, words, context, into: &out) { $0.runStep() }
        }
    }
}
