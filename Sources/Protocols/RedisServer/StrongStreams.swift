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
    static func strongLogUse(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: inout Shard
    ) -> StrongCommands.StrongUse {
        switch facts.command {
        case .xadd, .xtrim, .xdel, .xsetid, .xgroup, .xreadgroup, .xack, .xclaim, .xautoclaim:
            return shard.store.hasStrongLogs(context.table)
                && facts.keyIndices(in: words).first != nil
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

    /// The same for a transaction. It can't be agreed on together with an eventual key, because the
    /// write leader decides about those.
    static func strongLogUse(of queue: CommandQueue, _ watched: [WatchedKey], on shard: inout Shard)
        -> StrongCommands.StrongUse
    {
        guard shard.store.usesConsensusForLogs else { return .none }
        let uses = queue.entries.enumerated().map { number, entry in
            queue.withWords(number) { strongLogUse(entry.facts, $0, entry.context, on: &shard) }
        }
        if uses.contains(.unsupported) { return .unsupported }
        guard uses.contains(.keys) else { return .none }
        var streams: Set<RecordName> = []
        var others = Set(watched.map { RecordName(table: $0.table, key: $0.key) })
        for (number, entry) in queue.entries.enumerated() where entry.facts.command != .ping {
            let fits = queue.withWords(number) { words in
                guard runsOnItsKeys(entry.facts, words) else { return false }
                for place in entry.facts.keyIndices(in: words) {
                    let name = RecordName(table: entry.context.table, key: Array(words[place]))
                    if uses[number] == .keys { streams.insert(name) } else { others.insert(name) }
                }
                return true
            }
            if !fits { return .unsupported }
        }
        return others.isSubset(of: streams) ? .keys : .unsupported
    }

    /// Whether a command needs nothing but its keys in the connection's table.
    private static func runsOnItsKeys(_ facts: CommandMetadata, _ words: RESPArguments) -> Bool {
        facts.command != .move && facts.command != .copy && !facts.command.runsScript
            && StrongCommands.useOnStrongTable(facts, words) == .keys
    }

    /// Handles a command outside a transaction. nil: strong logs don't concern it. `isChecked` is the
    /// result of `checkFlush`.
    static func takeForStrongLogs(
        _ connection: Connection, _ facts: CommandMetadata, _ words: RESPArguments,
        _ context: RESPContext,
        isChecked: Bool?, on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        let use = strongLogUse(facts, words, context, on: &shard)
        if use == .keys, !facts.mayBlock(words) {
            return StrongCommands.propose(facts, words, connection, context, on: &shard)
        }
        if let verdict = awaitLogWrites(connection, on: &shard) { return verdict }
        guard use != .none else {
            guard mustDivert(facts, words, context, on: &shard) else { return nil }
            if let why = refusalToDivert(facts, words, context, on: &shard) {
                return StrongCommands.refuseCommand(why, on: &shard)
            }
            return StrongCommands.propose(facts, words, connection, context, on: &shard)
        }
        guard facts.command == .flushdb, isChecked != false else {
            return StrongCommands.refuseCommand(RedisError.strongLog, on: &shard)
        }
        return isChecked == nil ? checkFlush(of: context.table, connection, on: &shard) : nil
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
    private static func checkFlush(
        of table: TableNumber, _ connection: Connection, on shard: inout Shard
    ) -> Monitors.HookVerdict {
        guard let session = connection.resp else { return .isAnswered }
        let index = connection.number
        let wait = ClusterWait.readBarrier(session: shard[.sessions][session].id)
        shard.pauseForCluster(connection, until: wait)
        shard.runLater(onShard: shard.shardIndex) { shard in
            shard.runOnAllShards(LogSearch(walk: PrefixWalk(table))) { shard, found in
                guard let session = shard.endClusterWait(ofConnection: index, wait: wait)?.resp
                else { return }
                shard[.sessions][session].agreement = !found.contains(true)
            }
        }
        return .waits
    }

    /// Whether a command on one key of this shard has to go through the strong log.
    @inline(never)
    static func mustDivert(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        guard shard.store.hasStrongLogs(context.table), context.step == .whole, !context.ownsLocks,
            let place = facts.keyIndices(in: words).first,
            facts.keyIndices(in: words).allSatisfy({ $0 == place }),
            words[place].count <= Key.bytesMax,
            shard.store.shard(of: words[place], in: context.table) == shard.shardIndex,
            runsOnItsKeys(facts, words), !facts.mayBlock(words)
        else { return false }
        let key = unsafe Key(
            context.table, words[place].unsafeBuffer, hasher: shard.store.keyspace.hasher)
        let writes = StrongCommands.writes(facts)
        guard
            unsafe shard.mustDivertToStrongLog(key, writes: writes)
                || strongLogUse(facts, words, context, on: &shard) == .keys
        else {
            return false
        }
        return !writes
            || Execution.inspect(facts, words, context, on: shard).mayOverwrite(words[place])
    }

    /// Only the write leader may run a read-modify-write of a plain value.
    static func refusalToDivert(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: inout Shard
    ) -> StaticString? {
        guard shard.mayDivert else { return TransactionJournal.busy }
        guard ClusterCommands.readsFirst(facts, words), facts.command != .del,
            facts.command != .unlink,
            strongLogUse(facts, words, context, on: &shard) == .none,
            let place = facts.keyIndices(in: words).first
        else { return nil }
        let key = unsafe Key(
            context.table, words[place].unsafeBuffer, hasher: shard.store.keyspace.hasher)
        return unsafe shard.store.holdsStrongLog(key)
            ? nil : "TRYAGAIN The key's stream is being replaced"
    }

    @inline(never)
    static func divert(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext, ticket: UInt64,
        from sender: Int, on shard: inout Shard
    ) {
        InfoCommand.countCommand(facts, on: &shard)
        var queue = CommandQueue()
        queue.append(facts, context, words)
        let names = facts.keyIndices(in: words).map {
            RecordName(table: context.table, key: Array(words[$0]))
        }
        let request = StrongCommands.strongRequest(
            queue, nil, names, context, for: sender, ticket: ticket, on: &shard)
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
