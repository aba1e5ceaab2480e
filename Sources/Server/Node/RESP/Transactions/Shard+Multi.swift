import Buffers
import Keyspace
import RedisCommands
import Safety
import Storage
import Wire

/// MULTI, EXEC, DISCARD, WATCH and UNWATCH on a connection.
extension Shard {
    mutating func transaction(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> Bool {
        switch facts.command {
        case .multi:
            if sessions[session].queue != nil {
                resp.out.error("ERR MULTI calls can not be nested")
                return true
            }
            sessions[session].queue = CommandQueue(heldBy: memory(forRedis: connection))
            resp.out.ok()
        case .discard:
            guard sessions[session].queue != nil else {
                resp.out.error("ERR DISCARD without MULTI")
                return true
            }
            sessions[session].discardTransaction()
            resp.out.ok()
        case .unwatch:
            sessions[session].unwatch()
            resp.out.ok()
        case .watch: return watch(connection, session, words)
        default: return exec(connection, session)
        }
        return true
    }

    /// Queues a command after MULTI. False: the command must run now.
    mutating func queue(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) -> Bool {
        switch facts.command {
        case .multi, .exec, .discard, .watch, .quit, .reset: return false
        case .auth, .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe,
            .sunsubscribe, .save, .monitor:
            sessions[session].queue?.isBroken = true
            resp.out.error("ERR Command not allowed inside a transaction")
            return true
        case .hello:
            for place in 2..<max(2, words.count) where words[place].isOption("auth") {
                sessions[session].queue?.isBroken = true
                resp.out.error("ERR Command not allowed inside a transaction")
                return true
            }
        case .select where RESPDatabases.isName(words[1]):
            sessions[session].queue?.selectsByName += 1
            if sessions[session].queue?.selectsByName ?? 0 > CommandQueue.selectsByNameMax {
                sessions[session].queue?.isBroken = true
                resp.out.error("ERR a transaction selects at most 1024 tables by name")
                return true
            }
        default: break
        }
        let context = sessions[session].context
        if context.caller.isOrdinaryUser,
            sessions[session].queue?.entries.count == Weighing.commandsMax
        {
            sessions[session].queue?.isBroken = true
            resp.out.error("ERR a transaction takes at most 250000 commands")
            return true
        }
        replyMemory.dropUnusedTexts(for: 2 * words.packedBytes)
        let isQueued: Bool?
        if let arrived = sessions[session].arriving,
            words.packedBytes >= CommandQueue.adoptedBytesMin
        {
            isQueued = unsafe sessions[session].queue?.adopt(facts, context, arrived)
        } else {
            isQueued = sessions[session].queue?.append(facts, context, words)
        }
        guard isQueued ?? false else {
            sessions[session].queue?.isBroken = true
            refuseToHold(sessions[session].queue?.held)
            return true
        }
        resp.out.simple("QUEUED")
        return true
    }

    private mutating func refuseToHold(_ held: HeldBytes?) {
        if held?.isOverShare == true {
            return resp.out.error(
                "OOM The open transactions of this user hold their share of --client-memory")
        }
        replyMemory.callForRoom()
        resp.out.error(RedisError.outOfRoom)
    }

    // MARK: WATCH

    private mutating func watch(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPWords
    ) -> Bool {
        if sessions[session].queue != nil {
            resp.out.error("ERR WATCH inside MULTI is not allowed")
            return true
        }
        let context = sessions[session].context
        guard mayWatch(connection, session, words) else {
            refuseToHold(sessions[session].watchedBytes)
            return true
        }
        var isLocal = !hasLocks
        for place in 1..<words.count where words[place].count <= Key.bytesMax {
            if store.shard(of: words[place], in: context.table) != number {
                isLocal = false
            }
        }
        guard isLocal else {
            let facts = resp.lookup.find(words[0])
            guard let facts else { return true }
            var queue = CommandQueue()
            queue.append(facts, context, words)
            return beginTransaction(connection, .watch, queue, watched: [])
        }
        var watched: [WatchedKey] = []
        for place in 1..<words.count {
            let key = words[place]
            guard key.count <= Key.bytesMax else { continue }
            guard let stamp = store.stamp(key, context.table, for: context.caller) else {
                resp.out.error(RedisError.noPermission)
                return true
            }
            watched.append(WatchedKey(table: context.table, key: Array(key), stamp: stamp))
        }
        sessions[session].watched += watched
        resp.out.ok()
        return true
    }

    /// Reserves client memory for more watched keys. False: client memory is full. A name that is
    /// too long for a key can never exist or change, so nothing is stored for it.
    mutating func mayWatch(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPWords
    ) -> Bool {
        var bytes = 0
        for place in 1..<words.count {
            let count = words[place].count
            if count <= Key.bytesMax { bytes += 2 * MemoryLayout<WatchedKey>.stride + 32 + count }
        }
        let held = sessions[session].watchedBytes ?? memory(forRedis: connection)
        sessions[session].watchedBytes = held
        replyMemory.dropUnusedTexts(for: bytes)
        return held.grow(by: bytes)
    }

    // MARK: EXEC

    private mutating func exec(_ connection: Connection, _ session: RESPSessionID) -> Bool {
        let state = respState
        guard var queue = sessions[session].queue else {
            resp.out.error("ERR EXEC without MULTI")
            return true
        }
        let watched = sessions[session].watched
        let watchedBytes = sessions[session].watchedBytes
        sessions[session].discardTransaction()
        if queue.isBroken {
            resp.out.error("EXECABORT Transaction discarded because of previous errors.")
            return true
        }
        assignContexts(&queue, session)
        // A script needs a coordinated transaction, because it waits for the replies to its
        // commands.
        var isLocal =
            !queue.runsScripts && !isLong(queue) && (!hasLocks || isFree(queue, watched))
        if isLocal, nodeState.shardCount > 1 {
            for number in queue.entries.indices {
                let entry = queue.entries[number]
                let isHere = queue.withWords(number) { words in
                    self.reach(of: entry.facts, words, entry.context) == .here
                }
                if !isHere { isLocal = false }
            }
            for one in watched where shard(of: one) != number { isLocal = false }
        }
        guard isLocal else {
            if beginTransaction(connection, .exec, queue, watched: watched) { return true }
            // The node is too busy. EXEC is tried again next turn.
            sessions[session].queue = queue
            sessions[session].watched = watched
            sessions[session].watchedBytes = watchedBytes
            return false
        }
        for one in watched {
            let stamp = store.stamp(one.key.bytes, one.table, for: sessions[session].context.caller)
            if stamp != one.stamp {
                resp.out.version = sessions[session].context.version
                resp.out.nullArray()
                return true
            }
        }
        resp.out.version = sessions[session].context.version
        resp.out.array(queue.entries.count)
        scratch.isInTransaction = true
        defer { scratch.isInTransaction = false }
        let writes = queue.writes
        if writes { store.beginAtomicWrites() }
        for number in queue.entries.indices {
            let facts = queue.entries[number].facts
            queue.withWords(number) { words in
                switch facts.command {
                case .select, .client, .hello, .acl:
                    sessionCommand(connection, session, facts, words)
                case .unwatch: resp.out.ok()
                default:
                    resp.out.version = sessions[session].context.version
                    execute(facts, words, sessions[session].context, into: &state.value.out)
                }
            }
            if !resp.out.isPlain { countWrittenError(connection, of: facts.command) }
        }
        if writes { store.endAtomicWrites() }
        scratch.isInTransaction = false
        serveWaiting()
        return true
    }

    /// Whether none of a transaction's keys is locked or waited for.
    private mutating func isFree(_ queue: CommandQueue, _ watched: [WatchedKey]) -> Bool {
        var lockSet = KeyLocks.LockSet()
        for number in queue.entries.indices {
            let entry = queue.entries[number]
            switch entry.facts.command {
            case .flushdb, .flushall: return false
            default: break
            }
            let one = queue.withWords(number) { self.lockSet(entry.facts, $0, entry.context) }
            for hash in one.keys.all { lockSet.keys.insert(hash) }
        }
        for one in watched {
            lockSet.keys.insert(store.keyspace.hashing.hash(one.table, one.key.bytes))
        }
        return lockSet.isEmpty || !transactions.locks.blocks(lockSet)
    }

    mutating func shard(of watched: WatchedKey) -> Int {
        store.shard(of: watched.key.bytes, in: watched.table)
    }

    /// Sets the context of each queued command. A SELECT in the queue applies to the commands after
    /// it.
    mutating func assignContexts(_ queue: inout CommandQueue, _ session: RESPSessionID) {
        var context = sessions[session].context
        for number in queue.entries.indices {
            queue.entries[number].context = context
            guard queue.entries[number].facts.command == .select else { continue }
            let selected = queue.withWords(number) {
                table(selectedBy: $0[1], context)
            }
            if case .table(let table) = selected { context.table = table }
        }
    }
}
