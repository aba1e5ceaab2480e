import Keyspace
import RedisCommands
import Safety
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
}

extension CommandParts {
    /// The elements are fetched first, then the keys they name. The shard of the STORE key sorts,
    /// or that of the source key if there is no STORE. The named keys are not locked: they are not
    /// known when locks are taken.
    func nextStep(ofSort command: QueuedCommand, in store: inout Store) -> Step {
        guard let first = command.keys.first else { return .reply([]) }
        if let firstError { return .reply(firstError) }
        switch step {
        case 0: return .send([command.part("lend", step: .lend, key: 1, in: &store)])
        case 1:
            guard let named = patternKeys(of: command, lent: replies[0], in: &store) else {
                return .reply(RESPText.error(SortBudget.refusal))
            }
            let requests = named.map {
                command.part(on: $0.shard, step: .lend, head: [Array("lend".utf8)] + $0.keys)
            }
            return .send(requests, saving: replies[0])
        case 2:
            let named = patternKeys(of: command, lent: savedReply, in: &store) ?? []
            return borrow(
                [command.copyArguments([1])] + named.map(\.keys), from: [savedReply] + replies,
                for: command, on: command.shard(ofKey: first, in: &store))
        default: return .reply(replies[0])
        }
    }

    /// The keys that the patterns of a command name for a lent collection, by shard; nil: too many.
    private func patternKeys(
        of command: QueuedCommand, lent: [UInt8], in store: inout Store
    ) -> [(shard: Int, keys: [[UInt8]])]? {
        let arguments = command.arguments
        var budget = SortBudget(valueBytesMax: store.limits.valueBytesMax)
        guard let block = RESPText.splitElements(lent).first,
            let value = RESPText.parseBulk(block),
            let elements = unsafe value.withUnsafeBytes({ bytes in
                let (value, _) = unsafe RecordBlock.read(bytes)
                return unsafe SortOrder.decodeElements(
                    kind: value.kind, value: value.bytes, budget: budget)
            })
        else { return [] }
        var named: [(shard: Int, keys: [[UInt8]])] = []
        var seen = Set([Array(arguments[1])])
        for index in 2..<max(2, arguments.count - 1)
        where arguments[index].equalsOption("by") || arguments[index].equalsOption("get") {
            let pattern = SortPattern(arguments[index + 1])
            for element in elements {
                let key = pattern.key(for: element)
                guard budget.spend(key?.count ?? 0) else { return nil }
                guard let key, seen.insert(key).inserted else { continue }
                let target = store.shard(of: key.bytes, in: command.context.table)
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
