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
    static func dispatchCommand(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        var wasMonitored = false
        if shard[.redis].sessions[session].needsSlowPath {
            if shard[.redis].sessions[session].replies != .on, !shard[.redis].isReplyMuted {
                return dispatchMutedCommand(connection, session, arguments: arguments, on: &shard)
            }
            if shard[.redis].sessions[session].logsRefusals, !shard.metrics.loggedRequests.isOpen {
                return RefusedCommands.dispatchAndLogRefusal(
                    connection, session, arguments: arguments, on: &shard)
            }
            wasMonitored = exchange(&shard[.redis].sessions[session].isNextMonitored, with: false)
        }
        // Reads that stand together share one check of the session's ID.
        let hasExpired = shard.turn.wallMs >= shard[.redis].sessions[session].apiKeyEndsAtMs
        let isOrdinary =
            shard[.redis].sessions[session].isAuthorized
            && !shard[.redis].sessions[session].multi.isOpen
            && !shard[.redis].sessions[session].isSubscribed
        shard[.redis].sessions[session].lastMs = shard.turn.nowMs
        if hasExpired {
            shard[.redis].out.writeError("NOAUTH the API key has expired")
            ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
            connection.flags.insert(.closeAfterReply)
            return true
        }
        guard let metadata = shard[.redis].lookup.find(arguments[0]) else {
            Self.refuseUnknownCommand(arguments, for: connection, in: session, on: &shard)
            return true
        }
        shard[.redis].sessions[session].lastCommand = metadata.command
        guard metadata.acceptsArgumentCount(arguments.count) else {
            refuseWrongArity(of: metadata, in: session, on: &shard)
            return true
        }
        if !isOrdinary, !shard[.redis].sessions[session].isAuthorized,
            !metadata.flags.contains(.noAuth)
        {
            shard[.redis].out.writeError(deniedError)
            return true
        }
        if shard.isLoading, !metadata.flags.contains(.loading) {
            return refuse(
                with: "LOADING Redis is loading the dataset in memory", in: session, on: &shard)
        }
        if shard.turn.mayRefuseRequests,
            refuseIfUnavailable(connection, session, metadata: metadata, on: &shard)
        {
            return true
        }
        if arguments.count > 1024, shard[.redis].sessions[session].context.caller.isOrdinaryUser,
            let refusal = Call.argumentCountRefusal(metadata, arguments)
        {
            return refuse(with: refusal, in: session, on: &shard)
        }
        if !metadata.hasOneKey,
            !mayRun(session, metadata: metadata, arguments: arguments, on: &shard)
        {
            failOpenTransaction(session, on: &shard)
            return true
        }
        if !metadata.hasOneKey, !hasStorableKeys(metadata, arguments) {
            let error = RedisError.message(for: .tooLarge, isInCluster: shard.store.isInCluster)
            return refuse(with: error, in: session, on: &shard)
        }
        if metadata.flags.contains(.blocking),
            !mayBlock(session, metadata: metadata, arguments: arguments, on: &shard)
        {
            failOpenTransaction(session, on: &shard)
            return true
        }
        if !metadata.hasOneKey, !hasShortChannelsAndPatterns(metadata, arguments) {
            return refuse(with: RedisError.longPattern, in: session, on: &shard)
        }
        let hooks = shard[.redis].shared.hooks
        if !hooks.isEmpty {
            let verdict = Monitors.runHooks(
                wasMonitored ? hooks.subtracting(.monitors) : hooks, for: connection,
                session: session, metadata: metadata, arguments: arguments, on: &shard)
            if verdict == .waits { shard[.redis].sessions[session].isNextMonitored = wasMonitored }
            if verdict != .proceed { return verdict == .handled }
        }
        if !isOrdinary,
            interceptIfInMultiOrSubscribed(
                session, metadata: metadata, arguments: arguments, on: &shard)
        {
            return true
        }
        if shard[.redis].isReplyMuted, metadata.flags.contains(.readonly) {
            // Skip the read: its only effect is the reply, which would be discarded.
            InfoCommand.countCommand(metadata, on: &shard)
            return true
        }
        shard[.redis].currentConnection = connection.number
        defer { shard[.redis].currentConnection = nil }
        if routeCommand(connection, session, metadata: metadata, arguments: arguments, on: &shard) {
            return true
        }
        shard[.redis].sessions[session].isNextMonitored = hooks.contains(.monitors)
        return false
    }

    /// Writes the error, and fails the session's open transaction. Always true: the command is handled.
    @inline(never)
    private static func refuse(
        with error: StaticString, in session: RESPSessionID, on shard: inout Shard
    ) -> Bool {
        failOpenTransaction(session, on: &shard)
        shard[.redis].out.writeError(error)
        return true
    }

    @inline(never)
    private static func refuseWrongArity(
        of metadata: CommandMetadata, in session: RESPSessionID, on shard: inout Shard
    ) {
        if metadata.command == .exec { return refuseMalformedExec(session, on: &shard) }
        failOpenTransaction(session, on: &shard)
        shard[.redis].out.writeWrongArityError(metadata.command)
    }

    @inline(never)
    private static func refuseUnknownCommand(
        _ arguments: RESPArguments, for connection: Connection, in session: RESPSessionID,
        on shard: inout Shard
    ) {
        if arguments[0].equalsOption("post") || arguments[0].equalsOption("host:") {
            // Browsers let a web page send a form to this port, with Redis commands in the body.
            // Close the connection before the body is parsed.
            connection.flags.insert(.closeAfterReply)
            return
        }
        failOpenTransaction(session, on: &shard)
        shard[.redis].out.writeUnknownCommandError(arguments)
        ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
    }

    /// True: the command was queued after MULTI, or answered as a subscriber's.
    private static func interceptIfInMultiOrSubscribed(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        if shard[.redis].sessions[session].multi.isOpen,
            Multi.queueCommand(session, metadata: metadata, arguments: arguments, on: &shard)
        {
            return true
        }
        guard shard[.redis].sessions[session].isSubscribed,
            shard[.redis].sessions[session].context.version == 2
        else {
            return false
        }
        return !PubSub.isAllowedWhileSubscribed(metadata, arguments, on: &shard)
    }

    @inline(__always)
    private static func routeCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        if metadata.hasOneKey {
            let key = arguments[Int(metadata.firstKey)]
            let context = shard[.redis].sessions[session].context
            let target = shard.store.shard(of: key, in: context.table)
            if target == shard.shardIndex, !shard.hasLocks,
                !LongCommands.isLong(metadata, arguments, context: context, on: &shard)
            {
                let state = unsafe shard.stateAddress(of: .redis)
                shard[.redis].out.version = context.version
                if metadata.command == .get, !Durations.shouldTime(metadata, on: shard) {
                    unsafe Execution.executeGet(
                        metadata, arguments, context: context, into: &state.pointee.out, on: &shard)
                } else {
                    unsafe Execution.execute(
                        metadata, arguments, context: context, into: &state.pointee.out, on: &shard)
                }
                Blocking.serveBlockedClients(on: &shard)
                return true
            }
            return CommandMail.sendCommand(
                for: connection, metadata: metadata, arguments: arguments, context: context,
                to: target, on: &shard)
        }
        let caller = shard[.redis].sessions[session].context.caller
        let start = Clock.cycleCount()
        defer { shard.chargeTime(to: caller, since: start, for: metadata.command) }
        return routeGeneralCommand(
            connection, session, metadata: metadata, arguments: arguments, on: &shard)
    }

    /// Runs a command under CLIENT REPLY OFF or SKIP. Its reply is discarded, even if it is an
    /// error. SUBSCRIBE and similar commands are still confirmed, because a confirmation is not a
    /// reply. Earlier replies are flushed first, so that only this command's output is discarded.
    private static func dispatchMutedCommand(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        Sessions.flushReplies(connection, on: &shard)
        shard[.redis].isReplyMuted = true
        shard[.redis].wroteConfirmation = false
        let isHandled = dispatchCommand(connection, session, arguments: arguments, on: &shard)
        shard[.redis].isReplyMuted = false
        guard isHandled else { return false }
        ErrorCounting.countWrittenError(
            connection, of: ErrorCounting.lastCommand(of: connection, on: shard), on: &shard)
        if shard[.redis].sessions[session].replies != .on, !shard[.redis].wroteConfirmation {
            shard[.redis].out.removeAll()
            shard.store.commitPoint.takeRevealed()
        }
        if shard[.redis].sessions[session].replies == .skip {
            shard[.redis].sessions[session].replies = .on
        }
        if shard[.redis].sessions[session].replies == .skipNext {
            shard[.redis].sessions[session].replies = .skip
        }
        return true
    }

    /// Whether this client may run a command; if not, the error has been written. A subcommand must
    /// exist and have the right number of arguments, and commands that the command table marks as
    /// admin-only need the admin. Every command without a single fixed key is checked here before
    /// it is queued or executed.
    private static func mayRun(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        var flags = metadata.flags
        switch metadata.command {
        case .client, .config, .object, .command, .pubsub, .cluster, .slowlog, .latency, .memory,
            .acl, .script, .function, .xgroup, .xinfo:
            guard arguments.count > 1 else { break }
            guard let row = shard[.redis].out.requireSubcommand(of: metadata.command, arguments)
            else {
                return false
            }
            flags = row.flags
            shard[.redis].sessions[session].lastSubcommand = row.name
        default: break
        }
        if let refusal = userRefusal(
            metadata, arguments, context: shard[.redis].sessions[session].context, on: &shard)
        {
            shard[.redis].out.writeError(refusal)
            return false
        }
        if flags.contains(.scripting), Scripting.mayEveryoneRunScripts(on: shard) {
            return true
        }
        guard flags.contains(.adminOnly), !mayAdminister(session, on: &shard) else { return true }
        shard[.redis].out.writeError(
            flags.contains(.scripting) ? scriptsNeedAdminError : adminNeededError)
        return false
    }

    /// Why a limit or a private space rules out a command, sent by a client or by a script.
    static func userRefusal(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> StaticString? {
        if arguments.count > undividedKeysMax, hasTooManyKeys(metadata, arguments) {
            return "ERR this command takes at most 4096 keys"
        }
        switch metadata.command {
        case .mset, .msetnx:
            guard shard.store.limits.quota != nil else { return nil }
            // The keys may be on other shards, so each counts as new.
            let bytes = (1..<arguments.count).reduce(0) { $0 + arguments[$1].count }
            let keys = arguments.count / 2
            let overheadBytes = keys * Quota.recordOverheadBytes
            return shard.store.fitsQuota(
                keys: keys, bytes: bytes + overheadBytes, caller: context.caller)
                ? nil : RedisError.overQuota
        case .publish where arguments[1].equals(ServerCommands.topologyChannel):
            // Clients trust this channel: they send their passwords to the members that its
            // messages name.
            return "NOPERM only the node publishes on this channel"
        case .publish, .spublish, .subscribe, .psubscribe, .ssubscribe, .pubsub:
            guard shard.store.tables[context.table].space != .shared else { return nil }
            return "NOPERM API keys cannot use channels, which all users share: use /v1/subscribe"
        case .client
        where arguments.count > 2 && arguments[1].equalsOption("tracking")
            && arguments[2].equalsOption("on"):
            guard shard.store.tables[context.table].space != .shared else { return nil }
            return "ERR client tracking is not available with an API key: use /v1/subscribe"
        default: return nil
        }
    }

    /// The most keys in a command that cannot run in parts. Other clients wait while it runs.
    private static var undividedKeysMax: Int { 4096 }

    @inline(never)
    private static func hasTooManyKeys(_ metadata: CommandMetadata, _ arguments: RESPArguments)
        -> Bool
    {
        guard !KeyBatches.needsBatches(metadata, arguments), !metadata.command.runsScript else {
            return false
        }
        return metadata.keyIndices(in: arguments).dropFirst(undividedKeysMax).contains { _ in true }
    }

    private static var scriptsNeedAdminError: StaticString {
        "NOPERM this user has no permissions to run scripts: AUTH as admin, or start the node with --scripts everyone"
    }

    private static var adminNeededError: StaticString {
        "NOPERM this user has no permissions to run this command: AUTH as admin"
    }

    /// Anybody can create an account, so an account gives no rights over the data of others.
    static func mayAdminister(_ session: RESPSessionID, on shard: inout Shard) -> Bool {
        let caller = shard[.redis].sessions[session].context.caller
        if shard.settings.hasAdmin { return caller.mayAdminister }
        return shard[.redis].sessions[session].isTrusted && !caller.isSignedIn
    }

    /// Whether all keys that a command writes have a valid length. Checked before the command
    /// starts: a command that fails halfway leaves half of its writes.
    static func hasStorableKeys(_ metadata: CommandMetadata, _ arguments: RESPArguments) -> Bool {
        guard metadata.hasKeys, metadata.flags.contains(.write) else { return true }
        // Deleting a key that cannot exist is not an error.
        if metadata.command == .del || metadata.command == .unlink { return true }
        for index in metadata.keyIndices(in: arguments) {
            let count = arguments[index].count
            if count == 0 || count > Key.bytesMax { return false }
        }
        return true
    }

    /// How many keys a blocking command may name: all of them are locked while it looks for an
    /// element, and remembered while it waits.
    private static var waitedKeysMax: Int { 1024 }

    /// Whether the client may wait for these keys; if not, the error has been written. Checked
    /// before the keys are locked: a client must not lock keys that it may not access.
    private static func mayBlock(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        let context = shard[.redis].sessions[session].context
        var count = 0
        for index in metadata.keyIndices(in: arguments) {
            count += 1
            guard count <= waitedKeysMax else {
                shard[.redis].out.writeError("ERR a blocking command takes at most 1024 keys")
                return false
            }
            if shard.mayLock(arguments[index], in: context.table, user: context.caller) { continue }
            shard[.redis].out.writeError(RedisError.noPermission)
            return false
        }
        return true
    }

    /// Whether a command's channels and patterns are no longer than a key may be. A pattern may be
    /// compared at every position of a text, so two long ones would keep the shard busy for hours.
    static func hasShortChannelsAndPatterns(_ metadata: CommandMetadata, _ arguments: RESPArguments)
        -> Bool
    {
        let first: Int
        var last = arguments.count - 1
        switch metadata.command {
        case .subscribe, .psubscribe, .ssubscribe, .keys, .scan: first = 1
        case .publish, .spublish:
            first = 1
            last = 1
        case .pubsub: first = 2
        case .config where arguments[1].equalsOption("get"): first = 2
        case .client where arguments[1].equalsOption("tracking"): first = 2
        case .command where arguments.count > 1 && arguments[1].equalsOption("list"): first = 2
        default: return true
        }
        guard first <= last else { return true }
        return (first...last).allSatisfy { arguments[$0].count <= Key.bytesMax }
    }

    /// Refuses an EXEC with arguments. As in Redis, this still ends the transaction.
    private static func refuseMalformedExec(_ session: RESPSessionID, on shard: inout Shard) {
        shard[.redis].sessions[session].multi.discard()
        shard[.redis].out.writeError(
            "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"
        )
    }

    static func failOpenTransaction(_ session: RESPSessionID, on shard: inout Shard) {
        shard[.redis].sessions[session].multi.fail()
    }

    /// True: the error is written. Commands that log in or give something back still run, and EXEC
    /// ends its transaction.
    @inline(never)
    static func refuseIfOutOfMemory(
        _ session: RESPSessionID, _ metadata: CommandMetadata, on shard: inout Shard
    ) -> Bool {
        guard shard.isRefusedForMemory(shard[.redis].sessions[session].context.caller),
            !metadata.flags.contains(.noAuth)
        else { return false }
        switch metadata.command {
        case .ping, .multi, .discard, .unwatch, .unsubscribe, .punsubscribe, .sunsubscribe:
            return false
        default: failOpenTransaction(session, on: &shard)
        }
        guard metadata.command != .exec else { return false }
        shard[.redis].out.writeError("OOM the node uses more memory than it can account for")
        return true
    }

    /// Refuses a command because the node is not ready to serve, or is out of memory. True: it is
    /// answered.
    @inline(never)
    private static func refuseIfUnavailable(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        on shard: inout Shard
    ) -> Bool {
        guard let reason = shard.notReadyReason, isRefused(metadata, because: reason) else {
            return refuseIfOutOfMemory(session, metadata, on: &shard)
        }
        failOpenTransaction(session, on: &shard)
        shard[.redis].out.writeError("CLUSTERDOWN ", "\(reason.message)", tail: "")
        if [.subscribe, .psubscribe, .ssubscribe].contains(metadata.command) {
            connection.flags.insert(.closeAfterReply)
        }
        return true
    }

    private static func isRefused(_ metadata: CommandMetadata, because reason: NotReadyReason)
        -> Bool
    {
        switch metadata.command {
        case .publish, .spublish, .subscribe, .psubscribe, .ssubscribe: true
        case .ping, .client, .config, .cluster: false
        // A command that may run while the node loads needs no records.
        default: reason == .wrongData && !metadata.flags.contains(.loading)
        }
    }

    // MARK: Routing

    /// Runs commands without a key, commands with several keys, and session commands.
    static func routeGeneralCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        shard[.redis].out.version = shard[.redis].sessions[session].context.version
        switch metadata.command {
        case .multi, .exec, .discard, .watch, .unwatch:
            InfoCommand.countCommand(metadata, on: &shard)
            defer { shard.endShareIfTimeIsUp(connection) }
            return Multi.handleTransactionCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe, .sunsubscribe:
            InfoCommand.countCommand(metadata, on: &shard)
            PubSub.handleSubscriptionCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .client where ClientList.involvesAllShards(arguments) && shard.shardCount > 1:
            return Coordinator.beginCoordinatedCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .hello, .auth, .select, .quit, .reset, .client, .monitor, .acl, .readonly, .readwrite:
            // Another shard keeps the order of a connection's commands only if they have one
            // tenant.
            let mayChangeUser = [.hello, .auth, .reset].contains(metadata.command)
            if mayChangeUser, !shard[.redis].mustSend,
                shard.pauseIfEarlierRepliesPending(connection)
            {
                return false
            }
            InfoCommand.countCommand(metadata, on: &shard)
            let startNs = Durations.shouldTime(metadata, on: shard) ? Clock.monotonicNs() : 0
            SessionCommands.handleSessionCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
            if startNs != 0 {
                Durations.recordDuration(metadata, arguments, since: startNs, on: &shard)
            }
        case .config
        where !shard[.redis].sessions[session].isSubscribed
            && OptionChanges.parseOptionChange(arguments, on: &shard) != nil:
            return OptionChanges.changeOption(
                for: connection, as: shard[.redis].sessions[session].context.caller,
                metadata: metadata,
                arguments: arguments, on: &shard)
        case .function where FunctionCommand.changesLibraries(arguments):
            // The connection's next command may call a function, so it has to wait for this one.
            return Coordinator.beginCoordinatedCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .ping
        where Scripting.hasOverdueScript(on: &shard) && mayAdminister(session, on: &shard):
            // A client that may kill the script gets BUSY, as in Redis. Other clients are served.
            shard[.redis].out.writeError(Scripting.busyScript)
        case .publish where !shard[.redis].sessions[session].context.hasWaited,
            .spublish where !shard[.redis].sessions[session].context.hasWaited:
            return TopicChannels.publishWithBackpressure(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .save:
            // The connection's earlier writes may still be on their way to other shards.
            if !shard[.redis].mustSend, shard.pauseIfEarlierRepliesPending(connection) {
                return false
            }
            InfoCommand.countCommand(metadata, on: &shard)
            SaveCommands.handleSave(connection, session, on: &shard)
        case .xread where metadata.flags.contains(.blocking) && !metadata.mayBlock(arguments),
            .xreadgroup where metadata.flags.contains(.blocking) && !metadata.mayBlock(arguments):
            return routeGeneralCommand(
                connection, session, metadata: metadata.nonBlocking, arguments: arguments,
                on: &shard)
        case .eval, .evalsha, .evalRO, .evalshaRO, .fcall, .fcallRO:
            InfoCommand.countCommand(metadata, on: &shard)
            guard
                unsafe Scripting.validateScriptCommand(
                    metadata, arguments, into: &state.pointee.out, on: &shard)
            else { return true }
            if DirectScripts.runWithoutLocks(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
            {
                return true
            }
            return Coordinator.beginCoordinatedCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        default:
            return routeByKeys(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        }
        return true
    }

    /// Runs a command here, or sends it to the shards that have its keys.
    @inline(__always)
    private static func routeByKeys(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        let context = shard[.redis].sessions[session].context
        if KeyBatches.needsBatches(metadata, arguments) {
            return Coordinator.beginCoordinatedCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        }
        let mayWait = metadata.flags.contains(.blocking)
        switch route(of: metadata, arguments: arguments, context: context, on: &shard) {
        case .here
        where !shard.hasLocks && !mayWait
            && !LongCommands.isLong(metadata, arguments, context: context, on: &shard):
            unsafe Execution.execute(
                metadata, arguments, context: context, into: &state.pointee.out, on: &shard)
            Blocking.serveBlockedClients(on: &shard)
            if arguments.count > 2 || !metadata.flags.contains(.fast) {
                shard.turn.isClockDue = true
            }
        case .here:
            return CommandMail.sendCommand(
                for: connection, metadata: metadata, arguments: arguments, context: context,
                to: shard.shardIndex, on: &shard)
        case .shard(let target):
            return CommandMail.sendCommand(
                for: connection, metadata: metadata, arguments: arguments, context: context,
                to: target, on: &shard)
        case .many:
            guard
                Coordinator.beginCoordinatedCommand(
                    connection, session, metadata: metadata, arguments: arguments, on: &shard)
            else {
                return false
            }
            if mayWait, connection.flags.contains(.awaitsReply) {
                connection.flags.insert(.waiting)
            }
        }
        return true
    }

    /// Which shards a command involves.
    enum Route: Equatable {
        case here
        case shard(Int)
        case many
    }

    static func route(
        of metadata: CommandMetadata, arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Route {
        guard shard.shardCount > 1 else { return .here }
        switch metadata.command {
        case .randomkey: return .many
        case .debug:
            if arguments[1].equalsOption("digest") || arguments[1].equalsOption("populate") {
                return .many
            }
            guard arguments.count > 2,
                arguments[1].equalsOption("object") || arguments[1].equalsOption("digest-value")
            else { return .here }
            let target = shard.store.shard(of: arguments[2], in: context.table)
            return target == shard.shardIndex ? .here : .shard(target)
        case .memory:
            guard arguments.count > 2, arguments[1].equalsOption("usage") else { return .here }
            let target = shard.store.shard(of: arguments[2], in: context.table)
            return target == shard.shardIndex ? .here : .shard(target)
        case .function where FunctionCommand.changesLibraries(arguments):
            let target = FunctionCommand.librariesShard(on: &shard)
            return target == shard.shardIndex ? .here : .shard(target)
        case .client: return ClientList.involvesAllShards(arguments) ? .many : .here
        case .info: return RedisInfo.needsDatabaseMetrics(for: arguments) ? .many : .here
        case .scan:
            guard arguments.count > 1 else { return .here }
            let cursor = ScanCursor(arguments[1])
            // Each shard gets a copy, so limit the arguments: SCAN with all options has eight.
            if cursor == .end, arguments.count <= 8 { return .many }
            let shardIndex = cursor?.shard ?? shard.shardIndex
            let target = min(shardIndex, shard.shardCount - 1)
            return target == shard.shardIndex ? .here : .shard(target)
        case .object:
            guard arguments.count == 3 else { return .here }
            let target = shard.store.shard(of: arguments[2], in: context.table)
            return target == shard.shardIndex ? .here : .shard(target)
        case .sort, .sortRO: if CrossShardSort.sortsByOtherKeys(arguments) { return .many }
        default: if metadata.acrossShards == .everyShard { return .many }
        }
        var target = -1
        for index in metadata.keyIndices(in: arguments) {
            let shardIndex = shard.store.shard(of: arguments[index], in: context.table)
            if target < 0 { target = shardIndex }
            if shardIndex != target { return .many }
        }
        if metadata.command == .copy,
            let table = Execution.targetTable(metadata, arguments, context: context, on: shard)
        {
            let shardIndex = shard.store.shard(of: arguments[2], in: table)
            if shardIndex != target { return .many }
        }
        if metadata.command == .move,
            let table = Execution.targetTable(metadata, arguments, context: context, on: shard)
        {
            let shardIndex = shard.store.shard(of: arguments[1], in: table)
            if shardIndex != target { return .many }
        }
        return target == shard.shardIndex || target < 0 ? .here : .shard(target)
    }

    // MARK: Errors

    static var deniedError: StaticString {
        "DENIED Needletail is running in protected mode: without AUTH it serves only clients on the same machine, on an address that no other machine can reach. Send AUTH <user> <secret>; create a user with POST /auth/<user>."
    }
}
