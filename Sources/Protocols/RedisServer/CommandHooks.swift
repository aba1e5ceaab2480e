import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// What a step before routing has decided about a command.
enum HookVerdict { case proceed, handled, waits }

/// Optional features that add work to every RESP command while they are enabled. One atomic load
/// shows whether any is enabled.
struct CommandHooks: OptionSet {
    let rawValue: UInt32

    /// A client has sent MONITOR.
    static let monitors = CommandHooks(rawValue: 1)
    /// CLIENT PAUSE.
    static let paused = CommandHooks(rawValue: 2)
    /// `CONFIG SET maxmemory` is below the node's own limit.
    static let lowerMemoryLimit = CommandHooks(rawValue: 4)
    /// The SLOWLOG threshold is so low that even fast commands must be timed.
    static let timesAll = CommandHooks(rawValue: 8)
    /// A client has sent CLIENT TRACKING ON.
    static let trackers = CommandHooks(rawValue: 16)
    /// The node belongs to a cluster.
    static let cluster = CommandHooks(rawValue: 128)

    /// Lets the connections that CLIENT PAUSE has delayed go on, once it is over.
    static func resumePausedConnections(on shard: inout Shard) {
        let shared = shard[.redis].sharedState
        guard
            let resumed = shard.states[.redis].paused.takeResumed(
                at: shard.turn.nowMs, shared.value)
        else { return }
        for number in resumed {
            let connection = shard.transport.connection(number)
            guard let session = connection.resp, shard[.redis].sessions[session].delay.resume()
            else { continue }
            shard.makeRunnable(connection)
        }
    }

    /// Called for each command while any hook is on, before the command is queued or carried out.
    @inline(never)
    func run(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict {
        if contains(.trackers) {
            Tracking.trackReads(
                of: shard[.redis].sessions[session], metadata: metadata, arguments: arguments,
                in: shard.store)
        }
        if contains(.paused), shard[.redis].shared.isPaused(at: shard.turn.nowMs),
            Self.mustPause(session, metadata: metadata, arguments: arguments, in: &shard[.redis])
        {
            return Self.pause(connection, session, in: &shard[.redis])
        }
        if contains(.lowerMemoryLimit),
            shard[.redis].shared.isOverMemoryMax(shard.nodeState.metrics),
            Self.refuseIfGrowing(
                session, metadata, isInCluster: shard.store.isInCluster, in: &shard[.redis])
        {
            return .handled
        }
        let verdict =
            contains(.cluster)
            ? ClusterCommands.admitCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
            : .proceed
        if contains(.monitors), verdict != .waits, connection.state == .open {
            Self.show(session, metadata: metadata, arguments: arguments, on: &shard)
        }
        return verdict
    }

    /// Refuses a command that may use more memory, for `CONFIG SET maxmemory`.
    private static func refuseIfGrowing(
        _ session: RESPSessionID, _ metadata: CommandMetadata, isInCluster: Bool,
        in redis: inout RESPState
    ) -> Bool {
        if metadata.flags.contains(.denyoom) {
            redis.sessions[session].multi.fail()
            redis.out.writeError(RedisError.message(for: .outOfMemory, isInCluster: isInCluster))
            return true
        }
        guard metadata.command == .exec, let queue = redis.sessions[session].multi.queue,
            !redis.sessions[session].multi.isBroken,
            queue.entries.contains(where: { $0.metadata.flags.contains(.denyoom) })
        else { return false }
        redis.sessions[session].multi.discard()
        redis.out.writeError(
            "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'."
        )
        return true
    }

    private static func mustPause(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        in redis: inout RESPState
    ) -> Bool {
        func countsAsWrite(_ metadata: CommandMetadata, _ arguments: RESPArguments) -> Bool {
            switch metadata.command {
            case .pfcount, .publish, .spublish: true
            case .function: FunctionCommand.changesLibraries(arguments)
            default:
                metadata.flags.contains(.write)
                    || redis.scripts.runsWritingScript(metadata.command, arguments)
            }
        }
        // The client that paused the node must be able to unpause it.
        if metadata.command == .client || metadata.command == .info { return false }
        if redis.shared.pausesReads { return true }
        guard let queue = redis.sessions[session].multi.queue else {
            return countsAsWrite(metadata, arguments)
        }
        guard metadata.command == .exec else { return false }
        return queue.entries.indices.contains { index in
            queue.withArguments(at: index) { countsAsWrite(queue.entries[index].metadata, $0) }
        }
    }

    private static func pause(
        _ connection: Connection, _ session: RESPSessionID, in redis: inout RESPState
    ) -> HookVerdict {
        if redis.sessions[session].mustSend {
            redis.out.writeError("ERR the node is paused, try again")
            return .handled
        }
        if redis.sessions[session].delay.pause() {
            redis.paused.add(connection.number, redis.sharedState.value)
        }
        return .waits
    }

    /// The commands of a transaction are shown to monitors when they are carried out.
    private static func show(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        let context = shard[.redis].sessions[session].context
        let address = shard[.redis].sessions[session].info.address
        if let queue = shard[.redis].sessions[session].multi.queue {
            guard [.exec, .discard, .multi].contains(metadata.command) else { return }
            let runs = metadata.command == .exec && !shard[.redis].sessions[session].multi.isBroken
            for (index, entry) in queue.entries.enumerated() where runs {
                queue.withArguments(at: index) {
                    Monitors.showToMonitors(
                        entry.metadata, $0, context: context, from: address, on: &shard)
                }
            }
        }
        if [.monitor, .reset, .quit].contains(metadata.command) { return }
        Monitors.showToMonitors(metadata, arguments, context: context, from: address, on: &shard)
    }
}

/// The connections of a shard whose next command CLIENT PAUSE delays.
struct PausedClients {
    private var connections: [UInt32] = []

    mutating func add(_ connection: UInt32, _ shared: borrowing SharedRedisState) {
        connections.append(connection)
        shared.countBlockedClients(1)
    }

    /// When they will resume; nil: there are none.
    func dueMs(_ shared: borrowing SharedRedisState) -> UInt64? {
        connections.isEmpty ? nil : shared.pauseEndsMs
    }

    /// All of them, once the pause is over. Some may have closed, and others taken their slots.
    mutating func takeResumed(at nowMs: UInt64, _ shared: borrowing SharedRedisState) -> [UInt32]? {
        guard let dueMs = dueMs(shared), nowMs >= dueMs else { return nil }
        shared.countBlockedClients(-connections.count)
        return exchange(&connections, with: [])
    }
}
