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

    /// Whether a script's words are well formed and its text is known; if not, the error has been
    /// written.
    static func hasScript(
        _ facts: CommandMetadata, _ words: RESPArguments, into out: inout RESPWriter,
        on shard: inout Shard
    ) -> Bool {
        if let mistake = mistakeInKeyCount(facts.command, words) {
            out.writeError(mistake)
            return false
        }
        switch findScript(facts.command, words, on: &shard) {
        case .success: return true
        case .failure(let mistake):
            out.error("", mistake.text)
            return false
        }
    }

    private static func mistakeInKeyCount(_ command: RESPCommand, _ words: RESPArguments)
        -> StaticString?
    {
        guard let count = RESPNumber.parseInteger(words[2]) else {
            if command == .fcall || command == .fcallRO { return "ERR Bad number of keys provided" }
            return RedisError.notInteger
        }
        if count > words.count - 3 {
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
    static func writesByScript(
        _ command: RESPCommand, _ words: RESPArguments, on shard: inout Shard
    )
        -> Bool
    {
        guard command.mayWriteByScript else { return false }
        guard case .success(let found) = findScript(command, words, on: &shard) else { return true }
        return found.mayWrite
    }

    private static func findScript(
        _ command: RESPCommand, _ words: RESPArguments, on shard: inout Shard
    ) -> Result<FoundScript, ScriptHeader.Mistake> {
        guard command == .fcall || command == .fcallRO else {
            return script(command, words, on: &shard).map { FoundScript(text: $0) }
        }
        let name = Array(words[1])
        guard
            let (library, function) = shard[.redis].shared.scripts.libraries.withLock({
                $0.find(name)
            })
        else { return .failure(ScriptHeader.Mistake("ERR Function not found")) }
        return .success(FoundScript(text: library.text, function: function))
    }

    /// The script that a command names or contains. The last script is cached, because clients
    /// often repeat it.
    static func script(_ command: RESPCommand, _ words: RESPArguments, on shard: inout Shard)
        -> Result<
            ScriptText, ScriptHeader.Mistake
        >
    {
        let word = words[1]
        let forgotten = shard[.redis].shared.scripts.forgotten.load(ordering: .relaxed)
        if let (last, known) = shard[.redis].lastScript, known == forgotten {
            let bytes = command.namesScript ? last.name.digits : last.bytes
            if word.equals(bytes.bytes) {
                return .success(last)
            }
        }
        var found: ScriptText?
        if command.namesScript {
            if let name = ScriptName(word) {
                found = shard[.redis].shared.scripts.texts.withLock { $0.find(name) }
            }
            guard found != nil else { return .failure(ScriptHeader.Mistake("\(noScript)")) }
        } else {
            switch addScript(Array(word), isLoaded: false, on: &shard) {
            case .success(let text): found = text
            case .failure(let mistake): return .failure(mistake)
            }
        }
        guard let found else { return .failure(ScriptHeader.Mistake("\(noScript)")) }
        let now = shard[.redis].shared.scripts.forgotten.load(ordering: .relaxed)
        shard[.redis].lastScript = (found, now)
        return .success(found)
    }

    static func addScript(_ bytes: [UInt8], isLoaded: Bool, on shard: inout Shard) -> Result<
        ScriptText, ScriptHeader.Mistake
    > {
        guard bytes.count <= ScriptLimits.textBytesMax else {
            return .failure(ScriptHeader.Mistake("ERR a script must be at most 1 MiB"))
        }
        let name = ScriptMachine.name(of: bytes)
        if let known = shard[.redis].shared.scripts.texts.withLock({ $0.find(name) }), !isLoaded {
            return .success(known)
        }
        let header: ScriptHeader
        switch ScriptHeader.read(bytes) {
        case .success(let read): header = read
        case .failure(let mistake): return .failure(ScriptHeader.Mistake("ERR " + mistake.text))
        }
        let text = ScriptText(name, bytes, header)
        let dropped = shard[.redis].shared.scripts.texts.withLock {
            $0.add(text, isLoaded: isLoaded)
        }
        if let dropped {
            if dropped > 0 { shard[.redis].shared.scripts.forgotten.add(1, ordering: .relaxed) }
        } else if isLoaded {
            let refusal = "OOM the script cache is limited to 16 MiB; SCRIPT FLUSH empties it"
            return .failure(ScriptHeader.Mistake(refusal))
        }
        return .success(text)
    }

    // MARK: Locks

    /// Whether a script locks the keys that it declares, and nothing else. A read-only script can
    /// restart if it needs more keys, unless it is part of a MULTI.
    static func locksDeclaredKeys(
        _ facts: CommandMetadata, _ words: RESPArguments, isAlone: Bool, on shard: inout Shard
    ) -> Bool {
        guard mistakeInKeyCount(facts.command, words) == nil else { return true }
        if !isAlone, facts.command == .eval || facts.command == .evalRO {
            // Do not cache the script yet. It may never run, and SCRIPT EXISTS must not report it
            // before then.
            guard words[1].count <= ScriptLimits.textBytesMax else { return true }
            let bytes = Array(words[1])
            guard case .success(let header) = ScriptHeader.read(bytes) else { return true }
            let name = ScriptMachine.name(of: bytes)
            let known = shard[.redis].shared.scripts.texts.withLock { $0.find(name) }
            return (known ?? ScriptText(name, bytes, header)).declaresKeys
        }
        // An earlier command of the same MULTI may load the script.
        guard case .success(let found) = findScript(facts.command, words, on: &shard) else {
            return isAlone
        }
        if found.text.declaresKeys { return true }
        return isAlone && (!found.mayWrite || !facts.command.mayWriteByScript)
    }

    /// Whether the transaction has locked the keys of a script's command.
    private static func hasLockedKeys(
        _ facts: CommandMetadata, _ words: RESPArguments, _ table: TableNumber,
        _ transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        if facts.command.writesUnnamedRecords {
            return transaction.lockSets.count == shard.shardCount
                && transaction.lockSets.allSatisfy { $0.lockSet.isAll }
        }
        switch facts.command {
        case .keys, .scan, .dbsize, .randomkey: return true
        default: break
        }
        for place in facts.keyIndices(in: words) {
            let key = words[place]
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
    private static func lockEverything(_ transaction: RESPTransaction, on shard: inout Shard) {
        transaction.script = nil
        // It is admitted anew, and may then have to wait for a snapshot.
        Weighing.endWriter(transaction, on: &shard)
        for (index, _) in transaction.lockSets {
            shard.requestLockRelease(transaction.id, of: index)
        }
        transaction.lockSets = (0..<shard.shardCount).map {
            ($0, KeyLocks.LockSet(isAll: true))
        }
        transaction.lockedCount = 0
        Coordinator.pause(transaction, on: &shard)
    }

    // MARK: Running

    /// Runs a script up to its next command, or handles the reply to that. True: the script's reply
    /// is complete.
    static func sendScript(
        _ transaction: RESPTransaction, _ number: Int, _ entry: CommandQueue.Entry,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        guard transaction.pending == 0 else { return false }
        let run: ScriptRun
        var event: ScriptMachine.Event
        if let begun = transaction.script, let unhandled = begun.unhandled.take() {
            run = begun
            event = unhandled
        } else if let begun = transaction.script {
            run = begun
            if let facts = run.calls, !run.isSent {
                run.isSent = sendCommand(facts, of: run, transaction, number, on: &shard)
                return false
            }
            let reply = run.calls == nil ? nil : takeReply(transaction, number)
            if let reason = run.reasonToEnd(entry.facts.command, words, atMs: shard.turn.nowMs) {
                return abandon(transaction, number, reason)
            }
            run.calls = nil
            run.isSent = false
            run.machine.beginSlice()
            event = reply.map { run.machine.run(reply: $0) } ?? run.machine.run()
        } else {
            guard let begun = beginScript(transaction, number, entry, words, on: &shard) else {
                return true
            }
            run = begun
            transaction.script = run
            run.machine.beginSlice()
            event = unsafe run.machine.run(run.text.bytes)
        }
        while true {
            switch event {
            case .calls:
                switch verdict(run, transaction, on: &shard) {
                case .command(let facts):
                    if shard[.redis].shared.hooks.contains(.monitors) {
                        unsafe Monitors.showToMonitors(
                            facts, run.machine.words, run.context, from: "lua", on: &shard)
                    }
                    if shard.store.hasTrackers {
                        let ticket = transaction.ticket
                        unsafe Tracking.trackReads(
                            ofScript: ticket, facts, run.machine.words, on: &shard)
                    }
                    run.calls = facts
                    run.isSent = sendCommand(facts, of: run, transaction, number, on: &shard)
                    return false
                case .answer(let reply): event = run.machine.run(reply: reply)
                case nil:
                    lockEverything(transaction, on: &shard)
                    return false
                }
            case .rests: return false
            case .outOfRoom: return abandon(transaction, number, RedisError.outOfRoom)
            case .ended:
                let reply = run.machine.reply
                _ = transaction.heldReplies.tryGrow(by: reply.count, isNeeded: true)
                transaction.replies[number] = reply
                transaction.script = nil
                shard[.redis].machines.give(run.machine)
                return true
            }
        }
    }

    /// Ends a script in the middle: its interpreter is freed, and its changes stay.
    private static func abandon(_ transaction: RESPTransaction, _ number: Int, _ why: StaticString)
        -> Bool
    {
        transaction.script = nil
        transaction.replies[number] = RESPText.error(why)
        return true
    }

    /// Starts a script. nil: the script cannot start, and the reply is an error.
    private static func beginScript(
        _ transaction: RESPTransaction, _ number: Int, _ entry: CommandQueue.Entry,
        _ words: RESPArguments, on shard: inout Shard
    ) -> ScriptRun? {
        var mayAdminister = false
        if let session = shard.connection(ofTicket: transaction.ticket)?.resp {
            mayAdminister = Dispatch.mayAdminister(session, on: &shard)
        }
        var context = entry.context
        context.transaction = transaction.id
        switch beginScript(
            entry.facts.command, words, context, mayAdminister: mayAdminister, on: &shard)
        {
        case .success(let run): return run
        case .failure(let mistake):
            transaction.replies[number] = RESPText.error(mistake.text)
            return nil
        }
    }

    static func beginScript(
        _ command: RESPCommand, _ words: RESPArguments, _ context: RESPContext, mayAdminister: Bool,
        on shard: inout Shard
    ) -> Result<ScriptRun, ScriptHeader.Mistake> {
        // A script in a MULTI has not been checked yet.
        if let mistake = mistakeInKeyCount(command, words) {
            return .failure(.init("\(mistake)"))
        }
        let found: FoundScript
        switch findScript(command, words, on: &shard) {
        case .success(let known): found = known
        case .failure(let mistake):
            return .failure(mistake)
        }
        let text = found.text
        // A script with a `#!` header declares whether it writes.
        if !command.mayWriteByScript, found.mayWrite, text.hasHeader {
            return .failure(
                .init("ERR Can not execute a script with write flag using *_ro command."))
        }
        if Monitors.isOverMemoryMax(on: &shard), text.hasHeader, found.mayWrite, !found.allowsOOM {
            return .failure(
                .init(
                    "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'"
                ))
        }
        let owner = context.caller.principal
        let forgotten = shard[.redis].shared.scripts.forgotten.load(ordering: .relaxed)
        let machine =
            shard[.redis].machines.take(owner, forgotten: forgotten)
            ?? ScriptMachine(owner: owner, forgotten: forgotten, countedIn: shard.clientMemory)
        guard let machine else {
            shard.replyMemory.signalMemoryPressure()
            return .failure(.init("\(RedisError.outOfRoom)"))
        }
        machine.begin(text.name, version: context.version)
        if let function = found.function { machine.call(function: function.name) }
        let keys = RESPNumber.parseInteger(words[2]) ?? 0
        for place in 3..<max(3, words.count) {
            machine.add(words[place], isKey: place - 3 < keys)
        }
        let run = ScriptRun(
            machine, text, context, mayWrite: command.mayWriteByScript && found.mayWrite,
            mayAdminister: mayAdminister, atMs: shard.turn.nowMs, shared: shard[.redis].sharedState)
        if shard.store.isInCluster, keys > 0, shard.store.isSpread(context.table) {
            run.slot = SpreadKeys.tableSlot(of: words[3], in: context.table, on: &shard)
        }
        return .success(run)
    }

    // MARK: Commands called by a script

    enum ScriptVerdict {
        case command(CommandMetadata)
        /// The script gets this reply at once.
        case answer([UInt8])

        static func refused(_ why: StaticString) -> ScriptVerdict {
            .answer(RESPText.error("ERR \(why)"))
        }
    }

    /// Decides how to handle the script's command in a transaction. nil: the script must restart
    /// with everything locked.
    private static func verdict(
        _ run: ScriptRun, _ transaction: RESPTransaction, on shard: inout Shard
    ) -> ScriptVerdict? {
        let verdict = Self.verdict(run, on: &shard)
        guard case .command(let facts) = verdict else { return verdict }
        let words = unsafe run.machine.words
        if shard.store.isInCluster,
            StrongCommands.strongUse(facts, words, run.context, on: &shard) != .none
        {
            return .answer(RESPText.error(StrongScripts.undeclaredStrongKey))
        }
        if StrongStreams.strongLogUse(facts, words, run.context, on: &shard) != .none {
            return .answer(RESPText.error(RedisError.strongLog))
        }
        if hasLockedKeys(facts, words, run.context.table, transaction, on: &shard) {
            return verdict
        }
        if transaction.kind == .single && !run.hasWritten { return nil }
        return .refused("the script used an undeclared key after a write")
    }

    /// Decides how to handle the command that a script has called.
    static func verdict(_ run: ScriptRun, on shard: inout Shard) -> ScriptVerdict {
        let words = unsafe run.machine.words
        let facts = shard[.redis].lookup.find(words[0])
        if run.machine.asksForPermission {
            guard let facts else {
                return .refused("Invalid command passed to redis.acl_check_cmd()")
            }
            let isAllowed = !facts.flags.contains(.adminOnly) || run.mayAdminister
            return .answer(RESPText.integer(isAllowed ? 1 : 0))
        }
        guard let facts else { return .refused("Unknown Redis command called from script") }
        guard facts.acceptsArgumentCount(words.count) else {
            return .refused("Wrong number of args calling Redis command from script")
        }
        var flags = facts.flags
        // A command with one key has no subcommands.
        if !facts.hasOneKey, words.count > 1, !CommandTable.row(facts.command).subcommands.isEmpty {
            guard let row = facts.command.subcommand(words[1]) else {
                return .refused("Unknown Redis command called from script")
            }
            guard row.acceptsArgumentCount(words.count) else {
                return .refused("Wrong number of args calling Redis command from script")
            }
            flags = row.flags
        }
        // DEBUG PROTOCOL is harmless: it only returns a sample reply of each type.
        if facts.command == .debug, words[1].equalsOption("protocol") { flags.remove(.noscript) }
        if flags.contains(.noscript) {
            return .refused("This Redis command is not allowed from script")
        }
        if flags.contains(.adminOnly), !run.mayAdminister {
            return .refused("ACL failure in script: only the admin may run this command")
        }
        if let refusal = Dispatch.userRefusal(facts, words, run.context, on: &shard) {
            return .answer(RESPText.error(refusal))
        }
        if flags.contains(.write) || facts.command == .publish || facts.command == .spublish
            || facts.command == .pfcount, !run.mayWrite
        {
            return .refused("Write commands are not allowed from read-only scripts.")
        }
        // A script that has already written continues. One with a `#!` header was checked at its
        // start.
        if flags.contains(.denyoom), Monitors.isOverMemoryMax(on: &shard), !run.hasWritten,
            !run.text.hasHeader
        {
            return .answer(
                RESPText.error("OOM command not allowed when used memory > 'maxmemory'."))
        }
        guard Dispatch.hasStorableKeys(facts, words) else {
            return .refused("a key must be 1 to 1024 bytes")
        }
        for place in 1..<words.count where words[place].count > shard.store.limits.valueBytesMax {
            return .refused("an argument must be at most --max-value bytes")
        }
        guard Dispatch.hasShortNames(facts, words) else {
            return .refused("a channel or a pattern must be at most 1024 bytes")
        }
        if facts.command == .select {
            // SELECT applies only to the rest of the script, not to the connection.
            switch Databases.table(
                selectedBy: words[1], run.context, mayCreate: run.mayWrite, on: &shard)
            {
            case .refused(let why): return .answer(RESPText.error(why))
            case .table(let table): run.context.table = table
            }
            return .answer(RESPText.ok)
        }
        if shard.store.isInCluster, shard.store.mapView != nil,
            !SpreadKeys.staysInSlot(run, facts, words, on: &shard)
        {
            return .answer(
                RESPText.error(
                    "ERR a script on a spread table may use only the slot of its declared keys"
                ))
        }
        return .command(facts)
    }

    /// Sends the script's command, or the next part of it. False: sending must continue later.
    private static func sendCommand(
        _ facts: CommandMetadata, of run: ScriptRun, _ transaction: RESPTransaction, _ number: Int,
        on shard: inout Shard
    ) -> Bool {
        let words = unsafe run.machine.words
        var context = run.context
        context.version = run.machine.version
        if facts.flags.contains(.write) || facts.command == .publish {
            run.noteWrite()
            transaction.hasBegunWriting = true
        }
        let entry = CommandQueue.Entry(facts: facts, context: context)
        if KeyBatches.isDivided(facts, words) {
            return KeyBatches.sendDivided(transaction, number, entry, context, words, on: &shard)
        }
        return Coordinator.sendOne(transaction, number, entry, context, words, on: &shard)
    }

    /// Takes the reply to the script's command, and releases its client memory.
    private static func takeReply(_ transaction: RESPTransaction, _ number: Int) -> [UInt8] {
        let held = transaction.heldReplies
        var reply = transaction.replies[number]
        transaction.replies[number] = []
        if let long = transaction.longReplies.removeValue(forKey: number) {
            reply = long.flattened(heldBy: held, isNeeded: false) ?? RESPTransaction.outOfRoom
        }
        held.shrink(by: reply.count + RESPTransaction.replyHeadBytes)
        return reply
    }

    /// Whether `--scripts everyone` is in effect. It needs a timer that can stop a user's script.
    static func areOpenToAll(on shard: borrowing Shard) -> Bool {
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
