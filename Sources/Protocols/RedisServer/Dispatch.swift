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
    private enum Outcome {
        case handled
        /// The output confirms a subscription, which CLIENT REPLY does not suppress.
        case confirmed
        case waits
    }

    /// False: the command cannot run now, and must be tried again.
    @inline(__always)
    static func dispatchCommand(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        if shard[.redis].sessions[session].mode.needsSlowPath {
            return dispatchSlowly(connection, session, arguments: arguments, on: &shard)
        }
        return admitAndRoute(connection, session, arguments, wasMonitored: false, on: &shard)
            != .waits
    }

    /// Under CLIENT REPLY OFF or SKIP the reply is discarded, even if it is an error. At the level
    /// `debug` a refusal is logged. Earlier replies are flushed first, so that the output holds only
    /// this command's.
    @inline(never)
    private static func dispatchSlowly(
        _ connection: Connection, _ session: RESPSessionID, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        let mode = shard[.redis].sessions[session].mode
        let logs = mode.logsRefusals && !shard.metrics.loggedRequests.isOpen
        if mode.isMuted || logs { Sessions.flushReplies(connection, on: &shard) }
        var logged: LoggedRequest?
        if logs {
            guard connection.state == .open else { return true }
            let principal = shard.principalName(shard[.redis].sessions[session].context.caller)
            let request = LoggedRequest(
                arguments, of: principal, lookup: shard[.redis].lookup)
            shard.rememberRequestForLog(request, on: connection)
            logged = request
        }
        let wasMonitored = shard[.redis].sessions[session].mode.takeWasMonitored()
        let outcome = admitAndRoute(
            connection, session, arguments, wasMonitored: wasMonitored, on: &shard)
        if let logged {
            unsafe logged.log(
                ifRefusedBy: shard[.redis].out.written.bytes, for: connection, on: &shard)
            shard.attachLoggedRequestToReply(on: connection)
        }
        guard mode.isMuted, outcome != .waits else { return outcome != .waits }
        ErrorCounting.countWrittenError(
            connection, of: shard[.redis].sessions[session].info.lastCommand, on: &shard)
        if shard[.redis].sessions[session].mode.isMuted, outcome != .confirmed {
            shard[.redis].out.removeAll()
            shard.store.commitPoint.takeRevealed()
        }
        shard[.redis].sessions[session].mode.endMutedCommand()
        return true
    }

    private static func admitAndRoute(
        _ connection: Connection, _ session: RESPSessionID, _ arguments: RESPArguments,
        wasMonitored: Bool, on shard: inout Shard
    ) -> Outcome {
        // Reads that stand together share one check of the session's ID.
        let hasExpired = shard.turn.wallMs >= shard[.redis].sessions[session].login.endsAtMs
        let isOrdinary =
            shard[.redis].sessions[session].isAuthorized
            && !shard[.redis].sessions[session].multi.isOpen
            && !shard[.redis].sessions[session].isSubscribed
        let isMuted = shard[.redis].sessions[session].mode.isMuted
        shard.states[.redis].sessions[session].info.recordActivity(at: shard.turn.nowMs)
        guard !hasExpired, let metadata = shard[.redis].lookup.find(arguments[0]) else {
            CommandChecks.refuseUnparsed(
                arguments, hasExpired: hasExpired, connection, session, in: &shard[.redis])
            ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
            return .handled
        }
        shard[.redis].sessions[session].info.record(metadata.command)
        guard metadata.acceptsArgumentCount(arguments.count) else {
            CommandChecks.refuseWrongArity(of: metadata, session, in: &shard[.redis])
            return .handled
        }
        if !isOrdinary, !shard[.redis].sessions[session].isAuthorized,
            !metadata.flags.contains(.noAuth)
        {
            shard[.redis].out.writeError(CommandChecks.deniedError)
            return .handled
        }
        if shard.isLoading || shard.turn.mayRefuseRequests || arguments.count > 1024
            || !metadata.hasOneKey || metadata.flags.contains(.blocking),
            !passesChecks(connection, session, metadata: metadata, arguments: arguments, on: &shard)
        {
            return .handled
        }
        let hooks = shard[.redis].shared.hooks
        if !hooks.isEmpty {
            let verdict = (wasMonitored ? hooks.subtracting(.monitors) : hooks).run(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
            if verdict == .handled { return .handled }
            if verdict == .waits {
                shard[.redis].sessions[session].mode.postponeCommand(wasMonitored: wasMonitored)
                return .waits
            }
        }
        if !isOrdinary {
            if shard[.redis].sessions[session].multi.isOpen,
                Multi.queueCommand(session, metadata: metadata, arguments: arguments, on: &shard)
            {
                return .handled
            }
            if PubSub.answerSubscriber(session, metadata, arguments, in: &shard[.redis]) {
                return .handled
            }
        }
        if isMuted, metadata.flags.contains(.readonly) {
            // Skip the read: its only effect is the reply, which would be discarded.
            shard.metrics.countCommand(metadata)
            return .handled
        }
        if routeCommand(connection, session, metadata: metadata, arguments: arguments, on: &shard) {
            return isMuted && metadata.command.changesSubscriptions ? .confirmed : .handled
        }
        let isMonitored = hooks.contains(.monitors)
        shard[.redis].sessions[session].mode.postponeCommand(wasMonitored: isMonitored)
        return .waits
    }

    /// The checks that a short command on one key skips while the node is well. False: the error
    /// has been written.
    @inline(never)
    private static func passesChecks(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        let mayRefuse = shard.turn.mayRefuseRequests
        let caller = shard[.redis].sessions[session].context.caller
        let checks = CommandChecks(
            isLoading: shard.isLoading, notReadyReason: mayRefuse ? shard.notReadyReason : nil,
            isOutOfMemory: mayRefuse && shard.isRefusedForMemory(caller),
            hasAdmin: shard.settings.hasAdmin,
            mayEveryoneRunScripts: shard.nodeState.options.everybodyRunsScripts
                && shard[.redis].shared.hasScriptTimer)
        if checks.admit(
            metadata, arguments, connection, session, in: &shard.states[.redis],
            &shard.storage.store)
        {
            return true
        }
        shard[.redis].sessions[session].multi.fail()
        return false
    }

    // MARK: Routing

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
                if metadata.command == .get, !shard[.redis].shared.shouldTime(metadata) {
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
                for: connection, session, metadata: metadata, arguments: arguments,
                context: context,
                to: target, on: &shard)
        }
        let caller = shard[.redis].sessions[session].context.caller
        let start = Clock.cycleCount()
        defer { shard.chargeTime(to: caller, since: start, for: metadata.command) }
        return routeGeneralCommand(
            connection, session, metadata: metadata, arguments: arguments, on: &shard)
    }

    /// Runs commands without a key, commands with several keys, and session commands.
    private static func routeGeneralCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        var context = shard[.redis].sessions[session].context
        let mustSend = shard[.redis].sessions[session].mustSend
        shard[.redis].out.version = context.version
        switch metadata.command {
        case .multi, .exec, .discard, .watch, .unwatch:
            shard.metrics.countCommand(metadata)
            defer { shard.endShareIfTimeIsUp(connection) }
            return Multi.handleTransactionCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe, .sunsubscribe:
            shard.metrics.countCommand(metadata)
            PubSub.handleSubscriptionCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .client where ClientCommand.involvesAllShards(arguments) && shard.shardCount > 1:
            return Coordinator.beginCoordinatedCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .hello, .auth, .select, .quit, .reset, .client, .monitor, .acl, .readonly, .readwrite:
            // Another shard keeps the order of a connection's commands only if they have one
            // tenant.
            let mayChangeUser = [.hello, .auth, .reset].contains(metadata.command)
            if mayChangeUser, !mustSend,
                shard.pauseIfEarlierRepliesPending(connection)
            {
                return false
            }
            shard.metrics.countCommand(metadata)
            let startNs = shard[.redis].shared.shouldTime(metadata) ? Clock.monotonicNs() : 0
            SessionCommands.handleSessionCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
            guard startNs != 0 else { break }
            shard[.redis].shared.recordDuration(
                metadata, arguments, since: startNs, atS: shard.turn.wallMs / 1000
            ) { shard[.redis].sessions[session].info }
        case .function where FunctionCommand.changesLibraries(arguments):
            // The connection's next command may call a function, so it has to wait for this one.
            return Coordinator.beginCoordinatedCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .ping
        where shard[.redis].scripts.hasOverdueScript
            && shard[.redis].sessions[session].mayAdminister(hasAdmin: shard.settings.hasAdmin):
            // A client that may kill the script gets BUSY, as in Redis. Other clients are served.
            shard[.redis].out.writeError(RedisError.busyScript)
        case .publish, .spublish:
            let verdict = TopicChannels.awaitCapacity(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
            guard verdict == .proceed else { return verdict == .handled }
            context.hasWaited = true
            return routeByKeys(
                connection, session, metadata: metadata, arguments: arguments, context: context,
                on: &shard)
        case .save:
            // The connection's earlier writes may still be on their way to other shards.
            if !mustSend, shard.pauseIfEarlierRepliesPending(connection) {
                return false
            }
            shard.metrics.countCommand(metadata)
            SaveCommands.handleSave(connection, session, on: &shard)
        case .xread where metadata.flags.contains(.blocking) && !metadata.mayBlock(arguments),
            .xreadgroup where metadata.flags.contains(.blocking) && !metadata.mayBlock(arguments):
            return routeGeneralCommand(
                connection, session, metadata: metadata.nonBlocking, arguments: arguments,
                on: &shard)
        case .eval, .evalsha, .evalRO, .evalshaRO, .fcall, .fcallRO:
            shard.metrics.countCommand(metadata)
            guard
                shard[.redis].validateScript(metadata.command, arguments)
            else { return true }
            if DirectScripts.runWithoutLocks(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
            {
                return true
            }
            return Coordinator.beginCoordinatedCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .config
        where !shard[.redis].sessions[session].isSubscribed
            && !shard[.redis].sessions[session].mode.isMuted && !shard.isLoading:
            guard let change = OptionChange(arguments, limits: shard.store.limits) else {
                fallthrough
            }
            return change.begin(
                for: connection, as: context.caller, metadata: metadata, mustSend: mustSend,
                on: &shard)
        default:
            return routeByKeys(
                connection, session, metadata: metadata, arguments: arguments, context: context,
                on: &shard)
        }
        return true
    }

    /// Runs a command here, or sends it to the shards that have its keys.
    private static func routeByKeys(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, context: RESPContext, on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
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
        case .here where metadata.command == .flushdb || metadata.command == .flushall:
            // Other requests may overtake one that waits for the whole shard. A transaction pauses
            // its connection, so the client's own later writes are not among them.
            return Coordinator.beginCoordinatedCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        case .here:
            return CommandMail.sendCommand(
                for: connection, session, metadata: metadata, arguments: arguments,
                context: context,
                to: shard.shardIndex, on: &shard)
        case .shard(let target):
            return CommandMail.sendCommand(
                for: connection, session, metadata: metadata, arguments: arguments,
                context: context,
                to: target, on: &shard)
        case .many:
            guard
                Coordinator.beginCoordinatedCommand(
                    connection, session, metadata: metadata, arguments: arguments,
                    hasWaited: context.hasWaited, on: &shard)
            else {
                return false
            }
            if mayWait, connection.flags.contains(.awaitsReply) {
                connection.didBlock()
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
        let ownIndex = shard.shardIndex
        func route(to target: Int) -> Route { target == ownIndex ? .here : .shard(target) }
        switch metadata.command {
        case .randomkey: return .many
        case .debug:
            if arguments[1].equalsOption("digest") || arguments[1].equalsOption("populate") {
                return .many
            }
            guard arguments.count > 2,
                arguments[1].equalsOption("object") || arguments[1].equalsOption("digest-value")
            else { return .here }
            return route(to: shard.store.shard(of: arguments[2], in: context.table))
        case .memory:
            guard arguments.count > 2, arguments[1].equalsOption("usage") else { return .here }
            return route(to: shard.store.shard(of: arguments[2], in: context.table))
        case .function where FunctionCommand.changesLibraries(arguments):
            return route(to: FunctionCommand.librariesShard(in: &shard.store))
        case .client: return ClientCommand.involvesAllShards(arguments) ? .many : .here
        case .info: return RedisInfo.needsDatabaseMetrics(for: arguments) ? .many : .here
        case .scan:
            guard arguments.count > 1 else { return .here }
            let cursor = ScanCursor(arguments[1])
            // Each shard gets a copy, so limit the arguments: SCAN with all options has eight.
            if cursor == .end, arguments.count <= 8 { return .many }
            let shardIndex = cursor?.shard ?? shard.shardIndex
            return route(to: min(shardIndex, shard.shardCount - 1))
        case .object:
            guard arguments.count == 3 else { return .here }
            return route(to: shard.store.shard(of: arguments[2], in: context.table))
        case .sort, .sortRO: if CrossShardSort.sortsByOtherKeys(arguments) { return .many }
        default: if metadata.acrossShards == .everyShard { return .many }
        }
        var target = -1
        for index in metadata.keyIndices(in: arguments) {
            let shardIndex = shard.store.shard(of: arguments[index], in: context.table)
            if target < 0 { target = shardIndex }
            if shardIndex != target { return .many }
        }
        if metadata.command == .copy || metadata.command == .move,
            let table = Execution.targetTable(metadata, arguments, context: context, on: shard),
            shard.store.shard(of: arguments[metadata.command == .copy ? 2 : 1], in: table) != target
        {
            return .many
        }
        return target < 0 ? .here : route(to: target)
    }
}
