import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// SORT with keys on several shards.
enum CrossShardSort {
    /// Whether BY or GET reads keys derived from the elements. Those keys may be on any shard.
    static func sortsByOtherKeys(_ arguments: RESPArguments) -> Bool {
        for index in 2..<max(2, arguments.count - 1)
        where arguments[index].equalsOption("by") || arguments[index].equalsOption("get") {
            if arguments[index + 1].contains(UInt8(ascii: "*")) { return true }
        }
        return false
    }

    /// The elements are fetched first, then the keys they name. The shard of the STORE key sorts,
    /// or that of the source key if there is no STORE. The named keys are not locked: they are not
    /// known when locks are taken.
    static func continueSort(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        let keys = queued.metadata.keyIndices(in: queued.arguments)
        guard let first = keys.first else { return true }
        var stepContext = queued.context
        stepContext.step = .lend
        let name = Array("lend".utf8)
        let source = Array(queued.arguments[1])
        switch transaction.step {
        case 0:
            let target = shard.store.shard(of: queued.arguments[1], in: queued.context.table)
            transaction.parts = [RESPTransaction.Part(shard: target, argumentIndices: [])]
            transaction.step = 1
            CommandParts.sendPart(
                transaction, part: 0, metadata: queued.metadata, context: stepContext,
                arguments: [name, source], on: &shard)
            return false
        case 1:
            if let refusal = CommandParts.firstError(in: transaction) {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: refusal)
            }
            transaction.savedReply = transaction.parts[0].reply
            guard
                let named = patternKeys(
                    lent: transaction.savedReply, context: queued.context,
                    arguments: queued.arguments, on: &shard
                )
            else {
                return CommandParts.completeCommand(
                    transaction, at: queued.index, reply: RESPText.error(SortBudget.refusal))
            }
            transaction.parts = named.map {
                RESPTransaction.Part(shard: $0.shard, argumentIndices: [])
            }
            transaction.step = 2
            for part in named.indices {
                CommandParts.sendPart(
                    transaction, part: part, metadata: queued.metadata, context: stepContext,
                    arguments: [name] + named[part].keys, on: &shard)
            }
            // If the patterns name no keys, no reply is pending, so run the next step now.
            return named.isEmpty
                ? continueSort(queued, in: transaction, on: &shard) : false
        case 2:
            if let refusal = CommandParts.firstError(in: transaction) {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: refusal)
            }
            var all = [Array("borrow".utf8), Array("\(queued.arguments.count)".utf8)]
            for index in 0..<queued.arguments.count { all.append(Array(queued.arguments[index])) }
            let kept = transaction.savedReply
            let named =
                patternKeys(
                    lent: kept, context: queued.context, arguments: queued.arguments, on: &shard)
                ?? []
            let replies = [kept] + transaction.parts.map(\.reply)
            for (keys, reply) in zip([[source]] + named.map(\.keys), replies) {
                let blocks = RESPText.splitElements(reply)
                for (key, block) in zip(keys, blocks) {
                    all.append(key)
                    all.append(RESPText.parseBulk(block) ?? [])
                }
            }
            let home = shard.store.shard(of: queued.arguments[first], in: queued.context.table)
            transaction.parts = [RESPTransaction.Part(shard: home, argumentIndices: [])]
            transaction.step = 3
            stepContext.step = .borrow
            CommandParts.sendPart(
                transaction, part: 0, metadata: queued.metadata, context: stepContext,
                arguments: all, on: &shard)
            return false
        default:
            return CommandParts.completeCommand(
                transaction, at: queued.index, reply: transaction.parts[0].reply)
        }
    }

    /// The keys that the patterns of a command name for a lent collection, by shard; nil: too many.
    private static func patternKeys(
        lent: [UInt8], context: RESPContext, arguments: RESPArguments, on shard: inout Shard
    ) -> [(shard: Int, keys: [[UInt8]])]? {
        let blocks = RESPText.splitElements(lent)
        guard let block = blocks.first,
            let value = RESPText.parseBulk(block),
            let elements = unsafe value.withUnsafeBytes({ bytes in
                let (value, _) = unsafe RecordBlock.read(bytes)
                return unsafe SortOrder.decodeElements(
                    kind: value.kind, value: value.bytes,
                    budget: SortBudget(valueBytesMax: shard.store.limits.valueBytesMax))
            })
        else { return [] }
        var named: [(shard: Int, keys: [[UInt8]])] = []
        var budget = SortBudget(valueBytesMax: shard.store.limits.valueBytesMax)
        var seen = Set([Array(arguments[1])])
        for index in 2..<max(2, arguments.count - 1)
        where arguments[index].equalsOption("by") || arguments[index].equalsOption("get") {
            let pattern = SortPattern(arguments[index + 1])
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
