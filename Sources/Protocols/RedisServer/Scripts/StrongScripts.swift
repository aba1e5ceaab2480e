import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Scripts on the strong and ordered tables of a cluster. A script runs to its end in the draft: a scratch
/// keyspace with copies of its declared keys. It runs again if another node's proposal is stored
/// first.
enum StrongScripts {
    /// The most steps in a request's scripts, which block their shard. Each command or time slice
    /// is one step.
    private static var strongStepsMax: Int { 256 }
    private static var strongMessageBytesMax: Int { 1 << 20 }

    /// A script's PUBLISH. It is sent once the cluster has committed the script's writes.
    struct DraftedMessage {
        var channel: [UInt8]
        var text: [UInt8]
        var isSharded: Bool
    }

    /// Returns the script's reply. All scripts of a request share the count in `steps`.
    static func runScriptInDraft(
        _ entry: CommandQueue.Entry, arguments: RESPArguments, messages: inout [DraftedMessage],
        steps: inout Int, on shard: inout Shard
    ) -> [UInt8] {
        guard steps < strongStepsMax else { return failDraft(.tooSlow, on: &shard) }
        let run: ScriptRun
        switch Scripting.beginScript(
            entry.metadata.command, arguments, context: entry.context, mayAdminister: false,
            on: &shard)
        {
        case .success(let begun): run = begun
        case .failure(let error): return RESPText.error(error.text)
        }
        var keys: Set<[UInt8]> = []
        for index in entry.metadata.keyIndices(in: arguments) {
            keys.insert(Array(arguments[index]))
        }
        run.machine.beginSlice()
        var event = unsafe run.machine.start(run.text.bytes)
        while steps < strongStepsMax || event == .ended {
            steps += 1
            switch event {
            case .callsCommand:
                let reply =
                    switch Scripting.verdictOnScriptCall(run, on: &shard) {
                    case .reply(let reply): reply
                    case .command(let metadata):
                        Self.runScriptCallInDraft(
                            metadata, of: run, declaredKeys: keys, in: entry.context.table,
                            messages: &messages, steps: &steps, on: &shard)
                    }
                run.machine.beginSlice()
                event = run.machine.resume(reply: reply)
            case .yielded:
                run.machine.beginSlice()
                event = run.machine.resume()
            case .outOfClientMemory: return failDraft(.outOfMemory, on: &shard)
            case .ended:
                shard[.redis].scripts.machines.release(run.machine)
                return run.machine.reply
            }
        }
        return failDraft(.tooSlow, on: &shard)
    }

    /// Undoes the request's writes. The client gets the failure instead of the returned reply.
    private static func failDraft(_ failure: StrongRequest.Failure, on shard: inout Shard)
        -> [UInt8]
    {
        shard.currentDraft?.failure = failure
        return RESPText.error("ERR the request has failed")
    }

    private static func runScriptCallInDraft(
        _ metadata: CommandMetadata, of run: ScriptRun, declaredKeys keys: Set<[UInt8]>,
        in table: TableNumber, messages: inout [DraftedMessage], steps: inout Int,
        on shard: inout Shard
    ) -> [UInt8] {
        let arguments = unsafe run.machine.arguments
        var context = run.context
        context.version = run.machine.version
        switch metadata.command {
        case .publish where TopicChannels.isTopicChannel(arguments[1]):
            return RESPText.error(
                "ERR a request on a strong or ordered table can't publish to __topic__:")
        case .publish, .spublish:
            let bytes = messages.reduce(arguments[2].count) {
                $0 + $1.channel.count + $1.text.count + MemoryLayout<DraftedMessage>.stride
            }
            guard bytes <= strongMessageBytesMax else {
                return RESPText.error(
                    "ERR a request on a strong or ordered table may publish at most 1 MiB")
            }
            messages.append(
                DraftedMessage(
                    channel: Array(arguments[1]), text: Array(arguments[2]),
                    isSharded: metadata.command == .spublish))
            return RESPText.integer(0)
        case .time, .ping, .echo: break
        default:
            guard context.table == table,
                StrongCommands.requirementInDraft(metadata, arguments, context: context, on: shard)
                    == .keys,
                metadata.keyIndices(in: arguments).allSatisfy({
                    keys.contains(Array(arguments[$0]))
                })
            else { return RESPText.error("\(undeclaredStrongKey)") }
            steps +=
                Execution.estimateEffortUs(metadata, arguments, context: context, on: shard)
                / Int(ScriptLimits.sliceNs / 1000)
        }
        if metadata.flags.contains(.write) { run.recordWrite() }
        if metadata.flags.contains(.denyoom) { shard.currentDraft?.hasScriptAdded = true }
        var out = RESPWriter(capacity: 256, countedIn: shard.clientMemory)
        out.version = context.version
        StrongCommands.executeInDraft(metadata, arguments, context: context, into: &out, on: &shard)
        return LongText(unsafe Array(out.written), LongReplies.referencedParts(of: out))
            .flattened(heldBy: shard.makeMemoryReservation(for: context.caller), isNeeded: false)
            ?? failDraft(.outOfMemory, on: &shard)
    }

    static var undeclaredStrongKey: StaticString {
        "ERR scripts on strong and ordered tables may use only declared keys, in the connection's database"
    }
}
