import Buffers
import Keyspace
import Pools
import RedisCommands
import ShardRuntime
import Storage
import Wire

/// The commands of a transaction. Short ones are packed into blocks; a long one keeps the buffer
/// that it arrived in.
struct CommandQueue {
    struct Entry {
        let metadata: CommandMetadata
        fileprivate(set) var context: RESPContext
        fileprivate let location: Location
    }

    /// Where the arguments of a command are.
    fileprivate enum Location {
        /// `block` is an index in `fullBlocks`. One past the last index means `currentBlock`.
        case packed(block: Int, offset: Int)
        case adopted(index: Int)
    }

    /// A block grows by doubling up to this size. Copying a larger one would hold up the shard.
    private static let blockBytesMax = 1 << 20
    /// From this size on, MULTI adopts a command and does not pack it.
    static let adoptedBytesMin = 128 << 10

    private(set) var entries: [Entry] = []
    /// Counts the queue as client memory if the client controls its length; nil: not counted.
    let held: HeldBytes?
    /// The packed commands: the block that is being filled, and the earlier ones.
    private var currentBlock: [UInt64] = []
    private var fullBlocks: [[UInt64]] = []
    private var adopted: [ArrivingCommand] = []

    init(heldBy held: HeldBytes? = nil) { self.held = held }

    /// A queue of one command, which is not counted as client memory.
    init(_ metadata: CommandMetadata, context: RESPContext, arguments: RESPArguments) {
        self.init()
        append(metadata, context: context, arguments: arguments)
    }

    /// A queue of one command for several shards. `arrived` is the command's own buffer, if it has
    /// one. nil: client memory is full.
    static func counting(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        arrived: ArrivingCommand?, in memory: inout ReplyMemory
    ) -> CommandQueue? {
        let adopted = KeyBatches.needsBatches(metadata, arguments) ? arrived : nil
        // A long command is copied for each shard that takes part, so its memory is counted.
        guard adopted != nil || arguments.packedBytes > ReplyMemory.inlineBytesMax else {
            return CommandQueue(metadata, context: context, arguments: arguments)
        }
        var queue = Self(heldBy: HeldBytes(countedIn: memory.client, for: Tenant(context.caller)))
        guard let adopted else {
            memory.dropUnusedTexts(for: 2 * arguments.packedBytes)
            return queue.append(metadata, context: context, arguments: arguments) ? queue : nil
        }
        memory.dropUnusedTexts(for: memoryCost(of: adopted))
        return unsafe queue.appendWithoutCopying(metadata, context: context, command: adopted)
            ? queue : nil
    }

    private(set) var bytes = 0
    private(set) var argumentCount = 0

    /// Whether any queued command may write.
    var writes: Bool {
        entries.contains {
            $0.metadata.flags.contains(.write) || $0.metadata.command.mayWriteByScript
        }
    }

    /// Whether the work of any queued command may depend on stored values.
    private(set) var isCostly = false

    private(set) var runsScripts = false

    /// False: client memory is full, and the command was not added.
    @discardableResult
    mutating func append(
        _ metadata: CommandMetadata, context: RESPContext, arguments command: RESPArguments
    ) -> Bool {
        let packedBytes = command.packedBytes
        let size = packedBytes + MemoryLayout<Entry>.stride
        // Reserves twice the size, because the array grows by doubling.
        if let held, !held.tryGrow(by: 2 * size) { return false }
        if !currentBlock.isEmpty, 8 * currentBlock.count + packedBytes > Self.blockBytesMax {
            fullBlocks.append(currentBlock)
            currentBlock = []
        }
        bytes += packedBytes
        argumentCount += command.count
        let offset = currentBlock.count
        currentBlock.append(contentsOf: repeatElement(0, count: packedBytes / 8))
        unsafe currentBlock.withUnsafeMutableBytes { buffer in
            unsafe command.pack(to: buffer.baseAddress.unsafelyUnwrapped + offset * 8)
        }
        let location = Location.packed(block: fullBlocks.count, offset: offset * 8)
        if metadata.flags.contains(.costly) { isCostly = true }
        if metadata.command.runsScript { runsScripts = true }
        entries.append(Entry(metadata: metadata, context: context, location: location))
        return true
    }

    /// Adds a long command. It stays in its own buffer, because copying megabytes would block the
    /// shard. False: client memory is full.
    /// The command must be complete, and must not change while its arguments are lent.
    @unsafe mutating func appendWithoutCopying(
        _ metadata: CommandMetadata, context: RESPContext, command: ArrivingCommand
    ) -> Bool {
        if let held, !held.tryGrow(by: Self.memoryCost(of: command)) { return false }
        unsafe bytes += command.arguments.packedBytes
        argumentCount += command.argumentCount
        if metadata.flags.contains(.costly) { isCostly = true }
        if metadata.command.runsScript { runsScripts = true }
        entries.append(
            Entry(metadata: metadata, context: context, location: .adopted(index: adopted.count)))
        adopted.append(command)
        return true
    }

    /// Sets the context of each command. A SELECT applies to the commands after it.
    mutating func assignContexts(startingWith first: RESPContext, on shard: inout Shard) {
        var context = first
        for index in entries.indices {
            entries[index].context = context
            guard entries[index].metadata.command == .select else { continue }
            let selected = withArguments(at: index) {
                Databases.table(
                    selectedBy: $0[1], context: context, shared: shard[.redis].sharedState,
                    in: &shard.store)
            }
            if case .table(let table) = selected { context.table = table }
        }
    }

    /// Once a transaction has begun, a revocation must not cut it in half.
    mutating func makeIrrevocable() {
        for index in entries.indices {
            entries[index].context.caller = entries[index].context.caller.irrevocable
        }
    }

    /// Makes a command run for `user`, but without the right to write.
    mutating func denyWrites(at index: Int, to user: Caller) {
        entries[index].context.caller = user.adding(.writesNothing)
    }

    /// The client memory for an adopted command: its bytes, plus a position and a lock hash for
    /// each argument.
    static func memoryCost(of command: ArrivingCommand) -> Int {
        command.capacity + 16 * command.argumentCount
    }

    /// The memory that holds the arguments of one command. It is cheaper to keep than the queue.
    enum StoredArguments {
        case packed(block: [UInt64], offset: Int)
        case adopted(ArrivingCommand)

        /// Passes the arguments to `body`. They are valid only during the call.
        func withArguments<Result>(_ body: (RESPArguments) -> Result) -> Result {
            switch self {
            case .adopted(let command):
                return withExtendedLifetime(command) { unsafe body(command.arguments) }
            case .packed(let block, let offset):
                return unsafe block.withUnsafeBytes { bytes in
                    body(unsafe RESPArguments(packed: bytes.baseAddress.unsafelyUnwrapped + offset))
                }
            }
        }
    }

    func storedArguments(at entryIndex: Int) -> StoredArguments {
        switch entries[entryIndex].location {
        case .adopted(let index): .adopted(adopted[index])
        case .packed(let index, let offset):
            .packed(
                block: index < fullBlocks.count ? fullBlocks[index] : currentBlock, offset: offset)
        }
    }

    /// Passes the arguments of a queued command to `body`. They are valid only during the call.
    func withArguments<Result>(at entryIndex: Int, _ body: (RESPArguments) -> Result) -> Result {
        storedArguments(at: entryIndex).withArguments(body)
    }
}
