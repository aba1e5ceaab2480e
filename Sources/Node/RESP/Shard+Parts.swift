import Storage
import Keyspace
import Machine
import Wire

/// Commands that several shards execute together: the steps, each shard's part in them, and how the
/// replies are combined.
extension Shard {
    /// Sends the parts of a command's next step, or builds the command's reply after the last step.
    /// False: replies are pending.
    mutating func sendParts(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let step = unsafe transaction.pointee.step
        if facts.command == .mset || facts.command == .msetnx, words.count % 2 == 0 {
            let error =
                "-ERR wrong number of arguments for '\(facts.command.rawValue)' command\r\n"
            return unsafe answered(transaction, number, Array(error.utf8))
        }
        switch facts.acrossShards {
        case .split:
            if step == 0 {
                // Nothing is written or deleted unless all writes are permitted and have space in
                // the logs.
                let checks = context.step != .allow && facts.flags.contains(.write)
                unsafe splitByShard(transaction, facts, context, words)
                var stepContext = context
                if checks { stepContext.step = .check }
                unsafe transaction.pointee.step = checks ? 1 : 2
                return unsafe sendSplit(transaction, facts, stepContext, words)
            }
            if step == 1 {
                if let refusal = unsafe firstRefusal(transaction) {
                    return unsafe answered(transaction, number, refusal)
                }
                unsafe transaction.pointee.step = 2
                return unsafe sendSplit(transaction, facts, context, words)
            }
            if context.step == .allow {
                let answer = unsafe firstRefusal(transaction) ?? Array("+OK\r\n".utf8)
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
        case .client: return unsafe sendClients(transaction, number, facts, context, words)
        case .randomkey: return unsafe sendRandomKey(transaction, number, facts, context)
        case .smove: return unsafe sendMember(transaction, number, context, words)
        case .sort, .sortRO: return unsafe sendSorting(transaction, number, facts, context, words)
        default:
            return unsafe answered(
                transaction, number, Array("-ERR the keys are on different shards\r\n".utf8))
        }
    }

    mutating func answered(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int, _ reply: [UInt8]
    ) -> Bool {
        unsafe transaction.pointee.replies[number] = reply
        unsafe transaction.pointee.step = 0
        unsafe transaction.pointee.parts = []
        unsafe transaction.pointee.kept = []
        return true
    }

    // MARK: One part for each shard

    private mutating func splitByShard(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ facts: CommandFacts,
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
        unsafe transaction.pointee.parts = parts
    }

    private mutating func sendSplit(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ facts: CommandFacts,
        _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        for part in unsafe transaction.pointee.parts.indices {
            let chosen = unsafe transaction.pointee.parts[part].words.map {
                unsafe Array(words[$0])
            }
            unsafe sendPart(transaction, part, facts, context, chosen)
        }
        return false
    }

    mutating func sendPart(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ part: Int, _ facts: CommandFacts,
        _ context: RESPContext, _ words: [[UInt8]]
    ) {
        let shard = unsafe transaction.pointee.parts[part].shard
        unsafe transaction.pointee.parts[part].reply = []
        guard mail.pending.hasFree else {
            unsafe transaction.pointee.parts[part].reply = Array(
                "-ERR the server has too much to do\r\n".utf8)
            return
        }
        let slot = UInt32(RESPTransaction.partSlot + part)
        let ticket = unsafe mail.pending.ticket(for: .transaction(transaction, slot: slot))
        unsafe transaction.pointee.pending += 1
        PackedCommand(words).withWords { post(facts, $0, context, to: shard, ticket: ticket) }
    }

    mutating func firstError(
        _ transaction: UnsafeMutablePointer<RESPTransaction>
    ) -> [UInt8]? {
        unsafe transaction.pointee.parts.first {
            $0.reply.first == UInt8(ascii: "-")
        }?.reply
    }

    private mutating func firstRefusal(
        _ transaction: UnsafeMutablePointer<RESPTransaction>
    ) -> [UInt8]? {
        unsafe transaction.pointee.parts.first {
            $0.reply.first != UInt8(ascii: "+")
        }?.reply
    }

    // MARK: Joining

    private mutating func joined(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ facts: CommandFacts,
        _ context: RESPContext, _ words: RESPWords
    ) -> [UInt8] {
        let parts = unsafe transaction.pointee.parts
        if let error = unsafe firstError(transaction) { return error }
        switch facts.command {
        case .mget:
            var values = Array(repeating: [UInt8](), count: words.count)
            for part in parts {
                let elements = unsafe part.reply.withUnsafeBytes { unsafe ReplyText.elements($0) }
                for (place, element) in zip(part.words.dropFirst(), elements) {
                    values[place] = element
                }
            }
            return Array("*\(words.count - 1)\r\n".utf8) + values.joined()
        case .debug where unsafe words[1].isOption("digest"):
            let digests = parts.map {
                String(decoding: $0.reply.dropFirst().dropLast(2), as: UTF8.self)
            }
            return Array("+\(ValueDigest(sumOf: digests)?.text ?? "")\r\n".utf8)
        case .mset, .flushdb, .flushall, .debug: return Array("+OK\r\n".utf8)
        case .msetnx: return Array(":1\r\n".utf8)
        case .keys:
            let lists = parts.map { part in
                unsafe part.reply.withUnsafeBytes { unsafe ReplyText.elements($0) }
            }
            let count = lists.reduce(0) { $0 + $1.count }
            return Array("*\(count)\r\n".utf8) + lists.joined().joined()
        case .pubsub: return joinedChannels(parts, words)
        default:
            let sum = parts.reduce(Int64(0)) { sum, part in
                sum + (unsafe part.reply.withUnsafeBytes { unsafe ReplyText.number($0) } ?? 0)
            }
            return Array(":\(sum)\r\n".utf8)
        }
    }

    // MARK: SCAN

    /// The reply to `SCAN 0` stops adding shards once it has this many keys.
    private static var joinedKeysMax: Int { 1024 }

    /// `SCAN 0` asks all shards, because programs expect all keys of a small database at once.
    private mutating func sendFirstScan(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        if unsafe transaction.pointee.step == 0 {
            unsafe addressEveryShard(transaction, words: Array(0..<words.count))
            return unsafe sendSplit(transaction, facts, context, words)
        }
        if let error = unsafe firstError(transaction) {
            return unsafe answered(transaction, number, error)
        }
        var cursor: [UInt8] = []
        var keys: [[UInt8]] = []
        for part in unsafe transaction.pointee.parts {
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = unsafe part.reply.withUnsafeBytes { unsafe ReplyText.elements($0) }
            cursor = elements.first ?? []
            keys += elements.dropFirst(2)
            let next = unsafe cursor.withUnsafeBytes { unsafe ReplyText.bulkNumber($0) }
            guard next == ScanCursor(shard: part.shard + 1).text, keys.count < Self.joinedKeysMax
            else { break }
        }
        let head = Array("*2\r\n".utf8) + cursor + Array("*\(keys.count)\r\n".utf8)
        return unsafe answered(transaction, number, head + keys.joined())
    }

    // MARK: INFO

    private mutating func sendInfo(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        if unsafe transaction.pointee.step == 0 {
            unsafe addressEveryShard(transaction, words: [0])
            var stepContext = context
            stepContext.step = .databases
            return unsafe sendSplit(transaction, facts, stepContext, words)
        }
        let texts = unsafe transaction.pointee.parts.map { part in
            unsafe part.reply.withUnsafeBytes { unsafe ReplyText.bulk($0) } ?? []
        }
        let reply = written(context.version) { shard, out in
            shard.info(words, DatabaseFigures.sum(texts), into: &out)
        }
        return unsafe answered(transaction, number, reply)
    }

    /// Prepares one request for each shard, made of the command's arguments at these positions.
    /// The transaction's next step handles the replies.
    private func addressEveryShard(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, words: [Int]
    ) {
        unsafe transaction.pointee.parts = unsafe (0..<state.pointee.shardCount).map {
            RESPTransaction.Part(shard: $0, words: words)
        }
        unsafe transaction.pointee.step = 1
    }

    /// The reply that `write` writes, as bytes.
    mutating func written(
        _ version: UInt8, _ write: (inout Shard, inout RESPWriter) -> Void
    ) -> [UInt8] {
        let state = unsafe resp
        let start = unsafe state.pointee.out.count
        unsafe state.pointee.out.version = version
        unsafe write(&self, &state.pointee.out)
        let bytes = unsafe Array(
            UnsafeRawBufferPointer(rebasing: state.pointee.out.written[start...]))
        unsafe state.pointee.out.rewind(to: start)
        return bytes
    }

    // MARK: CLIENT LIST and KILL

    private mutating func sendClients(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        var filter: ClientFilter?
        let refusal = written(context.version) { shard, out in
            filter = shard.clientFilter(words, words.count, into: &out)
        }
        guard let filter else { return unsafe answered(transaction, number, refusal) }
        if unsafe transaction.pointee.step == 0 {
            unsafe addressEveryShard(transaction, words: [])
            var stepContext = context
            stepContext.step = .clients
            let asker = unsafe clientNumber(transaction)
            let all = (0..<words.count).map { unsafe Array(words[$0]) } + [Array("\(asker)".utf8)]
            for part in unsafe transaction.pointee.parts.indices {
                unsafe sendPart(transaction, part, facts, stepContext, all)
            }
            return false
        }
        let parts = unsafe transaction.pointee.parts
        let reply = written(context.version) { _, out in
            if filter.kills {
                let killed = parts.reduce(Int64(0)) { sum, part in
                    sum + (unsafe part.reply.withUnsafeBytes { unsafe ReplyText.number($0) } ?? 0)
                }
                return filter.reply(killed: Int(killed), into: &out)
            }
            let texts = parts.map { part in
                unsafe part.reply.withUnsafeBytes { unsafe ReplyText.bulk($0) } ?? []
            }
            out.verbatim("txt", String(decoding: texts.joined(), as: UTF8.self))
        }
        return unsafe answered(transaction, number, reply)
    }

    /// The client's id; 0 if the client is gone.
    private mutating func clientNumber(
        _ transaction: UnsafeMutablePointer<RESPTransaction>
    ) -> UInt64 {
        guard let index = unsafe connection(of: transaction.pointee.ticket),
            let session = unsafe transport.line(index).resp
        else { return 0 }
        return unsafe session.pointee.id
    }

    // MARK: RANDOMKEY

    private mutating func sendRandomKey(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext
    ) -> Bool {
        guard let sizes = unsafe Self.facts(.dbsize, resp) else { return true }
        let null = Array((context.version == 3 ? "_\r\n" : "$-1\r\n").utf8)
        switch unsafe transaction.pointee.step {
        case 0:
            unsafe addressEveryShard(transaction, words: [])
            for part in unsafe transaction.pointee.parts.indices {
                unsafe sendPart(transaction, part, sizes, context, [Array("dbsize".utf8)])
            }
            return false
        case 1:
            if let refusal = unsafe firstError(transaction) {
                return unsafe answered(transaction, number, refusal)
            }
            let counts = unsafe transaction.pointee.parts.map { part in
                unsafe part.reply.withUnsafeBytes { unsafe ReplyText.number($0) } ?? 0
            }
            let total = counts.reduce(0, +)
            guard total > 0 else { return unsafe answered(transaction, number, null) }
            var chosen = Int64.random(in: 0..<total)
            var shard = 0
            while chosen >= counts[shard] {
                chosen -= counts[shard]
                shard += 1
            }
            unsafe transaction.pointee.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.pointee.step = 2
            unsafe sendPart(transaction, 0, facts, context, [Array("randomkey".utf8)])
            return false
        default:
            // Perhaps the client may read none of the chosen shard's keys, but some of another
            // shard's.
            let reply = unsafe transaction.pointee.parts[0].reply
            let shards = unsafe state.pointee.shardCount
            let tried = unsafe transaction.pointee.step - 1
            guard reply == null, tried < shards else {
                return unsafe answered(transaction, number, reply)
            }
            let next = unsafe (transaction.pointee.parts[0].shard + 1) % shards
            unsafe transaction.pointee.parts = [RESPTransaction.Part(shard: next, words: [])]
            unsafe transaction.pointee.step += 1
            unsafe sendPart(transaction, 0, facts, context, [Array("randomkey".utf8)])
            return false
        }
    }

    // MARK: RENAME and COPY

    private mutating func sendCopy(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let source = unsafe Array(words[1])
        let isMove = facts.command == .move
        let target = unsafe isMove ? source : Array(words[2])
        // RENAME and MOVE delete the source key.
        let isRename = facts.command != .copy
        var copying = CopyOptions(
            replaces: facts.command == .rename, table: context.table)
        if isMove {
            var table: RESPContext?
            let refusal = written(context.version) { shard, out in
                table = shard.moveTarget(words, context, into: &out)
            }
            guard let table else { return unsafe answered(transaction, number, refusal) }
            copying.table = table.table
        } else if !isRename {
            switch copyOptions(words, context) {
            case .refused(let error): return unsafe answered(transaction, number, error)
            case .options(let options): copying = options
            }
        }
        switch unsafe transaction.pointee.step {
        case 0:
            let shard = unsafe store.shard(of: words[1], in: context.table)
            unsafe transaction.pointee.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.pointee.step = 1
            var stepContext = context
            stepContext.step = .dump
            let word = isRename ? "rename" : "copy"
            unsafe sendPart(transaction, 0, facts, stepContext, [Array(word.utf8), source])
            return false
        case 1:
            let reply = unsafe transaction.pointee.parts[0].reply
            if reply.first == UInt8(ascii: "-") {
                return unsafe answered(transaction, number, reply)
            }
            guard let block = unsafe reply.withUnsafeBytes({ unsafe ReplyText.bulk($0) }) else {
                let missing = isRename && !isMove ? "-ERR no such key\r\n" : ":0\r\n"
                return unsafe answered(transaction, number, Array(missing.utf8))
            }
            let shard = unsafe target.withUnsafeBytes {
                unsafe self.store.shard(of: $0, in: copying.table)
            }
            unsafe transaction.pointee.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.pointee.step = 2
            var stepContext = context
            stepContext.step = .restore
            stepContext.table = copying.table
            unsafe sendPart(
                transaction, 0, facts, stepContext,
                [Array("copy".utf8), target, block, Array((copying.replaces ? "1" : "0").utf8)])
            return false
        case 2:
            let reply = unsafe transaction.pointee.parts[0].reply
            guard isRename, reply == Array(":1\r\n".utf8) else {
                return unsafe answered(transaction, number, reply)
            }
            guard let del = unsafe Self.facts(.del, resp) else { return true }
            let shard = unsafe store.shard(of: words[1], in: context.table)
            unsafe transaction.pointee.parts = [RESPTransaction.Part(shard: shard, words: [])]
            unsafe transaction.pointee.step = 3
            unsafe sendPart(transaction, 0, del, context, [Array("del".utf8), source])
            return false
        default:
            if let refusal = unsafe firstError(transaction) {
                return unsafe answered(transaction, number, refusal)
            }
            let done = facts.command == .rename ? "+OK\r\n" : ":1\r\n"
            return unsafe answered(transaction, number, Array(done.utf8))
        }
    }

    struct CopyOptions {
        var replaces: Bool
        var table: TableNumber
    }

    enum CopyAsked {
        case options(CopyOptions)
        case refused([UInt8])
    }

    private mutating func copyOptions(_ words: RESPWords, _ context: RESPContext) -> CopyAsked {
        var options = CopyOptions(
            replaces: false, table: context.table)
        var place = 3
        while place < words.count {
            if unsafe words[place].isOption("replace") {
                options.replaces = true
            } else if unsafe words[place].isOption("db"), place + 1 < words.count {
                guard let number = unsafe RESPNumber.integer(words[place + 1]) else {
                    return .refused(
                        Array("-ERR value is not an integer or out of range\r\n".utf8))
                }
                guard let table = store.databaseTable(number, beside: context.table) else {
                    return .refused(Array("-ERR DB index is out of range\r\n".utf8))
                }
                options.table = table
                place += 1
            } else {
                return .refused(Array("-ERR syntax error\r\n".utf8))
            }
            place += 1
        }
        return .options(options)
    }

    // MARK: LMOVE

    private mutating func sendMove(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        var fromFront = false
        var toFront = true
        if facts.command == .lmove || facts.command == .blmove {
            guard let from = unsafe listEnd(words[3]), let to = unsafe listEnd(words[4]) else {
                return unsafe answered(transaction, number, Array("-ERR syntax error\r\n".utf8))
            }
            fromFront = from
            toFront = to
        }
        if facts.flags.contains(.blocking) {
            var isTimeout = false
            let refusal = written(context.version) { shard, out in
                isTimeout = unsafe shard.timeoutMs(words[words.count - 1], into: &out) != nil
            }
            guard isTimeout else { return unsafe answered(transaction, number, refusal) }
        }
        let source = unsafe Array(words[1])
        let target = unsafe Array(words[2])
        let shards = unsafe [
            store.shard(of: words[1], in: context.table),
            store.shard(of: words[2], in: context.table),
        ]
        let state = unsafe resp
        guard let index = unsafe Self.facts(.lindex, state),
            let length = unsafe Self.facts(.llen, state),
            let push = unsafe Self.facts(toFront ? .lpush : .rpush, state),
            let pop = unsafe Self.facts(fromFront ? .lpop : .rpop, state),
            let undo = unsafe Self.facts(toFront ? .lpop : .rpop, state)
        else { return true }
        switch unsafe transaction.pointee.step {
        case 0:
            // Read the element, check that the target is a list, and check that the source may be
            // changed.
            unsafe transaction.pointee.parts = (shards + [shards[0]]).map {
                RESPTransaction.Part(shard: $0, words: [])
            }
            unsafe transaction.pointee.step = 1
            let place = Array((fromFront ? "0" : "-1").utf8)
            var checked = context
            checked.step = .check
            unsafe sendPart(transaction, 0, index, context, [Array("lindex".utf8), source, place])
            unsafe sendPart(transaction, 1, length, context, [Array("llen".utf8), target])
            unsafe sendPart(transaction, 2, pop, checked, [Array("pop".utf8), source])
            return false
        case 1:
            let reply = unsafe transaction.pointee.parts[0].reply
            guard let element = unsafe reply.withUnsafeBytes({ unsafe ReplyText.bulk($0) }) else {
                let isNothing = reply == Array("$-1\r\n".utf8) || reply == Array("_\r\n".utf8)
                guard isNothing, facts.flags.contains(.blocking) else {
                    return unsafe answered(transaction, number, reply)
                }
                return unsafe wait(transaction, number, facts, context, words, [1], reply)
            }
            if let refusal = unsafe firstError(transaction) {
                return unsafe answered(transaction, number, refusal)
            }
            unsafe transaction.pointee.kept = reply
            unsafe transaction.pointee.parts = [
                RESPTransaction.Part(shard: shards[1], words: [])
            ]
            unsafe transaction.pointee.step = 2
            unsafe sendPart(transaction, 0, push, context, [Array("push".utf8), target, element])
            return false
        case 2:
            let reply = unsafe transaction.pointee.parts[0].reply
            if reply.first == UInt8(ascii: "-") {
                return unsafe answered(transaction, number, reply)
            }
            unsafe transaction.pointee.parts = [
                RESPTransaction.Part(shard: shards[0], words: [])
            ]
            unsafe transaction.pointee.step = 3
            unsafe sendPart(transaction, 0, pop, context, [Array("pop".utf8), source])
            return false
        case 3:
            guard let refusal = unsafe firstError(transaction) else {
                return unsafe answered(transaction, number, transaction.pointee.kept)
            }
            // The element could not be removed from the source, for lack of memory: remove it from
            // the target again.
            unsafe transaction.pointee.kept = refusal
            unsafe transaction.pointee.parts = [
                RESPTransaction.Part(shard: shards[1], words: [])
            ]
            unsafe transaction.pointee.step = 4
            unsafe sendPart(transaction, 0, undo, context, [Array("pop".utf8), target])
            return false
        default:
            return unsafe answered(transaction, number, transaction.pointee.kept)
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
        case .stamp:
            guard let stamp = unsafe stamp(words[1], context.table, for: context.asker) else {
                return out.error(Self.noPermission)
            }
            out.bulk("\(stamp)")
        case .keyEvent: deliverKeyEvent(words, context)
        case .monitor: deliverToMonitors(words, context)
        case .clients: executeClients(words, into: &out)
        case .databases: out.bulk(DatabaseFigures.text(databaseFigures()))
        case .check, .allow:
            for place in stride(from: 1, to: words.count, by: Int(facts.keyStep)) {
                if facts.command == .msetnx, unsafe isThere(words[place], context) {
                    return out.integer(0)
                }
                guard unsafe mayOverwrite(words[place], context) else {
                    return out.error(Self.noPermission)
                }
            }
            if context.step == .allow { return out.ok() }
            var bytes = Store.logBytes(changes: (words.count - 1) / Int(facts.keyStep))
            for place in 1..<words.count { bytes += unsafe words[place].count }
            guard store.keepLogRoom(bytes, for: context.transaction) else {
                return writeFailure(.unwritable, into: &out)
            }
            out.ok()
        case .lend: lend(words, context, into: &out)
        case .wait, .leave, .call: executeWaiting(facts, words, context, into: &out)
        case .borrow: executeWithLent(facts, words, context, into: &out)
        case .dump:
            let found = unsafe look(words[1], context, into: &out)
            if case .refused = found { return }
            guard case .record(let record) = found else { return out.null() }
            if facts.command != .copy {
                guard unsafe mayOverwrite(words[1], context) else {
                    return out.error(Self.noPermission)
                }
                guard store.keepLogRoom(Store.logBytes(changes: 1), for: context.transaction) else {
                    return writeFailure(.unwritable, into: &out)
                }
            }
            writeBlock(record, into: &out)
        case .restore:
            if unsafe words[3][0] == UInt8(ascii: "0"),
                unsafe isThere(words[1], context)
            {
                return out.integer(0)
            }
            let block = unsafe words[2]
            let (value, expiresAt) = unsafe RecordBlock.read(block)
            let command = unsafe command(
                .put, words[1], context, value: value,
                expiry: expiresAt == 0 ? .never : .at(expiresAt))
            let event: KeyEvent =
                switch facts.command {
                case .copy: .copyTo
                case .move: .moveTo
                default: .renameTo
                }
            if write(command, context, event, into: &out) { out.integer(1) }
        }
    }
}

extension Shard {
    func writeBlock(_ record: Record, into out: inout RESPWriter) {
        let count = unsafe RecordBlock.headBytes + record.written.count
        out.beginBulk(count)
        if let room = unsafe out.room(count) { unsafe RecordBlock.write(record, to: room) }
        out.endLine()
    }
}

/// The format of a record that one shard sends to another: kind, content type, expiry, value.
enum RecordBlock {
    static let headBytes = 11

    static func write(_ record: Record, to room: UnsafeMutableRawBufferPointer) {
        unsafe room.storeBytes(of: record.kind.rawValue, as: UInt8.self)
        unsafe room.storeBytes(of: record.contentType, toByteOffset: 1, as: UInt16.self)
        unsafe room.storeBytes(of: record.expiresAt, toByteOffset: 3, as: Int64.self)
        unsafe UnsafeMutableRawBufferPointer(rebasing: room[headBytes...])
            .copyMemory(from: record.written)
    }

    static func read(_ block: UnsafeRawBufferPointer) -> (Value, expiresAt: Int64) {
        let kind = unsafe ValueKind(rawValue: block[0]) ?? .bytes
        let type = unsafe block.loadUnaligned(fromByteOffset: 1, as: UInt16.self)
        let expiresAt = unsafe block.loadUnaligned(fromByteOffset: 3, as: Int64.self)
        let value = unsafe UnsafeRawBufferPointer(rebasing: block[headBytes...])
        return unsafe (Value(kind, value, contentType: type), expiresAt)
    }
}

/// Parses the replies that shards send to each other.
enum ReplyText {
    /// Parses an integer reply, `:number`.
    static func number(_ reply: UnsafeRawBufferPointer) -> Int64? {
        guard reply.count > 3, unsafe reply[0] == UInt8(ascii: ":") else { return nil }
        return unsafe RESPNumber.integer(
            UnsafeRawBufferPointer(rebasing: reply[1..<(reply.count - 2)]))
    }

    /// The bytes of a string; nil for a null, or an error.
    static func bulk(_ reply: UnsafeRawBufferPointer) -> [UInt8]? {
        guard reply.count > 3, unsafe reply[0] == UInt8(ascii: "$"),
            unsafe reply[1] != UInt8(ascii: "-"), let end = unsafe lineEnd(reply, 1)
        else { return nil }
        return unsafe Array(reply[(end + 2)..<(reply.count - 2)])
    }

    /// A stamp. It is sent as a string because it may be larger than a RESP integer can be.
    static func bulkNumber(_ reply: UnsafeRawBufferPointer) -> UInt64? {
        guard let digits = unsafe bulk(reply) else { return nil }
        return UInt64(String(decoding: digits, as: UTF8.self))
    }

    /// The elements of an array of strings and nulls, each in its RESP form.
    static func elements(_ reply: UnsafeRawBufferPointer) -> [[UInt8]] {
        guard reply.count > 3, unsafe reply[0] == UInt8(ascii: "*"),
            let head = unsafe lineEnd(reply, 1)
        else { return [] }
        var elements: [[UInt8]] = []
        var at = head + 2
        while at < reply.count, let line = unsafe lineEnd(reply, at) {
            var end = line + 2
            if unsafe reply[at] == UInt8(ascii: "$"), unsafe reply[at + 1] != UInt8(ascii: "-") {
                let digits = unsafe UnsafeRawBufferPointer(rebasing: reply[(at + 1)..<line])
                end += Int(unsafe RESPNumber.integer(digits) ?? 0) + 2
            }
            guard end <= reply.count else { break }
            unsafe elements.append(Array(reply[at..<end]))
            at = end
        }
        return elements
    }

    private static func lineEnd(_ reply: UnsafeRawBufferPointer, _ start: Int) -> Int? {
        var at = start
        while at < reply.count, unsafe reply[at] != 0x0D { at += 1 }
        return at < reply.count ? at : nil
    }
}
