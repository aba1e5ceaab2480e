import Accounts
import Cluster
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

extension ForwardedCommands {
    /// Runs a command that covers all groups: KEYS, SCAN, DBSIZE, RANDOMKEY, the flushes and the
    /// saves. Each node answers for the groups of which it is the first living replica.
    func runOnAllGroups(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, of connection: Connection,
        _ session: RESPSessionID, on shard: inout Shard
    ) -> HookVerdict? {
        let settings = ProxiedSessionSettings(of: shard[.redis].sessions[session])
        // A cluster client asks every node itself.
        if metadata.command != .flushall, Redirects.usesRedirects(for: settings.table, on: &shard) {
            return WholeTables.runOnPrimaryGroups(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        }
        // No valid command has more arguments, and each node gets a copy.
        guard arguments.count <= 8, arguments.packedBytes <= 4 * Key.bytesMax else {
            return shard[.redis].out.refuse(RedisError.syntax)
        }
        // The connection's earlier writes may still be on their way to other shards.
        guard connection.pendingCount == 0 else { return waitUntilIdle(on: &shard) }
        guard let reply = ForwardedReply.reserve(for: connection, pauses: true, on: &shard) else {
            return .handled
        }
        let query = WholeTableQuery(
            command: metadata.command,
            arguments: (0..<arguments.count).map { Array(arguments[$0]) },
            settings: settings, forwarding: self, reply: reply,
            retry: Retry(at: shard.turn.nowMs, timeoutMs: ForwardedRequest.retryMsMax))
        query.askAllNodes(on: &shard)
        return .handled
    }
}

/// A command that is on its way to all nodes.
private struct WholeTableQuery {
    /// A SCAN goes on to the next node while it has fewer keys, because programs expect all keys of
    /// a small database at once.
    private static var scannedKeysMin: Int { 1024 }

    let command: RESPCommand
    let arguments: [[UInt8]]
    let settings: ProxiedSessionSettings
    let forwarding: ForwardedCommands
    let reply: ForwardedReply
    private(set) var retry: Retry

    func askAllNodes(on shard: inout Shard) {
        guard let mapView = shard.store.mapView, !forwarding.isClosed else {
            return reply.send(RESPText.error(RedisError.noReplica), on: &shard)
        }
        let primaries = (0..<Slot.groups).compactMap(mapView.firstReplica)
        guard primaries.count == Slot.groups else {
            return reply.send(
                RESPText.error("CLUSTERDOWN Some keys have no live replica"), on: &shard)
        }
        if command == .scan {
            let cursorText = arguments[1]
            guard let cursor = SpreadCursor(cursorText.bytes, primaries: primaries) else {
                return reply.send(RESPText.error("ERR invalid cursor"), on: &shard)
            }
            return scan(from: cursor, primaries: primaries, found: [], on: &shard)
        }
        let nodes = Set(primaries)
        let collector = ReplyCollector(
            count: nodes.count, for: Tenant(settings.caller), countedIn: shard.clientMemory)
        for (index, node) in nodes.enumerated() {
            ask(node, arguments, primaries: primaries, on: &shard) { shard, result in
                guard let all = collector.add(result, at: index, in: shard.replyMemory) else {
                    return
                }
                if !failOrRetryIfNeeded(all, on: &shard) { reply.send(merge(all), on: &shard) }
            }
        }
    }

    private func ask(
        _ node: Origin, _ arguments: [[UInt8]], primaries: [Origin], on shard: inout Shard,
        then finish: @escaping (inout Shard, [UInt8]) -> Void
    ) {
        let groups = GroupSet { primaries[$0] == node }
        let writes = command == .flushdb || command == .flushall
        var commands = EncodedCommands()
        commands.add(encoded: ProxyControl.expectPrimaryCommand(groups))
        commands.add(arguments)
        // The map may change while the node goes through its keys.
        let checksAgain = !writes && command != .bgsave
        if checksAgain { commands.add(encoded: ProxyControl.expectPrimaryCommand(groups)) }
        let request = ForwardedRequest(
            commands, trailing: checksAgain ? 1 : 0, writes: writes, finish: finish)
        // A flush must also delete what other clients have written on other replicas.
        if writes { request.requireCatchUp() }
        for group in groups {
            if forwarding.mayMissWrites(in: group, on: node) { request.requireCatchUp() }
            if writes { forwarding.recordCommand(group: group, on: node, writes: true) }
        }
        let link = forwarding.link(
            to: node, settings: settings, shard: Int(forwarding.connection), on: &shard)
        forwarding.forward(request, to: link, on: &shard)
    }

    /// Handles an error, and asks again if a node had another map or gave no reply.
    private func failOrRetryIfNeeded(_ replies: [[UInt8]], on shard: inout Shard) -> Bool {
        if let error = ReplyCollector.firstError(in: replies) {
            reply.send(error, on: &shard)
            return true
        }
        guard replies.contains(where: { ProxyControl.Reply($0) == .notRun }) else { return false }
        var next = self
        if next.retry.recordFailure(isWrite: false, mayHaveRun: false, at: shard.turn.nowMs)
            == .again
        {
            shard.after(ms: next.retry.pauseMs) { [next] in next.askAllNodes(on: &$0) }
        } else {
            reply.send(RESPText.error(RedisError.noReplica), on: &shard)
        }
        return true
    }

    private func merge(_ replies: [[UInt8]]) -> [UInt8] {
        switch command {
        case .dbsize: return RESPText.sum(of: replies)
        case .randomkey:
            return replies.filter { RESPText.parseBulk($0) != nil }.randomElement() ?? replies[0]
        case .keys:
            let lists = replies.map(RESPText.splitArrayHead)
            let head = RESPText.arrayHead(count: lists.reduce(0) { $0 + $1.count })
            return lists.reduce(into: head) { $0 += $1.bytes }
        default: return replies[0]
        }
    }

    private func scan(
        from cursor: SpreadCursor, primaries: [Origin], found: [[UInt8]], on shard: inout Shard
    ) {
        var arguments = arguments
        arguments[1] = Array("\(cursor.inner)".utf8)
        ask(cursor.node, arguments, primaries: primaries, on: &shard) { shard, result in
            if failOrRetryIfNeeded([result], on: &shard) { return }
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = RESPText.splitElements(result)
            let found = found + elements.dropFirst(2)
            var next = cursor
            next.advance(
                to: RESPText.parseBulkNumber(elements.first ?? []) ?? 0, primaries: primaries)
            if next.node > cursor.node, found.count < Self.scannedKeysMin, !forwarding.isClosed {
                return scan(from: next, primaries: primaries, found: found, on: &shard)
            }
            let text = "\(next.number)"
            let head = Array("*2\r\n$\(text.utf8.count)\r\n\(text)\r\n*\(found.count)\r\n".utf8)
            reply.send(found.reduce(into: head) { $0 += $1 }, on: &shard)
        }
    }
}

/// One node's part of a command that covers all groups.
enum WholeTables {
    /// DBSIZE and FLUSHDB go through the records, because a table's count includes groups that
    /// other nodes lead. nil: the command runs as usual.
    static func runOnPrimaryGroups(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict? {
        let context = shard[.redis].sessions[session].context
        guard metadata.command == .dbsize || metadata.command == .flushdb,
            shard.store.isSpread(context.table), let groups = shard.store.mapView?.primaryGroups
        else { return nil }
        if let verdict = StrongCommands.admitCommand(
            connection, session, metadata: metadata, arguments: arguments, on: &shard),
            verdict != .proceed
        {
            return verdict
        }
        guard arguments.isFlush(withModeAt: 1) else {
            return shard[.redis].out.refuse(RedisError.syntax)
        }
        let everyKey = RawSpan()
        guard
            unsafe shard.store.readAccess(to: context.table, for: context.caller).mayList(
                prefix: everyKey)
        else {
            return shard[.redis].out.refuse(RedisError.noPermission)
        }
        guard shard[.redis].spread.mayBeginTableWalk else {
            return shard[.redis].out.refuse(RedisError.busy)
        }
        guard let reply = ForwardedReply.reserve(for: connection, pauses: true, on: &shard) else {
            return .handled
        }
        shard.metrics.countCommand(metadata)
        shard[.redis].spread.beginTableWalk()
        let finish = { (shard: inout Shard, parts: [PrefixResult]) in
            shard[.redis].spread.endTableWalk()
            let tally = PrefixResult(joining: parts)
            if let failure = tally.failure {
                return reply.send(RESPText.error("ERR \(failure.message)"), on: &shard)
            }
            reply.send(
                metadata.command == .dbsize ? RESPText.integer(tally.count) : RESPText.ok,
                on: &shard)
        }
        let walk = PrefixWalk(context.table)
        let node = Credential(caller: .admin)
        if metadata.command == .dbsize {
            let job = PrefixCount(walk: walk, credential: node, groups: groups)
            shard.runOnAllShards(job, for: Tenant(context.caller), then: finish)
        } else {
            var job = PrefixDeletion(walk, node, by: context.caller, needsSync: false)
            job.groups = groups
            shard.runOnAllShards(job, for: Tenant(context.caller), then: finish)
        }
        return .handled
    }
}
