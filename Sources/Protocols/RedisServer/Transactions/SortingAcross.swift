import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// SORT with keys on several shards.
enum SortingAcross {
    /// Whether BY or GET reads keys derived from the elements. Those keys may be on any shard.
    static func sortsByOtherKeys(_ words: RESPArguments) -> Bool {
        for place in 2..<max(2, words.count - 1)
        where words[place].equalsOption("by") || words[place].equalsOption("get") {
            if words[place + 1].contains(UInt8(ascii: "*")) { return true }
        }
        return false
    }

    /// The elements are fetched first, then the keys they name. The shard of the STORE key sorts,
    /// or that of the source key if there is no STORE. The named keys are not locked: they are not
    /// known when locks are taken.
    static func sendSorting(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let keys = facts.keyIndices(in: words)
        guard let first = keys.first else { return true }
        var asked = context
        asked.step = .lend
        let name = Array("lend".utf8)
        let source = Array(words[1])
        switch transaction.step {
        case 0:
            let target = shard.store.shard(of: words[1], in: context.table)
            transaction.parts = [RESPTransaction.Part(shard: target, words: [])]
            transaction.step = 1
            CommandParts.sendPart(transaction, 0, facts, asked, [name, source], on: &shard)
            return false
        case 1:
            if let refusal = CommandParts.firstError(transaction) {
                return CommandParts.answered(transaction, number, refusal)
            }
            transaction.kept = transaction.parts[0].reply
            guard let named = namedKeys(transaction.kept, context, words, on: &shard) else {
                return CommandParts.answered(
                    transaction, number, RESPText.error(SortBudget.refusal))
            }
            transaction.parts = named.map {
                RESPTransaction.Part(shard: $0.shard, words: [])
            }
            transaction.step = 2
            for part in named.indices {
                CommandParts.sendPart(
                    transaction, part, facts, asked, [name] + named[part].keys, on: &shard)
            }
            // If the patterns name no keys, no reply is pending, so run the next step now.
            return named.isEmpty
                ? sendSorting(transaction, number, facts, context, words, on: &shard) : false
        case 2:
            if let refusal = CommandParts.firstError(transaction) {
                return CommandParts.answered(transaction, number, refusal)
            }
            var all = [Array("borrow".utf8), Array("\(words.count)".utf8)]
            for place in 0..<words.count { all.append(Array(words[place])) }
            let kept = transaction.kept
            let named = namedKeys(kept, context, words, on: &shard) ?? []
            let replies = [kept] + transaction.parts.map(\.reply)
            for (keys, reply) in zip([[source]] + named.map(\.keys), replies) {
                let blocks = RESPText.splitElements(reply)
                for (key, block) in zip(keys, blocks) {
                    all.append(key)
                    all.append(RESPText.parseBulk(block) ?? [])
                }
            }
            let home = shard.store.shard(of: words[first], in: context.table)
            transaction.parts = [RESPTransaction.Part(shard: home, words: [])]
            transaction.step = 3
            asked.step = .borrow
            CommandParts.sendPart(transaction, 0, facts, asked, all, on: &shard)
            return false
        default:
            return CommandParts.answered(transaction, number, transaction.parts[0].reply)
        }
    }

    /// The keys that the patterns of a command name for a lent collection, by shard; nil: too many.
    private static func namedKeys(
        _ lent: [UInt8], _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> [(shard: Int, keys: [[UInt8]])]? {
        let blocks = RESPText.splitElements(lent)
        guard let block = blocks.first,
            let value = RESPText.parseBulk(block),
            let elements = unsafe value.withUnsafeBytes({ bytes in
                let (value, _) = unsafe RecordBlock.read(bytes)
                return unsafe SortOrder.elements(
                    value.kind, value.bytes,
                    SortBudget(valueBytesMax: shard.store.limits.valueBytesMax))
            })
        else { return [] }
        var named: [(shard: Int, keys: [[UInt8]])] = []
        var budget = SortBudget(valueBytesMax: shard.store.limits.valueBytesMax)
        var seen = Set([Array(words[1])])
        for place in 2..<max(2, words.count - 1)
        where words[place].equalsOption("by") || words[place].equalsOption("get") {
            let pattern = SortPattern(words[place + 1])
            for element in elements {
                let key = pattern.key(for: element)
                guard budget.spend(key?.count ?? 0) else { return nil }
                guard let key, seen.insert(key).inserted else {
                    continue
                }
                let target = shard.store.shard(of: key.bytes, in: context.table)
                if let at = named.firstIndex(where: { $0.shard == target }) {
                    named[at].keys.append(key)
                } else {
                    named.append((target, [key]))
                }
            }
        }
        return named
    }
}
