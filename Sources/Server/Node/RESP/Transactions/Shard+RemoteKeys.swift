import RedisCommands
import Safety
import Storage
import Wire

/// Commands on collections that are on different shards. One shard lends another a copy of a
/// record. The transaction locks all keys, so the copy stays current until the transaction ends.
extension Shard {
    /// Unions, intersections and the like: the sources are sent as blocks to the shard of the first
    /// key, which runs the whole command.
    mutating func sendLending(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let keys = facts.keys(words)
        guard let first = keys.first else { return true }
        let home = store.shard(of: words[first], in: context.table)
        switch transaction.step {
        case 0:
            var parts: [RESPTransaction.Part] = []
            var seen = Set<[UInt8]>()
            for place in keys {
                let shard = store.shard(of: words[place], in: context.table)
                // A key that is named again is lent once.
                if shard == home || !seen.insert(Array(words[place])).inserted { continue }
                if let part = parts.firstIndex(where: { $0.shard == shard }) {
                    parts[part].words.append(place)
                } else {
                    parts.append(RESPTransaction.Part(shard: shard, words: [place]))
                }
            }
            transaction.parts = parts
            transaction.step = 1
            var asked = context
            asked.step = .lend
            for part in parts.indices {
                let names = parts[part].words.map { Array(words[$0]) }
                sendPart(transaction, part, facts, asked, [Array("lend".utf8)] + names)
            }
            return false
        case 1:
            if let refusal = firstError(transaction) {
                return answered(transaction, number, refusal)
            }
            // `LentRecords` reads this layout.
            var all = [Array("borrow".utf8), Array("\(words.count)".utf8)]
            for place in 0..<words.count { all.append(Array(words[place])) }
            for part in transaction.parts {
                let blocks = RESPText.elements(part.reply)
                for (place, block) in zip(part.words, blocks) {
                    all.append(Array(words[place]))
                    all.append(RESPText.bulk(block) ?? [])
                }
            }
            transaction.parts = [RESPTransaction.Part(shard: home, words: [])]
            transaction.step = 2
            var asked = context
            asked.step = .borrow
            sendPart(transaction, 0, facts, asked, all)
            return false
        default:
            let reply = transaction.parts[0].reply
            return answered(transaction, number, reply)
        }
    }

    /// Runs a command that arrives together with its lent source records.
    mutating func executeWithLent(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        let command = LentRecords.command(in: words)
        scratch.lent = LentRecords(words)
        var whole = context
        whole.step = .whole
        if !refusesWork(facts, command, whole, into: &out) {
            executeWhole(facts, command, whole, into: &out)
        }
        scratch.lent = nil
    }

    /// Whether a command with lent records must run in slices.
    mutating func isLongWithLent(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext
    ) -> Bool {
        guard facts.slices == .members else { return false }
        let command = LentRecords.command(in: words)
        scratch.lent = LentRecords(words)
        defer { scratch.lent = nil }
        return isLong(facts, command, context)
    }

    // MARK: One key after another

    /// LMPOP and ZMPOP: asks the shard of each key in turn until one returns elements. The blocking
    /// forms do the same as long as a key has elements.
    mutating func sendInTurn(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let keys = facts.keys(words)
        guard let first = keys.first else { return true }
        let step = transaction.step
        let next = keys.dropped(before: first + step).first
        if step > 0 {
            let reply = transaction.parts[0].reply
            let isNothing = RESPText.kind(of: reply) == .null
            if !isNothing { return answered(transaction, number, reply) }
            if next == nil {
                return wait(transaction, number, facts, context, words, Array(keys), reply)
            }
        }
        let place = next ?? first
        var one = [Array(words[0])]
        if facts.countAt > 0 {
            // Build the command for one key, with the same arguments before and after the keys.
            for word in 1..<Int(facts.countAt) { one.append(Array(words[word])) }
            one.append(Array("1".utf8))
            one.append(Array(words[place]))
            let end = keys.last + 1
            for word in end..<max(end, words.count) { one.append(Array(words[word])) }
        } else {
            one += [Array(words[place]), Array(words[words.count - 1])]
        }
        let shard = store.shard(of: words[place], in: context.table)
        transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
        transaction.step = step + 1
        sendPart(transaction, 0, facts, context, one)
        return false
    }

    // MARK: SMOVE

    mutating func sendMember(
        _ transaction: RESPTransaction, _ number: Int, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let source = Array(words[1])
        let target = Array(words[2])
        let member = Array(words[3])
        let shards = [
            store.shard(of: words[1], in: context.table),
            store.shard(of: words[2], in: context.table),
        ]
        guard let count = resp.facts(of: .scard),
            let look = resp.facts(of: .sismember),
            let add = resp.facts(of: .sadd), let remove = resp.facts(of: .srem)
        else { return true }
        let none = RESPText.integer(0)
        switch transaction.step {
        case 0:
            transaction.parts = [0, 0, 1, 0, 1].map {
                RESPTransaction.Part(shard: shards[$0], words: [])
            }
            transaction.step = 1
            var checked = context
            checked.step = .check
            let name = Array("smove".utf8)
            sendPart(transaction, 0, count, context, [name, source])
            sendPart(transaction, 1, look, context, [name, source, member])
            sendPart(transaction, 2, count, context, [name, target])
            sendPart(transaction, 3, remove, checked, [name, source])
            sendPart(transaction, 4, add, checked, [name, target])
            return false
        case 1:
            let counts = transaction.parts.map { RESPText.number($0.reply) }
            // If the source does not exist, Redis does not check the target.
            if counts[0] == 0 { return answered(transaction, number, none) }
            if let refusal = firstError(transaction) {
                return answered(transaction, number, refusal)
            }
            if counts[1] == 0 { return answered(transaction, number, none) }
            transaction.parts = [RESPTransaction.Part(shard: shards[1], words: [])]
            transaction.step = 2
            sendPart(transaction, 0, add, context, [Array("sadd".utf8), target, member])
            return false
        case 2:
            if let refusal = firstError(transaction) {
                return answered(transaction, number, refusal)
            }
            transaction.parts = [RESPTransaction.Part(shard: shards[0], words: [])]
            transaction.step = 3
            sendPart(transaction, 0, remove, context, [Array("srem".utf8), source, member])
            return false
        default:
            let reply = transaction.parts[0].reply
            return answered(transaction, number, reply)
        }
    }
}
