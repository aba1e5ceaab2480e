import RedisCommands
import Safety
import Storage
import Wire

/// An XREAD or XREADGROUP whose keys are on several shards. It reads one key after another. A first
/// round only checks the keys, so that a command which fails has delivered nothing.
struct CrossShardStreamRead {
    /// The id of each key, with `$` and `+` replaced by what they meant when the command arrived.
    private var ids: [[UInt8]] = []
    /// How many streams have answered with entries, and their replies without the outer head.
    private var count = 0
    private var text: [UInt8] = []

    /// `reply` answers the last of the `step` steps so far.
    mutating func nextStep(
        of command: QueuedCommand, after reply: [UInt8]?, step: Int, mayBlock: Bool,
        in store: inout Store
    ) -> CommandParts.Step {
        let keys = StreamReadIndices(command.arguments).keys
        if let reply {
            if RESPText.kind(of: reply) == .error {
                // A group has delivered the earlier streams' entries, so the client must get them.
                if count == 0 || command.metadata.command == .xread { return .reply(reply) }
            } else if step <= keys.count {
                ids.append(RESPText.parseBulk(reply) ?? [])
            } else if RESPText.kind(of: reply) != .null {
                count += 1
                text += RESPText.splitArrayHead(reply).bytes
            }
        }
        guard step < 2 * keys.count else { return finish(command, keys: keys, mayBlock: mayBlock) }
        let key = keys.lowerBound + step % keys.count
        let request = command.part(
            on: command.shard(ofKey: key, in: &store), step: step < keys.count ? .check : nil,
            indices: Array(0..<keys.lowerBound) + [key, key + keys.count])
        return .send([request])
    }

    private func finish(_ command: QueuedCommand, keys: Range<Int>, mayBlock: Bool)
        -> CommandParts.Step
    {
        let version = command.context.version
        guard count == 0 else {
            return .reply(RESPText.written(version: version) { $0.beginStreamsReply(count) } + text)
        }
        let emptyReply = RESPText.nullArray(version: version)
        guard mayBlock, command.metadata.mayBlock(command.arguments) else {
            return .reply(emptyReply)
        }
        // The retry must look for entries after the ids of now.
        let retried = command.copyArguments(0..<keys.upperBound) + ids
        return .block(keys: Array(keys), emptyReply: emptyReply, retried: retried)
    }
}
