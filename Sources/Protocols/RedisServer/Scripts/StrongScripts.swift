import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Scripts on the strong tables of a cluster. A script runs to its end in the draft: a scratch
/// keyspace with copies of its declared keys. It runs again if another node's proposal is stored
/// first.
enum StrongScripts {
    /// The most steps in a request's scripts, which block their shard. Each command or time slice
    /// is one step.
    private static var strongStepsMax: Int { 256 }
    private static var strongMessageBytesMax: Int { 1 << 20 }

    /// A script's PUBLISH. It is sent once the cluster has agreed on the script's writes.
    struct DraftedMessage {
        var channel: [UInt8]
        var text: [UInt8]
        var isSharded: Bool
    }

    /// Returns the script's reply. All scripts of a request share the count in `steps`.
    static func draftScript(
        _ entry: CommandQueue.Entry, _ words: RESPArguments, _ messages: inout [DraftedMessage],
        steps: inout Int, on shard: inout Shard
    ) -> [UInt8] {
        guard steps < strongStepsMax else { return dropDraft(.tooSlow, on: &shard) }
        let run: ScriptRun
        switch Scripting.beginScript(
            entry.facts.command, words, entry.context, mayAdminister: false, on: &shard)
        {
        case .success(let begun): run = begun
        case .failure(let mistake): return RESPText.error(mistake.text)
        }
        var keys: Set<[UInt8]> = []
        for place in entry.facts.keyIndices(in: words) { keys.insert(Array(words[place])) }
        run.machine.beginSlice()
        var event = unsafe run.machine.run(run.text.bytes)
        while steps < strongStepsMax || event == .ended {
            steps += 1
            switch event {
            case .calls:
                let reply =
                    switch Scripting.verdict(run, on: &shard) {
                    case .answer(let reply): reply
                    case .command(let facts):
                        Self.draftCall(
                            facts, of: run, at: keys, in: entry.context.table, &messages, &steps,
                            on: &shard)
                    }
                run.machine.beginSlice()
                event = run.machine.run(reply: reply)
            case .rests:
                run.machine.beginSlice()
                event = run.machine.run()
            case .outOfRoom: return dropDraft(.outOfMemory, on: &shard)
            case .ended:
                shard[.redis].machines.give(run.machine)
                return run.machine.reply
            }
        }
        return dropDraft(.tooSlow, on: &shard)
    }

    /// Undoes the request's writes. The client gets the failure instead of the returned reply.
    private static func dropDraft(_ failure: StrongRequest.Failure, on shard: inout Shard)
        -> [UInt8]
    {
        shard.currentDraft?.failure = failure
        return RESPText.error("ERR the request has failed")
    }

    private static func draftCall(
        _ facts: CommandMetadata, of run: ScriptRun, at keys: Set<[UInt8]>, in table: TableNumber,
        _ messages: inout [DraftedMessage], _ steps: inout Int, on shard: inout Shard
    ) -> [UInt8] {
        let words = unsafe run.machine.words
        var context = run.context
        context.version = run.machine.version
        switch facts.command {
        case .publish where TopicChannels.isTopicChannel(words[1]):
            return RESPText.error("ERR a request on a strong table can't publish to __topic__:")
        case .publish, .spublish:
            let bytes = messages.reduce(words[2].count) {
                $0 + $1.channel.count + $1.text.count + MemoryLayout<DraftedMessage>.stride
            }
            guard bytes <= strongMessageBytesMax else {
                return RESPText.error("ERR a request on a strong table may publish at most 1 MiB")
            }
            messages.append(
                DraftedMessage(
                    channel: Array(words[1]), text: Array(words[2]),
                    isSharded: facts.command == .spublish))
            return RESPText.integer(0)
        case .time, .ping, .echo: break
        default:
            guard context.table == table,
                StrongCommands.strongUse(facts, words, context, on: &shard) == .keys,
                facts.keyIndices(in: words).allSatisfy({ keys.contains(Array(words[$0])) })
            else { return RESPText.error("\(undeclaredStrongKey)") }
            steps +=
                Execution.effort(facts, words, context, on: shard)
                / Int(ScriptLimits.sliceNs / 1000)
        }
        if facts.flags.contains(.write) { run.noteWrite() }
        if facts.flags.contains(.denyoom) { shard.currentDraft?.hasScriptAdded = true }
        var out = RESPWriter(capacity: 256, countedIn: shard.clientMemory)
        out.version = context.version
        StrongCommands.executeInDraft(facts, words, context, into: &out, on: &shard)
        return LongText(unsafe Array(out.written), LongReplies.parts(out))
            .flattened(heldBy: shard.makeMemoryReservation(for: context.caller), isNeeded: false)
            ?? dropDraft(.outOfMemory, on: &shard)
    }

    static var undeclaredStrongKey: StaticString {
        "ERR scripts on strong tables may use only declared keys, in the connection's database"
    }
}
