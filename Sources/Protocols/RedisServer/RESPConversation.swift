import Cluster
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// RESP, the protocol of Redis. It receives the runtime's calls, and delegates each to the
/// responsible type.
enum RESPConversation: CommandServer {
    @inline(always)
    static func consumeNextRequest(_ connection: Connection, bytes: RawSpan, on shard: inout Shard)
        -> Int
    {
        guard let session = connection.resp else { return 0 }
        return Sessions.processCommands(connection, session, bytes: bytes, on: &shard)
    }

    static func updateDeadline(of connection: Connection, on shard: inout Shard) {
        guard let session = connection.resp else { return }
        Sessions.updateDeadline(connection, session, on: &shard)
    }

    static func handleTimeout(of connection: Connection, on shard: inout Shard) {
        guard let session = connection.resp else { return }
        Sessions.handleTimeout(connection, session, on: &shard)
    }

    static func drain(_ connection: Connection, on shard: inout Shard) {
        if let session = connection.resp, shard[.redis].sessions[session].isProxied {
            return ProxiedSessions.dismissSessionForShutdown(connection, on: &shard)
        }
        shard.closeIfIdle(connection)
    }

    static func close(_ connection: Connection, on shard: inout Shard) {
        Sessions.endSession(connection, on: &shard)
    }

    // MARK: Connections

    static func beginSession(of connection: Connection, allowsInline: Bool, on shard: inout Shard)
        -> Bool
    {
        guard connection.flags.isDisjoint(with: [.refused, .needsTLS]) else {
            shard[.redis].out.writeError(
                connection.flags.contains(.needsTLS)
                    ? "ERR this node answers over TLS only" : "ERR max number of clients reached")
            Sessions.closeAfterError(connection, on: &shard)
            return false
        }
        let session = Sessions.makeSession(connection, allowsInline: allowsInline, on: &shard)
        connection.session = .resp(session.rawValue)
        return true
    }

    static func hasClients(in states: borrowing ModuleStates) -> Bool {
        states[.redis].sessions.count > 0
    }

    @inline(always)
    static func hashOfFirstKey(
        from connection: Connection, in bytes: RawSpan, on shard: borrowing Shard
    ) -> UInt64? {
        guard let session = connection.resp,
            let (key, _) = RESPLookahead.peekFirstArgument(bytes, at: 0)
        else { return nil }
        let table = shard[.redis].sessions[session].context.table
        return shard.store.keyspace.hasher.hash(table, bytes.extracting(key))
    }

    static func session(of connection: Connection, in states: borrowing ModuleStates)
        -> CommandSession?
    {
        connection.resp.map { states[.redis].sessions[$0].summary }
    }

    static func recheckLogin(of connection: Connection, on shard: inout Shard) -> Bool {
        guard let session = connection.resp else { return true }
        return shard.states[.redis].sessions[session].recheckLogin(in: &shard.storage.store)
    }

    static func loginDidComplete(
        _ reply: LoginReply, for connection: Connection, on shard: inout Shard
    ) {
        guard let session = connection.resp else { return }
        shard[.redis].sessions[session].takePendingLogin()?
            .finish(with: reply, for: connection, session, on: &shard)
    }

    static func inputDidOverflow(of connection: Connection, on shard: inout Shard) {
        _ = Blocking.unblockClient(connection, error: Blocking.sentTooMuchError, on: &shard)
    }

    static func cancelBlockedCommand(
        of connection: Connection, at index: UInt32, on shard: inout Shard
    ) {
        Blocking.cancelWait(at: index, of: connection, on: &shard)
    }

    // MARK: A turn

    static func continueCommands(on shard: inout Shard) {
        shard.transactions.hasUnfinishedWork = false
        if shard.hasLocks { shard.resumeLockWaiters() }
        if shard[.redis].coordinator.hasStalled {
            Coordinator.resumeStalledTransactions(on: &shard)
        }
        LongCommands.continueLongCommands(on: &shard)
        if !shard[.redis].deferredCommands.isEmpty { LongCommands.runDeferredCommands(on: &shard) }
        CommandHooks.resumePausedConnections(on: &shard)
        Blocking.pollBlockedClients(on: &shard)
        if !shard[.redis].coordinator.commits.isEmpty {
            Coordinator.finishCommittedTransactions(on: &shard)
        }
    }

    static func didCommit(on shard: inout Shard) {
        shard[.redis].trackers.takeChangedKeys()?.broadcast(on: &shard)
        if let batches = shard[.redis].trackers.takeReceivedKeys() {
            InvalidatedKeys.notifyTrackers(of: batches, on: &shard)
        }
    }

    static func endTurn(on shard: inout Shard) {
        shard[.redis].channels.purgeSomeDetachedSubscriptions()
    }

    static func nextWorkDueMs(on shard: inout Shard) -> UInt64 {
        let hasWork =
            hasLongCommands(in: shard.states) && LongCommands.hasReadyLongCommand(on: &shard)
            || shard.transactions.hasUnfinishedWork || shard[.redis].parked.hasWoken
            || shard[.redis].waiting.hasWorkForNextTurn
            || shard[.redis].coordinator.hasFinishedCommit(in: shard.store)
            || shard[.redis].channels.hasDetached || shard[.redis].deferredCommands.hasUnblocked
        if hasWork { return 0 }
        if shard[.redis].coordinator.hasStalled { shard.requestRetryTurn() }
        let timeoutMs = shard[.redis].waiting.nextDeadlineMs ?? .max
        return min(timeoutMs, shard[.redis].paused.dueMs(shard[.redis].shared) ?? .max)
    }

    static func hasLongCommands(in states: borrowing ModuleStates) -> Bool {
        !states[.redis].longCommands.isEmpty
    }

    static func didWake(on shard: inout Shard) {
        guard !shard[.redis].saves.isEmpty else { return }
        for (ticket, reply) in SaveCommands.takeReplies(
            for: &shard.states[.redis].saves, in: &shard.storage.store)
        {
            Blocking.sendReply(ticket: ticket, reply, on: &shard)
        }
    }

    // MARK: Keys and locks

    static func keyDidChange(_ changed: ChangedKey, on shard: inout Shard) {
        switch changed.reason {
        case .event(let event): KeyEvents.publishKeyEvent(event, for: changed, on: &shard)
        case .filled:
            shard.store.watchers.reviewBlockedClients(areLeft: !shard[.redis].waiting.isEmpty)
            shard[.redis].waiting.markChanged(WaitingKey(table: changed.table, name: changed.key))
        case .changed(let writer):
            Tracking.recordChange(
                changed, writer: writer, in: &shard.states[.redis], &shard.storage.store)
        case .hooked: break
        case .overflow:
            shard[.redis].waiting.markAllChanged()
            if shard.store.hasTrackers { shard[.redis].trackers.recordAllChanged() }
        }
    }

    static func serveBlockedClients(on shard: inout Shard) {
        Blocking.serveBlockedClients(on: &shard)
    }

    static func locksWereGranted(
        _ locks: KeyLocks.LockSet, to caller: Int, ticket: UInt64, on shard: inout Shard
    ) {
        // The reply is empty, or one byte if the lock set is foreign.
        let reply: [UInt8] = locks.isForeign ? [1] : []
        CommandMail.postReply(reply.bytes, revealing: 0, to: caller, ticket: ticket, on: &shard)
    }

    // MARK: Messages

    static func handleMessage(_ message: MessageView, from sender: Int, on shard: inout Shard) {
        switch message.kind {
        case .command: CommandMail.receiveCommand(message, from: sender, on: &shard)
        case .commandReply: CommandMail.receiveReply(message, from: sender, on: &shard)
        case .invalidated: message.head(as: Message.Invalidated.self).receive(on: &shard)
        case .abandoned:
            message.head(as: Message.Abandoned.self).handle(from: sender, on: &shard)
        default: invariantBroken("a message has reached the wrong server")
        }
    }

    static func waitingLine(of message: MessageView) -> WaitingMail.Line? {
        let command = message.head(as: Message.Command.self)
        // Notices and notifications have no ticket.
        guard command.ticket != 0 else { return nil }
        return WaitingMail.Line(
            of: Tenant(command.context.caller), isLocking: command.context.ownsLocks)
    }

    static func replaceReplyWithDiskError(at message: UnsafeMutableRawPointer) {
        unsafe message.assumingMemoryBound(to: Message.CommandReply.self).pointee.withhold()
    }

    static func hasSubscribers(in states: borrowing ModuleStates) -> Bool {
        !states[.redis].channels.isEmpty
    }

    static func deliverTopicMessage(
        _ message: TopicMessage, in table: TableNumber, by owner: RecordOwner, on shard: inout Shard
    ) {
        TopicChannels.deliverToChannel(message, in: table, by: owner, on: &shard)
    }

    // MARK: The node and its cluster

    static func handle(_ notice: CommandNotice, on shard: inout Shard) {
        switch notice {
        case .secondBegan(let second, let elapsedS):
            shard.states[.redis].commandRate.update(
                &shard.metrics.counters, overS: elapsedS, atS: second)
        case .rulesChanged(let generation):
            // Any user can make a table ordered, which must not empty the caches of all clients.
            let tables = 0..<TableNumber(shard.store.tables.count)
            if tables.contains(where: { shard.store.tables[$0].readRuleGeneration > generation }) {
                InvalidatedKeys.notifyTrackersOfAllKeys(on: &shard)
            }
            Blocking.endWaitsThatNeedMajority(on: &shard)
        case .writersUnblocked: Coordinator.resumeWritersAfterSnapshot(on: &shard)
        case .membershipChanged:
            shard[.redis].shared.membershipDidChange(isInCluster: shard.store.isInCluster)
            Blocking.endWaitsThatNeedMajority(on: &shard)
        case .mapChanged(let former): ProxiedSessions.handleMapChange(replacing: former, on: &shard)
        case .leasesChanged(let tickets): shard[.redis].parked.wake(tickets)
        case .leasesOvertaken(let groups):
            for number in shard[.redis].roster.connections {
                guard let session = shard.transport.connection(number).resp else { continue }
                shard[.redis].sessions[session].writes.leasesWereOvertaken(of: groups)
            }
        case .remoteMessage(let message, let channel, let isSharded):
            // Nobody has checked the sender's right to a topic. Such messages come as a `TopicMessage`.
            guard isSharded || !TopicChannels.isTopicChannel(channel.bytes) else { return }
            PubSub.deliver(message.bytes, to: channel.bytes, isSharded: isSharded, on: &shard)
        case .librariesChanged(let texts):
            FunctionLibraries.activate(
                texts, in: shard[.redis].shared.scripts, countedIn: shard.clientMemory,
                log: shard.log)
        }
    }

    static func hasLongWrite(since sinceMs: UInt64, in states: borrowing ModuleStates) -> Bool {
        states[.redis].longCommands.all.contains { $0.isWrite(since: sinceMs) }
    }

    // MARK: Memory

    static func patternSubscriptionExcess(in states: borrowing ModuleStates) -> Pool.Excess? {
        states[.redis].channels.excessOfPatterns
    }

    static func shrinkSessions(on shard: inout Shard) -> Int {
        shard[.redis].sessions.shrinkIfEmpty()
        return shard[.redis].sessions.spareBytes
    }

    static func countLeakedResources(on shard: inout Shard) -> [(kind: String, count: Int)] {
        shard[.redis].scripts.freeIdleMachines()
        return [
            ("waiting_writers", shard[.redis].coordinator.writers.waitingCount),
            ("long_commands", shard[.redis].longCommands.all.count),
            ("followers", shard[.redis].deferredCommands.transactionCount),
            ("blocked_commands", shard[.redis].waiting.all.count { _ in true }),
            ("parked_commands", shard[.redis].parked.all.count),
        ]
    }
}
