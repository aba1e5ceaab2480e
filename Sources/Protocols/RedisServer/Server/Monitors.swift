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
    enum HookVerdict { case proceed, isAnswered, waits }

    /// Called for each command while `CommandHooks` is not empty, before the command is queued or
    /// carried out.
    @inline(never)
    static func take(
        _ hooks: CommandHooks, _ connection: Connection, _ session: RESPSessionID,
        _ facts: CommandMetadata, _ words: RESPArguments, on shard: inout Shard
    ) -> HookVerdict {
        if hooks.contains(.trackers) { Tracking.trackReads(session, facts, words, on: &shard) }
        if hooks.contains(.paused), isPaused(session, facts, words, on: &shard) {
            // A command that was copied out of the input cannot be retried.
            if shard[.redis].mustSend {
                shard[.redis].out.writeError("ERR the node is paused, try again")
                return .isAnswered
            }
            pause(connection, session, on: &shard)
            return .waits
        }
        if hooks.contains(.narrowMemory), writesMore(session, facts, on: shard),
            isOverMemoryMax(on: &shard)
        {
            if facts.command == .exec {
                shard[.sessions][session].discardTransaction()
                shard[.redis].out.writeError(
                    "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'."
                )
            } else {
                Dispatch.breakQueue(session, on: &shard)
                shard[.redis].out.writeError(
                    RedisError.refusal(.outOfMemory, isInCluster: shard.store.isInCluster))
            }
            return .isAnswered
        }
        let verdict =
            hooks.contains(.cluster)
            ? ClusterCommands.takeInCluster(connection, session, facts, words, on: &shard)
            : .proceed
        if verdict == .waits || connection.state != .open { return verdict }
        let isQueued =
            shard[.sessions][session].queue != nil && facts.command != .exec
            && facts.command != .discard && facts.command != .multi
        if hooks.contains(.monitors), !isQueued {
            showToMonitors(session, facts, words, on: &shard)
        }
        return verdict
    }

    // MARK: CONFIG SET maxmemory

    private static func writesMore(
        _ session: RESPSessionID, _ facts: CommandMetadata, on shard: borrowing Shard
    ) -> Bool {
        if facts.flags.contains(.denyoom) { return true }
        guard facts.command == .exec, let queue = shard[.sessions][session].queue else {
            return false
        }
        return !queue.isBroken && queue.entries.contains { $0.facts.flags.contains(.denyoom) }
    }

    static func isOverMemoryMax(on shard: inout Shard) -> Bool {
        guard shard[.redis].shared.hooks.contains(.narrowMemory) else { return false }
        let used = (0..<shard.shardCount).reduce(0) {
            $0 + Int(shard.nodeState.metrics[$1].counters.keyspaceBytes)
        }
        return max(1, used) >= shard[.redis].shared.memoryMax.load(ordering: .relaxed)
    }

    // MARK: CLIENT PAUSE

    private static func isPaused(
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Bool {
        let shared = shard[.redis].sharedState
        guard shard.turn.nowMs < shared.value.pausedUntilMs.load(ordering: .relaxed) else {
            shared.value.set(.paused, false)
            return false
        }
        // The client that paused the node must be able to unpause it.
        if facts.command == .client || facts.command == .info { return false }
        if shared.value.pausesReads.load(ordering: .relaxed) { return true }
        guard let queue = shard[.sessions][session].queue else {
            return isPausedWrite(facts, words, on: &shard)
        }
        guard facts.command == .exec else { return false }
        return queue.entries.indices.contains { number in
            queue.withWords(number) { isPausedWrite(queue.entries[number].facts, $0, on: &shard) }
        }
    }

    private static func isPausedWrite(
        _ facts: CommandMetadata, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch facts.command {
        case .pfcount, .publish, .spublish: true
        case .function: FunctionCommand.changesLibraries(words)
        default:
            facts.flags.contains(.write)
                || Scripting.writesByScript(facts.command, words, on: &shard)
        }
    }

    private static func pause(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        guard !shard[.sessions][session].isPaused else { return }
        shard[.sessions][session].isPaused = true
        shard[.redis].paused.append(connection.number)
        shard[.redis].shared.blockedClients.add(1, ordering: .relaxed)
    }

    /// When the connections that CLIENT PAUSE delays will resume; nil: there are none.
    static func pauseEndsMs(on shard: inout Shard) -> UInt64? {
        guard !shard[.redis].paused.isEmpty else { return nil }
        return shard[.redis].shared.pausedUntilMs.load(ordering: .relaxed)
    }

    static func resumePaused(on shard: inout Shard) {
        guard let endsMs = pauseEndsMs(on: &shard), shard.turn.nowMs >= endsMs else { return }
        let paused = shard[.redis].paused
        shard[.redis].paused = []
        shard[.redis].shared.blockedClients.subtract(paused.count, ordering: .relaxed)
        for number in paused {
            let connection = shard.transport.connection(number)
            // The connection may have closed, and another may have taken its slot.
            guard let session = connection.resp, shard[.sessions][session].isPaused else {
                continue
            }
            shard[.sessions][session].isPaused = false
            shard.makeRunnable(connection)
        }
    }

    /// CLIENT PAUSE and UNPAUSE.
    static func pauseClients(
        _ words: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        let shared = shard[.redis].sharedState
        guard words[1].equalsOption("pause") else {
            shared.value.pausedUntilMs.store(0, ordering: .relaxed)
            shared.value.set(.paused, false)
            shard.nodeState.wakeAllShards()
            return out.writeOK()
        }
        guard let ms = RESPNumber.parseInteger(words[2]) else {
            return out.writeError("ERR timeout is not an integer or out of range")
        }
        guard ms >= 0 else { return out.writeError("ERR timeout is negative") }
        var pausesReads = true
        if words.count > 3 {
            pausesReads = words[3].equalsOption("all")
            guard pausesReads || words[3].equalsOption("write") else {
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
        shared.value.set(.paused, true)
        out.writeOK()
    }

    // MARK: MONITOR

    static func monitor(
        _ connection: Connection, _ session: RESPSessionID, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        if !shard[.sessions][session].isMonitor {
            shard[.sessions][session].isMonitor = true
            shard[.redis].monitors.insert(connection.number)
            let shared = shard[.redis].sharedState
            shared.value.monitors.add(1, ordering: .relaxed)
            shared.value.set(.monitors, true)
        }
        out.writeOK()
    }

    static func stopMonitoring(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        guard shard[.sessions][session].isMonitor else { return }
        shard[.sessions][session].isMonitor = false
        shard[.redis].monitors.remove(connection.number)
        let shared = shard[.redis].sharedState
        if shared.value.monitors.subtract(1, ordering: .sequentiallyConsistent).newValue == 0 {
            shared.value.set(.monitors, false)
        }
    }

    private static func showToMonitors(
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) {
        // The commands of a transaction are shown when they are carried out.
        if facts.command == .exec, let queue = shard[.sessions][session].queue, !queue.isBroken {
            for number in queue.entries.indices {
                let entry = queue.entries[number].facts
                queue.withWords(number) { showToMonitors(session, entry, $0, on: &shard) }
            }
        }
        if facts.command == .monitor || facts.command == .reset || facts.command == .quit { return }
        let context = shard[.sessions][session].context
        let address = shard[.sessions][session].address
        showToMonitors(facts, words, context, from: "\(address)", on: &shard)
    }

    static func showToMonitors(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        from sender: String,
        on shard: inout Shard
    ) {
        let micros = "\(shard.turn.wallMs % 1000)000"
        let zeros = String(repeating: "0", count: 6 - micros.count)
        var text = "+\(shard.turn.wallMs / 1000).\(zeros)\(micros) "
        text += "[\(shard.store.selectArgument(of: context.table) ?? "0") \(sender)]"
        var bytes = Array(text.utf8)
        for word in SlowLog.withoutSecrets(facts, words) {
            bytes += Array(" \"".utf8)
            for byte in word { append(byte, quotedTo: &bytes) }
            bytes.append(UInt8(ascii: "\""))
        }
        bytes += [0x0D, 0x0A]
        guard let publish = shard[.redis].facts(of: .publish) else { return }
        var context = context
        context.transaction = 0
        context.step = .monitor
        PackedCommand([Array("monitor".utf8), bytes]).withWords { words in
            for other in 0..<shard.shardCount where other != shard.shardIndex {
                CommandMail.post(publish, words, context, to: other, ticket: 0, on: &shard)
            }
            deliverToMonitors(words, context, on: &shard)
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
        _ words: RESPArguments, _ context: RESPContext, on shard: inout Shard
    ) {
        let monitors = shard[.redis].monitors
        var copies = Broadcast.Copies()
        for number in monitors {
            guard let session = shard.transport.connection(number).resp else { continue }
            let caller = shard[.sessions][session].context.caller
            guard caller.mayAdminister || caller.principal == context.caller.principal else {
                continue
            }
            PubSub.push(to: shard.transport.connection(number), sharing: &copies, on: &shard) {
                out in out.writeRaw(words[1])
            }
        }
    }
}
