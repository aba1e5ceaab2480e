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
    static func continueWithLentRecords(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        let keys = queued.metadata.keyIndices(in: queued.arguments)
        guard let first = keys.first else { return true }
        let home = shard.store.shard(of: queued.arguments[first], in: queued.context.table)
        switch transaction.step {
        case 0:
            var parts: [RESPTransaction.Part] = []
            var seen = Set<[UInt8]>()
            for index in keys {
                let target = shard.store.shard(
                    of: queued.arguments[index], in: queued.context.table)
                // A key that is named again is lent once.
                if target == home || !seen.insert(Array(queued.arguments[index])).inserted {
                    continue
                }
                if let part = parts.firstIndex(where: { $0.shard == target }) {
                    parts[part].argumentIndices.append(index)
                } else {
                    parts.append(RESPTransaction.Part(shard: target, argumentIndices: [index]))
                }
            }
            transaction.parts = parts
            transaction.step = 1
            var stepContext = queued.context
            stepContext.step = .lend
            for part in parts.indices {
                let names = parts[part].argumentIndices.map { Array(queued.arguments[$0]) }
                CommandParts.sendPart(
                    transaction, part: part, metadata: queued.metadata, context: stepContext,
                    arguments: [Array("lend".utf8)] + names, on: &shard)
            }
            return false
        case 1:
            if let refusal = CommandParts.firstError(in: transaction) {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: refusal)
            }
            // `LentRecords` reads this layout.
            var all = [Array("borrow".utf8), Array("\(queued.arguments.count)".utf8)]
            for index in 0..<queued.arguments.count { all.append(Array(queued.arguments[index])) }
            for part in transaction.parts {
                let blocks = RESPText.splitElements(part.reply)
                for (index, block) in zip(part.argumentIndices, blocks) {
                    all.append(Array(queued.arguments[index]))
                    all.append(RESPText.parseBulk(block) ?? [])
                }
            }
            transaction.parts = [RESPTransaction.Part(shard: home, argumentIndices: [])]
            transaction.step = 2
            var stepContext = queued.context
            stepContext.step = .borrow
            CommandParts.sendPart(
                transaction, part: 0, metadata: queued.metadata, context: stepContext,
                arguments: all, on: &shard)
            return false
        default:
            let reply = transaction.parts[0].reply
            return CommandParts.completeCommand(transaction, at: queued.index, reply: reply)
        }
    }

    /// Runs a command that arrives together with its lent source records.
    static func executeWithLentRecords(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let command = LentRecords.command(in: arguments)
        shard[.redis].scratch.lent = LentRecords(arguments)
        var whole = context
        whole.step = .whole
        if !Execution.refuseIfTooCostly(metadata, command, context: whole, into: &out, on: &shard) {
            Execution.executeWholeCommand(metadata, command, context: whole, into: &out, on: &shard)
        }
        shard[.redis].scratch.lent = nil
    }

    /// Whether a command with lent records must run in slices.
    static func isLongWithLentRecords(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        guard metadata.slices == .members else { return false }
        let command = LentRecords.command(in: arguments)
        shard[.redis].scratch.lent = LentRecords(arguments)
        defer { shard[.redis].scratch.lent = nil }
        return LongCommands.isLong(metadata, command, context: context, on: &shard)
    }

    // MARK: One key after another

    /// LMPOP and ZMPOP: asks the shard of each key in turn until one returns elements. The blocking
    /// forms do the same as long as a key has elements.
    static func continueMultiKeyPop(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        let keys = queued.metadata.keyIndices(in: queued.arguments)
        guard let first = keys.first else { return true }
        let step = transaction.step
        let next = keys.dropping(before: first + step).first
        if step > 0 {
            let reply = transaction.parts[0].reply
            let isNothing = RESPText.kind(of: reply) == .null
            if !isNothing {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: reply)
            }
            if next == nil {
                return Blocking.blockAcrossShards(
                    queued, in: transaction, keys: Array(keys), emptyReply: reply, on: &shard)
            }
        }
        let index = next ?? first
        var one = [Array(queued.arguments[0])]
        if queued.metadata.countAt > 0 {
            // Build the command for one key, with the same arguments before and after the keys.
            for position in 1..<Int(queued.metadata.countAt) {
                one.append(Array(queued.arguments[position]))
            }
            one.append(Array("1".utf8))
            one.append(Array(queued.arguments[index]))
            let end = keys.last + 1
            for position in end..<max(end, queued.arguments.count) {
                one.append(Array(queued.arguments[position]))
            }
        } else {
            one += [
                Array(queued.arguments[index]), Array(queued.arguments[queued.arguments.count - 1]),
            ]
        }
        let target = shard.store.shard(of: queued.arguments[index], in: queued.context.table)
        transaction.parts = [RESPTransaction.Part(shard: target, argumentIndices: [])]
        transaction.step = step + 1
        CommandParts.sendPart(
            transaction, part: 0, metadata: queued.metadata, context: queued.context,
            arguments: one, on: &shard)
        return false
    }

    // MARK: SMOVE

    static func continueSetMove(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        let source = Array(queued.arguments[1])
        let target = Array(queued.arguments[2])
        let member = Array(queued.arguments[3])
        let shards = [
            shard.store.shard(of: queued.arguments[1], in: queued.context.table),
            shard.store.shard(of: queued.arguments[2], in: queued.context.table),
        ]
        guard let count = shard[.redis].metadata(of: .scard),
            let isMember = shard[.redis].metadata(of: .sismember),
            let add = shard[.redis].metadata(of: .sadd),
            let remove = shard[.redis].metadata(of: .srem)
        else { return true }
        let none = RESPText.integer(0)
        switch transaction.step {
        case 0:
            transaction.parts = [0, 0, 1, 0, 1].map {
                RESPTransaction.Part(shard: shards[$0], argumentIndices: [])
            }
            transaction.step = 1
            var checked = queued.context
            checked.step = .check
            let name = Array("smove".utf8)
            CommandParts.sendPart(
                transaction, part: 0, metadata: count, context: queued.context,
                arguments: [name, source], on: &shard)
            CommandParts.sendPart(
                transaction, part: 1, metadata: isMember, context: queued.context,
                arguments: [name, source, member], on: &shard)
            CommandParts.sendPart(
                transaction, part: 2, metadata: count, context: queued.context,
                arguments: [name, target], on: &shard)
            CommandParts.sendPart(
                transaction, part: 3, metadata: remove, context: checked,
                arguments: [name, source], on: &shard)
            CommandParts.sendPart(
                transaction, part: 4, metadata: add, context: checked, arguments: [name, target],
                on: &shard)
            return false
        case 1:
            let counts = transaction.parts.map { RESPText.parseInteger($0.reply) }
            // If the source does not exist, Redis does not check the target.
            if counts[0] == 0 {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: none)
            }
            if let refusal = CommandParts.firstError(in: transaction) {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: refusal)
            }
            if counts[1] == 0 {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: none)
            }
            transaction.parts = [RESPTransaction.Part(shard: shards[1], argumentIndices: [])]
            transaction.step = 2
            CommandParts.sendPart(
                transaction, part: 0, metadata: add, context: queued.context,
                arguments: [Array("sadd".utf8), target, member], on: &shard)
            return false
        case 2:
            if let refusal = CommandParts.firstError(in: transaction) {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: refusal)
            }
            transaction.parts = [RESPTransaction.Part(shard: shards[0], argumentIndices: [])]
            transaction.step = 3
            CommandParts.sendPart(
                transaction, part: 0, metadata: remove, context: queued.context,
                arguments: [Array("srem".utf8), source, member], on: &shard)
            return false
        default:
            let reply = transaction.parts[0].reply
            return CommandParts.completeCommand(transaction, at: queued.index, reply: reply)
        }
    }
}
