import Accounts
import Cluster
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Commands that cover all groups: KEYS, SCAN, DBSIZE, RANDOMKEY, the flushes and the saves. Each
/// node answers for the groups of which it is the first living replica.
enum WholeTables {
    /// A SCAN goes on to the next node while it has fewer keys, because programs expect all keys of
    /// a small database at once.
    private static var scannedKeysMin: Int { 1024 }
    private static var tableWalksMax: Int { 64 }

    /// A command that is on its way to the nodes.
    private struct FanOut {
        let command: RESPCommand
        let arguments: [[UInt8]]
        let settings: ProxiedSessionSettings
        let forwarding: ForwardedCommands
        var retry: Retry
        let sendReply: ProxyLinks.ReplyHandler
    }

    static func runOnAllGroups(
        _ connection: Connection, _ session: RESPSessionID, forwarding: ForwardedCommands,
        metadata: CommandMetadata, arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict? {
        let settings = ProxyLinks.settings(of: session, on: shard)
        // A cluster client asks every node itself.
        if metadata.command != .flushall, Redirects.usesRedirects(for: settings.table, on: &shard) {
            return runOnPrimaryGroups(
                connection, session, metadata: metadata, arguments: arguments, on: &shard)
        }
        // No valid command has more arguments, and each node gets a copy.
        guard arguments.count <= 8, arguments.packedBytes <= 4 * Key.bytesMax else {
            return StrongCommands.refuseCommand(RedisError.syntax, on: &shard)
        }
        // The connection's earlier writes may still be on their way to other shards.
        guard connection.pendingCount == 0 else {
            return ProxyLinks.waitForForwardedCommands(connection, forwarding, on: &shard)
        }
        guard let sendReply = ProxyLinks.reserveReplyHandler(connection, pauses: true, on: &shard)
        else {
            return .handled
        }
        queryAllNodes(
            FanOut(
                command: metadata.command,
                arguments: (0..<arguments.count).map { Array(arguments[$0]) },
                settings: settings, forwarding: forwarding,
                retry: Retry(at: shard.turn.nowMs, timeoutMs: ProxyLinks.retryMsMax),
                sendReply: sendReply), on: &shard)
        return .handled
    }

    private static func queryAllNodes(_ fanOut: FanOut, on shard: inout Shard) {
        guard let mapView = shard.store.mapView, !fanOut.forwarding.isClosed else {
            return fanOut.sendReply(&shard, RESPText.error(ProxyLinks.noReplicaError))
        }
        let primaries = (0..<Slot.groups).compactMap(mapView.firstReplica)
        guard primaries.count == Slot.groups else {
            return fanOut.sendReply(
                &shard, RESPText.error("CLUSTERDOWN Some keys have no live replica"))
        }
        if fanOut.command == .scan {
            let cursorText = fanOut.arguments[1]
            let cursor = SpreadCursor(cursorText.bytes, primaries: primaries)
            guard let cursor else {
                return fanOut.sendReply(&shard, RESPText.error("ERR invalid cursor"))
            }
            return scanAcrossNodes(
                fanOut, from: cursor, primaries: primaries, found: [], on: &shard)
        }
        let nodes = Set(primaries)
        let collect = SpreadCommands.makeReplyCollector(
            of: nodes.count, for: Tenant(fanOut.settings.caller), on: shard
        ) {
            shard, replies in
            if !failOrRetryIfNeeded(fanOut, replies, on: &shard) {
                fanOut.sendReply(&shard, mergeReplies(replies, for: fanOut))
            }
        }
        for (index, node) in nodes.enumerated() {
            queryNode(
                node, arguments: fanOut.arguments, for: fanOut, primaries: primaries, on: &shard
            ) { collect(&$0, index, $1) }
        }
    }

    private static func queryNode(
        _ node: Origin, arguments: [[UInt8]], for fanOut: FanOut, primaries: [Origin],
        on shard: inout Shard, then finish: @escaping ProxyLinks.ReplyHandler
    ) {
        let request = ForwardedRequest()
        let forwarding = fanOut.forwarding
        let groups = GroupSet { primaries[$0] == node }
        request.finish = finish
        request.writes = fanOut.command == .flushdb || fanOut.command == .flushall
        // A flush must also delete what other clients have written on other replicas.
        request.catchesUp = request.writes
        for group in groups {
            if forwarding.mayMissWrites(in: group, on: node) { request.catchesUp = true }
            if request.writes { forwarding.recordCommand(group: group, on: node, writes: true) }
        }
        request.add(encoded: ProxyControl.expectPrimaryCommand(groups))
        request.beginCommand(argumentCount: arguments.count)
        for argument in arguments { request.add(argument: argument.bytes) }
        if !request.writes, fanOut.command != .bgsave {
            // The map may change while the node goes through its keys.
            request.add(encoded: ProxyControl.expectPrimaryCommand(groups))
            request.trailing = 1
        }
        let link = ProxyLinks.findOrOpenLink(
            at: node, settings: fanOut.settings, forwarding: forwarding,
            shard: Int(forwarding.connection), on: &shard)
        ProxyLinks.forward(request, to: link, forwarding: forwarding, on: &shard)
    }

    /// Handles an error, and asks again if a node had another map or gave no reply.
    private static func failOrRetryIfNeeded(
        _ fanOut: FanOut, _ replies: [[UInt8]], on shard: inout Shard
    )
        -> Bool
    {
        if let error = SpreadCommands.firstError(in: replies) {
            fanOut.sendReply(&shard, error)
            return true
        }
        guard replies.contains(where: { ProxyControl.Reply($0) == .notRun }) else { return false }
        var next = fanOut
        if next.retry.recordFailure(isWrite: false, mayHaveRun: false, at: shard.turn.nowMs)
            == .again
        {
            shard.after(ms: next.retry.pauseMs) { [next] in queryAllNodes(next, on: &$0) }
        } else {
            fanOut.sendReply(&shard, RESPText.error(ProxyLinks.noReplicaError))
        }
        return true
    }

    private static func mergeReplies(_ replies: [[UInt8]], for fanOut: FanOut) -> [UInt8] {
        switch fanOut.command {
        case .dbsize: return SpreadCommands.sum(of: replies)
        case .randomkey:
            return replies.filter { RESPText.parseBulk($0) != nil }.randomElement() ?? replies[0]
        case .keys:
            let lists = replies.map(RESPText.splitArrayHead)
            let head = RESPText.arrayHead(count: lists.reduce(0) { $0 + $1.count })
            return lists.reduce(into: head) { $0 += $1.bytes }
        default: return replies[0]
        }
    }

    private static func scanAcrossNodes(
        _ fanOut: FanOut, from cursor: SpreadCursor, primaries: [Origin], found: [[UInt8]],
        on shard: inout Shard
    ) {
        var arguments = fanOut.arguments
        arguments[1] = Array("\(cursor.inner)".utf8)
        queryNode(cursor.node, arguments: arguments, for: fanOut, primaries: primaries, on: &shard)
        { shard, reply in
            if failOrRetryIfNeeded(fanOut, [reply], on: &shard) { return }
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = RESPText.splitElements(reply)
            let found = found + elements.dropFirst(2)
            var next = cursor
            next.advance(
                to: RESPText.parseBulkNumber(elements.first ?? []) ?? 0, primaries: primaries)
            if next.node > cursor.node, found.count < scannedKeysMin, !fanOut.forwarding.isClosed {
                return scanAcrossNodes(
                    fanOut, from: next, primaries: primaries, found: found, on: &shard)
            }
            let text = "\(next.number)"
            let head = Array("*2\r\n$\(text.utf8.count)\r\n\(text)\r\n*\(found.count)\r\n".utf8)
            fanOut.sendReply(&shard, found.reduce(into: head) { $0 += $1 })
        }
    }

    // MARK: One node's part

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
        let hasOption =
            arguments.count == 2
            && (arguments[1].equalsOption("async") || arguments[1].equalsOption("sync"))
        guard arguments.count == 1 || hasOption else {
            return StrongCommands.refuseCommand(RedisError.syntax, on: &shard)
        }
        let everyKey = RawSpan()
        guard
            unsafe shard.store.readAccess(to: context.table, for: context.caller).mayList(
                prefix: everyKey)
        else {
            return StrongCommands.refuseCommand(RedisError.noPermission, on: &shard)
        }
        // A walk goes on after its client has left, so connections do not bound their number.
        guard shard[.redis].spread.tableWalks < tableWalksMax else {
            return StrongCommands.refuseCommand(TransactionJournal.busyError, on: &shard)
        }
        guard let sendReply = ProxyLinks.reserveReplyHandler(connection, pauses: true, on: &shard)
        else {
            return .handled
        }
        shard.metrics.countCommand(metadata)
        shard[.redis].spread.tableWalks += 1
        let finish = { (shard: inout Shard, parts: [PrefixResult]) in
            shard[.redis].spread.tableWalks -= 1
            let tally = PrefixResult(joining: parts)
            if let failure = tally.failure {
                return sendReply(&shard, RESPText.error("ERR \(failure.message)"))
            }
            sendReply(
                &shard, metadata.command == .dbsize ? RESPText.integer(tally.count) : RESPText.ok)
        }
        let walk = PrefixWalk(context.table)
        let node = Credential(caller: .admin)
        if metadata.command == .dbsize {
            let job = PrefixCount(walk: walk, credential: node, groups: groups)
            shard.runOnAllShards(job, for: Tenant(context.caller), then: finish)
        } else {
            let ends = shard.accounts.authenticator.revocationCursor
            var job = PrefixDeletion(
                walk, node, by: shard.author(of: context.caller), endsSeen: ends, needsSync: false)
            job.groups = groups
            shard.runOnAllShards(job, for: Tenant(context.caller), then: finish)
        }
        return .handled
    }
}
