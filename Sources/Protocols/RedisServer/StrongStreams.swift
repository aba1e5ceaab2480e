import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Commands in an eventual table whose logs are strong. See `Shard+StrongLogs`.
enum StrongStreams {
    static var notInLogTransaction: StaticString {
        "EXECABORT Under the table rule \"logs\":\"strong\", a transaction can't flush, and one that writes streams takes only commands on them"
    }

    static var logsCrossSlots: StaticString {
        "CROSSSLOT Under the table rule \"logs\":\"strong\", the streams that a request writes must hash to the same slot"
    }

    /// What a command needs because of strong logs, whatever its keys hold.
    @inline(never)
    static func consensusRequirement(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> StrongCommands.StrongUse {
        switch metadata.command {
        case .xadd, .xtrim, .xdel, .xsetid, .xgroup, .xreadgroup, .xack, .xclaim, .xautoclaim:
            return shard.store.hasStrongLogs(context.table)
                && metadata.keyIndices(in: arguments).first != nil
                ? .keys : .none
        case .flushdb: return shard.store.hasStrongLogs(context.table) ? .unsupported : .none
        case .flushall:
            for database in 0..<Int64(RESPDatabases.count) {
                guard let table = shard.store.tables.number(ofDatabase: database) else { continue }
                if shard.store.hasStrongLogs(table) { return .unsupported }
            }
            return .none
        default: return .none
        }
    }

    /// The same for a transaction. It can't be committed together with an eventual key, because the
    /// write leader decides about those.
    static func consensusRequirement(
        of queue: CommandQueue, watched: [WatchedKey], on shard: inout Shard
    )
        -> StrongCommands.StrongUse
    {
        guard shard.store.usesConsensusForLogs else { return .none }
        let uses = queue.entries.enumerated().map { entryIndex, entry in
            queue.withArguments(at: entryIndex) {
                consensusRequirement(entry.metadata, $0, context: entry.context, on: &shard)
            }
        }
        if uses.contains(.unsupported) { return .unsupported }
        guard uses.contains(.keys) else { return .none }
        var streams: Set<RecordName> = []
        var others = Set(watched.map { RecordName(table: $0.table, key: $0.key) })
        for (entryIndex, entry) in queue.entries.enumerated() where entry.metadata.command != .ping
        {
            let fits = queue.withArguments(at: entryIndex) { arguments in
                guard needsOnlyItsKeys(entry.metadata, arguments) else { return false }
                for index in entry.metadata.keyIndices(in: arguments) {
                    let name = RecordName(table: entry.context.table, key: Array(arguments[index]))
                    if uses[entryIndex] == .keys {
                        streams.insert(name)
                    } else {
                        others.insert(name)
                    }
                }
                return true
            }
            if !fits { return .unsupported }
        }
        return others.isSubset(of: streams) ? .keys : .unsupported
    }

    /// Whether a command needs nothing but its keys in the connection's table.
    private static func needsOnlyItsKeys(_ metadata: CommandMetadata, _ arguments: RESPArguments)
        -> Bool
    {
        metadata.command != .move && metadata.command != .copy && !metadata.command.runsScript
            && StrongCommands.consensusRequirementOnStrongTable(metadata, arguments) == .keys
    }

    /// Handles a command outside a transaction. nil: strong logs don't concern it. `isFlushAllowed`
    /// is the result of `checkFlushAllowed`.
    static func admitCommand(
        _ connection: Connection, metadata: CommandMetadata, arguments: RESPArguments,
        context: RESPContext, isFlushAllowed: Bool?, on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        let use = consensusRequirement(metadata, arguments, context: context, on: &shard)
        if use == .keys, !metadata.mayBlock(arguments) {
            return StrongCommands.proposeCommand(
                metadata, arguments, for: connection, context: context, on: &shard)
        }
        if let verdict = awaitLogWrites(connection, on: &shard) { return verdict }
        guard use != .none else {
            guard mustDivertToStrongLog(metadata, arguments, context: context, on: &shard) else {
                return nil
            }
            if let reason = refusalToDivert(metadata, arguments, context: context, on: &shard) {
                return StrongCommands.refuseCommand(reason, on: &shard)
            }
            return StrongCommands.proposeCommand(
                metadata, arguments, for: connection, context: context, on: &shard)
        }
        guard metadata.command == .flushdb, isFlushAllowed != false else {
            return StrongCommands.refuseCommand(RedisError.strongLog, on: &shard)
        }
        return isFlushAllowed == nil
            ? checkFlushAllowed(of: context.table, for: connection, on: &shard) : nil
    }

    /// Keeps a command behind the connection's writes to strong logs.
    static func awaitLogWrites(_ connection: Connection, on shard: inout Shard) -> Monitors
        .HookVerdict?
    {
        guard shard.hasPendingLogWrite(connection) else { return nil }
        if shard.pauseIfEarlierRepliesPending(connection) { return .waits }
        connection.flags.remove(.writesStrongLog)
        return nil
    }

    /// FLUSHDB needs no majority, so it may run only if the table has no log. The command stays in
    /// the input meanwhile.
    private static func checkFlushAllowed(
        of table: TableNumber, for connection: Connection, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        guard let session = connection.resp else { return .handled }
        let index = connection.number
        let wait = ClusterWait.readBarrier(session: shard[.sessions][session].id)
        shard.pauseForCluster(connection, until: wait)
        shard.runLater(onShard: shard.shardIndex) { shard in
            shard.runOnAllShards(LogSearch(walk: PrefixWalk(table))) { shard, found in
                guard let session = shard.endClusterWait(ofConnection: index, wait: wait)?.resp
                else { return }
                shard[.sessions][session].barrierResult = !found.contains(true)
            }
        }
        return .waits
    }

    /// Whether a command on one key of this shard has to go through the strong log.
    @inline(never)
    static func mustDivertToStrongLog(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        guard shard.store.hasStrongLogs(context.table), context.step == .whole, !context.ownsLocks,
            let index = metadata.keyIndices(in: arguments).first,
            metadata.keyIndices(in: arguments).allSatisfy({ $0 == index }),
            arguments[index].count <= Key.bytesMax,
            shard.store.shard(of: arguments[index], in: context.table) == shard.shardIndex,
            needsOnlyItsKeys(metadata, arguments), !metadata.mayBlock(arguments)
        else { return false }
        let key = unsafe Key(
            context.table, arguments[index].unsafeBuffer, hasher: shard.store.keyspace.hasher)
        let writes = StrongCommands.mayWrite(metadata)
        guard
            unsafe shard.mustDivertToStrongLog(key, writes: writes)
                || consensusRequirement(metadata, arguments, context: context, on: &shard) == .keys
        else {
            return false
        }
        return !writes
            || Execution.makeInspectionCall(metadata, arguments, context: context, on: shard)
                .mayOverwrite(arguments[index])
    }

    /// Only the write leader may run a read-modify-write of a plain value.
    static func refusalToDivert(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> StaticString? {
        guard shard.mayDivert else { return TransactionJournal.busyError }
        guard ClusterCommands.isReadModifyWrite(metadata, arguments), metadata.command != .del,
            metadata.command != .unlink,
            consensusRequirement(metadata, arguments, context: context, on: &shard) == .none,
            let index = metadata.keyIndices(in: arguments).first
        else { return nil }
        let key = unsafe Key(
            context.table, arguments[index].unsafeBuffer, hasher: shard.store.keyspace.hasher)
        return unsafe shard.store.holdsStrongLog(key)
            ? nil : "TRYAGAIN The key's stream is being replaced"
    }

    @inline(never)
    static func divertToStrongLog(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        ticket: UInt64, from sender: Int, on shard: inout Shard
    ) {
        InfoCommand.countCommand(metadata, on: &shard)
        var queue = CommandQueue()
        queue.append(metadata, context: context, arguments: arguments)
        let names = metadata.keyIndices(in: arguments).map {
            RecordName(table: context.table, key: Array(arguments[$0]))
        }
        let request = StrongCommands.makeStrongRequest(
            queue, watched: nil, names: names, context: context, for: sender, ticket: ticket,
            on: &shard)
        request.role = .diverted
        shard.proposeStrongRequest(
            request, bytes: queue.bytes, for: Tenant(context.caller), on: shard.shardIndex)
    }
}

/// Whether a shard has a log in a table.
private struct LogSearch: ShardJob {
    var walk: PrefixWalk

    mutating func step(on shard: inout Shard) -> JobStep<Bool> {
        var isFound = false
        unsafe walk.advance(in: &shard.store, steps: 1024) {
            if unsafe $0.kind == .log { isFound = true }
        }
        return isFound || walk.isAtEnd ? .done(isFound) : .more
    }
}
