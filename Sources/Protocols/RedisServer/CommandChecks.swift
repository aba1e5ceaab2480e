import Cluster
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Decides whether a command is refused before it is queued or executed. The fields say what state
/// the node is in.
struct CommandChecks {
    let isLoading: Bool
    let notReadyReason: NotReadyReason?
    /// The node uses more memory than it can account for, and the client is subject to that.
    let isOutOfMemory: Bool
    let hasAdmin: Bool
    let mayEveryoneRunScripts: Bool

    static var loadingError: StaticString { "LOADING Redis is loading the dataset in memory" }

    /// False: the error has been written.
    func admit(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, _ connection: Connection,
        _ session: RESPSessionID, in redis: inout RESPState, _ store: inout Store
    ) -> Bool {
        func refuse(_ error: StaticString) -> Bool {
            redis.out.writeError(error)
            return false
        }
        if isLoading, !metadata.flags.contains(.loading) {
            return refuse(Self.loadingError)
        }
        if let notReadyReason, Self.isRefused(metadata, because: notReadyReason) {
            redis.out.writeError("CLUSTERDOWN ", "\(notReadyReason.message)", tail: "")
            if metadata.command.subscribes { connection.closeAfterReply() }
            return false
        }
        if isOutOfMemory, Self.needsMemory(metadata) {
            // EXEC goes on, and ends its transaction.
            guard metadata.command == .exec else {
                return refuse("OOM the node uses more memory than it can account for")
            }
            redis.sessions[session].multi.fail()
        }
        let context = redis.sessions[session].context
        if arguments.count > 1024, context.caller.isOrdinaryUser,
            let refusal = Call.argumentCountRefusal(metadata, arguments)
        {
            return refuse(refusal)
        }
        if !metadata.hasOneKey {
            guard mayRun(metadata, arguments, &redis.sessions[session], into: &redis.out, &store)
            else { return false }
            guard Self.hasStorableKeys(metadata, arguments) else {
                return refuse(RedisError.message(for: .tooLarge, isInCluster: store.isInCluster))
            }
        }
        if metadata.flags.contains(.blocking),
            let refusal = Self.blockingRefusal(metadata, arguments, context: context, in: &store)
        {
            return refuse(refusal)
        }
        if metadata.hasOneKey || Self.hasShortChannelsAndPatterns(metadata, arguments) {
            return true
        }
        return refuse(RedisError.longPattern)
    }

    /// Commands that log in or give something back run even if the node is out of memory.
    private static func needsMemory(_ metadata: CommandMetadata) -> Bool {
        switch metadata.command {
        case .ping, .multi, .discard, .unwatch, .unsubscribe, .punsubscribe, .sunsubscribe: false
        default: !metadata.flags.contains(.noAuth)
        }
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

    /// Whether this client may run a command; if not, the error has been written. A subcommand must
    /// exist and have the right number of arguments, and commands that the command table marks as
    /// admin-only need the admin.
    private func mayRun(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, _ session: inout RESPSession,
        into out: inout RESPWriter, _ store: inout Store
    ) -> Bool {
        var flags = metadata.flags
        switch metadata.command {
        case .client, .config, .object, .command, .pubsub, .cluster, .slowlog, .latency, .memory,
            .acl, .script, .function, .xgroup, .xinfo:
            guard arguments.count > 1 else { break }
            guard let row = out.requireSubcommand(of: metadata.command, arguments) else {
                return false
            }
            flags = row.flags
            session.info.record(subcommand: row.name)
        default: break
        }
        if let refusal = Self.userRefusal(metadata, arguments, context: session.context, in: &store)
        {
            out.writeError(refusal)
            return false
        }
        if flags.contains(.scripting), mayEveryoneRunScripts { return true }
        if !flags.contains(.adminOnly) || session.mayAdminister(hasAdmin: hasAdmin) { return true }
        out.writeError(
            flags.contains(.scripting) ? Self.scriptsNeedAdminError : Self.adminNeededError)
        return false
    }

    /// Why a limit or a private space rules out a command, sent by a client or by a script.
    static func userRefusal(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        in store: inout Store
    ) -> StaticString? {
        if arguments.count > undividedKeysMax, hasTooManyKeys(metadata, arguments) {
            return "ERR this command takes at most 4096 keys"
        }
        switch metadata.command {
        case .mset, .msetnx:
            guard store.limits.quota != nil else { return nil }
            // The keys may be on other shards, so each counts as new.
            let bytes = (1..<arguments.count).reduce(0) { $0 + arguments[$1].count }
            let keys = arguments.count / 2
            let overheadBytes = keys * Quota.recordOverheadBytes
            return store.fitsQuota(
                keys: keys, bytes: bytes + overheadBytes, caller: context.caller)
                ? nil : RedisError.overQuota
        case .publish where arguments[1].equals(ClusterCommand.topologyChannel):
            // Clients trust this channel: they send their passwords to the members that its
            // messages name.
            return "NOPERM only the node publishes on this channel"
        case .publish, .spublish, .subscribe, .psubscribe, .ssubscribe, .pubsub:
            guard store.tables[context.table].space != .shared else { return nil }
            return "NOPERM API keys cannot use channels, which all users share: use /v1/subscribe"
        case .client
        where arguments.count > 2 && arguments[1].equalsOption("tracking")
            && arguments[2].equalsOption("on"):
            guard store.tables[context.table].space != .shared else { return nil }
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

    /// Checked before the keys are locked: a client must not lock keys that it may not access.
    private static func blockingRefusal(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        in store: inout Store
    ) -> StaticString? {
        for (count, index) in metadata.keyIndices(in: arguments).enumerated() {
            guard count < waitedKeysMax else {
                return "ERR a blocking command takes at most 1024 keys"
            }
            guard store.mayLock(arguments[index], in: context.table, user: context.caller) else {
                return RedisError.noPermission
            }
        }
        return nil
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

    /// Refuses an unknown command, or any command once the client's API key has expired.
    @inline(never)
    static func refuseUnparsed(
        _ arguments: RESPArguments, hasExpired: Bool, _ connection: Connection,
        _ session: RESPSessionID, in redis: inout RESPState
    ) {
        if hasExpired {
            redis.out.writeError("NOAUTH the API key has expired")
            connection.closeAfterReply()
        } else if arguments[0].equalsOption("post") || arguments[0].equalsOption("host:") {
            // Browsers let a web page send a form to this port, with Redis commands in the body.
            // Close the connection before the body is parsed.
            connection.closeAfterReply()
        } else {
            redis.sessions[session].multi.fail()
            redis.out.writeUnknownCommandError(arguments)
        }
    }

    /// As in Redis, an EXEC with arguments still ends the transaction.
    @inline(never)
    static func refuseWrongArity(
        of metadata: CommandMetadata, _ session: RESPSessionID, in redis: inout RESPState
    ) {
        guard metadata.command == .exec else {
            redis.sessions[session].multi.fail()
            return redis.out.writeWrongArityError(metadata.command)
        }
        redis.sessions[session].multi.discard()
        redis.out.writeError(
            "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command"
        )
    }

    static var deniedError: StaticString {
        "DENIED Needletail is running in protected mode: without AUTH it serves only clients on the same machine, on an address that no other machine can reach. Send AUTH <user> <secret>; create a user with POST /auth/<user>."
    }
}
