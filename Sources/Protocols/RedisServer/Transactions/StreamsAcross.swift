import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The progress of an XREAD or XREADGROUP whose keys are on several shards.
struct StreamsAcross {
    /// The id of each key, with `$` and `+` replaced by what they meant when the command arrived.
    var ids: [[UInt8]] = []
    /// How many streams have answered with entries, and their replies without the outer head.
    var count = 0
    var text: [UInt8] = []
}

/// Reads streams on several shards, one key after another. A first round only checks the keys, so
/// that a command which fails has delivered nothing.
extension StreamsAcross {
    static func sendStreamReads(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let keys = StreamReadIndices(words).keys
        let step = transaction.step
        let nothing = RESPText.nullArray(version: context.version)
        if transaction.isParked {
            return CommandParts.answered(transaction, number, nothing)
        }
        if step == 0 {
            transaction.streams = StreamsAcross()
        } else if let refusal = CommandParts.firstError(transaction) {
            // A group has delivered the earlier streams' entries, so the client must get them.
            if transaction.streams.count == 0 || facts.command == .xread {
                return CommandParts.answered(transaction, number, refusal)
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
            return endStreamReads(transaction, number, facts, context, words, keys, on: &shard)
        }
        let place = keys.lowerBound + step % keys.count
        let one = (Array(0..<keys.lowerBound) + [place, place + keys.count]).map {
            Array(words[$0])
        }
        var asked = context
        if step < keys.count { asked.step = .check }
        let target = shard.store.shard(of: words[place], in: context.table)
        transaction.parts = [RESPTransaction.Part(shard: target, words: [])]
        transaction.step = step + 1
        CommandParts.sendPart(transaction, 0, facts, asked, one, on: &shard)
        return false
    }

    private static func endStreamReads(
        _ transaction: RESPTransaction, _ number: Int, _ facts: CommandMetadata,
        _ context: RESPContext, _ words: RESPArguments, _ keys: Range<Int>, on shard: inout Shard
    ) -> Bool {
        let read = transaction.streams
        transaction.streams = StreamsAcross()
        guard read.count == 0 else {
            let head = CommandParts.written(context.version, on: &shard) { _, out in
                out.streams(read.count)
            }
            return CommandParts.answered(transaction, number, head + read.text)
        }
        let nothing = RESPText.nullArray(version: context.version)
        guard facts.mayBlock(words), transaction.kind == .single,
            !transaction.queue.runsScripts
        else { return CommandParts.answered(transaction, number, nothing) }
        // The retry must look for entries after the ids of now.
        var queue = CommandQueue()
        let sent = transaction.queue.entries[0].context
        let resolved = (0..<keys.upperBound).map { Array(words[$0]) } + read.ids
        PackedCommand(resolved).withWords { _ = queue.append(facts, sent, $0) }
        transaction.queue = queue
        return Blocking.wait(
            transaction, number, facts, context, words, Array(keys), nothing, on: &shard)
    }
}
