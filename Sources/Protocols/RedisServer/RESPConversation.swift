import Cluster
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// RESP, the protocol of Redis. It takes the runtime's calls, and passes each to the type whose work it is.
enum RESPConversation: CommandServer {
    @inline(always)
    static func consumeNextRequest(_ connection: Connection, bytes: RawSpan, on shard: inout Shard)
        -> Int
    {
        guard let session = connection.resp else { return 0 }
        return Sessions.takeCommands(connection, session, bytes, on: &shard)
    }

    static func updateDeadline(of connection: Connection, on shard: inout Shard) {
        guard let session = connection.resp else { return }
        Sessions.settleSession(connection, session, on: &shard)
    }

    static func handleTimeout(of connection: Connection, on shard: inout Shard) {
        guard let session = connection.resp else { return }
        Sessions.sessionIsDue(connection, session, on: &shard)
    }

    static func drain(_ connection: Connection, on shard: inout Shard) {
        if let session = connection.resp, shard[.sessions][session].isGuest {
            return Guests.dismissGuest(connection, on: &shard)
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
            Sessions.refuse(connection, on: &shard)
            return false
        }
        let session = Sessions.makeSession(connection, allowsInline: allowsInline, on: &shard)
        connection.session = .resp(session.rawValue)
        return true
    }

    static func hasClients(on shard: borrowing Shard) -> Bool { shard[.sessions].count > 0 }

    @inline(always)
    static func hashOfFirstKey(
        from connection: Connection, in bytes: RawSpan, on shard: borrowing Shard
    ) -> UInt64? {
        guard let session = connection.resp,
            let (key, _) = RESPLookahead.peekFirstArgument(bytes, at: 0)
        else { return nil }
        let table = shard[.sessions][session].context.table
        return shard.store.keyspace.hasher.hash(table, bytes.extracting(key))
    }

    static func session(of connection: Connection, on shard: inout Shard) -> CommandSession? {
        connection.resp.map { shard[.sessions][$0].summary }
    }

    static func loginDidComplete(
        _ reply: LoginReply, for connection: Connection, on shard: inout Shard
    ) {
        SessionCommands.logInAnswered(connection, reply, on: &shard)
    }

    static func inputDidOverflow(of connection: Connection, on shard: inout Shard) {
        _ = Blocking.unblock(connection, error: Blocking.sentTooMuch, on: &shard)
    }

    static func cancelBlockedCommand(
        of connection: Connection, at place: UInt32, on shard: inout Shard
    ) {
        Blocking.forgetWaiting(place, of: connection, on: &shard)
    }

    // MARK: A turn

    static func continueCommands(on shard: inout Shard) {
        Coordinator.resumeTransactions(on: &shard)
        LongCommands.continueLongCommands(on: &shard)
        if Followers.hasFollowers(on: &shard) { Followers.runFollowers(on: &shard) }
        Blocking.pollBlockedClients(on: &shard)
        TransactionJournal.endDecided(on: &shard)
    }

    static func didCommit(on shard: inout Shard) {
        Tracking.sendInvalidations(on: &shard)
    }

    static func endTurn(on shard: inout Shard) {
        PubSub.endSubscriptions(on: &shard)
    }

    static func nextWorkDueMs(on shard: inout Shard) -> UInt64 {
        let canGoOn =
            LongCommands.hasLongCommands(on: &shard) && LongCommands.hasReadyLongCommand(on: &shard)
            || shard.transactions.hasUnfinishedWork || Blocking.hasWaitingWork(on: &shard)
            || TransactionJournal.hasDecided(on: &shard) || shard[.redis].channels.hasLeaving
            || Followers.hasFollowers(on: &shard) && Followers.hasReadyFollowers(on: &shard)
        if canGoOn { return 0 }
        if !shard[.redis].stalled.isEmpty { shard.requestRetryTurn() }
        return Blocking.waitingDueMs(on: &shard) ?? .max
    }

    static func hasLongCommands(on shard: inout Shard) -> Bool {
        LongCommands.hasLongCommands(on: &shard)
    }

    static func secondDidBegin(_ second: Int64, afterS elapsedS: Int64, on shard: inout Shard) {
        InfoCommand.rateCommands(overS: elapsedS, atS: second, on: &shard)
    }

    static func didWake(on shard: inout Shard) {
        SaveCommands.answerSaves(on: &shard)
    }

    // MARK: Keys and locks

    static func keyDidChange(_ changed: ChangedKey, on shard: inout Shard) {
        switch changed.reason {
        case .event(let event): KeyEvents.notify(event, changed, on: &shard)
        case .filled: Blocking.noteForWaiting(changed, on: &shard)
        case .changed(let writer): Tracking.invalidate(changed, writer: writer, on: &shard)
        case .hooked: break
        case .overflow:
            shard[.redis].waiting.noteAll()
            if shard.store.hasTrackers { shard[.redis].invalidated = .everything }
        }
    }

    static func rulesDidChange(on shard: inout Shard) {
        Tracking.forgetTracked(on: &shard)
    }

    static func serveBlockedClients(on shard: inout Shard) {
        Blocking.serveWaiting(on: &shard)
    }

    static func locksWereGranted(
        _ locks: KeyLocks.LockSet, to caller: Int, ticket: UInt64, on shard: inout Shard
    ) {
        // The reply is empty, or one byte if the lock set is foreign.
        let reply: [UInt8] = locks.isForeign ? [1] : []
        CommandMail.postReply(reply.bytes, telling: 0, to: caller, ticket: ticket, on: &shard)
    }

    static func unblockWriters(on shard: inout Shard) {
        Weighing.unblockWriters(on: &shard)
    }

    // MARK: Messages

    static func handleMessage(_ message: MessageView, from sender: Int, on shard: inout Shard) {
        switch message.kind {
        case .command: CommandMail.receiveCommand(message, from: sender, on: &shard)
        case .commandReply: CommandMail.receiveReply(message, from: sender, on: &shard)
        case .invalidated: Tracking.receiveInvalidated(message, on: &shard)
        case .abandoned: AbandonedCommands.receiveAbandoned(message, from: sender, on: &shard)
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
        unsafe message.assumingMemoryBound(to: Message.CommandReply.self).pointee.isWithheld = true
    }

    static func hasSubscribers(on shard: inout Shard) -> Bool {
        !shard[.redis].channels.isEmpty
    }

    static func deliverTopicMessage(
        _ message: TopicMessage, in table: TableNumber, by owner: RecordOwner, on shard: inout Shard
    ) {
        TopicChannels.deliverToChannel(message, in: table, by: owner, on: &shard)
    }

    // MARK: The cluster

    static func membershipDidChange(on shard: inout Shard) {
        shard[.redis].shared.set(.cluster, shard.store.isInCluster)
    }

    static func mapDidChange(from former: MapView?, on shard: inout Shard) {
        Guests.adoptForRedis(replacing: former, on: &shard)
    }

    static func retryBlockedCommands(_ tickets: [UInt64], on shard: inout Shard) {
        shard[.redis].called += tickets
    }

    static func hasLongWrite(since sinceMs: UInt64, on shard: inout Shard) -> Bool {
        ClusterCommands.hasLongWrite(since: sinceMs, on: &shard)
    }

    static func leasesWereOvertaken(of groups: GroupSet?, on shard: inout Shard) {
        ClusterCommands.withholdConfirmations(of: groups, on: &shard)
    }

    static func deliverRemoteMessage(
        _ message: RawSpan, to channel: RawSpan, isSharded: Bool, on shard: inout Shard
    ) {
        PubSub.deliverPublished(channel, message, isSharded: isSharded, on: &shard)
    }

    static func loadFunctionLibraries(_ texts: [[UInt8]], on shard: inout Shard) {
        FunctionLibraries.adopt(
            texts, into: shard[.redis].shared.scripts, countedIn: shard.clientMemory, shard.log)
    }

    // MARK: Memory

    static func patternSubscriptionExcess(on shard: inout Shard) -> Pool.Excess? {
        shard[.redis].channels.excessOfPatterns
    }

    static func shrinkSessions(on shard: inout Shard) -> Int {
        shard[.sessions].shrinkIfEmpty()
        return shard[.sessions].spareBytes
    }

    static func countLeakedResources(on shard: inout Shard) -> [(kind: String, count: Int)] {
        shard[.redis].machines = IdleMachines()
        return [
            ("waiting_writers", shard[.redis].waitingWriters.count),
            ("long_commands", shard[.redis].longCommands.count),
            ("followers", shard[.redis].followers.count),
            ("blocked_commands", shard[.redis].waiting.all.count { _ in true }),
            ("parked_commands", shard[.redis].parked.count),
        ]
    }
}
