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
    /// nil: the command runs on this node, as it does without a map.
    @inline(never)
    static func routeCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict? {
        let context = shard[.redis].sessions[session].context
        let isProxied = shard[.redis].sessions[session].proxy.isProxied
        if shard[.redis].sessions[session].isSubscribed, context.version == 2 { return nil }
        if shard[.redis].sessions[session].multi.isOpen, metadata.command != .exec {
            // Redis redirects a command when it is queued, and EXEC then fails.
            guard Redirects.isEnabled(on: shard), !isProxied, metadata.command != .watch,
                case .slot(let slot) = SpreadUse.of(
                    metadata, arguments, context: context, on: &shard),
                let moved = Redirects.movedError(
                    for: slot, session: session, metadata: metadata, on: &shard)
            else { return nil }
            shard[.redis].sessions[session].multi.fail()
            shard[.redis].out.writeEncodedReply(moved.bytes)
            return .handled
        }
        let use = SpreadUse.of(metadata, arguments, sentBy: session, on: &shard)
        if case .refused(let reason) = use {
            return shard[.redis].answer(session, with: RESPText.error(reason))
        }
        if isProxied {
            return ProxiedSessions.bounceIfGroupNotServed(
                connection, session, metadata: metadata, arguments: arguments, use: use, on: &shard)
        }
        if case .none = use, shard[.redis].sessions[session].proxy.forwarding == nil { return nil }
        let forwarding = shard[.redis].sessions[session].proxy.beginForwarding(
            for: connection.number)
        guard forwarding.acceptsRequests, shard.replySlots.hasFreeSlots(.request) else {
            return forwarding.waitUntilIdle(on: &shard)
        }
        switch use {
        case .slot(let slot):
            return forwarding.route(
                metadata, arguments, of: connection, session, to: slot, on: &shard)
        case .slots:
            return forwarding.split(metadata, arguments, of: connection, session, on: &shard)
        case .none, .everything, .refused: break
        }
        // Any other command may depend on the forwarded ones. PUBLISH announces them, and SELECT
        // and AUTH change the proxied session that the next ones use.
        guard forwarding.isIdle || metadata.command == .multi else {
            return forwarding.waitUntilIdle(on: &shard)
        }
        if case .everything = use {
            return forwarding.runOnAllGroups(
                metadata, arguments, of: connection, session, on: &shard)
        }
        return metadata.command == .wait ? forwarding.forwardWait(arguments, on: &shard) : nil
    }
}

extension ForwardedCommands {
    /// The shard does nothing else while it splits a command.
    private static var splitKeysMax: Int { 16_384 }

    // MARK: One slot

    fileprivate func route(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, of client: Connection,
        _ session: RESPSessionID, to slot: TableSlot, on shard: inout Shard
    ) -> HookVerdict? {
        if let moved = Redirects.movedError(
            for: slot, session: session, metadata: metadata, on: &shard)
        {
            return shard[.redis].answer(session, with: moved)
        }
        let group = slot.group
        let me = shard.store.pendingChanges.origin
        guard let node = shard.chooseReplica(ofGroup: group) else {
            return shard[.redis].answer(session, with: RESPText.error(RedisError.replicasDown))
        }
        // A blocked command has a proxied session even here, so that it can follow its group.
        let blocks = metadata.mayBlock(arguments)
        let isDirect = node == me && !blocks && !mayMissWrites(in: group, on: me)
        let mustWait = isDirect ? links.contains { $0.node == me && !$0.isIdle } : blocks
        if mustWait && !isIdle
            || mayOvertake(in: group, on: node, me: me, hasPendingReplies: client.pendingCount > 0)
        {
            return waitUntilIdle(on: &shard)
        }
        let writes = shard[.redis].sessions[session].multi.mayWrite(metadata)
        if isDirect {
            recordCommand(group: group, on: me, writes: writes)
            return nil
        }
        if metadata.command.runsScript, !shard[.redis].validateScript(metadata.command, arguments) {
            return .handled
        }
        let streamRead = blocks && metadata.command == .xread ? ForwardedStreamRead(arguments) : nil
        let bytes = shard[.redis].sessions[session].multi.queue?.bytes ?? arguments.packedBytes
        let factor = streamRead == nil ? 1 : ForwardedStreamRead.memoryFactor
        let tenant = shard.tenant(of: client)
        guard let held = shard.replyMemory.reserveForRequest(bytes * factor, of: tenant) else {
            return shard[.redis].answer(session, with: RESPText.outOfClientMemory)
        }
        let settings = ProxiedSessionSettings(of: shard[.redis].sessions[session])
        let link = link(to: node, settings: settings, shard: group, on: &shard)
        let isWatched =
            metadata.command == .exec && shard[.redis].sessions[session].multi.isOpen
            && !shard[.redis].sessions[session].multi.watched.isEmpty
        guard
            let commands = link.encode(
                metadata.command, arguments, of: session, for: tenant, on: &shard),
            let reply = ForwardedReply.reserve(
                for: client, pauses: blocks, isNeeded: writes, on: &shard)
        else { return .handled }
        if blocks { client.didBlock() }
        let request = ForwardedRequest(
            commands, group: group, writes: writes, blocks: blocks, isWatched: isWatched,
            streamRead: streamRead, held: held
        ) { reply.send($1, on: &$0) }
        forward(request, to: link, on: &shard)
        return .handled
    }

    // MARK: Several slots

    /// Forwards one command for each group, or for each slot if it needs consensus, and joins the
    /// replies.
    fileprivate func split(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, of client: Connection,
        _ session: RESPSessionID, on shard: inout Shard
    ) -> HookVerdict? {
        let settings = ProxiedSessionSettings(of: shard[.redis].sessions[session])
        let step = Int(metadata.keyStep)
        guard (arguments.count - 1) % step == 0 else {
            shard[.redis].out.writeWrongArityError(metadata.command)
            return .handled
        }
        guard arguments.count / step <= Self.splitKeysMax else {
            return shard[.redis].out.refuse(
                "ERR a command on several slots takes at most 16384 keys")
        }
        let context = shard[.redis].sessions[session].context
        let isStrong = StrongUse.of(metadata, arguments, context: context, on: &shard) != .none
        var bySlot: [UInt16: [Int]] = [:]
        for index in metadata.keyIndices(in: arguments) {
            let slot = TableSlot(of: arguments[index], in: settings.table, shard.store).slot
            bySlot[isStrong ? slot : slot - slot % UInt16(Slot.slotsPerGroup), default: []]
                .append(index)
        }
        let me = shard.store.pendingChanges.origin
        var parts: [(group: Int, node: Origin, keys: [Int])] = []
        for (slot, keys) in bySlot {
            let group = Slot.group(of: slot)
            guard let node = shard.chooseReplica(ofGroup: group) else {
                return shard[.redis].out.refuse(RedisError.replicasDown)
            }
            if mayOvertake(in: group, on: node, me: me, hasPendingReplies: client.pendingCount > 0)
            {
                return waitUntilIdle(on: &shard)
            }
            parts.append((group, node, keys))
        }
        let tenant = shard.tenant(of: client)
        guard let held = shard.replyMemory.reserveForRequest(arguments.packedBytes, of: tenant)
        else {
            return shard[.redis].out.refuse(RedisError.outOfClientMemory)
        }
        guard let reply = ForwardedReply.reserve(for: client, pauses: false, on: &shard) else {
            return .handled
        }
        let keys = parts.map(\.keys)
        let collector = ReplyCollector(
            count: parts.count, for: tenant, countedIn: shard.clientMemory)
        for (index, part) in parts.enumerated() {
            var commands = EncodedCommands()
            commands.add(arguments, at: [0] + part.keys.flatMap { $0..<$0 + step })
            let request = ForwardedRequest(
                commands, group: part.group, writes: metadata.flags.contains(.write), held: held
            ) { shard, result in
                guard let all = collector.add(result, at: index, in: shard.replyMemory) else {
                    return
                }
                reply.send(Self.merge(all, of: metadata.command, keys: keys), on: &shard)
            }
            let link = link(to: part.node, settings: settings, shard: part.group, on: &shard)
            forward(request, to: link, on: &shard)
        }
        return .handled
    }

    /// `keys` has the positions of each part's keys.
    private static func merge(_ replies: [[UInt8]], of command: RESPCommand, keys: [[Int]])
        -> [UInt8]
    {
        if let error = ReplyCollector.firstError(in: replies) { return error }
        guard command == .mget else {
            return command == .mset ? RESPText.ok : RESPText.sum(of: replies)
        }
        var values = [[UInt8]](repeating: [], count: keys.reduce(0) { $0 + $1.count })
        for (reply, indices) in zip(replies, keys) {
            for (index, value) in zip(indices, RESPText.splitElements(reply)) {
                values[index - 1] = value
            }
        }
        return values.reduce(into: RESPText.arrayHead(count: values.count)) { $0 += $1 }
    }
}

extension ProxyLink {
    /// The command, or the whole transaction if it is EXEC. nil: it is answered here.
    fileprivate func encode(
        _ command: RESPCommand, _ arguments: RESPArguments, of session: RESPSessionID,
        for tenant: Tenant, on shard: inout Shard
    ) -> EncodedCommands? {
        var commands = EncodedCommands()
        let watched = shard[.redis].sessions[session].multi.watched
        // The proxied session is not notified when its client stops watching.
        if watched.isEmpty, command == .watch || command == .exec {
            commands.add(encoded: ProxyControl.encodeCommand("unwatch"))
        }
        if command == .watch {
            guard
                shard.states[.redis].sessions[session].multi.reserveMemory(
                    toWatch: arguments, for: tenant, in: &shard.storage.store.replyMemory)
            else {
                shard[.redis].answer(session, with: RESPText.outOfClientMemory)
                return nil
            }
            let key = Array(arguments[1].extracting(first: Key.bytesMax + 1))
            shard[.redis].sessions[session].multi.watch([
                WatchedKey(table: settings.table, key: key, stamp: watchMark)
            ])
        }
        if let queue = shard[.redis].sessions[session].multi.queue {
            guard watched.allSatisfy({ $0.stamp == watchMark }) else {
                shard[.redis].answer(session, with: RESPText.nullArray(version: settings.version))
                return nil
            }
            commands.add(encoded: ProxyControl.encodeCommand("multi"))
            for (index, entry) in queue.entries.enumerated() {
                queue.withArguments(at: index) {
                    commands.add(entry.metadata.command, $0, scripts: &shard[.redis].scripts)
                }
            }
            shard[.redis].sessions[session].multi.discard()
        }
        commands.add(command, arguments, scripts: &shard[.redis].scripts)
        return commands
    }
}

extension ReplyMemory {
    /// The memory for a forwarded request. A short one is not counted. nil: it does not fit.
    fileprivate mutating func reserveForRequest(_ bytes: Int, of tenant: Tenant) -> HeldBytes? {
        let held = HeldBytes(countedIn: client, for: tenant)
        if bytes <= Self.inlineBytesMax { return held }
        return bytes <= ForwardedRequest.bytesMax && tryGrow(held, by: bytes) ? held : nil
    }
}

extension MultiState {
    /// Whether the command, or the transaction that it executes, may write or publish.
    func mayWrite(_ metadata: CommandMetadata) -> Bool {
        guard let queue, metadata.command == .exec else {
            return metadata.flags.contains(.write) || metadata.command.mayWriteByScript
                || metadata.command == .publish
        }
        return queue.writes || queue.entries.contains { $0.metadata.flags.contains(.pubsub) }
    }
}

extension RESPState {
    /// Answers a command that does not run, and ends the transaction if the command is EXEC.
    @discardableResult
    mutating func answer(_ session: RESPSessionID, with reply: [UInt8]) -> HookVerdict {
        sessions[session].multi.discardIfOpen()
        out.writeEncodedReply(reply.bytes)
        return .handled
    }
}
