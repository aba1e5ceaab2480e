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
            if shard[.redis].sessions[session].multi.isOpen {
                shard[.redis].out.writeError("ERR MULTI calls can not be nested")
                return true
            }
            shard[.redis].sessions[session].multi.begin(
                heldBy: Sessions.makeMemoryReservation(for: connection, on: &shard))
            shard[.redis].out.writeOK()
        case .discard:
            guard shard[.redis].sessions[session].multi.isOpen else {
                shard[.redis].out.writeError("ERR DISCARD without MULTI")
                return true
            }
            shard[.redis].sessions[session].multi.discard()
            shard[.redis].out.writeOK()
        case .unwatch:
            shard[.redis].sessions[session].multi.unwatch()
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
        let context = shard[.redis].sessions[session].context
        let arrived = shard[.redis].sessions[session].arriving
        switch shard.states[.redis].sessions[session].multi.enqueue(
            metadata, arguments, context: context, arrived: arrived,
            memory: &shard.storage.store.replyMemory)
        {
        case .runsNow: return false
        case .queued: shard[.redis].out.writeSimpleString("QUEUED")
        case .refused(let error): shard[.redis].out.writeError(error)
        case .outOfMemory:
            writeOutOfMemoryError(shard[.redis].sessions[session].multi.queue?.held, on: &shard)
        }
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
        if shard[.redis].sessions[session].multi.isOpen {
            shard[.redis].out.writeError("ERR WATCH inside MULTI is not allowed")
            return true
        }
        let context = shard[.redis].sessions[session].context
        guard reserveWatchMemory(connection, session, arguments: arguments, on: &shard) else {
            writeOutOfMemoryError(shard[.redis].sessions[session].multi.watchedBytes, on: &shard)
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
        shard[.redis].sessions[session].multi.watch(watched)
        shard[.redis].out.writeOK()
        return true
    }

    /// Reserves client memory for more watched keys. False: client memory is full. A name that is
    /// too long for a key can never exist or change, so nothing is stored for it.
    static func reserveWatchMemory(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        let tenant = shard.tenant(of: connection)
        return shard.states[.redis].sessions[session].multi.reserveMemory(
            toWatch: arguments, for: tenant, in: &shard.storage.store.replyMemory)
    }

    // MARK: EXEC

    private static func handleExec(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        guard var queue = shard[.redis].sessions[session].multi.queue else {
            shard[.redis].out.writeError("ERR EXEC without MULTI")
            return true
        }
        let taken = shard[.redis].sessions[session].multi.take()
        let watched = taken.watched
        if taken.isBroken {
            shard[.redis].out.writeError(
                "EXECABORT Transaction discarded because of previous errors.")
            return true
        }
        queue.assignContexts(startingWith: shard[.redis].sessions[session].context, on: &shard)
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
            shard[.redis].sessions[session].multi.restore(taken)
            return false
        }
        for one in watched {
            let stamp = shard.store.watchStamp(
                of: one.key.bytes, in: one.table,
                for: shard[.redis].sessions[session].context.caller)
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
}
