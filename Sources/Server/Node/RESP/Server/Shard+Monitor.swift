import Keyspace
import Monitoring
import RedisCommands
import Safety
import Storage
import Synchronization
import Wire

/// Optional processing of commands: MONITOR shows them, CLIENT PAUSE delays them, and
/// `CONFIG SET maxmemory` refuses writes earlier.
extension Shard {
    enum HookVerdict { case proceed, isAnswered, waits }

    /// Called for each command while `CommandHooks` is not empty, before the command is queued or
    /// carried out.
    @inline(never)
    mutating func take(
        _ hooks: CommandHooks, _ connection: Connection, _ session: RESPSessionID,
        _ facts: CommandFacts, _ words: RESPWords
    ) -> HookVerdict {
        if hooks.contains(.trackers) { trackReads(session, facts, words) }
        if hooks.contains(.paused), isPaused(session, facts, words) {
            // A command that was copied out of the input cannot be retried.
            if resp.mustSend {
                resp.out.error("ERR the node is paused, try again")
                return .isAnswered
            }
            pause(connection, session)
            return .waits
        }
        if hooks.contains(.narrowMemory), writesMore(session, facts), isOverMemoryMax() {
            if facts.command == .exec {
                sessions[session].discardTransaction()
                resp.out.error(
                    "EXECABORT Transaction discarded because of: OOM command not allowed when used memory > 'maxmemory'."
                )
            } else {
                breakQueue(session)
                resp.out.error(RedisError.refusal(.outOfMemory, isInCluster: store.isInCluster))
            }
            return .isAnswered
        }
        let verdict =
            hooks.contains(.cluster) ? takeInCluster(connection, session, facts, words) : .proceed
        if verdict == .waits || connection.state != .open { return verdict }
        let isQueued =
            sessions[session].queue != nil && facts.command != .exec
            && facts.command != .discard && facts.command != .multi
        if hooks.contains(.monitors), !isQueued { showToMonitors(session, facts, words) }
        return verdict
    }

    // MARK: CONFIG SET maxmemory

    private func writesMore(_ session: RESPSessionID, _ facts: CommandFacts) -> Bool {
        if facts.flags.contains(.denyoom) { return true }
        guard facts.command == .exec, let queue = sessions[session].queue else { return false }
        return !queue.isBroken && queue.entries.contains { $0.facts.flags.contains(.denyoom) }
    }

    mutating func isOverMemoryMax() -> Bool {
        guard nodeState.redisAdmin.hooks.contains(.narrowMemory) else { return false }
        let used = (0..<nodeState.shardCount).reduce(0) {
            $0 + Int(nodeState.metrics[$1].counters.keyspaceBytes)
        }
        return max(1, used) >= nodeState.redisAdmin.memoryMax.load(ordering: .relaxed)
    }

    // MARK: CLIENT PAUSE

    private mutating func isPaused(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) -> Bool {
        let redisAdmin = nodeState.redisAdmin
        guard turn.nowMs < redisAdmin.pausedUntilMs.load(ordering: .relaxed) else {
            redisAdmin.set(.paused, false)
            return false
        }
        // The client that paused the node must be able to unpause it.
        if facts.command == .client || facts.command == .info { return false }
        if redisAdmin.pausesReads.load(ordering: .relaxed) { return true }
        guard let queue = sessions[session].queue else { return isPausedWrite(facts, words) }
        guard facts.command == .exec else { return false }
        return queue.entries.indices.contains { number in
            queue.withWords(number) { isPausedWrite(queue.entries[number].facts, $0) }
        }
    }

    private mutating func isPausedWrite(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        switch facts.command {
        case .pfcount, .publish, .spublish: true
        case .function: changesLibraries(words)
        default: facts.flags.contains(.write) || writesByScript(facts.command, words)
        }
    }

    private mutating func pause(_ connection: Connection, _ session: RESPSessionID) {
        guard !sessions[session].isPaused else { return }
        sessions[session].isPaused = true
        resp.paused.append(connection.number)
        nodeState.blockedClients.add(1, ordering: .relaxed)
    }

    /// When the connections that CLIENT PAUSE delays will resume; nil: there are none.
    var pauseEndsMs: UInt64? {
        mutating get {
            guard !resp.paused.isEmpty else { return nil }
            return nodeState.redisAdmin.pausedUntilMs.load(ordering: .relaxed)
        }
    }

    mutating func resumePaused() {
        guard let endsMs = pauseEndsMs, turn.nowMs >= endsMs else { return }
        let paused = resp.paused
        resp.paused = []
        nodeState.blockedClients.subtract(paused.count, ordering: .relaxed)
        for number in paused {
            let connection = transport.connection(number)
            // The connection may have closed, and another may have taken its slot.
            guard let session = connection.resp, sessions[session].isPaused else { continue }
            sessions[session].isPaused = false
            makeRunnable(connection)
        }
    }

    /// CLIENT PAUSE and UNPAUSE.
    mutating func pauseClients(_ words: RESPWords, into out: inout RESPWriter) {
        let redisAdmin = nodeState.redisAdmin
        guard words[1].isOption("pause") else {
            redisAdmin.pausedUntilMs.store(0, ordering: .relaxed)
            redisAdmin.set(.paused, false)
            nodeState.wakeAll()
            return out.ok()
        }
        guard let ms = RESPNumber.integer(words[2]) else {
            return out.error("ERR timeout is not an integer or out of range")
        }
        guard ms >= 0 else { return out.error("ERR timeout is negative") }
        var pausesReads = true
        if words.count > 3 {
            pausesReads = words[3].isOption("all")
            guard pausesReads || words[3].isOption("write") else {
                return out.error("ERR CLIENT PAUSE mode must be WRITE or ALL")
            }
        }
        let until = turn.nowMs &+ UInt64(min(ms, 1 << 50))
        // A second pause never shortens the first, and never unpauses reads.
        let isOn = redisAdmin.hooks.contains(.paused)
        let before = isOn ? redisAdmin.pausedUntilMs.load(ordering: .relaxed) : 0
        redisAdmin.pausedUntilMs.store(max(before, until), ordering: .relaxed)
        let readsToo = isOn && redisAdmin.pausesReads.load(ordering: .relaxed)
        redisAdmin.pausesReads.store(pausesReads || readsToo, ordering: .relaxed)
        redisAdmin.set(.paused, true)
        out.ok()
    }

    // MARK: MONITOR

    mutating func monitor(
        _ connection: Connection, _ session: RESPSessionID, into out: inout RESPWriter
    ) {
        if !sessions[session].isMonitor {
            sessions[session].isMonitor = true
            resp.monitors.insert(connection.number)
            let redisAdmin = nodeState.redisAdmin
            redisAdmin.monitors.add(1, ordering: .relaxed)
            redisAdmin.set(.monitors, true)
        }
        out.ok()
    }

    mutating func stopMonitoring(_ connection: Connection, _ session: RESPSessionID) {
        guard sessions[session].isMonitor else { return }
        sessions[session].isMonitor = false
        resp.monitors.remove(connection.number)
        let redisAdmin = nodeState.redisAdmin
        if redisAdmin.monitors.subtract(1, ordering: .sequentiallyConsistent).newValue == 0 {
            redisAdmin.set(.monitors, false)
        }
    }

    private mutating func showToMonitors(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) {
        // The commands of a transaction are shown when they are carried out.
        if facts.command == .exec, let queue = sessions[session].queue, !queue.isBroken {
            for number in queue.entries.indices {
                let entry = queue.entries[number].facts
                queue.withWords(number) { showToMonitors(session, entry, $0) }
            }
        }
        if facts.command == .monitor || facts.command == .reset || facts.command == .quit { return }
        let context = sessions[session].context
        let address = sessions[session].address
        showToMonitors(facts, words, context, from: "\(address)")
    }

    mutating func showToMonitors(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext, from sender: String
    ) {
        let micros = "\(turn.wallMs % 1000)000"
        let zeros = String(repeating: "0", count: 6 - micros.count)
        var text = "+\(turn.wallMs / 1000).\(zeros)\(micros) "
        text += "[\(store.selectArgument(of: context.table) ?? "0") \(sender)]"
        var bytes = Array(text.utf8)
        for word in SlowLog.withoutSecrets(facts, words) {
            bytes += Array(" \"".utf8)
            for byte in word { Self.append(byte, quotedTo: &bytes) }
            bytes.append(UInt8(ascii: "\""))
        }
        bytes += [0x0D, 0x0A]
        guard let publish = resp.facts(of: .publish) else { return }
        var context = context
        context.transaction = 0
        context.step = .monitor
        PackedCommand([Array("monitor".utf8), bytes]).withWords { words in
            for shard in 0..<nodeState.shardCount where shard != number {
                post(publish, words, context, to: shard, ticket: 0)
            }
            deliverToMonitors(words, context)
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
    mutating func deliverToMonitors(_ words: RESPWords, _ context: RESPContext) {
        let monitors = resp.monitors
        var copies = Broadcast.Copies()
        for number in monitors {
            guard let session = transport.connection(number).resp else { continue }
            let caller = sessions[session].context.caller
            guard caller.mayAdminister || caller.principal == context.caller.principal else {
                continue
            }
            push(to: transport.connection(number), sharing: &copies) { out in out.add(words[1]) }
        }
    }
}
