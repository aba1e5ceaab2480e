import Keyspace
import Monitoring
import RedisCommands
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
        let step = unsafe transaction.step
        if facts.command == .mset || facts.command == .msetnx, words.count % 2 == 0 {
            let error = "ERR wrong number of arguments for '\(facts.command.rawValue)' command"
            return unsafe answered(transaction, number, RESPText.error(error))
        }
        switch facts.acrossShards {
        case .split:
            if step == 0 {
                // Nothing is written or deleted unless all writes are permitted and have space in
                // the journals.
                let checks = context.step != .allow && facts.flags.contains(.write)
                unsafe splitByShard(transaction, facts, context, words)
                var stepContext = context
                if checks { stepContext.step = .check }
                unsafe transaction.step = checks ? 1 : 2
                return unsafe sendSplit(transaction, facts, stepContext, words)
            }
            if step == 1 {
                if let refusal = unsafe firstRefusal(transaction) {
                    return unsafe answered(transaction, number, refusal)
                }
                unsafe transaction.step = 2
                return unsafe sendSplit(transaction, facts, context, words)
            }
            if context.step == .allow {
                let answer = unsafe firstRefusal(transaction) ?? RESPText.ok
                return unsafe answered(transaction, number, answer)
            }
            return unsafe answered(transaction, number, joined(transaction, facts, context, words))
        case .everyShard:
            if step == 0 {
                unsafe addressEveryShard(transaction, words: Array(0..<words.count))
                return unsafe sendSplit(transaction, facts, context, words)
            }
            return unsafe answered(transaction, number, joined(transaction, facts, context, words))
        case .lend: return unsafe sendLending(transaction, number, facts, context, words)
        case .move: return unsafe sendCopy(transaction, number, facts, context, words)
        case .moveElement: return unsafe sendMove(transaction, number, facts, context, words)
        case .inTurn: return unsafe sendInTurn(transaction, number, facts, context, words)
        case .ownSteps, .none: break
        }
        switch facts.command {
        case .scan: return unsafe sendFirstScan(transaction, number, facts, context, words)
        case .info: return unsafe sendInfo(transaction, number, facts, context, words)
        case .client: return unsafe sendClients(transaction, number, context, words)
        case .randomkey: return unsafe sendRandomKey(transaction, number, facts, context)
        case .xread, .xreadgroup:
            return unsafe sendStreamReads(transaction, number, facts, context, words)
        case .smove: return unsafe sendMember(transaction, number, context, words)
        case .sort, .sortRO: return unsafe sendSorting(transaction, number, facts, context, words)
        default:
            return unsafe answered(
                transaction, number, RESPText.error("ERR the keys are on different shards"))
        }
    }

    mutating func answered(
        _ transaction: RESPTransaction, _ number: Int, _ reply: [UInt8]
    ) -> Bool {
        unsafe transaction.replies[number] = reply
        unsafe transaction.step = 0
        unsafe transaction.parts = []
        unsafe transaction.kept = []
        return true
    }

    // MARK: One part for each shard

    private mutating func splitByShard(
        _ transaction: RESPTransaction, _ facts: CommandFacts,
        _ context: RESPContext, _ words: RESPWords
    ) {
        var parts: [RESPTransaction.Part] = []
        for place in facts.keys(words) {
            let shard = unsafe store.shard(of: words[place], in: context.table)
            var part = parts.firstIndex { $0.shard == shard }
            if part == nil {
                part = parts.count
                parts.append(RESPTransaction.Part(shard: shard, words: [0]))
            }
            unsafe parts[part.unsafelyUnwrapped].words += Array(
                place..<(place + Int(facts.keyStep)))
        }
        unsafe transaction.parts = parts
    }

    private mutating func sendSplit(
        _ transaction: RESPTransaction, _ facts: CommandFacts,
        _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        for part in unsafe transaction.parts.indices {
            let chosen = unsafe transaction.parts[part].words.map {
                unsafe Array(words[$0])
            }
            unsafe sendPart(transaction, part, facts, context, chosen)
        }
        return false
    }

    mutating func sendPart(
        _ transaction: RESPTransaction, _ part: Int, _ facts: CommandFacts,
        _ context: RESPContext, _ words: [[UInt8]]
    ) {
        let shard = unsafe transaction.parts[part].shard
        unsafe transaction.parts[part].reply = []
        guard mail.pending.hasFree else {
            unsafe transaction.parts[part].reply = RESPText.error(
                "ERR the server is too busy")
            return
        }
        let slot = UInt32(RESPTransaction.partSlot + part)
        let ticket = unsafe mail.pending.ticket(for: .transaction(transaction.slotID, slot: slot))
        unsafe transaction.pending += 1
        PackedCommand(words).withWords { post(facts, $0, context, to: shard, ticket: ticket) }
    }

    mutating func firstError(
        _ transaction: RESPTransaction
    ) -> [UInt8]? {
        unsafe transaction.parts.first { RESPText.kind(of: $0.reply) == .error }?.reply
    }

    private mutating func firstRefusal(
        _ transaction: RESPTransaction
    ) -> [UInt8]? {
        unsafe transaction.parts.first { RESPText.kind(of: $0.reply) != .simple }?.reply
    }

    // MARK: Joining

    private mutating func joined(
        _ transaction: RESPTransaction, _ facts: CommandFacts,
        _ context: RESPContext, _ words: RESPWords
    ) -> [UInt8] {
        let parts = unsafe transaction.parts
        if let error = unsafe firstError(transaction) { return error }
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
        case .debug where unsafe words[1].isOption("digest"):
            let digests = parts.map { String(decoding: RESPText.line($0.reply), as: UTF8.self) }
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
        if unsafe transaction.step == 0 {
            unsafe addressEveryShard(transaction, words: Array(0..<words.count))
            return unsafe sendSplit(transaction, facts, context, words)
        }
        if let error = unsafe firstError(transaction) {
            return unsafe answered(transaction, number, error)
        }
        var cursor: [UInt8] = []
        var keys: [[UInt8]] = []
        for part in unsafe transaction.parts {
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = RESPText.elements(part.reply)
            cursor = elements.first ?? []
            keys += elements.dropFirst(2)
            let next = RESPText.bulkNumber(cursor)
            guard next == ScanCursor(shard: part.shard + 1).text, keys.count < Self.joinedKeysMax
            else { break }
        }
        let head = RESPText.array(2) + cursor + RESPText.array(keys.count)
        return unsafe answered(transaction, number, head + keys.joined())
    }

    // MARK: INFO

    private mutating func sendInfo(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        if unsafe transaction.step == 0 {
            unsafe addressEveryShard(transaction, words: [0])
            var stepContext = context
            stepContext.step = .databases
            return unsafe sendSplit(transaction, facts, stepContext, words)
        }
        let texts = unsafe transaction.parts.map { part in
            RESPText.bulk(part.reply) ?? []
        }
        let reply = written(context.version) { shard, out in
            shard.info(words, DatabaseMetrics.sum(texts), into: &out)
        }
        return unsafe answered(transaction, number, reply)
    }

    /// Prepares one request for each shard, made of the command's arguments at these positions.
    /// The transaction's next step handles the replies.
    private func addressEveryShard(
        _ transaction: RESPTransaction, words: [Int]
    ) {
        unsafe transaction.parts = (0..<nodeState.shardCount).map {
            RESPTransaction.Part(shard: $0, words: words)
        }
        unsafe transaction.step = 1
    }

    /// The reply that `write` writes, as bytes.
    mutating func written(
        _ version: UInt8, _ write: (inout Shard, inout RESPWriter) -> Void
    ) -> [UInt8] {
        let state = respState
        let start = unsafe resp.out.count
        unsafe resp.out.version = version
        unsafe write(&self, &state.value.out)
        let bytes = unsafe Array(
            UnsafeRawBufferPointer(rebasing: resp.out.written[start...]))
        unsafe resp.out.rewind(to: start)
        return bytes
    }

    // MARK: CLIENT LIST and KILL

    private mutating func sendClients(
        _ transaction: RESPTransaction, _ number: Int, _ context: RESPContext,
        _ words: RESPWords
    ) -> Bool {
        if unsafe transaction.step > 0 {
            return unsafe answered(transaction, number, transaction.parts[0].reply)
        }
        var filter: ClientFilter?
        let refusal = written(context.version) { _, out in
            filter = ClientFilter.read(words, into: &out)
        }
        guard let filter else { return unsafe answered(transaction, number, refusal) }
        unsafe transaction.parts = [RESPTransaction.Part(shard: self.number, words: [])]
        unsafe transaction.step = 1
        unsafe transaction.pending += 1
        let asker = unsafe clientNumber(transaction)
        askAllShards {
            $0.clients(filter, asker: asker)
        } then: { shard, answers in
            let reply = shard.written(context.version) { filter.reply(to: answers, into: &$1) }
            let kept = unsafe reply.withUnsafeBytes {
                unsafe shard.keep($0, of: transaction, isNeeded: filter.kills)
            }
            unsafe shard.transactionReplied(transaction, RESPTransaction.partSlot, kept)
        }
        return false
    }

    /// The client's id; 0 if the client is gone.
    private mutating func clientNumber(
        _ transaction: RESPTransaction
    ) -> UInt64 {
        guard let session = unsafe line(of: transaction.ticket)?.resp else { return 0 }
        return unsafe session.pointee.id
    }

    // MARK: RANDOMKEY

    private mutating func sendRandomKey(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext
    ) -> Bool {
        guard let sizes = unsafe resp.facts(of: .dbsize) else { return true }
        let null = RESPText.null(version: context.version)
        switch unsafe transaction.step {
        case 0:
            unsafe addressEveryShard(transaction, words: [])
            for part in unsafe transaction.parts.indices {
                unsafe sendPart(transaction, part, sizes, context, [Array("dbsize".utf8)])
            }
            return false
        case 1:
            if let refusal = unsafe firstError(transaction) {
                return unsafe answered(transaction, number, refusal)
            }
            let counts = unsafe transaction.parts.map { part in
                RESPText.number(part.reply) ?? 0
            }
            let total = counts.reduce(0, +)
            guard total > 0 else { return unsafe answered(transaction, number, null) }
            var chosen = Int64.random(in: 0..<total)
            var shard = 0
            while chosen >= counts[shard] {
                chosen -= counts[shard]
                shard += 1
            }
            unsafe transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.step = 2
            unsafe sendPart(transaction, 0, facts, context, [Array("randomkey".utf8)])
            return false
        default:
            // Perhaps the client may read none of the chosen shard's keys, but some of another
            // shard's.
            let reply = unsafe transaction.parts[0].reply
            let shards = nodeState.shardCount
            let tried = unsafe transaction.step - 1
            guard reply == null, tried < shards else {
                return unsafe answered(transaction, number, reply)
            }
            let next = unsafe (transaction.parts[0].shard + 1) % shards
            unsafe transaction.parts = [RESPTransaction.Part(shard: next, words: [])]
            unsafe transaction.step += 1
            unsafe sendPart(transaction, 0, facts, context, [Array("randomkey".utf8)])
            return false
        }
    }

    // MARK: RENAME and COPY

    private mutating func sendCopy(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let source = unsafe Array(words[1])
        let isMove = facts.command == .move
        let target = unsafe isMove ? source : Array(words[2])
        // RENAME and MOVE delete the source key.
        let isRename = facts.command != .copy
        var options: CopyOptions?
        let refusal = written(context.version) { shard, out in
            options = shard.withCall(facts, words, context, into: &out) { $0.copyOptions() }
        }
        guard let copying = options else { return unsafe answered(transaction, number, refusal) }
        switch unsafe transaction.step {
        case 0:
            let shard = unsafe store.shard(of: words[1], in: context.table)
            unsafe transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.step = 1
            var stepContext = context
            stepContext.step = .dump
            let word = isRename ? "rename" : "copy"
            unsafe sendPart(transaction, 0, facts, stepContext, [Array(word.utf8), source])
            return false
        case 1:
            let reply = unsafe transaction.parts[0].reply
            if RESPText.kind(of: reply) == .error {
                return unsafe answered(transaction, number, reply)
            }
            guard let block = RESPText.bulk(reply) else {
                let missing =
                    isRename && !isMove ? RESPText.error("ERR no such key") : RESPText.integer(0)
                return unsafe answered(transaction, number, missing)
            }
            let shard = unsafe target.withUnsafeBytes {
                unsafe self.store.shard(of: $0, in: copying.table)
            }
            unsafe transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.step = 2
            var stepContext = context
            stepContext.step = .restore
            stepContext.table = copying.table
            unsafe sendPart(
                transaction, 0, facts, stepContext,
                [Array("copy".utf8), target, block, Array((copying.replaces ? "1" : "0").utf8)])
            return false
        case 2:
            let reply = unsafe transaction.parts[0].reply
            guard isRename, RESPText.number(reply) == 1 else {
                return unsafe answered(transaction, number, reply)
            }
            guard let del = unsafe resp.facts(of: .del) else { return true }
            let shard = unsafe store.shard(of: words[1], in: context.table)
            unsafe transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.step = 3
            unsafe sendPart(transaction, 0, del, context, [Array("del".utf8), source])
            return false
        default:
            if let refusal = unsafe firstError(transaction) {
                return unsafe answered(transaction, number, refusal)
            }
            let done = facts.command == .rename ? RESPText.ok : RESPText.integer(1)
            return unsafe answered(transaction, number, done)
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
            return unsafe answered(transaction, number, refusal)
        }
        let source = unsafe Array(words[1])
        let target = unsafe Array(words[2])
        let shards = unsafe [
            store.shard(of: words[1], in: context.table),
            store.shard(of: words[2], in: context.table),
        ]
        guard let index = unsafe resp.facts(of: .lindex),
            let length = unsafe resp.facts(of: .llen),
            let push = unsafe resp.facts(of: toFront ? .lpush : .rpush),
            let pop = unsafe resp.facts(of: fromFront ? .lpop : .rpop),
            let undo = unsafe resp.facts(of: toFront ? .lpop : .rpop)
        else { return true }
        switch unsafe transaction.step {
        case 0:
            // Read the element, check that the target is a list, and check that the source may be
            // changed.
            unsafe transaction.parts = (shards + [shards[0]]).map {
                RESPTransaction.Part(shard: $0, words: [])
            }
            unsafe transaction.step = 1
            let place = Array((fromFront ? "0" : "-1").utf8)
            var checked = context
            checked.step = .check
            unsafe sendPart(transaction, 0, index, context, [Array("lindex".utf8), source, place])
            unsafe sendPart(transaction, 1, length, context, [Array("llen".utf8), target])
            unsafe sendPart(transaction, 2, pop, checked, [Array("pop".utf8), source])
            return false
        case 1:
            let reply = unsafe transaction.parts[0].reply
            guard let element = RESPText.bulk(reply) else {
                guard RESPText.kind(of: reply) == .null, facts.flags.contains(.blocking) else {
                    return unsafe answered(transaction, number, reply)
                }
                return unsafe wait(transaction, number, facts, context, words, [1], reply)
            }
            if let refusal = unsafe firstError(transaction) {
                return unsafe answered(transaction, number, refusal)
            }
            unsafe transaction.kept = reply
            unsafe transaction.parts = [
                RESPTransaction.Part(shard: shards[1], words: [])
            ]
            unsafe transaction.step = 2
            unsafe sendPart(transaction, 0, push, context, [Array("push".utf8), target, element])
            return false
        case 2:
            let reply = unsafe transaction.parts[0].reply
            if RESPText.kind(of: reply) == .error {
                return unsafe answered(transaction, number, reply)
            }
            unsafe transaction.parts = [
                RESPTransaction.Part(shard: shards[0], words: [])
            ]
            unsafe transaction.step = 3
            unsafe sendPart(transaction, 0, pop, context, [Array("pop".utf8), source])
            return false
        case 3:
            guard let refusal = unsafe firstError(transaction) else {
                return unsafe answered(transaction, number, transaction.kept)
            }
            // The element could not be removed from the source, for lack of memory: remove it from
            // the target again.
            unsafe transaction.kept = refusal
            unsafe transaction.parts = [
                RESPTransaction.Part(shard: shards[1], words: [])
            ]
            unsafe transaction.step = 4
            unsafe sendPart(transaction, 0, undo, context, [Array("pop".utf8), target])
            return false
        default:
            return unsafe answered(transaction, number, transaction.kept)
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
