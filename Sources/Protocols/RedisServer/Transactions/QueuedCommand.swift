import RedisCommands
import Safety
import Storage
import Wire

/// The command that a transaction is executing: one of its queue, or one that its script has called.
struct QueuedCommand: ~Escapable {
    let metadata: CommandMetadata
    let context: RESPContext
    let arguments: RESPArguments
    /// Finds the other commands that its parts consist of.
    let lookup: CommandLookup

    @_lifetime(copy arguments)
    init(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        lookup: CommandLookup
    ) {
        self.metadata = metadata
        self.context = context
        self.arguments = arguments
        self.lookup = lookup
    }

    /// Whether it works on a shard's records, not on the session or the server.
    var usesRecords: Bool {
        switch metadata.command {
        case .scan, .keys, .flushdb, .flushall, .function: true
        default: metadata.hasKeys
        }
    }

    var keys: KeyIndices { metadata.keyIndices(in: arguments) }

    func copyArguments(_ indices: some Sequence<Int>) -> [[UInt8]] {
        indices.map { Array(arguments[$0]) }
    }

    func shard(ofKey index: Int, in store: inout Store) -> Int {
        store.shard(of: arguments[index], in: context.table)
    }

    /// The positions of some keys by their shard, in the order in which the shards first occur.
    func groupByShard(_ keys: some Sequence<Int>, in store: inout Store) -> [(
        shard: Int, keys: [Int]
    )] {
        var groups: [(shard: Int, keys: [Int])] = []
        for key in keys {
            let target = shard(ofKey: key, in: &store)
            if let index = groups.firstIndex(where: { $0.shard == target }) {
                groups[index].keys.append(key)
            } else {
                groups.append((target, [key]))
            }
        }
        return groups
    }

    /// A part with `head`, and then this command's arguments at `indices`. It runs as this command
    /// and in its step, unless others are named.
    func part(
        on shard: Int, as other: RESPCommand? = nil, step: PartStep? = nil, head: [[UInt8]] = [],
        indices: [Int] = []
    ) -> PartRequest {
        var context = context
        if let step { context.step = step }
        return PartRequest(
            shard: shard, metadata: other.map(lookup.metadata) ?? metadata, context: context,
            head: head, indices: indices)
    }

    /// A part for the shard of one key. Its arguments are `name`, the key and `rest`.
    func part(
        _ name: String, as other: RESPCommand? = nil, step: PartStep? = nil, key: Int,
        _ rest: [UInt8]..., in store: inout Store
    ) -> PartRequest {
        part(
            on: shard(ofKey: key, in: &store), as: other, step: step,
            head: [Array(name.utf8), Array(arguments[key])] + rest)
    }
}

/// What one shard does in one step of a command.
struct PartRequest {
    let shard: Int
    let metadata: CommandMetadata
    let context: RESPContext
    /// The first arguments. Those of the whole command at `indices` follow.
    let head: [[UInt8]]
    let indices: [Int]
}

extension CommandLookup {
    func metadata(of command: RESPCommand) -> CommandMetadata {
        guard let metadata = command.rawValue.withBytes({ find($0) }) else {
            invariantBroken("a command has no row in the table")
        }
        return metadata
    }
}
