import Cluster
import Keyspace
import Machine
import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Decides what happens to a command: it is refused, queued, executed here, or sent to the shard
/// that owns its keys.
enum Dispatch {
    /// False: the target shard is too busy now, and the command must be tried again.
    static func command(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        var wasMonitored = false
        if shard[.sessions][session].isUnusual {
            if shard[.sessions][session].replies != .on, !shard[.redis].mutes {
                return commandWithoutReply(connection, session, words, on: &shard)
            }
            if shard[.sessions][session].logsRefusals, !shard.metrics.loggedRequests.isOpen {
                return RefusedCommands.notedCommand(connection, session, words, on: &shard)
            }
            wasMonitored = exchange(&shard[.sessions][session].isNextMonitored, with: false)
        }
        // Reads that stand together share one check of the session's ID.
        let hasExpired = shard.turn.wallMs >= shard[.sessions][session].apiKeyEndsAtMs
        let isOrdinary =
            shard[.sessions][session].isServed && shard[.sessions][session].queue == nil
            && !shard[.sessions][session].isSubscribed
        shard[.sessions][session].lastMs = shard.turn.nowMs
        if hasExpired {
            shard[.redis].out.writeError("NOAUTH the API key has expired")
            ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
            connection.flags.insert(.closeAfterReply)
            return true
        }
        guard let facts = shard[.redis].lookup.find(words[0]) else {
            Self.refuseUnknownCommand(words, for: connection, in: session, on: &shard)
            return true
        }
        shard[.sessions][session].lastCommand = facts.command
        guard facts.acceptsArgumentCount(words.count) else {
            if facts.command == .exec {
                refuseExec(session, on: &shard)
                return true
            }
            breakQueue(session, on: &shard)
            shard[.redis].out.wrongArity(facts.command)
            return true
        }
        if !isOrdinary, !shard[.sessions][session].isServed, !facts.flags.contains(.noAuth) {
            shard[.redis].out.writeError(denied)
            return true
        }
        if shard.isLoading, !facts.flags.contains(.loading) {
            shard[.redis].out.writeError("LOADING Redis is loading the dataset in memory")
            return true
        }
        if shard.turn.isRestricted, isRefusedNow(connection, session, facts, on: &shard) {
            return true
        }
        if words.count > 1024, shard[.sessions][session].context.caller.isOrdinaryUser,
            let refusal = Call.wordsRefusal(facts, words)
        {
            breakQueue(session, on: &shard)
            shard[.redis].out.writeError(refusal)
            return true
        }
        if !facts.hasOneKey, !mayRun(session, facts, words, on: &shard) {
            breakQueue(session, on: &shard)
            return true
        }
        if !facts.hasOneKey, !hasStorableKeys(facts, words) {
            breakQueue(session, on: &shard)
            shard[.redis].out.writeError(
                RedisError.refusal(.tooLarge, isInCluster: shard.store.isInCluster))
            return true
        }
        if facts.flags.contains(.blocking), !mayWait(session, facts, words, on: &shard) {
            breakQueue(session, on: &shard)
            return true
        }
        if !facts.hasOneKey, !hasShortNames(facts, words) {
            breakQueue(session, on: &shard)
            shard[.redis].out.writeError(RedisError.longPattern)
            return true
        }
        let hooks = shard[.redis].shared.hooks
        if !hooks.isEmpty {
            let dueHooks = wasMonitored ? hooks.subtracting(.monitors) : hooks
            switch Monitors.take(dueHooks, connection, session, facts, words, on: &shard) {
            case .proceed: break
            case .isAnswered: return true
            case .waits:
                shard[.sessions][session].isNextMonitored = wasMonitored
                return false
            }
        }
        if !isOrdinary, answersWithoutRunning(session, facts, words, on: &shard) { return true }
        if shard[.redis].mutes, facts.flags.contains(.readonly) {
            // Skip the read: its only effect is the reply, which would be discarded.
            InfoCommand.countCommand(facts, on: &shard)
            return true
        }
        shard[.redis].served = connection.number
        defer { shard[.redis].served = nil }
        if runCommand(connection, session, facts, words, on: &shard) { return true }
        shard[.sessions][session].isNextMonitored = hooks.contains(.monitors)
        return false
    }

    @inline(never)
    private static func refuseUnknownCommand(
        _ words: RESPArguments, for connection: Connection, in session: RESPSessionID,
        on shard: inout Shard
    ) {
        if words[0].equalsOption("post") || words[0].equalsOption("host:") {
            // Browsers let a web page send a form to this port, with Redis commands in the body.
            // Close the connection before the body is parsed.
            connection.flags.insert(.closeAfterReply)
            return
        }
        breakQueue(session, on: &shard)
        shard[.redis].out.unknownCommand(words)
        ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
    }

    /// True: the command was queued after MULTI, or answered as a subscriber's.
    private static func answersWithoutRunning(
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        if shard[.sessions][session].queue != nil, Multi.queue(session, facts, words, on: &shard) {
            return true
        }
        guard shard[.sessions][session].isSubscribed, shard[.sessions][session].context.version == 2
        else {
            return false
        }
        return !PubSub.isAllowedWhileSubscribed(facts, words, on: &shard)
    }

    @inline(__always)
    private static func runCommand(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        if facts.hasOneKey {
            let key = words[Int(facts.firstKey)]
            let context = shard[.sessions][session].context
            let target = shard.store.shard(of: key, in: context.table)
            if target == shard.shardIndex, !shard.hasLocks,
                !LongCommands.isLong(facts, words, context, on: &shard)
            {
                let state = unsafe shard.stateAddress(of: .redis)
                shard[.redis].out.version = context.version
                if facts.command == .get, !Durations.isMeasured(facts, on: shard) {
                    unsafe Execution.executeGet(
                        facts, words, context, into: &state.pointee.out, on: &shard)
                } else {
                    unsafe Execution.execute(
                        facts, words, context, into: &state.pointee.out, on: &shard)
                }
                Blocking.serveWaiting(on: &shard)
                return true
            }
            return CommandMail.sendCommand(
                connection, facts, words, context, to: target, on: &shard)
        }
        let caller = shard[.sessions][session].context.caller
        let start = Clock.cycleCount()
        defer { shard.chargeTime(to: caller, since: start, for: facts.command) }
        return runAnywhere(connection, session, facts, words, on: &shard)
    }

    /// Runs a command under CLIENT REPLY OFF or SKIP. Its reply is discarded, even if it is an
    /// error. SUBSCRIBE and similar commands are still confirmed, because a confirmation is not a
    /// reply. Earlier replies are flushed first, so that only this command's output is discarded.
    private static func commandWithoutReply(
        _ connection: Connection, _ session: RESPSessionID, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        Sessions.flushReplies(connection, on: &shard)
        shard[.redis].mutes = true
        shard[.redis].confirms = false
        let isTaken = command(connection, session, words, on: &shard)
        shard[.redis].mutes = false
        guard isTaken else { return false }
        ErrorCounting.countWrittenError(
            connection, of: ErrorCounting.lastCommand(of: connection, on: shard), on: &shard)
        if shard[.sessions][session].replies != .on, !shard[.redis].confirms {
            shard[.redis].out.removeAll()
            shard.store.revealedWrite = 0
        }
        if shard[.sessions][session].replies == .skip { shard[.sessions][session].replies = .on }
        if shard[.sessions][session].replies == .skipNext {
            shard[.sessions][session].replies = .skip
        }
        return true
    }

    /// Whether this client may run a command; if not, the error has been written. A subcommand must
    /// exist and have the right number of arguments, and commands that the command table marks as
    /// admin-only need the admin. Every command without a single fixed key is checked here before
    /// it is queued or executed.
    private static func mayRun(
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        var flags = facts.flags
        switch facts.command {
        case .client, .config, .object, .command, .pubsub, .cluster, .slowlog, .latency, .memory,
            .acl, .script, .function, .xgroup, .xinfo:
            guard words.count > 1 else { break }
            guard let row = shard[.redis].out.subcommand(of: facts.command, words) else {
                return false
            }
            flags = row.flags
            shard[.sessions][session].lastSubcommand = row.name
        default: break
        }
        if let refusal = userRefusal(facts, words, shard[.sessions][session].context, on: &shard) {
            shard[.redis].out.writeError(refusal)
            return false
        }
        if flags.contains(.scripting), Scripting.areOpenToAll(on: shard) {
            return true
        }
        guard flags.contains(.adminOnly), !mayAdminister(session, on: &shard) else { return true }
        shard[.redis].out.writeError(flags.contains(.scripting) ? scriptsNeedAdmin : adminNeeded)
        return false
    }

    /// Why a limit or a private space rules out a command, sent by a client or by a script.
    static func userRefusal(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: inout Shard
    ) -> StaticString? {
        if words.count > undividedKeysMax, hasTooManyKeys(facts, words) {
            return "ERR this command takes at most 4096 keys"
        }
        switch facts.command {
        case .mset, .msetnx:
            guard shard.store.limits.quota != nil else { return nil }
            // The keys may be on other shards, so each counts as new.
            let bytes = (1..<words.count).reduce(0) { $0 + words[$1].count }
            let keys = words.count / 2
            let overheadBytes = keys * Quota.recordOverheadBytes
            return shard.store.fitsQuota(
                keys: keys, bytes: bytes + overheadBytes, caller: context.caller)
                ? nil : RedisError.overQuota
        case .publish where words[1].equals(ServerCommands.topologyChannel):
            // Clients trust this channel: they send their passwords to the members that its
            // messages name.
            return "NOPERM only the node publishes on this channel"
        case .publish, .spublish, .subscribe, .psubscribe, .ssubscribe, .pubsub:
            guard shard.store.tables[context.table].space != .shared else { return nil }
            return "NOPERM API keys cannot use channels, which all users share: use /v1/subscribe"
        case .client
        where words.count > 2 && words[1].equalsOption("tracking") && words[2].equalsOption("on"):
            guard shard.store.tables[context.table].space != .shared else { return nil }
            return "ERR client tracking is not available with an API key: use /v1/subscribe"
        default: return nil
        }
    }

    /// The most keys in a command that cannot run in parts. Other clients wait while it runs.
    private static var undividedKeysMax: Int { 4096 }

    @inline(never)
    private static func hasTooManyKeys(_ facts: CommandMetadata, _ words: RESPArguments) -> Bool {
        guard !KeyBatches.isDivided(facts, words), !facts.command.runsScript else { return false }
        return facts.keyIndices(in: words).dropFirst(undividedKeysMax).contains { _ in true }
    }

    private static var scriptsNeedAdmin: StaticString {
        "NOPERM this user has no permissions to run scripts: AUTH as admin, or start the node with --scripts everyone"
    }

    private static var adminNeeded: StaticString {
        "NOPERM this user has no permissions to run this command: AUTH as admin"
    }

    /// Anybody can create an account, so an account gives no rights over the data of others.
    static func mayAdminister(_ session: RESPSessionID, on shard: inout Shard) -> Bool {
        let caller = shard[.sessions][session].context.caller
        if shard.settings.hasAdmin { return caller.mayAdminister }
        return shard[.sessions][session].isTrusted && !caller.isSignedIn
    }

    /// Whether all keys that a command writes have a valid length. Checked before the command
    /// starts: a command that fails halfway leaves half of its writes.
    static func hasStorableKeys(_ facts: CommandMetadata, _ words: RESPArguments) -> Bool {
        guard facts.hasKeys, facts.flags.contains(.write) else { return true }
        // Deleting a key that cannot exist is not an error.
        if facts.command == .del || facts.command == .unlink { return true }
        for place in facts.keyIndices(in: words) {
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
    private static func mayWait(
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        let context = shard[.sessions][session].context
        var count = 0
        for place in facts.keyIndices(in: words) {
            count += 1
            guard count <= waitedKeysMax else {
                shard[.redis].out.writeError("ERR a blocking command takes at most 1024 keys")
                return false
            }
            if shard.mayLock(words[place], in: context.table, user: context.caller) { continue }
            shard[.redis].out.writeError(RedisError.noPermission)
            return false
        }
        return true
    }

    /// Whether a command's channels and patterns are no longer than a key may be. A pattern may be
    /// compared at every position of a text, so two long ones would keep the shard busy for hours.
    static func hasShortNames(_ facts: CommandMetadata, _ words: RESPArguments) -> Bool {
        let first: Int
        var last = words.count - 1
        switch facts.command {
        case .subscribe, .psubscribe, .ssubscribe, .keys, .scan: first = 1
        case .publish, .spublish:
            first = 1
            last = 1
        case .pubsub: first = 2
        case .config where words[1].equalsOption("get"): first = 2
        case .client where words[1].equalsOption("tracking"): first = 2
        case .command where words.count > 1 && words[1].equalsOption("list"): first = 2
        default: return true
        }
        guard first <= last else { return true }
        return (first...last).allSatisfy { words[$0].count <= Key.bytesMax }
    }

    /// Refuses an EXEC with arguments. As in Redis, this still ends the transaction.
    private static func refuseExec(_ session: RESPSessionID, on shard: inout Shard) {
        shard[.sessions][session].discardTransaction()
        shard[.redis].out.writeError(
            "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"
        )
    }

    static func breakQueue(_ session: RESPSessionID, on shard: inout Shard) {
        shard[.sessions][session].queue?.isBroken = true
    }

    /// True: the error is written. Commands that log in or give something back still run, and EXEC
    /// ends its transaction.
    @inline(never)
    static func refuseForMemory(
        _ session: RESPSessionID, _ facts: CommandMetadata, on shard: inout Shard
    ) -> Bool {
        guard shard.isRefusedForMemory(shard[.sessions][session].context.caller),
            !facts.flags.contains(.noAuth)
        else { return false }
        switch facts.command {
        case .ping, .multi, .discard, .unwatch, .unsubscribe, .punsubscribe, .sunsubscribe:
            return false
        default: breakQueue(session, on: &shard)
        }
        guard facts.command != .exec else { return false }
        shard[.redis].out.writeError("OOM the node uses more memory than it can account for")
        return true
    }

    /// Refuses a command because the node is not fit to serve, or for memory. True: it is answered.
    @inline(never)
    private static func isRefusedNow(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        on shard: inout Shard
    ) -> Bool {
        guard let why = shard.notReadyReason, isRefused(facts, for: why) else {
            return refuseForMemory(session, facts, on: &shard)
        }
        breakQueue(session, on: &shard)
        shard[.redis].out.error("CLUSTERDOWN ", "\(why.message)", "")
        if [.subscribe, .psubscribe, .ssubscribe].contains(facts.command) {
            connection.flags.insert(.closeAfterReply)
        }
        return true
    }

    private static func isRefused(_ facts: CommandMetadata, for why: NotReadyReason) -> Bool {
        switch facts.command {
        case .publish, .spublish, .subscribe, .psubscribe, .ssubscribe: true
        case .ping, .client, .config, .cluster: false
        // A command that may run while the node loads needs no records.
        default: why == .wrongData && !facts.flags.contains(.loading)
        }
    }

    // MARK: Commands of any shape

    /// Runs commands without a key, commands with several keys, and session commands.
    static func runAnywhere(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        shard[.redis].out.version = shard[.sessions][session].context.version
        switch facts.command {
        case .multi, .exec, .discard, .watch, .unwatch:
            InfoCommand.countCommand(facts, on: &shard)
            defer { shard.endShareIfTimeIsUp(connection) }
            return Multi.transaction(connection, session, facts, words, on: &shard)
        case .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe, .sunsubscribe:
            InfoCommand.countCommand(facts, on: &shard)
            PubSub.subscription(connection, session, facts, words, on: &shard)
        case .client where ClientList.asksForClients(words) && shard.shardCount > 1:
            return Coordinator.coordinate(connection, session, facts, words, on: &shard)
        case .hello, .auth, .select, .quit, .reset, .client, .monitor, .acl, .readonly, .readwrite:
            // Another shard keeps the order of a connection's commands only if they have one
            // tenant.
            let mayChangeUser = [.hello, .auth, .reset].contains(facts.command)
            if mayChangeUser, !shard[.redis].mustSend,
                shard.pauseIfEarlierRepliesPending(connection)
            {
                return false
            }
            InfoCommand.countCommand(facts, on: &shard)
            let startNs = Durations.isMeasured(facts, on: shard) ? Clock.monotonicNs() : 0
            SessionCommands.sessionCommand(connection, session, facts, words, on: &shard)
            if startNs != 0 { Durations.noteDuration(facts, words, since: startNs, on: &shard) }
        case .config
        where !shard[.sessions][session].isSubscribed
            && OptionChanges.optionChange(words, on: &shard) != nil:
            return OptionChanges.changeOption(connection, facts, words, on: &shard)
        case .function where FunctionCommand.changesLibraries(words):
            // The connection's next command may call a function, so it has to wait for this one.
            return Coordinator.coordinate(connection, session, facts, words, on: &shard)
        case .ping
        where Scripting.hasOverdueScript(on: &shard) && mayAdminister(session, on: &shard):
            // A client that may kill the script gets BUSY, as in Redis. Other clients are served.
            shard[.redis].out.writeError(Scripting.busyScript)
        case .publish where !shard[.sessions][session].context.hasWaited,
            .spublish where !shard[.sessions][session].context.hasWaited:
            return TopicChannels.publishInTurn(connection, session, facts, words, on: &shard)
        case .save:
            // The connection's earlier writes may still be on their way to other shards.
            if !shard[.redis].mustSend, shard.pauseIfEarlierRepliesPending(connection) {
                return false
            }
            InfoCommand.countCommand(facts, on: &shard)
            SaveCommands.save(connection, session, on: &shard)
        case .xread where facts.flags.contains(.blocking) && !facts.mayBlock(words),
            .xreadgroup where facts.flags.contains(.blocking) && !facts.mayBlock(words):
            return runAnywhere(connection, session, facts.nonBlocking, words, on: &shard)
        case .eval, .evalsha, .evalRO, .evalshaRO, .fcall, .fcallRO:
            InfoCommand.countCommand(facts, on: &shard)
            guard unsafe Scripting.hasScript(facts, words, into: &state.pointee.out, on: &shard)
            else { return true }
            if DirectScripts.runDirectly(connection, session, facts, words, on: &shard) {
                return true
            }
            return Coordinator.coordinate(connection, session, facts, words, on: &shard)
        default:
            let context = shard[.sessions][session].context
            if KeyBatches.isDivided(facts, words) {
                return Coordinator.coordinate(connection, session, facts, words, on: &shard)
            }
            let mayWait = facts.flags.contains(.blocking)
            switch reach(of: facts, words, context, on: &shard) {
            case .here
            where !shard.hasLocks && !mayWait
                && !LongCommands.isLong(facts, words, context, on: &shard):
                unsafe Execution.execute(
                    facts, words, context, into: &state.pointee.out, on: &shard)
                Blocking.serveWaiting(on: &shard)
                if words.count > 2 || !facts.flags.contains(.fast) { shard.turn.isClockDue = true }
            case .here:
                return CommandMail.sendCommand(
                    connection, facts, words, context, to: shard.shardIndex, on: &shard)
            case .shard(let target):
                return CommandMail.sendCommand(
                    connection, facts, words, context, to: target, on: &shard)
            case .many:
                guard Coordinator.coordinate(connection, session, facts, words, on: &shard) else {
                    return false
                }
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

    static func reach(
        of facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: inout Shard
    ) -> Reach {
        guard shard.shardCount > 1 else { return .here }
        switch facts.command {
        case .randomkey: return .many
        case .debug:
            if words[1].equalsOption("digest") || words[1].equalsOption("populate") { return .many }
            guard words.count > 2,
                words[1].equalsOption("object") || words[1].equalsOption("digest-value")
            else { return .here }
            let target = shard.store.shard(of: words[2], in: context.table)
            return target == shard.shardIndex ? .here : .shard(target)
        case .memory:
            guard words.count > 2, words[1].equalsOption("usage") else { return .here }
            let target = shard.store.shard(of: words[2], in: context.table)
            return target == shard.shardIndex ? .here : .shard(target)
        case .function where FunctionCommand.changesLibraries(words):
            let target = FunctionCommand.librariesShard(on: &shard)
            return target == shard.shardIndex ? .here : .shard(target)
        case .client: return ClientList.asksForClients(words) ? .many : .here
        case .info: return RedisInfo.needsDatabaseMetrics(for: words) ? .many : .here
        case .scan:
            guard words.count > 1 else { return .here }
            let cursor = ScanCursor(words[1])
            // Each shard gets a copy, so limit the words: SCAN with all options has eight.
            if cursor == .end, words.count <= 8 { return .many }
            let index = cursor?.shard ?? shard.shardIndex
            let target = min(index, shard.shardCount - 1)
            return target == shard.shardIndex ? .here : .shard(target)
        case .object:
            guard words.count == 3 else { return .here }
            let target = shard.store.shard(of: words[2], in: context.table)
            return target == shard.shardIndex ? .here : .shard(target)
        case .sort, .sortRO: if SortingAcross.sortsByOtherKeys(words) { return .many }
        default: if facts.acrossShards == .everyShard { return .many }
        }
        var target = -1
        for place in facts.keyIndices(in: words) {
            let index = shard.store.shard(of: words[place], in: context.table)
            if target < 0 { target = index }
            if index != target { return .many }
        }
        if facts.command == .copy,
            let table = Execution.targetTable(facts, words, context, on: shard)
        {
            let index = shard.store.shard(of: words[2], in: table)
            if index != target { return .many }
        }
        if facts.command == .move,
            let table = Execution.targetTable(facts, words, context, on: shard)
        {
            let index = shard.store.shard(of: words[1], in: table)
            if index != target { return .many }
        }
        return target == shard.shardIndex || target < 0 ? .here : .shard(target)
    }

    // MARK: Errors

    static var denied: StaticString {
        "DENIED Needletail is running in protected mode: without AUTH it serves only clients on the same machine, on an address that no other machine can reach. Send AUTH <user> <secret>; create a user with POST /auth/<user>."
    }
}
