import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// MULTI, EXEC, DISCARD, WATCH and UNWATCH on a connection.
enum Multi {
    static func transaction(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch facts.command {
        case .multi:
            if shard[.sessions][session].queue != nil {
                shard[.redis].out.writeError("ERR MULTI calls can not be nested")
                return true
            }
            shard[.sessions][session].queue = CommandQueue(
                heldBy: Sessions.memory(forRedis: connection, on: &shard))
            shard[.redis].out.writeOK()
        case .discard:
            guard shard[.sessions][session].queue != nil else {
                shard[.redis].out.writeError("ERR DISCARD without MULTI")
                return true
            }
            shard[.sessions][session].discardTransaction()
            shard[.redis].out.writeOK()
        case .unwatch:
            shard[.sessions][session].unwatch()
            shard[.redis].out.writeOK()
        case .watch: return watch(connection, session, words, on: &shard)
        default: return exec(connection, session, on: &shard)
        }
        return true
    }

    /// Queues a command after MULTI. False: the command must run now.
    static func queue(
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        switch facts.command {
        case .multi, .exec, .discard, .watch, .quit, .reset: return false
        case .auth, .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe,
            .sunsubscribe, .save, .monitor:
            shard[.sessions][session].queue?.isBroken = true
            shard[.redis].out.writeError("ERR Command not allowed inside a transaction")
            return true
        case .hello:
            for place in 2..<max(2, words.count) where words[place].equalsOption("auth") {
                shard[.sessions][session].queue?.isBroken = true
                shard[.redis].out.writeError("ERR Command not allowed inside a transaction")
                return true
            }
        case .select where RESPDatabases.isTableName(words[1]):
            shard[.sessions][session].queue?.selectsByName += 1
            if shard[.sessions][session].queue?.selectsByName ?? 0 > CommandQueue.selectsByNameMax {
                shard[.sessions][session].queue?.isBroken = true
                shard[.redis].out.writeError(
                    "ERR a transaction selects at most 1024 tables by name")
                return true
            }
        default: break
        }
        let context = shard[.sessions][session].context
        if context.caller.isOrdinaryUser,
            shard[.sessions][session].queue?.entries.count == Weighing.commandsMax
        {
            shard[.sessions][session].queue?.isBroken = true
            shard[.redis].out.writeError("ERR a transaction takes at most 250000 commands")
            return true
        }
        shard.replyMemory.dropUnusedTexts(for: 2 * words.packedBytes)
        let isQueued: Bool?
        if let arrived = shard[.sessions][session].arriving,
            words.packedBytes >= CommandQueue.adoptedBytesMin
        {
            isQueued = unsafe shard[.sessions][session].queue?.adopt(facts, context, arrived)
        } else {
            isQueued = shard[.sessions][session].queue?.append(facts, context, words)
        }
        guard isQueued ?? false else {
            shard[.sessions][session].queue?.isBroken = true
            refuseToHold(shard[.sessions][session].queue?.held, on: &shard)
            return true
        }
        shard[.redis].out.writeSimpleString("QUEUED")
        return true
    }

    private static func refuseToHold(_ held: HeldBytes?, on shard: inout Shard) {
        if held?.isOverShare == true {
            return shard[.redis].out.writeError(
                "OOM The open transactions of this user hold their share of --client-memory")
        }
        shard.replyMemory.signalMemoryPressure()
        shard[.redis].out.writeError(RedisError.outOfRoom)
    }

    // MARK: WATCH

    private static func watch(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        if shard[.sessions][session].queue != nil {
            shard[.redis].out.writeError("ERR WATCH inside MULTI is not allowed")
            return true
        }
        let context = shard[.sessions][session].context
        guard mayWatch(connection, session, words, on: &shard) else {
            refuseToHold(shard[.sessions][session].watchedBytes, on: &shard)
            return true
        }
        var isLocal = !shard.hasLocks
        for place in 1..<words.count where words[place].count <= Key.bytesMax {
            if shard.store.shard(of: words[place], in: context.table) != shard.shardIndex {
                isLocal = false
            }
        }
        guard isLocal else {
            let facts = shard[.redis].lookup.find(words[0])
            guard let facts else { return true }
            var queue = CommandQueue()
            queue.append(facts, context, words)
            return Coordinator.beginTransaction(connection, .watch, queue, watched: [], on: &shard)
        }
        var watched: [WatchedKey] = []
        for place in 1..<words.count {
            let key = words[place]
            guard key.count <= Key.bytesMax else { continue }
            guard let stamp = shard.store.stamp(key, context.table, for: context.caller) else {
                shard[.redis].out.writeError(RedisError.noPermission)
                return true
            }
            watched.append(WatchedKey(table: context.table, key: Array(key), stamp: stamp))
        }
        shard[.sessions][session].watched += watched
        shard[.redis].out.writeOK()
        return true
    }

    /// Reserves client memory for more watched keys. False: client memory is full. A name that is
    /// too long for a key can never exist or change, so nothing is stored for it.
    static func mayWatch(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        var bytes = 0
        for place in 1..<words.count {
            let count = words[place].count
            if count <= Key.bytesMax { bytes += 2 * MemoryLayout<WatchedKey>.stride + 32 + count }
        }
        let held =
            shard[.sessions][session].watchedBytes
            ?? Sessions.memory(forRedis: connection, on: &shard)
        shard[.sessions][session].watchedBytes = held
        shard.replyMemory.dropUnusedTexts(for: bytes)
        return held.tryGrow(by: bytes)
    }

    // MARK: EXEC

    private static func exec(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        guard var queue = shard[.sessions][session].queue else {
            shard[.redis].out.writeError("ERR EXEC without MULTI")
            return true
        }
        let watched = shard[.sessions][session].watched
        let watchedBytes = shard[.sessions][session].watchedBytes
        shard[.sessions][session].discardTransaction()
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
            && (!shard.hasLocks || isFree(queue, watched, on: &shard))
        if isLocal, shard.shardCount > 1 {
            for number in queue.entries.indices {
                let entry = queue.entries[number]
                let isHere = queue.withWords(number) { words in
                    Dispatch.reach(of: entry.facts, words, entry.context, on: &shard) == .here
                }
                if !isHere { isLocal = false }
            }
            for one in watched where shardNumber(of: one, on: &shard) != shard.shardIndex {
                isLocal = false
            }
        }
        guard isLocal else {
            if Coordinator.beginTransaction(connection, .exec, queue, watched: watched, on: &shard)
            {
                return true
            }
            // The node is too busy. EXEC is tried again next turn.
            shard[.sessions][session].queue = queue
            shard[.sessions][session].watched = watched
            shard[.sessions][session].watchedBytes = watchedBytes
            return false
        }
        for one in watched {
            let stamp = shard.store.stamp(
                one.key.bytes, one.table, for: shard[.sessions][session].context.caller)
            if stamp != one.stamp {
                shard[.redis].out.version = shard[.sessions][session].context.version
                shard[.redis].out.writeNullArray()
                return true
            }
        }
        shard[.redis].out.version = shard[.sessions][session].context.version
        shard[.redis].out.beginArray(queue.entries.count)
        shard[.redis].scratch.isInTransaction = true
        defer { shard[.redis].scratch.isInTransaction = false }
        let writes = queue.writes
        if writes { shard.store.beginAtomicWrites() }
        for number in queue.entries.indices {
            let facts = queue.entries[number].facts
            queue.withWords(number) { words in
                switch facts.command {
                case .select, .client, .hello, .acl:
                    SessionCommands.sessionCommand(connection, session, facts, words, on: &shard)
                case .unwatch: shard[.redis].out.writeOK()
                default:
                    shard[.redis].out.version = shard[.sessions][session].context.version
                    unsafe Execution.execute(
                        facts, words, shard[.sessions][session].context, into: &state.pointee.out,
                        on: &shard)
                }
            }
            if !shard[.redis].out.isPlain {
                ErrorCounting.countWrittenError(connection, of: facts.command, on: &shard)
            }
        }
        if writes { shard.store.endAtomicWrites() }
        shard[.redis].scratch.isInTransaction = false
        Blocking.serveWaiting(on: &shard)
        return true
    }

    /// Whether none of a transaction's keys is locked or waited for.
    private static func isFree(
        _ queue: CommandQueue, _ watched: [WatchedKey], on shard: inout Shard
    ) -> Bool {
        var lockSet = KeyLocks.LockSet()
        for number in queue.entries.indices {
            let entry = queue.entries[number]
            switch entry.facts.command {
            case .flushdb, .flushall: return false
            default: break
            }
            let one = queue.withWords(number) {
                CommandLocks.lockSet(entry.facts, $0, entry.context, on: &shard)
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
        var context = shard[.sessions][session].context
        for number in queue.entries.indices {
            queue.entries[number].context = context
            guard queue.entries[number].facts.command == .select else { continue }
            let selected = queue.withWords(number) {
                Databases.table(selectedBy: $0[1], context, on: &shard)
            }
            if case .table(let table) = selected { context.table = table }
        }
    }
}
