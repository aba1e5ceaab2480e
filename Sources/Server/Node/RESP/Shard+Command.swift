import Cluster
import Keyspace
import Machine
import Monitoring
import RedisCommands
import Safety
import Storage
import Wire

/// Decides what happens to a command: it is refused, queued, executed here, or sent to the shard
/// that owns its keys.
extension Shard {
    /// False: the target shard is too busy now, and the command must be tried again.
    mutating func command(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPWords
    ) -> Bool {
        var wasMonitored = false
        if sessions[session].isUnusual {
            if sessions[session].replies != .on, !resp.mutes {
                return commandWithoutReply(connection, session, words)
            }
            if sessions[session].logsRefusals, !metrics.notes.isOpen {
                return notedCommand(connection, session, words)
            }
            wasMonitored = exchange(&sessions[session].isNextMonitored, with: false)
        }
        // Reads that stand together share one check of the session's ID.
        let hasExpired = turn.wallMs >= sessions[session].apiKeyEndsAtMs
        let isOrdinary =
            sessions[session].isServed && sessions[session].queue == nil
            && !sessions[session].isSubscribed
        sessions[session].lastMs = turn.nowMs
        if hasExpired {
            resp.out.error("NOAUTH the API key has expired")
            countWrittenError(connection, of: nil)
            connection.flags.insert(.closeAfterReply)
            return true
        }
        guard let facts = resp.lookup.find(words[0]) else {
            refuseUnknownCommand(words, on: connection, in: session)
            return true
        }
        sessions[session].lastCommand = facts.command
        guard facts.takes(words.count) else {
            if facts.command == .exec {
                refuseExec(session)
                return true
            }
            breakQueue(session)
            resp.out.wrongArity(facts.command)
            return true
        }
        if !isOrdinary, !sessions[session].isServed, !facts.flags.contains(.noAuth) {
            resp.out.error(Self.denied)
            return true
        }
        if isLoading, !facts.flags.contains(.loading) {
            resp.out.error("LOADING Redis is loading the dataset in memory")
            return true
        }
        if turn.isRestricted, isRefusedNow(connection, session, facts) { return true }
        if words.count > 1024, sessions[session].context.caller.isOrdinaryUser,
            let refusal = Call.wordsRefusal(facts, words)
        {
            breakQueue(session)
            resp.out.error(refusal)
            return true
        }
        if !facts.hasOneKey, !mayRun(session, facts, words) {
            breakQueue(session)
            return true
        }
        if !facts.hasOneKey, !hasStorableKeys(facts, words) {
            breakQueue(session)
            resp.out.error(RedisError.refusal(.tooLarge, isInCluster: store.isInCluster))
            return true
        }
        if facts.flags.contains(.blocking), !mayWait(session, facts, words) {
            breakQueue(session)
            return true
        }
        if !facts.hasOneKey, !hasShortNames(facts, words) {
            breakQueue(session)
            resp.out.error(RedisError.longPattern)
            return true
        }
        let hooks = nodeState.redisAdmin.hooks
        if !hooks.isEmpty {
            let dueHooks = wasMonitored ? hooks.subtracting(.monitors) : hooks
            switch take(dueHooks, connection, session, facts, words) {
            case .proceed: break
            case .isAnswered: return true
            case .waits:
                sessions[session].isNextMonitored = wasMonitored
                return false
            }
        }
        if !isOrdinary, answersWithoutRunning(session, facts, words) { return true }
        if resp.mutes, facts.flags.contains(.readonly) {
            // Skip the read: its only effect is the reply, which would be discarded.
            countCommand(facts)
            return true
        }
        resp.served = connection.number
        defer { resp.served = nil }
        if runCommand(connection, session, facts, words) { return true }
        sessions[session].isNextMonitored = hooks.contains(.monitors)
        return false
    }

    @inline(never)
    private mutating func refuseUnknownCommand(
        _ words: RESPWords, on connection: Connection, in session: RESPSessionID
    ) {
        if words[0].isOption("post") || words[0].isOption("host:") {
            // Browsers let a web page send a form to this port, with Redis commands in the body.
            // Close the connection before the body is parsed.
            connection.flags.insert(.closeAfterReply)
            return
        }
        breakQueue(session)
        resp.out.unknownCommand(words)
        countWrittenError(connection, of: nil)
    }

    /// True: the command was queued after MULTI, or answered as a subscriber's.
    private mutating func answersWithoutRunning(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) -> Bool {
        if sessions[session].queue != nil, queue(session, facts, words) { return true }
        guard sessions[session].isSubscribed, sessions[session].context.version == 2 else {
            return false
        }
        return !isAllowedWhileSubscribed(facts, words)
    }

    @inline(__always)
    private mutating func runCommand(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> Bool {
        if facts.hasOneKey {
            let key = words[Int(facts.firstKey)]
            let context = sessions[session].context
            let target = store.shard(of: key, in: context.table)
            if target == number, !hasLocks, !isLong(facts, words, context) {
                let state = respState
                resp.out.version = context.version
                if facts.command == .get, !isMeasured(facts) {
                    executeGet(facts, words, context, into: &state.value.out)
                } else {
                    execute(facts, words, context, into: &state.value.out)
                }
                serveWaiting()
                return true
            }
            return sendCommand(connection, facts, words, context, to: target)
        }
        let caller = sessions[session].context.caller
        let start = Clock.ticks()
        defer { charge(caller, since: start, for: facts.command) }
        return runAnywhere(connection, session, facts, words)
    }

    /// Runs a command under CLIENT REPLY OFF or SKIP. Its reply is discarded, even if it is an
    /// error. SUBSCRIBE and similar commands are still confirmed, because a confirmation is not a
    /// reply. Earlier replies are flushed first, so that only this command's output is discarded.
    private mutating func commandWithoutReply(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPWords
    ) -> Bool {
        flushReplies(connection)
        resp.mutes = true
        resp.confirms = false
        let isTaken = command(connection, session, words)
        resp.mutes = false
        guard isTaken else { return false }
        countWrittenError(connection, of: lastCommand(of: connection))
        if sessions[session].replies != .on, !resp.confirms {
            resp.out.removeAll()
            store.revealedWrite = 0
        }
        if sessions[session].replies == .skip { sessions[session].replies = .on }
        if sessions[session].replies == .skipNext { sessions[session].replies = .skip }
        return true
    }

    /// Whether this client may run a command; if not, the error has been written. A subcommand must
    /// exist and have the right number of arguments, and commands that the command table marks as
    /// admin-only need the admin. Every command without a single fixed key is checked here before
    /// it is queued or executed.
    private mutating func mayRun(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) -> Bool {
        var flags = facts.flags
        switch facts.command {
        case .client, .config, .object, .command, .pubsub, .cluster, .slowlog, .latency, .memory,
            .acl, .script, .function, .xgroup, .xinfo:
            guard words.count > 1 else { break }
            guard let row = resp.out.subcommand(of: facts.command, words) else {
                return false
            }
            flags = row.flags
            sessions[session].lastSubcommand = row.name
        default: break
        }
        if let refusal = userRefusal(facts, words, sessions[session].context) {
            resp.out.error(refusal)
            return false
        }
        if flags.contains(.scripting), nodeState.options.everybodyRunsScripts {
            return true
        }
        guard flags.contains(.adminOnly), !mayAdminister(session) else { return true }
        resp.out.error(flags.contains(.scripting) ? Self.scriptsNeedAdmin : Self.adminNeeded)
        return false
    }

    /// Why a limit or a private space rules out a command, sent by a client or by a script.
    mutating func userRefusal(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext
    ) -> StaticString? {
        if words.count > Self.undividedKeysMax, hasTooManyKeys(facts, words) {
            return "ERR this command takes at most 4096 keys"
        }
        switch facts.command {
        case .mset, .msetnx:
            guard store.limits.quota != nil else { return nil }
            // The keys may be on other shards, so each counts as new.
            let bytes = (1..<words.count).reduce(0) { $0 + words[$1].count }
            let keys = words.count / 2
            let overheadBytes = keys * Quota.recordOverheadBytes
            return store.fitsQuota(keys: keys, bytes: bytes + overheadBytes, context.caller)
                ? nil : RedisError.overQuota
        case .publish where words[1].equals(Self.topologyChannel):
            // Clients trust this channel: they send their passwords to the members that its
            // messages name.
            return "NOPERM only the node publishes on this channel"
        case .publish, .spublish, .subscribe, .psubscribe, .ssubscribe, .pubsub:
            guard store.tables[context.table].space != .shared else { return nil }
            return "NOPERM API keys cannot use channels, which all users share: use /v1/subscribe"
        case .client
        where words.count > 2 && words[1].isOption("tracking") && words[2].isOption("on"):
            guard store.tables[context.table].space != .shared else { return nil }
            return "ERR client tracking is not available with an API key: use /v1/subscribe"
        default: return nil
        }
    }

    /// The most keys in a command that cannot run in parts. Other clients wait while it runs.
    private static var undividedKeysMax: Int { 4096 }

    @inline(never)
    private mutating func hasTooManyKeys(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        guard !isDivided(facts, words), !facts.command.runsScript else { return false }
        return facts.keys(words).dropFirst(Self.undividedKeysMax).contains { _ in true }
    }

    private static var scriptsNeedAdmin: StaticString {
        "NOPERM this user has no permissions to run scripts: AUTH as admin, or start the node with --scripts everyone"
    }

    private static var adminNeeded: StaticString {
        "NOPERM this user has no permissions to run this command: AUTH as admin"
    }

    /// Anybody can create an account, so an account gives no rights over the data of others.
    mutating func mayAdminister(_ session: RESPSessionID) -> Bool {
        let caller = sessions[session].context.caller
        if settings.hasAdmin { return caller.mayAdminister }
        return sessions[session].isTrusted && !caller.isSignedIn
    }

    /// Whether all keys that a command writes have a valid length. Checked before the command
    /// starts: a command that fails halfway leaves half of its writes.
    func hasStorableKeys(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        guard facts.hasKeys, facts.flags.contains(.write) else { return true }
        // Deleting a key that cannot exist is not an error.
        if facts.command == .del || facts.command == .unlink { return true }
        for place in facts.keys(words) {
            let count = words[place].count
            if count == 0 || count > Key.bytesMax { return false }
        }
        return true
    }

    /// How many keys a blocking command may name: all of them are locked while it looks for an
    /// element, and remembered while it waits.
    private static var waitedKeysMax: Int { 1024 }

    /// Whether the client may wait for these keys; if not, the error has been written. Checked
    /// before the keys are locked: a client must not lock keys that it may not access.
    private mutating func mayWait(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) -> Bool {
        let context = sessions[session].context
        var count = 0
        for place in facts.keys(words) {
            count += 1
            guard count <= Self.waitedKeysMax else {
                resp.out.error("ERR a blocking command takes at most 1024 keys")
                return false
            }
            if mayLock(words[place], context.table, context.caller) { continue }
            resp.out.error(RedisError.noPermission)
            return false
        }
        return true
    }

    /// Whether a command's channels and patterns are no longer than a key may be. A pattern may be
    /// compared at every position of a text, so two long ones would keep the shard busy for hours.
    func hasShortNames(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        let first: Int
        var last = words.count - 1
        switch facts.command {
        case .subscribe, .psubscribe, .ssubscribe, .keys, .scan: first = 1
        case .publish, .spublish:
            first = 1
            last = 1
        case .pubsub: first = 2
        case .config where words[1].isOption("get"): first = 2
        case .client where words[1].isOption("tracking"): first = 2
        case .command where words.count > 1 && words[1].isOption("list"): first = 2
        default: return true
        }
        guard first <= last else { return true }
        return (first...last).allSatisfy { words[$0].count <= Key.bytesMax }
    }

    /// Refuses an EXEC with arguments. As in Redis, this still ends the transaction.
    private mutating func refuseExec(_ session: RESPSessionID) {
        sessions[session].discardTransaction()
        resp.out.error(
            "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"
        )
    }

    mutating func breakQueue(_ session: RESPSessionID) {
        sessions[session].queue?.isBroken = true
    }

    /// True: the error is written. Commands that log in or give something back still run, and EXEC
    /// ends its transaction.
    @inline(never)
    mutating func refuseForMemory(_ session: RESPSessionID, _ facts: CommandFacts) -> Bool {
        guard refusesForMemory(sessions[session].context.caller), !facts.flags.contains(.noAuth)
        else { return false }
        switch facts.command {
        case .ping, .multi, .discard, .unwatch, .unsubscribe, .punsubscribe, .sunsubscribe:
            return false
        default: breakQueue(session)
        }
        guard facts.command != .exec else { return false }
        resp.out.error("OOM the node uses more memory than it can account for")
        return true
    }

    /// Refuses a command because the node is not fit to serve, or for memory. True: it is answered.
    @inline(never)
    private mutating func isRefusedNow(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts
    ) -> Bool {
        guard let why = unfitness, Self.isRefused(facts, for: why) else {
            return refuseForMemory(session, facts)
        }
        breakQueue(session)
        resp.out.error("CLUSTERDOWN ", "\(why.message)", "")
        if [.subscribe, .psubscribe, .ssubscribe].contains(facts.command) {
            connection.flags.insert(.closeAfterReply)
        }
        return true
    }

    private static func isRefused(_ facts: CommandFacts, for why: Unfitness) -> Bool {
        switch facts.command {
        case .publish, .spublish, .subscribe, .psubscribe, .ssubscribe: true
        case .ping, .client, .config, .cluster: false
        // A command that may run while the node loads needs no records.
        default: why == .wrongData && !facts.flags.contains(.loading)
        }
    }

    // MARK: Commands of any shape

    /// Runs commands without a key, commands with several keys, and session commands.
    mutating func runAnywhere(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> Bool {
        let state = respState
        resp.out.version = sessions[session].context.version
        switch facts.command {
        case .multi, .exec, .discard, .watch, .unwatch:
            countCommand(facts)
            defer { watchShare(connection) }
            return transaction(connection, session, facts, words)
        case .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe, .sunsubscribe:
            countCommand(facts)
            subscription(connection, session, facts, words)
        case .client where asksForClients(words) && nodeState.shardCount > 1:
            return coordinate(connection, session, facts, words)
        case .hello, .auth, .select, .quit, .reset, .client, .monitor, .acl, .readonly, .readwrite:
            // Another shard keeps the order of a connection's commands only if they have one payer.
            let mayChangeUser = [.hello, .auth, .reset].contains(facts.command)
            if mayChangeUser, !resp.mustSend, pauseForEarlier(connection) { return false }
            countCommand(facts)
            let startNs = isMeasured(facts) ? Clock.monotonicNs() : 0
            sessionCommand(connection, session, facts, words)
            if startNs != 0 { noteDuration(facts, words, since: startNs) }
        case .config where !sessions[session].isSubscribed && optionChange(words) != nil:
            return changeOption(connection, facts, words)
        case .function where changesLibraries(words):
            // The connection's next command may call a function, so it has to wait for this one.
            return coordinate(connection, session, facts, words)
        case .ping where hasOverdueScript && mayAdminister(session):
            // A client that may kill the script gets BUSY, as in Redis. Other clients are served.
            resp.out.error(Self.busyScript)
        case .publish where !sessions[session].context.hasWaited,
            .spublish where !sessions[session].context.hasWaited:
            return publishInTurn(connection, session, facts, words)
        case .save:
            // The connection's earlier writes may still be on their way to other shards.
            if !resp.mustSend, pauseForEarlier(connection) { return false }
            countCommand(facts)
            save(connection, session)
        case .xread where facts.flags.contains(.blocking) && !facts.blocks(words),
            .xreadgroup where facts.flags.contains(.blocking) && !facts.blocks(words):
            return runAnywhere(connection, session, facts.unblocking, words)
        case .eval, .evalsha, .evalRO, .evalshaRO, .fcall, .fcallRO:
            countCommand(facts)
            guard hasScript(facts, words, into: &state.value.out) else { return true }
            if runDirectly(connection, session, facts, words) { return true }
            return coordinate(connection, session, facts, words)
        default:
            let context = sessions[session].context
            if isDivided(facts, words) { return coordinate(connection, session, facts, words) }
            let mayWait = facts.flags.contains(.blocking)
            switch reach(of: facts, words, context) {
            case .here where !hasLocks && !mayWait && !isLong(facts, words, context):
                execute(facts, words, context, into: &state.value.out)
                serveWaiting()
                if words.count > 2 || !facts.flags.contains(.fast) { turn.isClockDue = true }
            case .here: return sendCommand(connection, facts, words, context, to: number)
            case .shard(let target):
                return sendCommand(connection, facts, words, context, to: target)
            case .many:
                guard coordinate(connection, session, facts, words) else { return false }
                if mayWait, connection.flags.contains(.awaitsReply) {
                    connection.flags.insert(.waiting)
                }
            }
        }
        return true
    }

    /// Which shards a command involves.
    enum Reach: Equatable {
        case here
        case shard(Int)
        case many
    }

    mutating func reach(of facts: CommandFacts, _ words: RESPWords, _ context: RESPContext) -> Reach
    {
        guard nodeState.shardCount > 1 else { return .here }
        switch facts.command {
        case .randomkey: return .many
        case .debug:
            if words[1].isOption("digest") || words[1].isOption("populate") { return .many }
            guard words.count > 2,
                words[1].isOption("object") || words[1].isOption("digest-value")
            else { return .here }
            let target = store.shard(of: words[2], in: context.table)
            return target == number ? .here : .shard(target)
        case .memory:
            guard words.count > 2, words[1].isOption("usage") else { return .here }
            let target = store.shard(of: words[2], in: context.table)
            return target == number ? .here : .shard(target)
        case .function where changesLibraries(words):
            let target = librariesShard()
            return target == number ? .here : .shard(target)
        case .client: return asksForClients(words) ? .many : .here
        case .info: return RedisInfo.asksForDatabases(words) ? .many : .here
        case .scan:
            guard words.count > 1 else { return .here }
            let cursor = ScanCursor(words[1])
            // Each shard gets a copy, so limit the words: SCAN with all options has eight.
            if cursor == .end, words.count <= 8 { return .many }
            let shard = cursor?.shard ?? number
            let target = min(shard, nodeState.shardCount - 1)
            return target == number ? .here : .shard(target)
        case .object:
            guard words.count == 3 else { return .here }
            let target = store.shard(of: words[2], in: context.table)
            return target == number ? .here : .shard(target)
        case .sort, .sortRO: if sortsByOtherKeys(words) { return .many }
        default: if facts.acrossShards == .everyShard { return .many }
        }
        var target = -1
        for place in facts.keys(words) {
            let shard = store.shard(of: words[place], in: context.table)
            if target < 0 { target = shard }
            if shard != target { return .many }
        }
        if facts.command == .copy, let table = targetTable(facts, words, context) {
            let shard = store.shard(of: words[2], in: table)
            if shard != target { return .many }
        }
        if facts.command == .move, let table = targetTable(facts, words, context) {
            let shard = store.shard(of: words[1], in: table)
            if shard != target { return .many }
        }
        return target == number || target < 0 ? .here : .shard(target)
    }

    // MARK: Errors

    static var denied: StaticString {
        "DENIED Needletail is running in protected mode: without AUTH it serves only clients on the same machine, on an address that no other machine can reach. Send AUTH <user> <secret>; create a user with POST /auth/<user>."
    }
}
