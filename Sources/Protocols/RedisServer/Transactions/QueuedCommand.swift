import RedisCommands
import Wire

/// The command of a transaction that several shards are executing together.
struct QueuedCommand: ~Escapable {
    /// Its index in the transaction's queue, and so that of its reply.
    let index: Int
    let metadata: CommandMetadata
    let context: RESPContext
    let arguments: RESPArguments

    @_lifetime(copy arguments)
    init(index: Int, metadata: CommandMetadata, context: RESPContext, arguments: RESPArguments) {
        self.index = index
        self.metadata = metadata
        self.context = context
        self.arguments = arguments
    }
}
