import Buffers
import Cluster
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Decides where a command on a spread table runs: here, on a proxied session of a replica, or on
/// several.
enum SpreadCommands {
    /// The shard does nothing else while it splits a command.
    private static var splitKeysMax: Int { 16_384 }
    static var forwardedBytesMax: Int { 128 << 20 }

    static var replicasDown: StaticString { "CLUSTERDOWN No replica of this key is alive" }

    /// nil: the command runs on this node, as it does without a map.
    @inline(never)
    static func routeCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict? {
        if shard[.redis].sessions[session].isSubscribed
            && shard[.redis].sessions[session].context.version == 2
        {
            return nil
        }
        if shard[.redis].sessions[session].multi.isOpen, metadata.command != .exec {
            return Redirects.redirectQueuedCommand(
                session, metadata: metadata, arguments: arguments, on: &shard)
        }
        let use = SpreadKeys.slotScope(
            session, metadata: metadata, arguments: arguments, on: &shard)
        if case .refused(let reason) = use {
            return replyAndDiscardTransaction(session, RESPText.error(reason), on: &shard)
        }
        if shard[.redis].sessions[session].isProxied {
            return ProxiedSessions.bounceIfGroupNotServed(
                connection, session, metadata: metadata, arguments: arguments, use: use, on: &shard)
        }
        if case .none = use, shard[.redis].sessions[session].proxy.forwarding == nil { return nil }
        let forwarding = shard[.redis].sessions[session].proxy.beginForwarding(
            for: connection.number)
        guard forwarding.bounced.isEmpty,
            forwarding.links.allSatisfy({ $0.flow?.hasCapacity != false }),
            shard.replySlots.hasFreeSlots(.request)
        else { return ProxyLinks.waitForForwardedCommands(connection, forwarding, on: &shard) }
        switch use {
        case .slot(let slot):
            return routeToSlot(
                slot, for: connection, session: session, forwarding: forwarding, metadata: metadata,
                arguments: arguments, on: &shard)
        case .slots:
            return splitAcrossGroups(
                connection, session, forwarding: forwarding, metadata: metadata,
                arguments: arguments, on: &shard)
        case .none, .everything, .refused: break
        }
        // Any other command may depend on the forwarded ones. PUBLISH announces them, and SELECT
        // and AUTH change the proxied session that the next ones use.
        guard forwarding.isIdle || metadata.command == .multi else {
            return ProxyLinks.waitForForwardedCommands(connection, forwarding, on: &shard)
        }
        if case .everything = use {
            return WholeTables.runOnAllGroups(
                connection, session, forwarding: forwarding, metadata: metadata,
                arguments: arguments, on: &shard)
        }
        return metadata.command == .wait
            ? forwardWait(connection, forwarding, arguments: arguments, on: &shard) : nil
    }

    /// Answers a command with an error, and ends the transaction if the command is EXEC.
    static func replyAndDiscardTransaction(
        _ session: RESPSessionID, _ reply: [UInt8], on shard: inout Shard
    )
        -> HookVerdict
    {
        shard[.redis].sessions[session].multi.discardIfOpen()
        shard[.redis].out.writeEncodedReply(reply.bytes)
        return .handled
    }

    static func mayWrite(
        _ session: RESPSessionID, _ metadata: CommandMetadata, on shard: borrowing Shard
    )
        -> Bool
    {
        guard let queue = shard[.redis].sessions[session].multi.queue, metadata.command == .exec
        else {
            return metadata.flags.contains(.write) || metadata.command.mayWriteByScript
                || metadata.command == .publish
        }
        return queue.writes || queue.entries.contains { $0.metadata.flags.contains(.pubsub) }
    }

    // MARK: One slot

    private static func routeToSlot(
        _ slot: SpreadKeys.TableSlot, for connection: Connection, session: RESPSessionID,
        forwarding: ForwardedCommands, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) -> HookVerdict? {
        if let moved = Redirects.movedError(
            for: slot, session: session, metadata: metadata, on: &shard)
        {
            return replyAndDiscardTransaction(session, moved, on: &shard)
        }
        let group = slot.group
        let me = shard.store.pendingChanges.origin
        guard let node = shard.chooseReplica(ofGroup: group) else {
            return replyAndDiscardTransaction(session, RESPText.error(replicasDown), on: &shard)
        }
        // A blocked command has a proxied session even here, so that it can follow its group.
        let blocks = metadata.mayBlock(arguments)
        let isDirect = node == me && !blocks && !forwarding.mayMissWrites(in: group, on: me)
        let mustWait =
            isDirect ? forwarding.links.contains { $0.node == me && !$0.sent.isEmpty } : blocks
        if mustWait && !forwarding.isIdle
            || mayOvertake(connection, forwarding, group: group, at: node, on: shard)
        {
            return ProxyLinks.waitForForwardedCommands(connection, forwarding, on: &shard)
        }
        let writes = mayWrite(session, metadata, on: shard)
        if isDirect {
            forwarding.recordCommand(group: group, on: me, writes: writes)
            return nil
        }
        let state = unsafe shard.stateAddress(of: .redis)
        if metadata.command.runsScript,
            unsafe !Scripting.validateScriptCommand(
                metadata, arguments, into: &state.pointee.out, on: &shard)
        {
            return .handled
        }
        let request = ForwardedRequest()
        request.group = group
        request.writes = writes
        request.blocks = blocks
        if blocks, metadata.command == .xread {
            request.streamRead = ForwardedStreamRead(arguments)
        }
        let bytes = shard[.redis].sessions[session].multi.queue?.bytes ?? arguments.packedBytes
        let factor = request.streamRead == nil ? 1 : ForwardedStreamRead.memoryFactor
        guard reserveMemory(bytes * factor, for: request, of: connection, on: &shard) else {
            return replyAndDiscardTransaction(
                session, RESPText.error(RedisError.outOfClientMemory), on: &shard)
        }
        let link = ProxyLinks.findOrOpenLink(
            at: node, settings: ProxyLinks.settings(of: session, on: shard), forwarding: forwarding,
            shard: group, on: &shard
        )
        if let reply = encodeRequest(
            request, for: link, connection: connection, session: session, metadata: metadata,
            arguments: arguments, on: &shard)
        {
            return replyAndDiscardTransaction(session, reply, on: &shard)
        }
        guard
            let sendReply = ProxyLinks.reserveReplyHandler(
                connection, pauses: blocks, isNeeded: writes, on: &shard)
        else {
            return .handled
        }
        if blocks { connection.flags.insert(.waiting) }
        request.finish = sendReply
        ProxyLinks.forward(request, to: link, forwarding: forwarding, on: &shard)
        return .handled
    }

    /// Whether a command on that node could run before an earlier one about its group.
    private static func mayOvertake(
        _ connection: Connection, _ forwarding: ForwardedCommands, group: Int, at node: Origin,
        on shard: borrowing Shard
    ) -> Bool {
        let last = forwarding.lastNodes[group]
        guard last != 0, last != node else { return false }
        return !forwarding.isIdle
            || (last == shard.store.pendingChanges.origin && connection.pendingCount > 0)
    }

    /// A request is kept until it is answered, in case it has to go elsewhere.
    private static func reserveMemory(
        _ bytes: Int, for request: ForwardedRequest, of connection: Connection,
        on shard: inout Shard
    )
        -> Bool
    {
        guard bytes > ReplyMemory.inlineBytesMax else { return true }
        guard bytes <= forwardedBytesMax else { return false }
        let held = HeldBytes(countedIn: shard.clientMemory, for: shard.tenant(of: connection))
        request.held = held
        shard.replyMemory.dropUnusedTexts(for: bytes)
        if held.tryGrow(by: bytes) { return true }
        shard.replyMemory.signalMemoryPressure()
        return false
    }

    /// Writes the command, or the whole transaction. Returns a reply if nothing is to be forwarded.
    private static func encodeRequest(
        _ request: ForwardedRequest, for link: ProxyLink, connection: Connection,
        session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        on shard: inout Shard
    ) -> [UInt8]? {
        let watched = shard[.redis].sessions[session].multi.watched
        // The proxied session is not notified when its client stops watching.
        if watched.isEmpty, metadata.command == .watch || metadata.command == .exec {
            request.add(encoded: ProxyControl.encodeCommand("unwatch"))
        }
        if metadata.command == .watch {
            guard Multi.reserveWatchMemory(connection, session, arguments: arguments, on: &shard)
            else {
                return RESPTransaction.outOfClientMemory
            }
            let key = Array(arguments[1].extracting(first: Key.bytesMax + 1))
            shard[.redis].sessions[session].multi.watch([
                WatchedKey(table: link.settings.table, key: key, stamp: link.watchMark)
            ])
        }
        if let queue = shard[.redis].sessions[session].multi.queue {
            guard watched.allSatisfy({ $0.stamp == link.watchMark }) else {
                return RESPText.nullArray(version: link.settings.version)
            }
            request.isWatched = !watched.isEmpty
            request.add(encoded: ProxyControl.encodeCommand("multi"))
            for (index, entry) in queue.entries.enumerated() {
                queue.withArguments(at: index) {
                    appendCommand(entry.metadata, $0, to: request, on: &shard)
                }
            }
            shard[.redis].sessions[session].multi.discard()
        }
        appendCommand(metadata, arguments, to: request, on: &shard)
        return nil
    }

    /// The replica may not know a script, so its text takes the place of its name.
    private static func appendCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, to request: ForwardedRequest,
        on shard: inout Shard
    ) {
        guard metadata.command.namesScript,
            case .success(let text) = Scripting.scriptText(metadata.command, arguments, on: &shard)
        else { return request.add(arguments) }
        request.beginCommand(argumentCount: arguments.count)
        let name: StaticString = metadata.command == .evalsha ? "eval" : "eval_ro"
        let source = text.bytes
        request.add(argument: name.bytes)
        request.add(argument: source.bytes)
        request.add(arguments, from: 2)
    }

    // MARK: Several slots

    /// Forwards one command for each group, or for each slot if it needs consensus, and joins the
    /// replies.
    private static func splitAcrossGroups(
        _ connection: Connection, _ session: RESPSessionID, forwarding: ForwardedCommands,
        metadata: CommandMetadata, arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict? {
        let settings = ProxyLinks.settings(of: session, on: shard)
        let step = Int(metadata.keyStep)
        guard (arguments.count - 1) % step == 0 else {
            shard[.redis].out.writeWrongArityError(metadata.command)
            return .handled
        }
        guard arguments.count / step <= splitKeysMax else {
            return StrongCommands.refuseCommand(
                "ERR a command on several slots takes at most 16384 keys", on: &shard)
        }
        let isStrong =
            StrongCommands.consensusRequirement(
                metadata, arguments, context: shard[.redis].sessions[session].context, on: &shard)
            != .none
        var bySlot: [UInt16: [Int]] = [:]
        for index in metadata.keyIndices(in: arguments) {
            let slot = SpreadKeys.tableSlot(of: arguments[index], in: settings.table, on: &shard)
                .slot
            bySlot[isStrong ? slot : slot - slot % UInt16(Slot.slotsPerGroup), default: []]
                .append(index)
        }
        var parts: [(group: Int, node: Origin, indices: [Int])] = []
        for (slot, indices) in bySlot {
            let group = Slot.group(of: slot)
            guard let node = shard.chooseReplica(ofGroup: group) else {
                return StrongCommands.refuseCommand(replicasDown, on: &shard)
            }
            if mayOvertake(connection, forwarding, group: group, at: node, on: shard) {
                return ProxyLinks.waitForForwardedCommands(connection, forwarding, on: &shard)
            }
            parts.append((group, node, indices))
        }
        let whole = ForwardedRequest()
        guard reserveMemory(arguments.packedBytes, for: whole, of: connection, on: &shard) else {
            return StrongCommands.refuseCommand(RedisError.outOfClientMemory, on: &shard)
        }
        guard let sendReply = ProxyLinks.reserveReplyHandler(connection, pauses: false, on: &shard)
        else {
            return .handled
        }
        let command = metadata.command
        let indices = parts.map(\.indices)
        let collect = makeReplyCollector(
            of: parts.count, for: shard.tenant(of: connection), on: shard
        ) {
            shard, replies in
            sendReply(&shard, mergeReplies(replies, of: command, at: indices))
        }
        for (index, part) in parts.enumerated() {
            let request = ForwardedRequest()
            request.group = part.group
            request.held = whole.held
            request.writes = metadata.flags.contains(.write)
            request.beginCommand(argumentCount: 1 + step * part.indices.count)
            request.add(argument: arguments[0])
            for index in part.indices {
                for position in index..<index + step {
                    request.add(argument: arguments[position])
                }
            }
            request.finish = { collect(&$0, index, $1) }
            ProxyLinks.forward(
                request,
                to: ProxyLinks.findOrOpenLink(
                    at: part.node, settings: settings, forwarding: forwarding, shard: part.group,
                    on: &shard), forwarding: forwarding, on: &shard)
        }
        return .handled
    }

    private static func mergeReplies(
        _ replies: [[UInt8]], of command: RESPCommand, at indices: [[Int]]
    )
        -> [UInt8]
    {
        if let error = firstError(in: replies) { return error }
        guard command == .mget else { return command == .mset ? RESPText.ok : sum(of: replies) }
        var values = [[UInt8]](repeating: [], count: indices.reduce(0) { $0 + $1.count })
        for (reply, indices) in zip(replies, indices) {
            for (index, value) in zip(indices, RESPText.splitElements(reply)) {
                values[index - 1] = value
            }
        }
        return values.reduce(into: RESPText.arrayHead(count: values.count)) { $0 += $1 }
    }

    static func firstError(in replies: [[UInt8]]) -> [UInt8]? {
        replies.first { RESPText.parseError($0)?.code == "UNCONFIRMED" }
            ?? replies.first { RESPText.kind(of: $0) == .error }
    }

    static func sum(of replies: [[UInt8]]) -> [UInt8] {
        RESPText.integer(replies.reduce(0) { $0 + (RESPText.parseInteger($1) ?? 0) })
    }

    /// Returns a function that takes the reply to each part, and calls `then` after the last.
    static func makeReplyCollector(
        of count: Int, for tenant: Tenant, on shard: borrowing Shard,
        _ then: @escaping (inout Shard, [[UInt8]]) -> Void
    ) -> (inout Shard, Int, [UInt8]) -> Void {
        var replies = [[UInt8]](repeating: [], count: count)
        var left = count
        let held = HeldBytes(countedIn: shard.clientMemory, for: tenant)
        return { shard, index, reply in
            let isShort = reply.count <= RESPTransaction.replyHeadBytes
            let fits = isShort || held.tryGrow(by: reply.count)
            if !fits { shard.replyMemory.signalMemoryPressure() }
            replies[index] = fits ? reply : RESPTransaction.outOfClientMemory
            left -= 1
            if left == 0 { then(&shard, replies) }
        }
    }

    // MARK: WAIT

    /// Asks the proxied sessions that have written. Then WAIT is parsed again and runs here, and
    /// its reply is the lowest of all.
    private static func forwardWait(
        _ connection: Connection, _ forwarding: ForwardedCommands, arguments: RESPArguments,
        on shard: inout Shard
    ) -> HookVerdict? {
        let links = forwarding.links.filter(\.hasWritten)
        guard !links.isEmpty, forwarding.receiptsMax == nil,
            let wanted = RESPNumber.parseInteger(arguments[1]),
            RESPNumber.parseInteger(arguments[2]) ?? -1 >= 0,
            !shard[.redis].sessions.isMuted(connection)
        else { return nil }
        for link in links {
            let request = ForwardedRequest()
            request.add(arguments)
            request.finish = { _, reply in
                let count = Int(RESPText.parseInteger(reply) ?? 0)
                if count >= wanted, wanted > 0 { link.hasWritten = false }
                forwarding.receiptsMax = min(count, forwarding.receiptsMax ?? count)
            }
            ProxyLinks.forward(request, to: link, forwarding: forwarding, on: &shard)
        }
        return ProxyLinks.waitForForwardedCommands(connection, forwarding, on: &shard)
    }
}
