import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The progress of an XREAD or XREADGROUP whose keys are on several shards.
struct CrossShardStreamRead {
    /// The id of each key, with `$` and `+` replaced by what they meant when the command arrived.
    var ids: [[UInt8]] = []
    /// How many streams have answered with entries, and their replies without the outer head.
    var count = 0
    var text: [UInt8] = []
}

/// Reads streams on several shards, one key after another. A first round only checks the keys, so
/// that a command which fails has delivered nothing.
extension CrossShardStreamRead {
    static func continueStreamReads(
        _ queued: QueuedCommand, in transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        let keys = StreamReadIndices(queued.arguments).keys
        let step = transaction.step
        let emptyReply = RESPText.nullArray(version: queued.context.version)
        if transaction.isParked {
            return CommandParts.completeCommand(transaction, at: queued.index, reply: emptyReply)
        }
        if step == 0 {
            transaction.streams = CrossShardStreamRead()
        } else if let refusal = CommandParts.firstError(in: transaction) {
            // A group has delivered the earlier streams' entries, so the client must get them.
            if transaction.streams.count == 0 || queued.metadata.command == .xread {
                return CommandParts.completeCommand(transaction, at: queued.index, reply: refusal)
            }
        } else {
            let reply = transaction.parts[0].reply
            if step <= keys.count {
                transaction.streams.ids.append(RESPText.parseBulk(reply) ?? [])
            } else if RESPText.kind(of: reply) != .null {
                transaction.streams.count += 1
                transaction.streams.text += RESPText.splitArrayHead(reply).bytes
            }
        }
        guard step < 2 * keys.count else {
            return finishStreamReads(queued, in: transaction, keys: keys, on: &shard)
        }
        let index = keys.lowerBound + step % keys.count
        let one = (Array(0..<keys.lowerBound) + [index, index + keys.count]).map {
            Array(queued.arguments[$0])
        }
        var stepContext = queued.context
        if step < keys.count { stepContext.step = .check }
        let target = shard.store.shard(of: queued.arguments[index], in: queued.context.table)
        transaction.parts = [RESPTransaction.Part(shard: target, argumentIndices: [])]
        transaction.step = step + 1
        CommandParts.sendPart(
            transaction, part: 0, metadata: queued.metadata, context: stepContext, arguments: one,
            on: &shard)
        return false
    }

    private static func finishStreamReads(
        _ queued: QueuedCommand, in transaction: RESPTransaction, keys: Range<Int>,
        on shard: inout Shard
    ) -> Bool {
        let read = transaction.streams
        transaction.streams = CrossShardStreamRead()
        guard read.count == 0 else {
            let head = CommandParts.captureReply(version: queued.context.version, on: &shard) {
                _, out in
                out.beginStreamsReply(read.count)
            }
            return CommandParts.completeCommand(
                transaction, at: queued.index, reply: head + read.text)
        }
        let emptyReply = RESPText.nullArray(version: queued.context.version)
        guard queued.metadata.mayBlock(queued.arguments), transaction.kind == .single,
            !transaction.queue.runsScripts
        else {
            return CommandParts.completeCommand(transaction, at: queued.index, reply: emptyReply)
        }
        // The retry must look for entries after the ids of now.
        var queue = CommandQueue()
        let sent = transaction.queue.entries[0].context
        let resolved = (0..<keys.upperBound).map { Array(queued.arguments[$0]) } + read.ids
        PackedCommand(resolved).withArguments {
            _ = queue.append(queued.metadata, context: sent, arguments: $0)
        }
        transaction.queue = queue
        return Blocking.blockAcrossShards(
            queued, in: transaction, keys: Array(keys), emptyReply: emptyReply, on: &shard)
    }
}
