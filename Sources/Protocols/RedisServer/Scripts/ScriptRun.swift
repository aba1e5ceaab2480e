import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// One execution of a script: direct (without locks), in a draft, or as a command of a transaction.
/// In a transaction it holds its locks until it ends, and its changes are journaled and published
/// together.
final class ScriptRun {
    /// How to handle a command that the script has called.
    enum Verdict {
        case command(CommandMetadata)
        /// The script gets this reply at once.
        case reply([UInt8])

        static func refused(_ reason: StaticString) -> Verdict {
            .reply(RESPText.error("ERR \(reason)"))
        }
    }

    /// What the script needs from its transaction.
    enum Action {
        /// Send the command that it has called, or the next part of it.
        case send(CommandMetadata)
        case pause
        /// It has written nothing yet, and needs more keys.
        case restartWithAllLocks
        /// End it in the middle: its interpreter is freed, and its changes stay.
        case abort(StaticString)
        case end
    }

    /// Where a script in a transaction has stopped.
    private enum Phase {
        case unstarted
        /// Its time slice is over.
        case paused
        /// This event stopped a direct run. The transaction that takes over handles it first.
        case handedOver(ScriptMachine.Event)
        /// It has called a command, which is not sent in full yet.
        case sending(CommandMetadata)
        case awaitingReply
    }

    let machine: ScriptMachine
    private let text: ScriptText
    private let mayWrite: Bool
    private let mayAdminister: Bool
    /// The context of the script's commands. SELECT changes it for the rest of the script.
    private(set) var context: RESPContext
    /// The slot of the declared keys, if their table is spread.
    private let slot: TableSlot?
    private let startedMs: UInt64
    private var phase = Phase.unstarted

    private let shared: Immortal<SharedRedisState>
    private let kills: Int
    private(set) var hasWritten = false
    private var isCounted = false
    private var isOverdue = false

    private init(
        _ machine: ScriptMachine, text: ScriptText, context: RESPContext, slot: TableSlot?,
        mayWrite: Bool,
        mayAdminister: Bool, atMs startedMs: UInt64, shared: Immortal<SharedRedisState>
    ) {
        self.machine = machine
        self.text = text
        self.context = context
        self.slot = slot
        self.mayWrite = mayWrite
        self.mayAdminister = mayAdminister
        self.startedMs = startedMs
        self.shared = shared
        kills = shared.value.scripts.kills.load(ordering: .relaxed)
    }

    deinit {
        guard isCounted else { return }
        let id = ObjectIdentifier(self)
        shared.value.scripts.runningFunctions.withLock { $0[id] = nil }
        shared.value.scripts.running.subtract(1, ordering: .relaxed)
        if hasWritten { shared.value.scripts.written.subtract(1, ordering: .relaxed) }
        if isOverdue { shared.value.scripts.overdue.subtract(1, ordering: .relaxed) }
    }

    static func begin(
        _ command: RESPCommand, _ arguments: RESPArguments, context: RESPContext,
        mayAdminister: Bool, on shard: inout Shard
    ) -> Result<ScriptRun, ScriptHeader.Failure> {
        // A script in a MULTI has not been checked yet.
        let found: FoundScript
        switch shard[.redis].scripts.validate(command, arguments) {
        case .success(let known): found = known
        case .failure(let error): return .failure(error)
        }
        let text = found.text
        // A script with a `#!` header declares whether it writes.
        if !command.mayWriteByScript, found.mayWrite, text.hasHeader {
            return .failure(
                .init("ERR Can not execute a script with write flag using *_ro command."))
        }
        if shard[.redis].shared.isOverMemoryMax(shard.nodeState.metrics), text.hasHeader,
            found.mayWrite, !found.allowsOOM
        {
            return .failure(
                .init(
                    "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'"
                ))
        }
        let (owner, memory) = (context.caller.principal, shard.clientMemory)
        guard let machine = shard[.redis].scripts.acquireMachine(for: owner, countedIn: memory)
        else {
            shard.replyMemory.signalMemoryPressure()
            return .failure(.init("\(RedisError.outOfClientMemory)"))
        }
        machine.beginScript(text.name, version: context.version)
        if let function = found.function { machine.selectFunction(function.name) }
        let keys = RESPNumber.parseInteger(arguments[2]) ?? 0
        for index in 3..<max(3, arguments.count) {
            machine.addArgument(arguments[index], isKey: index - 3 < keys)
        }
        let isSpread = shard.store.isInCluster && keys > 0 && shard.store.isSpread(context.table)
        let run = ScriptRun(
            machine, text: text, context: context,
            slot: isSpread ? TableSlot(of: arguments[3], in: context.table, shard.store) : nil,
            mayWrite: command.mayWriteByScript && found.mayWrite, mayAdminister: mayAdminister,
            atMs: shard.turn.nowMs, shared: shard[.redis].scripts.shared)
        return .success(run)
    }

    /// The script has begun, and goes on in later turns. A revocation must not cut it in half.
    func makeIrrevocable() { context.caller = context.caller.irrevocable }

    /// The context of the command that the script has called.
    var callContext: RESPContext {
        var called = context
        called.version = machine.version
        return called
    }

    /// Runs the script up to its first event.
    func start(sliceNs: UInt64 = ScriptLimits.sliceNs) -> ScriptMachine.Event {
        machine.beginSlice(ns: sliceNs)
        return unsafe machine.start(text.bytes)
    }

    func recordWrite() {
        if isCounted, !hasWritten {
            shared.value.scripts.written.add(1, ordering: .relaxed)
        }
        hasWritten = true
    }

    // MARK: In a transaction

    var awaitsReply: Bool {
        if case .awaitingReply = phase { true } else { false }
    }

    func handOver(at event: ScriptMachine.Event) { phase = .handedOver(event) }

    func didSend(_ metadata: CommandMetadata, isComplete: Bool) {
        phase = isComplete ? .awaitingReply : .sending(metadata)
    }

    /// Runs the script up to its next command. `reply` answers its last one. `ticket` is that of
    /// its client.
    func advance(
        _ command: QueuedCommand, reply: [UInt8]?, holding locks: TransactionLocks,
        mayRestart: Bool,
        ticket: UInt64, on shard: inout Shard
    ) -> Action {
        var event: ScriptMachine.Event
        switch phase {
        case .unstarted: event = start()
        case .handedOver(let unhandled): event = unhandled
        case .sending(let metadata): return .send(metadata)
        case .paused, .awaitingReply:
            if let reason = reasonToAbort(
                command.metadata.command, command.arguments, atMs: shard.turn.nowMs)
            {
                return .abort(reason)
            }
            machine.beginSlice()
            event = reply.map { machine.resume(reply: $0) } ?? machine.resume()
        }
        while true {
            switch event {
            case .callsCommand: break
            case .yielded:
                phase = .paused
                return .pause
            case .outOfClientMemory: return .abort(RedisError.outOfClientMemory)
            case .ended: return .end
            }
            switch verdictOnCall(holding: locks, mayRestart: mayRestart, on: &shard) {
            case nil: return .restartWithAllLocks
            case .reply(let reply): event = machine.resume(reply: reply)
            case .command(let metadata):
                let arguments = unsafe machine.arguments
                if shared.value.hooks.contains(.monitors) {
                    Monitors.showToMonitors(
                        metadata, arguments, context: context, from: "lua", on: &shard)
                }
                if shard.store.hasTrackers, let session = shard.connection(ofTicket: ticket)?.resp {
                    shard[.redis].sessions[session].tracking?.trackKeys(
                        metadata, arguments, in: shard.store)
                }
                return .send(metadata)
            }
        }
    }

    /// nil: the script must restart with everything locked.
    private func verdictOnCall(
        holding locks: TransactionLocks, mayRestart: Bool, on shard: inout Shard
    ) -> Verdict? {
        let verdict = verdictOnCall(on: &shard)
        guard case .command(let metadata) = verdict else { return verdict }
        let arguments = unsafe machine.arguments
        if shard.store.isInCluster,
            StrongUse.of(metadata, arguments, context: context, on: &shard) != .none
        {
            let isEventual = shard.store.consistency(of: context.table) == .eventual
            let isFirstLog = isEventual && metadata.makesLog(arguments)
            return .reply(
                RESPText.error(isFirstLog ? RedisError.notOrdered : RedisError.undeclaredStrongKey))
        }
        if locks.cover(metadata, arguments, table: context.table, in: &shard.store) {
            return verdict
        }
        if mayRestart, !hasWritten { return nil }
        return .refused("the script used an undeclared key after a write")
    }

    /// Why the script must end now; nil: it may go on.
    private func reasonToAbort(
        _ command: RESPCommand, _ arguments: RESPArguments, atMs nowMs: UInt64
    )
        -> StaticString?
    {
        let ms = nowMs &- startedMs
        guard ms >= ScriptLimits.killableAfterMs else { return nil }
        if !isCounted {
            isCounted = true
            if command.callsFunction {
                let call = RunningFunction(
                    arguments, withArguments: mayAdminister, startedMs: startedMs)
                let id = ObjectIdentifier(self)
                shared.value.scripts.runningFunctions.withLock { $0[id] = call }
            }
            shared.value.scripts.running.add(1, ordering: .relaxed)
            if hasWritten { shared.value.scripts.written.add(1, ordering: .relaxed) }
        }
        let busyMs = shared.value.busyMs
        if busyMs > 0, ms >= busyMs, !isOverdue {
            isOverdue = true
            shared.value.scripts.overdue.add(1, ordering: .relaxed)
        }
        if !hasWritten, shared.value.scripts.kills.load(ordering: .relaxed) != kills {
            return "ERR Script killed by user with SCRIPT KILL..."
        }
        return ms >= ScriptLimits.longestMs
            ? "ERR the script was killed after 30 seconds" : nil
    }

    // MARK: Commands called by the script

    func verdictOnCall(on shard: inout Shard) -> Verdict {
        let arguments = unsafe machine.arguments
        let metadata = shard[.redis].lookup.find(arguments[0])
        if machine.isPermissionCheck {
            guard let metadata else {
                return .refused("Invalid command passed to redis.acl_check_cmd()")
            }
            let isAllowed = !metadata.flags.contains(.adminOnly) || mayAdminister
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
        if flags.contains(.adminOnly), !mayAdminister {
            return .refused("ACL failure in script: only the admin may run this command")
        }
        if let refusal = CommandChecks.userRefusal(
            metadata, arguments, context: context, in: &shard.store)
        {
            return .reply(RESPText.error(refusal))
        }
        if flags.contains(.write) || metadata.command == .publish || metadata.command == .spublish
            || metadata.command == .pfcount, !mayWrite
        {
            return .refused("Write commands are not allowed from read-only scripts.")
        }
        // A script that has already written continues. One with a `#!` header was checked at its
        // start.
        if flags.contains(.denyoom), shard[.redis].shared.isOverMemoryMax(shard.nodeState.metrics),
            !hasWritten,
            !text.hasHeader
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
                selectedBy: arguments[1], context: context, mayCreate: mayWrite,
                shared: shard[.redis].sharedState, in: &shard.store)
            {
            case .refused(let reason): return .reply(RESPText.error(reason))
            case .table(let table): context.table = table
            }
            return .reply(RESPText.ok)
        }
        if shard.store.isInCluster, shard.store.mapView != nil,
            !SpreadUse.of(metadata, arguments, context: context, on: &shard).staysIn(slot, metadata)
        {
            return .reply(
                RESPText.error(
                    "ERR a script on a spread table may use only the slot of its declared keys"
                ))
        }
        return .command(metadata)
    }
}
