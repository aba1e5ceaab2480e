import RedisCommands
import Wire

/// A command with a million keys is executed in batches of a few hundred arguments, and other
/// requests are served in between. The transaction has locked all of the keys, so no client sees
/// the effect of only some batches.
struct KeyBatches {
    private static var batchingThreshold: Int { 1024 }
    /// How many arguments a batch has. This is a multiple of every command's key step.
    private static var batchArgumentCount: Int { 256 }

    /// Where the current batch begins.
    private var firstArgument = 1
    /// The first round: it checks that the writes of all batches are permitted, before any is
    /// executed.
    private var isChecking: Bool
    private(set) var awaitsReply = false
    /// The combined reply: the sum of the numbers, or the array of all values.
    private var sum: Int64 = 0
    private var values: [UInt8] = []

    init(of command: QueuedCommand) {
        isChecking = command.metadata.flags.contains(.write)
        if command.metadata.command == .mget {
            values = RESPText.arrayHead(count: command.arguments.count - 1)
        }
    }

    @inline(__always)
    static func needsBatches(_ metadata: CommandMetadata, _ arguments: RESPArguments) -> Bool {
        arguments.count > batchingThreshold && metadata.acrossShards == .split
            && (arguments.count - 1) % Int(metadata.keyStep) == 0
    }

    @_lifetime(copy command)
    func currentBatch(of command: QueuedCommand) -> QueuedCommand {
        var (metadata, context) = (command.metadata, command.context)
        if isChecking {
            context.step = .allow
        } else if metadata.command == .msetnx {
            // The first round has checked that no key exists, and a second check would fail for a
            // key that is named twice.
            metadata = command.lookup.metadata(of: .mset)
        }
        let batch = command.arguments.slice(firstArgument..<endOfBatch(in: command))
        return QueuedCommand(metadata, batch, context: context, lookup: command.lookup)
    }

    private func endOfBatch(in command: QueuedCommand) -> Int {
        min(command.arguments.count, firstArgument + Self.batchArgumentCount)
    }

    mutating func didSendBatch() { awaitsReply = true }

    /// Adds the reply to the current batch. Returns the command's reply after the last batch, or if
    /// this reply ends the command early, as an error does.
    mutating func add(_ reply: [UInt8], to command: QueuedCommand) -> [UInt8]? {
        awaitsReply = false
        let name = command.metadata.command
        let kind = RESPText.kind(of: reply)
        if kind == .error || isChecking && kind != .simple { return reply }
        if !isChecking, name == .mget {
            values += RESPText.splitArrayHead(reply).bytes
        } else if !isChecking {
            sum += RESPText.parseInteger(reply) ?? 0
        }
        firstArgument = endOfBatch(in: command)
        guard firstArgument == command.arguments.count else { return nil }
        if isChecking {
            isChecking = false
            firstArgument = 1
            return nil
        }
        return switch name {
        case .mget: values
        case .mset: RESPText.ok
        case .msetnx: RESPText.integer(1)
        default: RESPText.integer(sum)
        }
    }
}
