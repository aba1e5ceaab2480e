import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// MULTI, EXEC, DISCARD, WATCH and UNWATCH on a connection.
enum Multi {
    static func handleTransactionCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch metadata.command {
        case .multi:
            if shard[.redis].sessions[session].queue != nil {
                shard[.redis].out.writeError("ERR MULTI calls can not be nested")
                return true
            }
            shard[.redis].sessions[session].queue = CommandQueue(
                heldBy: Sessions.makeMemoryReservation(for: connection, on: &shard))
            shard[.redis].out.writeOK()
        case .discard:
            guard shard[.redis].sessions[session].queue != nil else {
                shard[.redis].out.writeError("ERR DISCARD without MULTI")
                return true
            }
            shard[.redis].sessions[session].discardTransaction()
            shard[.redis].out.writeOK()
        case .unwatch:
            shard[.redis].sessions[session].unwatch()
            shard[.redis].out.writeOK()
        case .watch: return watchKeys(connection, session, arguments: arguments, on: &shard)
        default: return handleExec(connection, session, on: &shard)
        }
        return true
    }

    /// Queues a command after MULTI. False: the command must run now.
    static func queueCommand(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        switch metadata.command {
        case .multi, .exec, .discard, .watch, .quit, .reset: return false
        case .auth, .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe,
            .sunsubscribe, .save, .monitor:
            shard[.redis].sessions[session].queue?.isBroken = true
            shard[.redis].out.writeError("ERR Command not allowed inside a transaction")
            return true
        case .hello:
            for index in 2..<max(2, arguments.count) where arguments[index].equalsOption("auth") {
                shard[.redis].sessions[session].queue?.isBroken = true
                shard[.redis].out.writeError("ERR Command not allowed inside a transaction")
                return true
            }
        case .select where RESPDatabases.isTableName(arguments[1]):
            shard[.redis].sessions[session].queue?.selectsByName += 1
            if shard[.redis].sessions[session].queue?.selectsByName ?? 0 > CommandQueue.selectsByNameMax {
                shard[.redis].sessions[session].queue?.isBroken = true
                shard[.redis].out.writeError(
                    "ERR a transaction selects at most 1024 tables by name")
                return true
            }
        default: break
        }
        let context = shard[.redis].sessions[session].context
        if context.caller.isOrdinaryUser,
            shard[.redis].sessions[session].queue?.entries.count == CostEstimate.commandsMax
        {
            shard[.redis].sessions[session].queue?.isBroken = true
            shard[.redis].out.writeError("ERR a transaction takes at most 250000 commands")
            return true
        }
        shard.replyMemory.dropUnusedTexts(for: 2 * arguments.packedBytes)
        let isQueued: Bool?
        if let arrived = shard[.redis].sessions[session].arriving,
            arguments.packedBytes >= CommandQueue.adoptedBytesMin
        {
            isQueued = unsafe shard[.redis].sessions[session].queue?.appendWithoutCopying(
                metadata, context: context, command: arrived)
        } else {
            isQueued = shard[.redis].sessions[session].queue?.append(
                metadata, context: context, arguments: arguments)
        }
        guard isQueued ?? false else {
            shard[.redis].sessions[session].queue?.isBroken = true
            writeOutOfMemoryError(shard[.redis].sessions[session].queue?.held, on: &shard)
            return true
        }
        shard[.redis].out.writeSimpleString("QUEUED")
        return true
    }

    private static func writeOutOfMemoryError(_ held: HeldBytes?, on shard: inout Shard) {
        if held?.isOverShare == true {
            return shard[.redis].out.writeError(
                "OOM The open transactions of this user hold their share of --client-memory")
        }
        shard.replyMemory.signalMemoryPressure()
        shard[.redis].out.writeError(RedisError.outOfClientMemory)
    }

    // MARK: WATCH

    private static func watchKeys(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        if shard[.redis].sessions[session].queue != nil {
            shard[.redis].out.writeError("ERR WATCH inside MULTI is not allowed")
            return true
        }
        let context = shard[.redis].sessions[session].context
        guard reserveWatchMemory(connection, session, arguments: arguments, on: &shard) else {
            writeOutOfMemoryError(shard[.redis].sessions[session].watchedBytes, on: &shard)
            return true
        }
        var isLocal = !shard.hasLocks
        for index in 1..<arguments.count where arguments[index].count <= Key.bytesMax {
            if shard.store.shard(of: arguments[index], in: context.table) != shard.shardIndex {
                isLocal = false
            }
        }
        guard isLocal else {
            let metadata = shard[.redis].lookup.find(arguments[0])
            guard let metadata else { return true }
            var queue = CommandQueue()
            queue.append(metadata, context: context, arguments: arguments)
            return Coordinator.beginTransaction(
                for: connection, kind: .watch, queue: queue, watched: [], on: &shard)
        }
        var watched: [WatchedKey] = []
        for index in 1..<arguments.count {
            let key = arguments[index]
            guard key.count <= Key.bytesMax else { continue }
            guard
                let stamp = shard.store.watchStamp(of: key, in: context.table, for: context.caller)
            else {
                shard[.redis].out.writeError(RedisError.noPermission)
                return true
            }
            watched.append(WatchedKey(table: context.table, key: Array(key), stamp: stamp))
        }
        shard[.redis].sessions[session].watched += watched
        shard[.redis].out.writeOK()
        return true
    }

    /// Reserves client memory for more watched keys. False: client memory is full. A name that is
    /// too long for a key can never exist or change, so nothing is stored for it.
    static func reserveWatchMemory(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        var bytes = 0
        for index in 1..<arguments.count {
            let count = arguments[index].count
            if count <= Key.bytesMax { bytes += 2 * MemoryLayout<WatchedKey>.stride + 32 + count }
        }
        let held =
            shard[.redis].sessions[session].watchedBytes
            ?? Sessions.makeMemoryReservation(for: connection, on: &shard)
        shard[.redis].sessions[session].watchedBytes = held
        shard.replyMemory.dropUnusedTexts(for: bytes)
        return held.tryGrow(by: bytes)
    }

    // MARK: EXEC

    private static func handleExec(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        guard var queue = shard[.redis].sessions[session].queue else {
            shard[.redis].out.writeError("ERR EXEC without MULTI")
            return true
        }
        let watched = shard[.redis].sessions[session].watched
        let watchedBytes = shard[.redis].sessions[session].watchedBytes
        shard[.redis].sessions[session].discardTransaction()
        if queue.isBroken {
            shard[.redis].out.writeError(
                "EXECABORT Transaction discarded because of previous errors.")
            return true
        }
        assignContexts(&queue, session, on: &shard)
        // A script needs a coordinated transaction, because it waits for the replies to its
        // commands.
        var isLocal =
            !queue.runsScripts && !LongCommands.isLong(queue, on: &shard)
            && (!shard.hasLocks || areKeysUnlocked(queue, watched: watched, on: &shard))
        if isLocal, shard.shardCount > 1 {
            for index in queue.entries.indices {
                let entry = queue.entries[index]
                let isHere = queue.withArguments(at: index) { arguments in
                    Dispatch.route(
                        of: entry.metadata, arguments: arguments, context: entry.context, on: &shard
                    ) == .here
                }
                if !isHere { isLocal = false }
            }
            for one in watched where shardNumber(of: one, on: &shard) != shard.shardIndex {
                isLocal = false
            }
        }
        guard isLocal else {
            if Coordinator.beginTransaction(
                for: connection, kind: .exec, queue: queue, watched: watched, on: &shard)
            {
                return true
            }
            // The node is too busy. EXEC is tried again next turn.
            shard[.redis].sessions[session].queue = queue
            shard[.redis].sessions[session].watched = watched
            shard[.redis].sessions[session].watchedBytes = watchedBytes
            return false
        }
        for one in watched {
            let stamp = shard.store.watchStamp(
                of: one.key.bytes, in: one.table, for: shard[.redis].sessions[session].context.caller)
            if stamp != one.stamp {
                shard[.redis].out.version = shard[.redis].sessions[session].context.version
                shard[.redis].out.writeNullArray()
                return true
            }
        }
        shard[.redis].out.version = shard[.redis].sessions[session].context.version
        shard[.redis].out.beginArray(queue.entries.count)
        shard[.redis].scratch.isInTransaction = true
        defer { shard[.redis].scratch.isInTransaction = false }
        let writes = queue.writes
        if writes { shard.store.beginAtomicWrites() }
        for index in queue.entries.indices {
            let metadata = queue.entries[index].metadata
            queue.withArguments(at: index) { arguments in
                switch metadata.command {
                case .select, .client, .hello, .acl:
                    SessionCommands.handleSessionCommand(
                        connection, session, metadata: metadata, arguments: arguments, on: &shard)
                case .unwatch: shard[.redis].out.writeOK()
                default:
                    shard[.redis].out.version = shard[.redis].sessions[session].context.version
                    unsafe Execution.execute(
                        metadata, arguments, context: shard[.redis].sessions[session].context,
                        into: &state.pointee.out, on: &shard)
                }
            }
            if !shard[.redis].out.isPlain {
                ErrorCounting.countWrittenError(connection, of: metadata.command, on: &shard)
            }
        }
        if writes { shard.store.endAtomicWrites() }
        shard[.redis].scratch.isInTransaction = false
        Blocking.serveBlockedClients(on: &shard)
        return true
    }

    /// Whether none of a transaction's keys is locked or waited for.
    private static func areKeysUnlocked(
        _ queue: CommandQueue, watched: [WatchedKey], on shard: inout Shard
    ) -> Bool {
        var lockSet = KeyLocks.LockSet()
        for index in queue.entries.indices {
            let entry = queue.entries[index]
            switch entry.metadata.command {
            case .flushdb, .flushall: return false
            default: break
            }
            let one = queue.withArguments(at: index) {
                CommandLocks.lockSet(entry.metadata, $0, context: entry.context, on: &shard)
            }
            for hash in one.keys.all { lockSet.keys.insert(hash) }
        }
        for one in watched {
            lockSet.keys.insert(shard.store.keyspace.hasher.hash(one.table, one.key.bytes))
        }
        return lockSet.isEmpty || !shard.transactions.locks.mustWait(for: lockSet)
    }

    static func shardNumber(of watched: WatchedKey, on shard: inout Shard) -> Int {
        shard.store.shard(of: watched.key.bytes, in: watched.table)
    }

    /// Sets the context of each queued command. A SELECT in the queue applies to the commands after
    /// it.
    static func assignContexts(
        _ queue: inout CommandQueue, _ session: RESPSessionID, on shard: inout Shard
    ) {
        var context = shard[.redis].sessions[session].context
        for index in queue.entries.indices {
            queue.entries[index].context = context
            guard queue.entries[index].metadata.command == .select else { continue }
            let selected = queue.withArguments(at: index) {
                Databases.table(selectedBy: $0[1], context: context, on: &shard)
            }
            if case .table(let table) = selected { context.table = table }
        }
    }
}
