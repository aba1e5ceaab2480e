import RedisCommands
import ShardRuntime
import Wire

/// The progress of a command with thousands of keys, which a transaction executes part by part.
struct KeyBatches {
    /// Where the next part begins.
    var word: Int
    /// The first round: it checks that the writes of all parts are permitted, before any part is
    /// executed.
    var checks: Bool
    /// The reply to a part is pending.
    var isSent = false
    /// The combined reply: the sum of the numbers, or the array of all values.
    var sum: Int64 = 0
    var values: [UInt8] = []
}

/// A command with a million keys is executed in parts of a few hundred words, and other requests
/// are served in between. The transaction has locked all of the keys, so no client sees the effect
/// of only some parts.
extension KeyBatches {
    private static var dividedFrom: Int { 1024 }
    /// How many words a part has. This is a multiple of every command's key step.
    private static var partWords: Int { 256 }

    @inline(__always)
    static func isDivided(_ facts: CommandMetadata, _ words: RESPArguments) -> Bool {
        words.count > dividedFrom && facts.acrossShards == .split
            && (words.count - 1) % Int(facts.keyStep) == 0
    }

    /// Sends the next part, or handles its reply. True: the command's reply is complete.
    static func sendDivided(
        _ transaction: RESPTransaction, _ number: Int, _ entry: CommandQueue.Entry,
        _ context: RESPContext, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        // The parts depend on the effects of earlier commands.
        guard transaction.pending == 0 else { return false }
        let isSetting = entry.facts.command == .mset || entry.facts.command == .msetnx
        var batches =
            transaction.batches
            ?? KeyBatches(word: 1, checks: entry.facts.flags.contains(.write))
        transaction.batches = nil
        if entry.facts.command == .mget, batches.values.isEmpty {
            batches.values = RESPText.arrayHead(count: words.count - 1)
        }
        let part = words.slice(
            batches.word..<min(words.count, batches.word + partWords))
        if !batches.isSent {
            var stepContext = context
            var one = entry
            if batches.checks {
                stepContext.step = .allow
            } else if isSetting, let facts = shard[.redis].facts(of: .mset) {
                // MSETNX continues as MSET. The first round has checked that no key exists, and a
                // second check would fail for a key that is named twice.
                one.facts = facts
            }
            batches.isSent = Coordinator.sendOne(
                transaction, number, one, stepContext, part, on: &shard)
            transaction.batches = batches
            return false
        }
        batches.isSent = false
        let reply = transaction.replies[number]
        transaction.replies[number] = []
        if let refusal = batches.take(reply, entry.facts) {
            transaction.replies[number] = refusal
            return true
        }
        batches.word += part.count - 1
        if batches.word == words.count, batches.checks {
            batches.checks = false
            batches.word = 1
        }
        guard batches.word == words.count else {
            transaction.batches = batches
            return false
        }
        transaction.replies[number] = batches.reply(entry.facts)
        return true
    }
}

extension KeyBatches {
    /// Adds the reply to a part. Returns a reply if it ends the command early, such as an error.
    fileprivate mutating func take(_ reply: [UInt8], _ facts: CommandMetadata) -> [UInt8]? {
        if RESPText.kind(of: reply) == .error { return reply }
        if checks { return RESPText.kind(of: reply) == .simple ? nil : reply }
        switch facts.command {
        case .mget: values += RESPText.splitArrayHead(reply).bytes
        case .mset, .msetnx: break
        default: sum += RESPText.parseInteger(reply) ?? 0
        }
        return nil
    }

    /// The combined reply to all parts.
    fileprivate func reply(_ facts: CommandMetadata) -> [UInt8] {
        switch facts.command {
        case .mget: values
        case .mset: RESPText.ok
        case .msetnx: RESPText.integer(1)
        default: RESPText.integer(sum)
        }
    }
}
