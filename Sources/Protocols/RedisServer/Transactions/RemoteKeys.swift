import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Commands on collections that are on different shards. One shard lends another a copy of a
/// record. The transaction locks all keys, so the copy stays current until the transaction ends.
enum RemoteKeys {
    /// Unions, intersections and the like: the sources are sent as blocks to the shard of the first
    /// key, which runs the whole command.
    static func sendLending(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let keys = facts.keyIndices(in: words)
        guard let first = keys.first else { return true }
        let home = shard.store.shard(of: words[first], in: context.table)
        switch transaction.step {
        case 0:
            var parts: [RESPTransaction.Part] = []
            var seen = Set<[UInt8]>()
            for place in keys {
                let target = shard.store.shard(of: words[place], in: context.table)
                // A key that is named again is lent once.
                if target == home || !seen.insert(Array(words[place])).inserted { continue }
                if let part = parts.firstIndex(where: { $0.shard == target }) {
                    parts[part].words.append(place)
                } else {
                    parts.append(RESPTransaction.Part(shard: target, words: [place]))
                }
            }
            transaction.parts = parts
            transaction.step = 1
            var asked = context
            asked.step = .lend
            for part in parts.indices {
                let names = parts[part].words.map { Array(words[$0]) }
                CommandParts.sendPart(
                    transaction, part, facts, asked, [Array("lend".utf8)] + names, on: &shard)
            }
            return false
        case 1:
            if let refusal = CommandParts.firstError(transaction) {
                return CommandParts.answered(transaction, number, refusal)
            }
            // `LentRecords` reads this layout.
            var all = [Array("borrow".utf8), Array("\(words.count)".utf8)]
            for place in 0..<words.count { all.append(Array(words[place])) }
            for part in transaction.parts {
                let blocks = RESPText.splitElements(part.reply)
                for (place, block) in zip(part.words, blocks) {
                    all.append(Array(words[place]))
                    all.append(RESPText.parseBulk(block) ?? [])
                }
            }
            transaction.parts = [RESPTransaction.Part(shard: home, words: [])]
            transaction.step = 2
            var asked = context
            asked.step = .borrow
            CommandParts.sendPart(transaction, 0, facts, asked, all, on: &shard)
            return false
        default:
            let reply = transaction.parts[0].reply
            return CommandParts.answered(transaction, number, reply)
        }
    }

    /// Runs a command that arrives together with its lent source records.
    static func executeWithLent(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let command = LentRecords.command(in: words)
        shard[.redis].scratch.lent = LentRecords(words)
        var whole = context
        whole.step = .whole
        if !Execution.refusesWork(facts, command, whole, into: &out, on: &shard) {
            Execution.executeWhole(facts, command, whole, into: &out, on: &shard)
        }
        shard[.redis].scratch.lent = nil
    }

    /// Whether a command with lent records must run in slices.
    static func isLongWithLent(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        guard facts.slices == .members else { return false }
        let command = LentRecords.command(in: words)
        shard[.redis].scratch.lent = LentRecords(words)
        defer { shard[.redis].scratch.lent = nil }
        return LongCommands.isLong(facts, command, context, on: &shard)
    }

    // MARK: One key after another

    /// LMPOP and ZMPOP: asks the shard of each key in turn until one returns elements. The blocking
    /// forms do the same as long as a key has elements.
    static func sendInTurn(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let keys = facts.keyIndices(in: words)
        guard let first = keys.first else { return true }
        let step = transaction.step
        let next = keys.dropping(before: first + step).first
        if step > 0 {
            let reply = transaction.parts[0].reply
            let isNothing = RESPText.kind(of: reply) == .null
            if !isNothing { return CommandParts.answered(transaction, number, reply) }
            if next == nil {
                return Blocking.wait(
                    transaction, number, facts, context, words, Array(keys), reply, on: &shard)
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
        let target = shard.store.shard(of: words[place], in: context.table)
        transaction.parts = [RESPTransaction.Part(shard: target, words: [])]
        transaction.step = step + 1
        CommandParts.sendPart(transaction, 0, facts, context, one, on: &shard)
        return false
    }

    // MARK: SMOVE

    static func sendMember(
        _ transaction: RESPTransaction, _ number: Int, _ context: RESPContext,
        _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        let source = Array(words[1])
        let target = Array(words[2])
        let member = Array(words[3])
        let shards = [
            shard.store.shard(of: words[1], in: context.table),
            shard.store.shard(of: words[2], in: context.table),
        ]
        guard let count = shard[.redis].facts(of: .scard),
            let look = shard[.redis].facts(of: .sismember),
            let add = shard[.redis].facts(of: .sadd), let remove = shard[.redis].facts(of: .srem)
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
            CommandParts.sendPart(transaction, 0, count, context, [name, source], on: &shard)
            CommandParts.sendPart(
                transaction, 1, look, context, [name, source, member], on: &shard)
            CommandParts.sendPart(transaction, 2, count, context, [name, target], on: &shard)
            CommandParts.sendPart(transaction, 3, remove, checked, [name, source], on: &shard)
            CommandParts.sendPart(transaction, 4, add, checked, [name, target], on: &shard)
            return false
        case 1:
            let counts = transaction.parts.map { RESPText.parseInteger($0.reply) }
            // If the source does not exist, Redis does not check the target.
            if counts[0] == 0 { return CommandParts.answered(transaction, number, none) }
            if let refusal = CommandParts.firstError(transaction) {
                return CommandParts.answered(transaction, number, refusal)
            }
            if counts[1] == 0 { return CommandParts.answered(transaction, number, none) }
            transaction.parts = [RESPTransaction.Part(shard: shards[1], words: [])]
            transaction.step = 2
            CommandParts.sendPart(
                transaction, 0, add, context, [Array("sadd".utf8), target, member], on: &shard)
            return false
        case 2:
            if let refusal = CommandParts.firstError(transaction) {
                return CommandParts.answered(transaction, number, refusal)
            }
            transaction.parts = [RESPTransaction.Part(shard: shards[0], words: [])]
            transaction.step = 3
            CommandParts.sendPart(
                transaction, 0, remove, context, [Array("srem".utf8), source, member], on: &shard)
            return false
        default:
            let reply = transaction.parts[0].reply
            return CommandParts.answered(transaction, number, reply)
        }
    }
}
