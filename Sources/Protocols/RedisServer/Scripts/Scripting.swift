import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// EVAL, FCALL and their variants. A script runs its commands inside one transaction. It holds its
/// locks until it ends, and its changes are journaled and published together. See
/// docs/guides/scripts.md.
enum Scripting {
    static var noScript: StaticString { "NOSCRIPT No matching script. Please use EVAL." }
    static var busyScript: StaticString {
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
    }

    /// Whether a script has run so long that commands for its keys are refused instead of waiting.
    static func hasOverdueScript(on shard: inout Shard) -> Bool {
        shard[.redis].shared.scripts.overdue.load(ordering: .relaxed) > 0
    }

    // MARK: Texts

    /// Whether a script's arguments are well formed and its text is known; if not, the error has
    /// been written.
    static func validateScriptCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, into out: inout RESPWriter,
        on shard: inout Shard
    ) -> Bool {
        if let error = keyCountError(metadata.command, arguments) {
            out.writeError(error)
            return false
        }
        switch findScript(metadata.command, arguments, on: &shard) {
        case .success: return true
        case .failure(let error):
            out.writeError("", error.text)
            return false
        }
    }

    private static func keyCountError(_ command: RESPCommand, _ arguments: RESPArguments)
        -> StaticString?
    {
        guard let count = RESPNumber.parseInteger(arguments[2]) else {
            if command == .fcall || command == .fcallRO { return "ERR Bad number of keys provided" }
            return RedisError.notInteger
        }
        if count > arguments.count - 3 {
            return "ERR Number of keys can't be greater than number of args"
        }
        if count < 0 { return "ERR Number of keys can't be negative" }
        return nil
    }

    /// What a command runs: a script, or a function of a library.
    private struct FoundScript {
        let text: ScriptText
        var function: FunctionLibrary.Function? = nil
        var mayWrite: Bool { function?.mayWrite ?? text.header.mayWrite }
        var allowsOOM: Bool { function?.allowsOOM ?? text.header.allowsOOM }
    }

    /// Whether a command runs a script that is not declared read-only.
    static func runsWritingScript(
        _ command: RESPCommand, _ arguments: RESPArguments, on shard: inout Shard
    )
        -> Bool
    {
        guard command.mayWriteByScript else { return false }
        guard case .success(let found) = findScript(command, arguments, on: &shard) else {
            return true
        }
        return found.mayWrite
    }

    private static func findScript(
        _ command: RESPCommand, _ arguments: RESPArguments, on shard: inout Shard
    ) -> Result<FoundScript, ScriptHeader.Failure> {
        guard command == .fcall || command == .fcallRO else {
            return scriptText(command, arguments, on: &shard).map { FoundScript(text: $0) }
        }
        let name = Array(arguments[1])
        guard
            let (library, function) = shard[.redis].shared.scripts.libraries.withLock({
                $0.findFunction(name)
            })
        else { return .failure(ScriptHeader.Failure("ERR Function not found")) }
        return .success(FoundScript(text: library.text, function: function))
    }

    /// The script that a command names or contains. The last script is cached, because clients
    /// often repeat it.
    static func scriptText(
        _ command: RESPCommand, _ arguments: RESPArguments, on shard: inout Shard
    ) -> Result<
        ScriptText, ScriptHeader.Failure
    > {
        let argument = arguments[1]
        let generation = shard[.redis].shared.scripts.generation.load(ordering: .relaxed)
        if let (last, known) = shard[.redis].scripts.lastScript, known == generation {
            let bytes = command.namesScript ? last.name.digits : last.bytes
            if argument.equals(bytes.bytes) {
                return .success(last)
            }
        }
        var found: ScriptText?
        if command.namesScript {
            if let name = ScriptName(argument) {
                found = shard[.redis].shared.scripts.texts.withLock { $0.find(name) }
            }
            guard found != nil else { return .failure(ScriptHeader.Failure("\(noScript)")) }
        } else {
            switch cacheScript(Array(argument), isLoaded: false, on: &shard) {
            case .success(let text): found = text
            case .failure(let error): return .failure(error)
            }
        }
        guard let found else { return .failure(ScriptHeader.Failure("\(noScript)")) }
        let now = shard[.redis].shared.scripts.generation.load(ordering: .relaxed)
        shard[.redis].scripts.lastScript = (found, now)
        return .success(found)
    }

    static func cacheScript(_ bytes: [UInt8], isLoaded: Bool, on shard: inout Shard) -> Result<
        ScriptText, ScriptHeader.Failure
    > {
        guard bytes.count <= ScriptLimits.textBytesMax else {
            return .failure(ScriptHeader.Failure("ERR a script must be at most 1 MiB"))
        }
        let name = ScriptMachine.sha1(of: bytes)
        if let known = shard[.redis].shared.scripts.texts.withLock({ $0.find(name) }), !isLoaded {
            return .success(known)
        }
        let header: ScriptHeader
        switch ScriptHeader.parse(bytes) {
        case .success(let read): header = read
        case .failure(let error): return .failure(ScriptHeader.Failure("ERR " + error.text))
        }
        let text = ScriptText(name: name, bytes: bytes, header: header)
        let dropped = shard[.redis].shared.scripts.texts.withLock {
            $0.add(text, isLoaded: isLoaded)
        }
        if let dropped {
            if dropped > 0 { shard[.redis].shared.scripts.generation.add(1, ordering: .relaxed) }
        } else if isLoaded {
            let refusal = "OOM the script cache is limited to 16 MiB; SCRIPT FLUSH empties it"
            return .failure(ScriptHeader.Failure(refusal))
        }
        return .success(text)
    }

    // MARK: Locks

    /// Whether a script locks the keys that it declares, and nothing else. A read-only script can
    /// restart if it needs more keys, unless it is part of a MULTI.
    static func locksOnlyDeclaredKeys(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, isAlone: Bool,
        on shard: inout Shard
    ) -> Bool {
        guard keyCountError(metadata.command, arguments) == nil else { return true }
        if !isAlone, metadata.command == .eval || metadata.command == .evalRO {
            // Do not cache the script yet. It may never run, and SCRIPT EXISTS must not report it
            // before then.
            guard arguments[1].count <= ScriptLimits.textBytesMax else { return true }
            let bytes = Array(arguments[1])
            guard case .success(let header) = ScriptHeader.parse(bytes) else { return true }
            let name = ScriptMachine.sha1(of: bytes)
            let known = shard[.redis].shared.scripts.texts.withLock { $0.find(name) }
            return (known ?? ScriptText(name: name, bytes: bytes, header: header)).declaresKeys
        }
        // An earlier command of the same MULTI may load the script.
        guard case .success(let found) = findScript(metadata.command, arguments, on: &shard) else {
            return isAlone
        }
        if found.text.declaresKeys { return true }
        return isAlone && (!found.mayWrite || !metadata.command.mayWriteByScript)
    }

    /// Whether the transaction has locked the keys of a script's command.
    private static func hasLockedKeys(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, table: TableNumber,
        transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        if metadata.command.writesUnnamedRecords {
            return transaction.lockSets.count == shard.shardCount
                && transaction.lockSets.allSatisfy { $0.lockSet.isAll }
        }
        switch metadata.command {
        case .keys, .scan, .dbsize, .randomkey: return true
        default: break
        }
        for index in metadata.keyIndices(in: arguments) {
            let key = arguments[index]
            let target = shard.store.shard(of: key, in: table)
            let hash = shard.store.keyspace.hasher.hash(table, key)
            let isLocked = transaction.lockSets.contains {
                $0.shard == target && ($0.lockSet.isAll || $0.lockSet.keys.contains(hash))
            }
            if !isLocked { return false }
        }
        return true
    }

    /// Restarts the script with everything locked. It has written nothing yet.
    private static func restartWithAllLocks(_ transaction: RESPTransaction, on shard: inout Shard) {
        transaction.script = nil
        // It is admitted anew, and may then have to wait for a snapshot.
        CostEstimate.unregisterWriter(transaction, on: &shard)
        for (shardIndex, _) in transaction.lockSets {
            shard.requestLockRelease(transaction.id, of: shardIndex)
        }
        transaction.lockSets = (0..<shard.shardCount).map {
            ($0, KeyLocks.LockSet(isAll: true))
        }
        transaction.lockedCount = 0
        Coordinator.yieldUntilNextTurn(transaction, on: &shard)
    }

    // MARK: Running

    /// Runs a script up to its next command, or handles the reply to that. True: the script's reply
    /// is complete.
    static func continueScript(
        _ transaction: RESPTransaction, at commandIndex: Int, entry: CommandQueue.Entry,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        guard transaction.pending == 0 else { return false }
        let run: ScriptRun
        var event: ScriptMachine.Event
        if let begun = transaction.script {
            run = begun
            switch run.phase {
            case .handedOver(let unhandled): event = unhandled
            case .sending(let metadata):
                sendCommand(metadata, of: run, in: transaction, at: commandIndex, on: &shard)
                return false
            case let phase:
                var reply: [UInt8]?
                if case .awaitingReply = phase {
                    reply = takeReply(from: transaction, at: commandIndex)
                }
                if let reason = run.reasonToAbort(
                    entry.metadata.command, arguments, atMs: shard.turn.nowMs)
                {
                    return abortScript(transaction, at: commandIndex, reason: reason)
                }
                run.machine.beginSlice()
                event = reply.map { run.machine.resume(reply: $0) } ?? run.machine.resume()
            }
        } else {
            guard
                let begun = beginScript(
                    transaction, at: commandIndex, entry: entry, arguments: arguments, on: &shard)
            else {
                return true
            }
            run = begun
            transaction.script = run
            run.machine.beginSlice()
            event = unsafe run.machine.start(run.text.bytes)
        }
        while true {
            switch event {
            case .callsCommand:
                switch verdictOnScriptCall(run, in: transaction, on: &shard) {
                case .command(let metadata):
                    if shard[.redis].shared.hooks.contains(.monitors) {
                        unsafe Monitors.showToMonitors(
                            metadata, run.machine.arguments, context: run.context, from: "lua",
                            on: &shard)
                    }
                    if shard.store.hasTrackers,
                        let session = shard.connection(ofTicket: transaction.ticket)?.resp
                    {
                        unsafe shard[.redis].sessions[session].tracking?.trackKeys(
                            metadata, run.machine.arguments, in: shard.store)
                    }
                    sendCommand(metadata, of: run, in: transaction, at: commandIndex, on: &shard)
                    return false
                case .reply(let reply): event = run.machine.resume(reply: reply)
                case nil:
                    restartWithAllLocks(transaction, on: &shard)
                    return false
                }
            case .yielded:
                run.phase = .paused
                return false
            case .outOfClientMemory:
                return abortScript(
                    transaction, at: commandIndex, reason: RedisError.outOfClientMemory)
            case .ended:
                let reply = run.machine.reply
                _ = transaction.heldReplies.tryGrow(by: reply.count, isNeeded: true)
                transaction.replies[commandIndex] = reply
                transaction.script = nil
                shard[.redis].scripts.machines.release(run.machine)
                return true
            }
        }
    }

    /// Ends a script in the middle: its interpreter is freed, and its changes stay.
    private static func abortScript(
        _ transaction: RESPTransaction, at commandIndex: Int, reason: StaticString
    )
        -> Bool
    {
        transaction.script = nil
        transaction.replies[commandIndex] = RESPText.error(reason)
        return true
    }

    /// Starts a script. nil: the script cannot start, and the reply is an error.
    private static func beginScript(
        _ transaction: RESPTransaction, at commandIndex: Int, entry: CommandQueue.Entry,
        arguments: RESPArguments, on shard: inout Shard
    ) -> ScriptRun? {
        var mayAdminister = false
        if let session = shard.connection(ofTicket: transaction.ticket)?.resp {
            mayAdminister = shard[.redis].sessions[session].mayAdminister(hasAdmin: shard.settings.hasAdmin)
        }
        var context = entry.context
        context.transaction = transaction.id
        switch beginScript(
            entry.metadata.command, arguments, context: context, mayAdminister: mayAdminister,
            on: &shard)
        {
        case .success(let run): return run
        case .failure(let error):
            transaction.replies[commandIndex] = RESPText.error(error.text)
            return nil
        }
    }

    static func beginScript(
        _ command: RESPCommand, _ arguments: RESPArguments, context: RESPContext,
        mayAdminister: Bool, on shard: inout Shard
    ) -> Result<ScriptRun, ScriptHeader.Failure> {
        // A script in a MULTI has not been checked yet.
        if let error = keyCountError(command, arguments) {
            return .failure(.init("\(error)"))
        }
        let found: FoundScript
        switch findScript(command, arguments, on: &shard) {
        case .success(let known): found = known
        case .failure(let error):
            return .failure(error)
        }
        let text = found.text
        // A script with a `#!` header declares whether it writes.
        if !command.mayWriteByScript, found.mayWrite, text.hasHeader {
            return .failure(
                .init("ERR Can not execute a script with write flag using *_ro command."))
        }
        if shard[.redis].shared.isOverMemoryMax(shard.nodeState.metrics), text.hasHeader, found.mayWrite, !found.allowsOOM {
            return .failure(
                .init(
                    "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'"
                ))
        }
        let owner = context.caller.principal
        let generation = shard[.redis].shared.scripts.generation.load(ordering: .relaxed)
        let machine =
            shard[.redis].scripts.machines.acquire(for: owner, generation: generation)
            ?? ScriptMachine(owner: owner, generation: generation, countedIn: shard.clientMemory)
        guard let machine else {
            shard.replyMemory.signalMemoryPressure()
            return .failure(.init("\(RedisError.outOfClientMemory)"))
        }
        machine.beginScript(text.name, version: context.version)
        if let function = found.function { machine.selectFunction(function.name) }
        let keys = RESPNumber.parseInteger(arguments[2]) ?? 0
        for index in 3..<max(3, arguments.count) {
            machine.addArgument(arguments[index], isKey: index - 3 < keys)
        }
        let run = ScriptRun(
            machine, text: text, context: context,
            mayWrite: command.mayWriteByScript && found.mayWrite, mayAdminister: mayAdminister,
            atMs: shard.turn.nowMs, shared: shard[.redis].sharedState)
        if shard.store.isInCluster, keys > 0, shard.store.isSpread(context.table) {
            run.slot = SpreadKeys.tableSlot(of: arguments[3], in: context.table, on: &shard)
        }
        return .success(run)
    }

    // MARK: Commands called by a script

    enum ScriptVerdict {
        case command(CommandMetadata)
        /// The script gets this reply at once.
        case reply([UInt8])

        static func refused(_ reason: StaticString) -> ScriptVerdict {
            .reply(RESPText.error("ERR \(reason)"))
        }
    }

    /// Decides how to handle the script's command in a transaction. nil: the script must restart
    /// with everything locked.
    private static func verdictOnScriptCall(
        _ run: ScriptRun, in transaction: RESPTransaction, on shard: inout Shard
    ) -> ScriptVerdict? {
        let verdict = Self.verdictOnScriptCall(run, on: &shard)
        guard case .command(let metadata) = verdict else { return verdict }
        let arguments = unsafe run.machine.arguments
        if shard.store.isInCluster,
            StrongCommands.consensusRequirement(
                metadata, arguments, context: run.context, on: &shard) != .none
        {
            let isEventual = shard.store.consistency(of: run.context.table) == .eventual
            let isFirstLog = isEventual && StrongCommands.makesLog(metadata, arguments)
            return .reply(
                RESPText.error(
                    isFirstLog ? RedisError.notOrdered : StrongScripts.undeclaredStrongKey))
        }
        if hasLockedKeys(
            metadata, arguments, table: run.context.table, transaction: transaction, on: &shard)
        {
            return verdict
        }
        if transaction.kind == .single && !run.hasWritten { return nil }
        return .refused("the script used an undeclared key after a write")
    }

    /// Decides how to handle the command that a script has called.
    static func verdictOnScriptCall(_ run: ScriptRun, on shard: inout Shard) -> ScriptVerdict {
        let arguments = unsafe run.machine.arguments
        let metadata = shard[.redis].lookup.find(arguments[0])
        if run.machine.isPermissionCheck {
            guard let metadata else {
                return .refused("Invalid command passed to redis.acl_check_cmd()")
            }
            let isAllowed = !metadata.flags.contains(.adminOnly) || run.mayAdminister
            return .reply(RESPText.integer(isAllowed ? 1 : 0))
        }
        guard let metadata else { return .refused("Unknown Redis command called from script") }
        guard metadata.acceptsArgumentCount(arguments.count) else {
            return .refused("Wrong number of args calling Redis command from script")
        }
        var flags = metadata.flags
        // A command with one key has no subcommands.
        if !metadata.hasOneKey, arguments.count > 1,
            !CommandTable.row(metadata.command).subcommands.isEmpty
        {
            guard let row = metadata.command.subcommand(arguments[1]) else {
                return .refused("Unknown Redis command called from script")
            }
            guard row.acceptsArgumentCount(arguments.count) else {
                return .refused("Wrong number of args calling Redis command from script")
            }
            flags = row.flags
        }
        // DEBUG PROTOCOL is harmless: it only returns a sample reply of each type.
        if metadata.command == .debug, arguments[1].equalsOption("protocol") {
            flags.remove(.noscript)
        }
        if flags.contains(.noscript) {
            return .refused("This Redis command is not allowed from script")
        }
        if flags.contains(.adminOnly), !run.mayAdminister {
            return .refused("ACL failure in script: only the admin may run this command")
        }
        if let refusal = CommandChecks.userRefusal(metadata, arguments, context: run.context, in: &shard.store)
        {
            return .reply(RESPText.error(refusal))
        }
        if flags.contains(.write) || metadata.command == .publish || metadata.command == .spublish
            || metadata.command == .pfcount, !run.mayWrite
        {
            return .refused("Write commands are not allowed from read-only scripts.")
        }
        // A script that has already written continues. One with a `#!` header was checked at its
        // start.
        if flags.contains(.denyoom), shard[.redis].shared.isOverMemoryMax(shard.nodeState.metrics), !run.hasWritten,
            !run.text.hasHeader
        {
            return .reply(
                RESPText.error("OOM command not allowed when used memory > 'maxmemory'."))
        }
        guard CommandChecks.hasStorableKeys(metadata, arguments) else {
            return .refused("a key must be 1 to 1024 bytes")
        }
        for index in 1..<arguments.count
        where arguments[index].count > shard.store.limits.valueBytesMax {
            return .refused("an argument must be at most --max-value bytes")
        }
        guard CommandChecks.hasShortChannelsAndPatterns(metadata, arguments) else {
            return .refused("a channel or a pattern must be at most 1024 bytes")
        }
        if metadata.command == .select {
            // SELECT applies only to the rest of the script, not to the connection.
            switch Databases.table(
                selectedBy: arguments[1], context: run.context, mayCreate: run.mayWrite, shared: shard[.redis].sharedState, in: &shard.store)
            {
            case .refused(let reason): return .reply(RESPText.error(reason))
            case .table(let table): run.context.table = table
            }
            return .reply(RESPText.ok)
        }
        if shard.store.isInCluster, shard.store.mapView != nil,
            !SpreadKeys.staysInSlot(run, metadata: metadata, arguments: arguments, on: &shard)
        {
            return .reply(
                RESPText.error(
                    "ERR a script on a spread table may use only the slot of its declared keys"
                ))
        }
        return .command(metadata)
    }

    /// Sends the script's command, or the next part of it.
    private static func sendCommand(
        _ metadata: CommandMetadata, of run: ScriptRun, in transaction: RESPTransaction,
        at commandIndex: Int, on shard: inout Shard
    ) {
        let arguments = unsafe run.machine.arguments
        var context = run.context
        context.version = run.machine.version
        if metadata.flags.contains(.write) || metadata.command == .publish {
            run.recordWrite()
            transaction.hasBegunWriting = true
        }
        let entry = CommandQueue.Entry(metadata, context)
        let isSent =
            KeyBatches.needsBatches(metadata, arguments)
            ? KeyBatches.continueBatches(
                transaction, at: commandIndex, entry: entry, context: context, arguments: arguments,
                on: &shard)
            : Coordinator.routeCommand(
                transaction, at: commandIndex, entry: entry, context: context, arguments: arguments,
                on: &shard)
        run.phase = isSent ? .awaitingReply : .sending(metadata)
    }

    /// Takes the reply to the script's command, and releases its client memory.
    private static func takeReply(from transaction: RESPTransaction, at commandIndex: Int)
        -> [UInt8]
    {
        let held = transaction.heldReplies
        var reply = exchange(&transaction.replies[commandIndex], with: [])
        // A long reply leaves the short one empty.
        if reply.isEmpty, let long = transaction.longReplies.removeValue(forKey: commandIndex) {
            reply =
                long.flattened(heldBy: held, isNeeded: false) ?? RESPTransaction.outOfClientMemory
        }
        held.shrink(by: reply.count + RESPTransaction.replyHeadBytes)
        return reply
    }

    /// Whether `--scripts everyone` is in effect. It needs a timer that can stop a user's script.
    static func mayEveryoneRunScripts(on shard: borrowing Shard) -> Bool {
        shard.nodeState.options.everybodyRunsScripts && shard[.redis].shared.hasScriptTimer
    }
}

extension RESPCommand {
    /// Whether the command can write records other than its keys in the selected table. A script
    /// may run it only with everything locked.
    var writesUnnamedRecords: Bool {
        self == .flushall || self == .flushdb || self == .copy || self == .move
    }
}
