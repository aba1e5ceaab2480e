import Keyspace
import Monitoring
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Optional processing of commands: MONITOR shows them, CLIENT PAUSE delays them, and
/// `CONFIG SET maxmemory` refuses writes earlier.
enum Monitors {
    enum HookVerdict { case proceed, handled, waits }

    /// Called for each command while `CommandHooks` is not empty, before the command is queued or
    /// carried out.
    @inline(never)
    static func runHooks(
        _ hooks: CommandHooks, for connection: Connection, session: RESPSessionID,
        metadata: CommandMetadata, arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict {
        if hooks.contains(.trackers) {
            Tracking.trackReads(session, metadata: metadata, arguments: arguments, on: &shard)
        }
        if hooks.contains(.paused),
            mustPauseCommand(session, metadata: metadata, arguments: arguments, on: &shard)
        {
            // A command that was copied out of the input cannot be retried.
            if shard[.redis].mustSend {
                shard[.redis].out.writeError("ERR the node is paused, try again")
                return .handled
            }
            pauseConnection(connection, session, on: &shard)
            return .waits
        }
        if hooks.contains(.lowerMemoryLimit), mayUseMoreMemory(session, metadata, on: shard),
            isOverMemoryMax(on: &shard)
        {
            if metadata.command == .exec {
                shard[.redis].sessions[session].multi.discard()
                shard[.redis].out.writeError(
                    "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'."
                )
            } else {
                Dispatch.failOpenTransaction(session, on: &shard)
                shard[.redis].out.writeError(
                    RedisError.message(for: .outOfMemory, isInCluster: shard.store.isInCluster))
            }
            return .handled
        }
        let verdict =
            hooks.contains(.cluster)
            ? ClusterCommands.admitCommand(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
            : .proceed
        if verdict == .waits || connection.state != .open { return verdict }
        let isQueued =
            shard[.redis].sessions[session].multi.isOpen && metadata.command != .exec
            && metadata.command != .discard && metadata.command != .multi
        if hooks.contains(.monitors), !isQueued {
            showToMonitors(session, metadata: metadata, arguments: arguments, on: &shard)
        }
        return verdict
    }

    // MARK: CONFIG SET maxmemory

    private static func mayUseMoreMemory(
        _ session: RESPSessionID, _ metadata: CommandMetadata, on shard: borrowing Shard
    ) -> Bool {
        if metadata.flags.contains(.denyoom) { return true }
        guard metadata.command == .exec, let queue = shard[.redis].sessions[session].multi.queue
        else {
            return false
        }
        return !shard[.redis].sessions[session].multi.isBroken
            && queue.entries.contains { $0.metadata.flags.contains(.denyoom) }
    }

    static func isOverMemoryMax(on shard: inout Shard) -> Bool {
        guard shard[.redis].shared.hooks.contains(.lowerMemoryLimit) else { return false }
        let used = (0..<shard.shardCount).reduce(0) {
            $0 + Int(shard.nodeState.metrics[$1].counters.keyspaceBytes)
        }
        return max(1, used) >= shard[.redis].shared.memoryMax.load(ordering: .relaxed)
    }

    // MARK: CLIENT PAUSE

    private static func mustPauseCommand(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        let shared = shard[.redis].sharedState
        guard shard.turn.nowMs < shared.value.pausedUntilMs.load(ordering: .relaxed) else {
            shared.value.setHooks(.paused, enabled: false)
            return false
        }
        // The client that paused the node must be able to unpause it.
        if metadata.command == .client || metadata.command == .info { return false }
        if shared.value.pausesReads.load(ordering: .relaxed) { return true }
        guard let queue = shard[.redis].sessions[session].multi.queue else {
            return countsAsWriteForPause(metadata, arguments, on: &shard)
        }
        guard metadata.command == .exec else { return false }
        return queue.entries.indices.contains { index in
            queue.withArguments(at: index) {
                countsAsWriteForPause(queue.entries[index].metadata, $0, on: &shard)
            }
        }
    }

    private static func countsAsWriteForPause(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch metadata.command {
        case .pfcount, .publish, .spublish: true
        case .function: FunctionCommand.changesLibraries(arguments)
        default:
            metadata.flags.contains(.write)
                || Scripting.runsWritingScript(metadata.command, arguments, on: &shard)
        }
    }

    private static func pauseConnection(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        guard !shard[.redis].sessions[session].isPaused else { return }
        shard[.redis].sessions[session].isPaused = true
        shard[.redis].paused.append(connection.number)
        shard[.redis].shared.blockedClients.add(1, ordering: .relaxed)
    }

    /// When the connections that CLIENT PAUSE delays will resume; nil: there are none.
    static func pauseEndsMs(on shard: inout Shard) -> UInt64? {
        guard !shard[.redis].paused.isEmpty else { return nil }
        return shard[.redis].shared.pausedUntilMs.load(ordering: .relaxed)
    }

    static func resumePausedConnections(on shard: inout Shard) {
        guard let endsMs = pauseEndsMs(on: &shard), shard.turn.nowMs >= endsMs else { return }
        let paused = shard[.redis].paused
        shard[.redis].paused = []
        shard[.redis].shared.blockedClients.subtract(paused.count, ordering: .relaxed)
        for connectionNumber in paused {
            let connection = shard.transport.connection(connectionNumber)
            // The connection may have closed, and another may have taken its slot.
            guard let session = connection.resp, shard[.redis].sessions[session].isPaused else {
                continue
            }
            shard[.redis].sessions[session].isPaused = false
            shard.makeRunnable(connection)
        }
    }

    /// CLIENT PAUSE and UNPAUSE.
    static func pauseClients(
        _ arguments: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        let shared = shard[.redis].sharedState
        guard arguments[1].equalsOption("pause") else {
            shared.value.pausedUntilMs.store(0, ordering: .relaxed)
            shared.value.setHooks(.paused, enabled: false)
            shard.nodeState.wakeAllShards()
            return out.writeOK()
        }
        guard let ms = RESPNumber.parseInteger(arguments[2]) else {
            return out.writeError("ERR timeout is not an integer or out of range")
        }
        guard ms >= 0 else { return out.writeError("ERR timeout is negative") }
        var pausesReads = true
        if arguments.count > 3 {
            pausesReads = arguments[3].equalsOption("all")
            guard pausesReads || arguments[3].equalsOption("write") else {
                return out.writeError("ERR CLIENT PAUSE mode must be WRITE or ALL")
            }
        }
        let until = shard.turn.nowMs &+ UInt64(min(ms, 1 << 50))
        // A second pause never shortens the first, and never unpauses reads.
        let isOn = shared.value.hooks.contains(.paused)
        let before = isOn ? shared.value.pausedUntilMs.load(ordering: .relaxed) : 0
        shared.value.pausedUntilMs.store(max(before, until), ordering: .relaxed)
        let readsToo = isOn && shared.value.pausesReads.load(ordering: .relaxed)
        shared.value.pausesReads.store(pausesReads || readsToo, ordering: .relaxed)
        shared.value.setHooks(.paused, enabled: true)
        out.writeOK()
    }

    // MARK: MONITOR

    static func startMonitoring(
        _ connection: Connection, _ session: RESPSessionID, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        if !shard[.redis].sessions[session].isMonitor {
            shard[.redis].sessions[session].isMonitor = true
            shard[.redis].monitors.insert(connection.number)
            let shared = shard[.redis].sharedState
            shared.value.monitors.add(1, ordering: .relaxed)
            shared.value.setHooks(.monitors, enabled: true)
        }
        out.writeOK()
    }

    static func stopMonitoring(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        guard shard[.redis].sessions[session].isMonitor else { return }
        shard[.redis].sessions[session].isMonitor = false
        shard[.redis].monitors.remove(connection.number)
        let shared = shard[.redis].sharedState
        if shared.value.monitors.subtract(1, ordering: .sequentiallyConsistent).newValue == 0 {
            shared.value.setHooks(.monitors, enabled: false)
        }
    }

    private static func showToMonitors(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        // The commands of a transaction are shown when they are carried out.
        if metadata.command == .exec, let queue = shard[.redis].sessions[session].multi.queue,
            !shard[.redis].sessions[session].multi.isBroken
        {
            for index in queue.entries.indices {
                let entry = queue.entries[index].metadata
                queue.withArguments(at: index) {
                    showToMonitors(session, metadata: entry, arguments: $0, on: &shard)
                }
            }
        }
        if metadata.command == .monitor || metadata.command == .reset || metadata.command == .quit {
            return
        }
        let context = shard[.redis].sessions[session].context
        let address = shard[.redis].sessions[session].address
        showToMonitors(metadata, arguments, context: context, from: "\(address)", on: &shard)
    }

    static func showToMonitors(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        from sender: String, on shard: inout Shard
    ) {
        let micros = "\(shard.turn.wallMs % 1000)000"
        let zeros = String(repeating: "0", count: 6 - micros.count)
        var text = "+\(shard.turn.wallMs / 1000).\(zeros)\(micros) "
        text += "[\(shard.store.selectArgument(of: context.table) ?? "0") \(sender)]"
        var bytes = Array(text.utf8)
        for argument in SlowLog.withoutSecrets(metadata, arguments) {
            bytes += Array(" \"".utf8)
            for byte in argument { append(byte, quotedTo: &bytes) }
            bytes.append(UInt8(ascii: "\""))
        }
        bytes += [0x0D, 0x0A]
        guard let publish = shard[.redis].metadata(of: .publish) else { return }
        var context = context
        context.transaction = 0
        context.step = .monitor
        PackedCommand([Array("monitor".utf8), bytes]).withArguments { arguments in
            for other in 0..<shard.shardCount where other != shard.shardIndex {
                CommandMail.postCommand(
                    publish, arguments, context: context, to: other, ticket: 0, on: &shard)
            }
            deliverToMonitors(arguments, context, on: &shard)
        }
    }

    private static func append(_ byte: UInt8, quotedTo bytes: inout [UInt8]) {
        switch byte {
        case UInt8(ascii: "\""), UInt8(ascii: "\\"): bytes += [UInt8(ascii: "\\"), byte]
        case 0x0A: bytes += Array("\\n".utf8)
        case 0x0D: bytes += Array("\\r".utf8)
        case 0x09: bytes += Array("\\t".utf8)
        case 0x20...0x7E: bytes.append(byte)
        default:
            let digits = String(byte, radix: 16)
            bytes += Array(("\\x" + (digits.count < 2 ? "0" : "") + digits).utf8)
        }
    }

    /// An admin sees every command. Without an `ADMIN_PASSWORD` a connection that has not logged in
    /// may send MONITOR. It sees only the commands of other anonymous connections, because users'
    /// commands contain their private data.
    static func deliverToMonitors(
        _ arguments: RESPArguments, _ context: RESPContext, on shard: inout Shard
    ) {
        let monitors = shard[.redis].monitors
        var copies = Broadcast.Copies()
        for connectionNumber in monitors {
            guard let session = shard.transport.connection(connectionNumber).resp else { continue }
            let caller = shard[.redis].sessions[session].context.caller
            guard caller.mayAdminister || caller.principal == context.caller.principal else {
                continue
            }
            PubSub.push(
                to: shard.transport.connection(connectionNumber), sharing: &copies, on: &shard
            ) {
                out in out.writeRaw(arguments[1])
            }
        }
    }
}
