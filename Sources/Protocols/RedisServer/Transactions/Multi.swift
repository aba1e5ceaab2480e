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
        switch (metadata.command, shard[.redis].sessions[session].multi.isOpen) {
        case (.multi, true): shard[.redis].out.writeError("ERR MULTI calls can not be nested")
        case (.discard, false): shard[.redis].out.writeError("ERR DISCARD without MULTI")
        case (.exec, false): shard[.redis].out.writeError("ERR EXEC without MULTI")
        case (.watch, true): shard[.redis].out.writeError("ERR WATCH inside MULTI is not allowed")
        case (.multi, _):
            let held = HeldBytes(
                countedIn: shard.clientMemory, keptBy: shard.tenant(of: connection))
            shard[.redis].sessions[session].multi.begin(heldBy: held)
            shard[.redis].out.writeOK()
        case (.discard, _):
            shard[.redis].sessions[session].multi.discard()
            shard[.redis].out.writeOK()
        case (.unwatch, _):
            shard[.redis].sessions[session].multi.unwatch()
            shard[.redis].out.writeOK()
        case (.watch, _):
            return watchKeys(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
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
        }
        return true
    }

    private static func watchKeys(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let context = shard[.redis].sessions[session].context
        if let refusal = shard[.redis].sessions[session].multi.refusalToWatch(
            count: arguments.count - 1, for: context.caller)
        {
            shard[.redis].out.writeError(refusal)
            return true
        }
        let tenant = shard.tenant(of: connection)
        guard
            shard.states[.redis].sessions[session].multi.reserveMemory(
                toWatch: arguments, for: tenant, in: &shard.storage.store.replyMemory)
        else {
            let held = shard[.redis].sessions[session].multi.watchedBytes
            let error = MultiState.reportOutOfMemory(of: held, to: shard.replyMemory)
            shard[.redis].out.writeError(error)
            return true
        }
        var isLocal = !shard.hasLocks
        for index in 1..<arguments.count where arguments[index].count <= Key.bytesMax {
            if shard.store.shard(of: arguments[index], in: context.table) != shard.shardIndex {
                isLocal = false
            }
        }
        guard isLocal else {
            let queue = CommandQueue(metadata, context: context, arguments: arguments)
            return Coordinator.beginTransaction(
                .watch, for: connection, session, queue: queue, on: &shard)
        }
        var watched: [WatchedKey] = []
        for index in 1..<arguments.count where arguments[index].count <= Key.bytesMax {
            let key = arguments[index]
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

    private static func handleExec(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) -> Bool {
        let context = shard[.redis].sessions[session].context
        var multi = shard[.redis].sessions[session].multi.take()
        guard let queue = multi.prepareExec(startingWith: context, on: &shard) else {
            shard[.redis].out.writeError(
                "EXECABORT Transaction discarded because of previous errors.")
            return true
        }
        if context.caller.isOrdinaryUser, let refusal = CostEstimate.refusalBeforeLocking(queue) {
            shard[.redis].out.writeError(
                "", "EXECABORT Transaction discarded because of: \(refusal)")
            return true
        }
        let watched = multi.watched
        guard queue.canRunAtOnce(watched: watched, on: &shard) else {
            let hasBegun = Coordinator.beginTransaction(
                .exec, for: connection, session, queue: queue, watched: watched, on: &shard)
            // The node is too busy. EXEC is tried again next turn.
            if !hasBegun { shard[.redis].sessions[session].multi.restore(multi) }
            return hasBegun
        }
        shard[.redis].out.version = context.version
        if watched.contains(where: { $0.hasChanged(for: context.caller, in: &shard.store) }) {
            shard[.redis].out.writeNullArray()
            return true
        }
        queue.runAtOnce(for: connection, session, on: &shard)
        Blocking.serveBlockedClients(on: &shard)
        return true
    }
}

/// An EXEC on this shard alone runs in one go, without locks and messages.
extension CommandQueue {
    /// From this effort on, the commands together are too long for one turn.
    private static var longEffortUs: Int { 2000 }

    fileprivate func canRunAtOnce(watched: [WatchedKey], on shard: inout Shard) -> Bool {
        // A script needs a coordinated transaction, because it waits for the replies to its
        // commands.
        guard !runsScripts, !isLong(on: &shard),
            !shard.hasLocks || areKeysUnlocked(watched: watched, on: &shard)
        else { return false }
        guard shard.shardCount > 1 else { return true }
        for index in entries.indices {
            let entry = entries[index]
            let route = withArguments(at: index) {
                Dispatch.route(
                    of: entry.metadata, arguments: $0, context: entry.context, on: &shard)
            }
            if route != .here { return false }
        }
        return watched.allSatisfy { $0.shard(in: &shard.store) == shard.shardIndex }
    }

    private func isLong(on shard: inout Shard) -> Bool {
        var effort = 0
        for index in entries.indices {
            let (metadata, context) = (entries[index].metadata, entries[index].context)
            let one = withArguments(at: index) {
                Execution.estimateEffortUs(metadata, $0, context: context, on: shard)
            }
            effort += one
            let isCostly = metadata.flags.contains(.costly)
            if context.caller.isOrdinaryUser {
                // Only a coordinated transaction gets a cost estimate, and reads the clock between
                // commands.
                if isCostly || !metadata.hasKeys || shard.store.isJournalBehind { return true }
                let stored = withArguments(at: index) {
                    Execution.makeInspectionCall(metadata, $0, context: context, on: shard)
                        .storedSourceSize()
                }
                effort += (stored.bytes + bytes) / 4096
            }
            if effort > Self.longEffortUs || (isCostly && one > Call.longEffortUs) { return true }
        }
        return false
    }

    /// Whether none of the keys is locked or waited for.
    private func areKeysUnlocked(watched: [WatchedKey], on shard: inout Shard) -> Bool {
        var lockSet = KeyLocks.LockSet()
        for (index, entry) in entries.enumerated() {
            let one = withArguments(at: index) {
                CommandLocks.lockSet(entry.metadata, $0, context: entry.context, on: shard)
            }
            if one.isAll { return false }
            for hash in one.keys.all { lockSet.keys.insert(hash) }
        }
        for one in watched {
            lockSet.keys.insert(shard.store.keyspace.hasher.hash(one.table, one.key.bytes))
        }
        return lockSet.isEmpty || !shard.transactions.locks.mustWait(for: lockSet)
    }

    fileprivate func runAtOnce(
        for connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        let state = unsafe shard.stateAddress(of: .redis)
        shard[.redis].out.beginArray(entries.count)
        shard[.redis].scratch.isInTransaction = true
        let isAtomic = writes
        if isAtomic { shard.store.beginAtomicWrites() }
        for index in entries.indices {
            let metadata = entries[index].metadata
            withArguments(at: index) { arguments in
                switch metadata.command {
                case .select, .client, .hello, .acl:
                    SessionCommands.handleSessionCommand(
                        connection, session, metadata: metadata, arguments: arguments, on: &shard)
                case .unwatch: shard[.redis].out.writeOK()
                default:
                    let context = shard[.redis].sessions[session].context
                    shard[.redis].out.version = context.version
                    unsafe Execution.execute(
                        metadata, arguments, context: context, into: &state.pointee.out, on: &shard)
                }
            }
            if !shard[.redis].out.isPlain {
                ErrorCounting.countWrittenError(connection, of: metadata.command, on: &shard)
            }
        }
        if isAtomic { shard.store.endAtomicWrites() }
        shard[.redis].scratch.isInTransaction = false
    }
}
