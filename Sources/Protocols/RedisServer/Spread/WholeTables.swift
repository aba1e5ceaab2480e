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
    private struct Survey {
        let command: RESPCommand
        let words: [[UInt8]]
        let settings: GuestSettings
        let passing: PassedCommands
        var retry: Retry
        let answer: GuestLinks.ReplyTaker
    }

    static func coverGroups(
        _ connection: Connection, _ session: RESPSessionID, _ passing: PassedCommands,
        _ facts: CommandMetadata, _ words: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        let settings = GuestLinks.settings(of: session, on: shard)
        // A cluster client asks every node itself.
        if facts.command != .flushall, Redirects.isRedirected(settings.table, on: &shard) {
            return coverLedGroups(connection, session, facts, words, on: &shard)
        }
        // No valid command has more words, and each node gets a copy.
        guard words.count <= 8, words.packedBytes <= 4 * Key.bytesMax else {
            return StrongCommands.refuseCommand(RedisError.syntax, on: &shard)
        }
        // The connection's earlier writes may still be on their way to other shards.
        guard connection.pendingCount == 0 else {
            return GuestLinks.awaitPassed(connection, passing, on: &shard)
        }
        guard let answer = GuestLinks.awaitPassedReply(connection, pauses: true, on: &shard) else {
            return .isAnswered
        }
        ask(
            Survey(
                command: facts.command, words: (0..<words.count).map { Array(words[$0]) },
                settings: settings, passing: passing,
                retry: Retry(at: shard.turn.nowMs, timeoutMs: GuestLinks.bouncingMsMax),
                answer: answer), on: &shard)
        return .isAnswered
    }

    private static func ask(_ survey: Survey, on shard: inout Shard) {
        guard let mapView = shard.store.mapView, !survey.passing.isOver else {
            return survey.answer(&shard, RESPText.error(GuestLinks.noAnswer))
        }
        let primaries = (0..<Slot.groups).compactMap(mapView.firstReplica)
        guard primaries.count == Slot.groups else {
            return survey.answer(
                &shard, RESPText.error("CLUSTERDOWN Some keys have no live replica"))
        }
        if survey.command == .scan {
            let word = survey.words[1]
            let cursor = SpreadCursor(word.bytes, primaries: primaries)
            guard let cursor else {
                return survey.answer(&shard, RESPText.error("ERR invalid cursor"))
            }
            return scan(survey, from: cursor, primaries, found: [], on: &shard)
        }
        let nodes = Set(primaries)
        let collect = SpreadCommands.collector(
            of: nodes.count, for: Tenant(survey.settings.caller), on: shard
        ) {
            shard, replies in
            if !endsEarly(survey, replies, on: &shard) {
                survey.answer(&shard, joined(replies, survey))
            }
        }
        for (number, node) in nodes.enumerated() {
            ask(node, survey.words, survey, primaries, on: &shard) { collect(&$0, number, $1) }
        }
    }

    private static func ask(
        _ node: Origin, _ words: [[UInt8]], _ survey: Survey, _ primaries: [Origin],
        on shard: inout Shard, then finish: @escaping GuestLinks.ReplyTaker
    ) {
        let request = PassedRequest()
        let passing = survey.passing
        let groups = GroupSet { primaries[$0] == node }
        request.finish = finish
        request.writes = survey.command == .flushdb || survey.command == .flushall
        // A flush must also delete what other clients have written on other replicas.
        request.catchesUp = request.writes
        for group in groups {
            if passing.mayMissWrites(in: group, on: node) { request.catchesUp = true }
            if request.writes { passing.note(group, on: node, writes: true) }
        }
        request.add(encoded: GuestTalk.expect(groups))
        request.begin(words: words.count)
        for word in words { request.add(word: word.bytes) }
        if !request.writes, survey.command != .bgsave {
            // The map may change while the node goes through its keys.
            request.add(encoded: GuestTalk.expect(groups))
            request.trailing = 1
        }
        let guest = GuestLinks.guestLink(
            at: node, survey.settings, passing, shard: Int(passing.connection), on: &shard)
        GuestLinks.pass(request, to: guest, passing, on: &shard)
    }

    /// Handles an error, and asks again if a node had another map or gave no reply.
    private static func endsEarly(_ survey: Survey, _ replies: [[UInt8]], on shard: inout Shard)
        -> Bool
    {
        if let error = SpreadCommands.firstError(in: replies) {
            survey.answer(&shard, error)
            return true
        }
        guard replies.contains(where: { GuestTalk.Reply($0) == .notRun }) else { return false }
        var next = survey
        if next.retry.recordFailure(isWrite: false, mayHaveRun: false, at: shard.turn.nowMs)
            == .again
        {
            shard.after(ms: next.retry.pauseMs) { [next] in ask(next, on: &$0) }
        } else {
            survey.answer(&shard, RESPText.error(GuestLinks.noAnswer))
        }
        return true
    }

    private static func joined(_ replies: [[UInt8]], _ survey: Survey) -> [UInt8] {
        switch survey.command {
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

    private static func scan(
        _ survey: Survey, from cursor: SpreadCursor, _ primaries: [Origin], found: [[UInt8]],
        on shard: inout Shard
    ) {
        var words = survey.words
        words[1] = Array("\(cursor.inner)".utf8)
        ask(cursor.node, words, survey, primaries, on: &shard) { shard, reply in
            if endsEarly(survey, [reply], on: &shard) { return }
            // The elements are the cursor, the head of the key array, and the keys.
            let elements = RESPText.splitElements(reply)
            let found = found + elements.dropFirst(2)
            var next = cursor
            next.advance(
                to: RESPText.parseBulkNumber(elements.first ?? []) ?? 0, primaries: primaries)
            if next.node > cursor.node, found.count < scannedKeysMin, !survey.passing.isOver {
                return scan(survey, from: next, primaries, found: found, on: &shard)
            }
            let text = "\(next.number)"
            let head = Array("*2\r\n$\(text.utf8.count)\r\n\(text)\r\n*\(found.count)\r\n".utf8)
            survey.answer(&shard, found.reduce(into: head) { $0 += $1 })
        }
    }

    // MARK: One node's part

    /// DBSIZE and FLUSHDB go through the records, because a table's count includes groups that
    /// other nodes lead. nil: the command runs as usual.
    static func coverLedGroups(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        let context = shard[.sessions][session].context
        guard facts.command == .dbsize || facts.command == .flushdb,
            shard.store.isSpread(context.table), let groups = shard.store.mapView?.primaryGroups
        else { return nil }
        if let verdict = StrongCommands.takeStrong(connection, session, facts, words, on: &shard),
            verdict != .proceed
        {
            return verdict
        }
        let hasOption =
            words.count == 2 && (words[1].equalsOption("async") || words[1].equalsOption("sync"))
        guard words.count == 1 || hasOption else {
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
        guard shard[.redis].tableWalks < tableWalksMax else {
            return StrongCommands.refuseCommand(TransactionJournal.busy, on: &shard)
        }
        guard let answer = GuestLinks.awaitPassedReply(connection, pauses: true, on: &shard) else {
            return .isAnswered
        }
        InfoCommand.countCommand(facts, on: &shard)
        shard[.redis].tableWalks += 1
        let finish = { (shard: inout Shard, parts: [PrefixResult]) in
            shard[.redis].tableWalks -= 1
            let tally = PrefixResult(joining: parts)
            if let failure = tally.failure {
                return answer(&shard, RESPText.error("ERR \(failure.message)"))
            }
            answer(&shard, facts.command == .dbsize ? RESPText.integer(tally.count) : RESPText.ok)
        }
        let walk = PrefixWalk(context.table)
        let node = Credential(caller: .admin)
        if facts.command == .dbsize {
            let job = PrefixCount(walk: walk, credential: node, groups: groups)
            shard.runOnAllShards(job, for: Tenant(context.caller), then: finish)
        } else {
            let ends = shard.accounts.authenticator.revocationCursor
            var job = PrefixDeletion(walk, node, endsSeen: ends, needsSync: false)
            job.groups = groups
            shard.runOnAllShards(job, for: Tenant(context.caller), then: finish)
        }
        return .isAnswered
    }
}
