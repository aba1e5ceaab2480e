import Keyspace
import Machine
import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// MEMORY: the size of a key, and the node's memory use.
enum MemoryCommand {
    static func handleMemoryCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        switch String(decoding: arguments[1]).lowercased() {
        case "usage":
            if arguments.count > 3 {
                guard arguments.count == 5, arguments[3].equalsOption("samples") else {
                    return out.writeError(RedisError.syntax)
                }
                guard let count = out.requireInteger(arguments[4]) else { return }
                guard count >= 0 else { return out.writeError(RedisError.syntax) }
            }
            switch Execution.withCall(
                metadata, arguments, context: context, into: &out, on: &shard,
                { $0.lookUp(arguments[2]) })
            {
            case .refused: break
            case .missing: out.writeNull()
            case .record(let record):
                unsafe out.writeInteger(
                    record.blockBytes + (record.kind == .log ? Log(record).pageBytes : 0))
            }
        case "stats":
            let metrics = RedisInfo.memoryMetrics(.init(shard.nodeState.metrics), in: &shard.store)
            let shown = metrics.filter { Int64($0.1) != nil }
            out.beginMap(shown.count)
            for (name, value) in shown {
                out.writeBulk(name)
                out.writeInteger(Int64(value) ?? 0)
            }
        case "doctor": out.writeVerbatim("txt", report(for: context.caller, in: &shard.store))
        case "malloc-stats": out.writeBulk("Stats not supported for the current allocator")
        // The node returns free memory to the operating system automatically.
        case "purge": out.writeOK()
        default: out.writeHelp(for: .memory)
        }
    }

    /// The second line, if there is one, has the operator's advice. `needletail status` shows it.
    private static func report(for caller: Caller, in store: inout Store) -> String {
        let isFull = store.shared.shardsAtMemoryLimit.load(ordering: .relaxed) > 0
        let isShort = problems.all.contains {
            [.memoryFull, .memoryNearlyFull].contains($0.problem)
        }
        guard isFull || isShort else {
            return "Memory is fine: the data uses less than --max-memory.\n"
        }
        let state =
            isFull
            ? "The data has reached --max-memory: writes are refused, or old records are evicted.\n"
            : "The data is near --max-memory, or was in the last minute.\n"
        guard let advice = store.memoryAdvice(for: caller) else { return state }
        return state + advice + "\n"
    }
}
