import Keyspace
import RedisCommands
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
extension Shard {
    mutating func sendStreamReads(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        let keys = StreamReadPlaces(words).keys
        let step = unsafe transaction.step
        let nothing = RESPText.nullArray(version: context.version)
        if unsafe transaction.isParked {
            return unsafe answered(transaction, number, nothing)
        }
        if step == 0 {
            unsafe transaction.streams = StreamsAcross()
        } else if let refusal = unsafe firstError(transaction) {
            // A group has delivered the earlier streams' entries, so the client must get them.
            if unsafe transaction.streams.count == 0 || facts.command == .xread {
                return unsafe answered(transaction, number, refusal)
            }
        } else {
            let reply = unsafe transaction.parts[0].reply
            if step <= keys.count {
                unsafe transaction.streams.ids.append(RESPText.bulk(reply) ?? [])
            } else if RESPText.kind(of: reply) != .null {
                unsafe transaction.streams.count += 1
                unsafe transaction.streams.text += RESPText.contents(reply).bytes
            }
        }
        guard step < 2 * keys.count else {
            return unsafe endStreamReads(transaction, number, facts, context, words, keys)
        }
        let place = keys.lowerBound + step % keys.count
        let one = (Array(0..<keys.lowerBound) + [place, place + keys.count]).map {
            unsafe Array(words[$0])
        }
        var asked = context
        if step < keys.count { asked.step = .check }
        let shard = unsafe store.shard(of: words[place], in: context.table)
        unsafe transaction.parts = [RESPTransaction.Part(shard: shard, words: [])]
        unsafe transaction.step = step + 1
        unsafe sendPart(transaction, 0, facts, asked, one)
        return false
    }

    private mutating func endStreamReads(
        _ transaction: RESPTransaction, _ number: Int,
        _ facts: CommandFacts, _ context: RESPContext, _ words: RESPWords, _ keys: Range<Int>
    ) -> Bool {
        let read = unsafe transaction.streams
        unsafe transaction.streams = StreamsAcross()
        guard read.count == 0 else {
            let head = written(context.version) { _, out in out.streams(read.count) }
            return unsafe answered(transaction, number, head + read.text)
        }
        let nothing = RESPText.nullArray(version: context.version)
        guard facts.blocks(words), unsafe transaction.kind == .single,
            unsafe !transaction.queue.runsScripts
        else { return unsafe answered(transaction, number, nothing) }
        // The retry must look for entries after the ids of now.
        var queue = CommandQueue()
        let sent = unsafe transaction.queue.entries[0].context
        let resolved = (0..<keys.upperBound).map { unsafe Array(words[$0]) } + read.ids
        PackedCommand(resolved).withWords { _ = queue.append(facts, sent, $0) }
        unsafe transaction.queue = queue
        return unsafe wait(transaction, number, facts, context, words, Array(keys), nothing)
    }
}
