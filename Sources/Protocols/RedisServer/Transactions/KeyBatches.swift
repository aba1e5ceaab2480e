import RedisCommands
import ShardRuntime
import Wire

/// The progress of a command with thousands of keys, which a transaction executes part by part.
struct KeyBatches {
    /// Where the next part begins.
    var nextArgument: Int
    /// The first round: it checks that the writes of all parts are permitted, before any part is
    /// executed.
    var isChecking: Bool
    /// The reply to a part is pending.
    var isSent = false
    /// The combined reply: the sum of the numbers, or the array of all values.
    var sum: Int64 = 0
    var values: [UInt8] = []
}

/// A command with a million keys is executed in parts of a few hundred arguments, and other
/// requests are served in between. The transaction has locked all of the keys, so no client sees
/// the effect of only some parts.
extension KeyBatches {
    private static var batchingThreshold: Int { 1024 }
    /// How many arguments a part has. This is a multiple of every command's key step.
    private static var batchArgumentCount: Int { 256 }

    @inline(__always)
    static func needsBatches(_ metadata: CommandMetadata, _ arguments: RESPArguments) -> Bool {
        arguments.count > batchingThreshold && metadata.acrossShards == .split
            && (arguments.count - 1) % Int(metadata.keyStep) == 0
    }

    /// Sends the next part, or handles its reply. True: the command's reply is complete.
    static func continueBatches(
        _ transaction: RESPTransaction, at commandIndex: Int, entry: CommandQueue.Entry,
        context: RESPContext, arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        // The parts depend on the effects of earlier commands.
        guard transaction.pending == 0 else { return false }
        let isSetting = entry.metadata.command == .mset || entry.metadata.command == .msetnx
        var batches =
            transaction.batches
            ?? KeyBatches(nextArgument: 1, isChecking: entry.metadata.flags.contains(.write))
        transaction.batches = nil
        if entry.metadata.command == .mget, batches.values.isEmpty {
            batches.values = RESPText.arrayHead(count: arguments.count - 1)
        }
        let part = arguments.slice(
            batches.nextArgument..<min(arguments.count, batches.nextArgument + batchArgumentCount))
        if !batches.isSent {
            var stepContext = context
            var one = entry
            if batches.isChecking {
                stepContext.step = .allow
            } else if isSetting, let metadata = shard[.redis].metadata(of: .mset) {
                // MSETNX continues as MSET. The first round has checked that no key exists, and a
                // second check would fail for a key that is named twice.
                one = CommandQueue.Entry(metadata, entry.context)
            }
            batches.isSent = Coordinator.routeCommand(
                transaction, at: commandIndex, entry: one, context: stepContext, arguments: part,
                on: &shard)
            transaction.batches = batches
            return false
        }
        batches.isSent = false
        let reply = transaction.replies[commandIndex]
        transaction.replies[commandIndex] = []
        if let refusal = batches.accumulateReply(reply, entry.metadata) {
            transaction.replies[commandIndex] = refusal
            return true
        }
        batches.nextArgument += part.count - 1
        if batches.nextArgument == arguments.count, batches.isChecking {
            batches.isChecking = false
            batches.nextArgument = 1
        }
        guard batches.nextArgument == arguments.count else {
            transaction.batches = batches
            return false
        }
        transaction.replies[commandIndex] = batches.combinedReply(entry.metadata)
        return true
    }
}

extension KeyBatches {
    /// Adds the reply to a part. Returns a reply if it ends the command early, such as an error.
    fileprivate mutating func accumulateReply(_ reply: [UInt8], _ metadata: CommandMetadata)
        -> [UInt8]?
    {
        if RESPText.kind(of: reply) == .error { return reply }
        if isChecking { return RESPText.kind(of: reply) == .simple ? nil : reply }
        switch metadata.command {
        case .mget: values += RESPText.splitArrayHead(reply).bytes
        case .mset, .msetnx: break
        default: sum += RESPText.parseInteger(reply) ?? 0
        }
        return nil
    }

    /// The combined reply to all parts.
    fileprivate func combinedReply(_ metadata: CommandMetadata) -> [UInt8] {
        switch metadata.command {
        case .mget: values
        case .mset: RESPText.ok
        case .msetnx: RESPText.integer(1)
        default: RESPText.integer(sum)
        }
    }
}
