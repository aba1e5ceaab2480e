import Buffers
import Cluster
import Keyspace
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Decides where a command on a spread table runs: here, on a guest of a replica, or on several.
enum SpreadCommands {
    /// The shard does nothing else while it splits a command.
    private static var splitKeysMax: Int { 16_384 }
    static var passedBytesMax: Int { 128 << 20 }

    static var replicasDown: StaticString { "CLUSTERDOWN No replica of this key is alive" }

    /// nil: the command runs on this node, as it does without a map.
    @inline(never)
    static func takeSpread(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        if shard[.sessions][session].isSubscribed && shard[.sessions][session].context.version == 2
        {
            return nil
        }
        if shard[.sessions][session].queue != nil, facts.command != .exec {
            return Redirects.redirectQueued(session, facts, words, on: &shard)
        }
        let use = SpreadKeys.spreadUse(session, facts, words, on: &shard)
        if case .refused(let why) = use { return refuse(session, RESPText.error(why), on: &shard) }
        if shard[.sessions][session].isGuest {
            return Guests.takeAsGuest(connection, session, facts, words, use, on: &shard)
        }
        if case .none = use, shard[.sessions][session].passing == nil { return nil }
        let passing =
            shard[.sessions][session].passing ?? PassedCommands(connection: connection.number)
        shard[.sessions][session].passing = passing
        guard passing.bounced.isEmpty, passing.guests.allSatisfy({ $0.flow?.hasCapacity != false }),
            shard.replySlots.hasFreeSlots(.request)
        else { return GuestLinks.awaitPassed(connection, passing, on: &shard) }
        switch use {
        case .slot(let slot):
            return take(slot, connection, session, passing, facts, words, on: &shard)
        case .slots: return split(connection, session, passing, facts, words, on: &shard)
        case .none, .everything, .refused: break
        }
        // Any other command may depend on the passed ones: PUBLISH tells of them, SELECT and AUTH
        // change the guest that the next ones get.
        guard passing.isIdle || facts.command == .multi else {
            return GuestLinks.awaitPassed(connection, passing, on: &shard)
        }
        if case .everything = use {
            return WholeTables.coverGroups(connection, session, passing, facts, words, on: &shard)
        }
        return facts.command == .wait ? passWait(connection, passing, words, on: &shard) : nil
    }

    /// Answers a command with an error, and ends the transaction if the command is EXEC.
    static func refuse(_ session: RESPSessionID, _ reply: [UInt8], on shard: inout Shard)
        -> Monitors.HookVerdict
    {
        if shard[.sessions][session].queue != nil { shard[.sessions][session].discardTransaction() }
        shard[.redis].out.writeEncodedReply(reply.bytes)
        return .isAnswered
    }

    static func mayWrite(
        _ session: RESPSessionID, _ facts: CommandMetadata, on shard: borrowing Shard
    )
        -> Bool
    {
        guard let queue = shard[.sessions][session].queue, facts.command == .exec else {
            return facts.flags.contains(.write) || facts.command.mayWriteByScript
                || facts.command == .publish
        }
        return queue.writes || queue.entries.contains { $0.facts.flags.contains(.pubsub) }
    }

    // MARK: One slot

    private static func take(
        _ slot: SpreadKeys.TableSlot, _ connection: Connection, _ session: RESPSessionID,
        _ passing: PassedCommands, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        if let moved = Redirects.redirection(slot, session, facts, on: &shard) {
            return refuse(session, moved, on: &shard)
        }
        let group = slot.group
        let me = shard.store.pendingChanges.origin
        guard let node = shard.chooseReplica(ofGroup: group) else {
            return refuse(session, RESPText.error(replicasDown), on: &shard)
        }
        // A blocked command has a guest even here, so that it can follow its group.
        let blocks = facts.mayBlock(words)
        let isDirect = node == me && !blocks && !passing.mayMissWrites(in: group, on: me)
        let mustWait =
            isDirect ? passing.guests.contains { $0.node == me && !$0.sent.isEmpty } : blocks
        if mustWait && !passing.isIdle
            || mayOvertake(connection, passing, group, at: node, on: shard)
        {
            return GuestLinks.awaitPassed(connection, passing, on: &shard)
        }
        let writes = mayWrite(session, facts, on: shard)
        if isDirect {
            passing.note(group, on: me, writes: writes)
            return nil
        }
        let state = unsafe shard.stateAddress(of: .redis)
        if facts.command.runsScript,
            unsafe !Scripting.hasScript(facts, words, into: &state.pointee.out, on: &shard)
        {
            return .isAnswered
        }
        let request = PassedRequest()
        request.group = group
        request.writes = writes
        request.blocks = blocks
        if blocks, facts.command == .xread { request.streamRead = PassedStreamRead(words) }
        let bytes = shard[.sessions][session].queue?.bytes ?? words.packedBytes
        let factor = request.streamRead == nil ? 1 : PassedStreamRead.memoryFactor
        guard reserve(bytes * factor, for: request, on: &shard) else {
            return refuse(session, RESPText.error(RedisError.outOfRoom), on: &shard)
        }
        let guest = GuestLinks.guestLink(
            at: node, GuestLinks.settings(of: session, on: shard), passing, shard: group, on: &shard
        )
        if let reply = fill(request, for: guest, connection, session, facts, words, on: &shard) {
            return refuse(session, reply, on: &shard)
        }
        guard
            let answer = GuestLinks.awaitPassedReply(
                connection, pauses: blocks, isNeeded: writes, on: &shard)
        else {
            return .isAnswered
        }
        if blocks { connection.flags.insert(.waiting) }
        request.finish = answer
        GuestLinks.pass(request, to: guest, passing, on: &shard)
        return .isAnswered
    }

    /// Whether a command on that node could run before an earlier one about its group.
    private static func mayOvertake(
        _ connection: Connection, _ passing: PassedCommands, _ group: Int, at node: Origin,
        on shard: borrowing Shard
    ) -> Bool {
        let last = passing.lastNodes[group]
        guard last != 0, last != node else { return false }
        return !passing.isIdle
            || (last == shard.store.pendingChanges.origin && connection.pendingCount > 0)
    }

    /// A request is kept until it is answered, in case it has to go elsewhere.
    private static func reserve(_ bytes: Int, for request: PassedRequest, on shard: inout Shard)
        -> Bool
    {
        guard bytes > ReplyMemory.inlineBytesMax else { return true }
        guard bytes <= passedBytesMax else { return false }
        let held = HeldBytes(countedIn: shard.clientMemory, for: shard.replyMemory.tenant)
        request.held = held
        shard.replyMemory.dropUnusedTexts(for: bytes)
        if held.tryGrow(by: bytes) { return true }
        shard.replyMemory.signalMemoryPressure()
        return false
    }

    /// Writes the command, or the whole transaction. Returns a reply if nothing is to be passed.
    private static func fill(
        _ request: PassedRequest, for guest: GuestLink, _ connection: Connection,
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> [UInt8]? {
        let watched = shard[.sessions][session].watched
        // The guest is not told when its client stops watching.
        if watched.isEmpty, facts.command == .watch || facts.command == .exec {
            request.add(encoded: GuestTalk.command("unwatch"))
        }
        if facts.command == .watch {
            guard Multi.mayWatch(connection, session, words, on: &shard) else {
                return RESPTransaction.outOfRoom
            }
            let key = Array(words[1].extracting(first: Key.bytesMax + 1))
            shard[.sessions][session].watched.append(
                WatchedKey(table: guest.settings.table, key: key, stamp: guest.watchMark))
        }
        if let queue = shard[.sessions][session].queue {
            guard watched.allSatisfy({ $0.stamp == guest.watchMark }) else {
                return RESPText.nullArray(version: guest.settings.version)
            }
            request.isWatched = !watched.isEmpty
            request.add(encoded: GuestTalk.command("multi"))
            for (number, entry) in queue.entries.enumerated() {
                queue.withWords(number) { add(entry.facts, $0, to: request, on: &shard) }
            }
            shard[.sessions][session].discardTransaction()
        }
        add(facts, words, to: request, on: &shard)
        return nil
    }

    /// The replica may not know a script, so its text takes the place of its name.
    private static func add(
        _ facts: CommandMetadata, _ words: RESPArguments, to request: PassedRequest,
        on shard: inout Shard
    ) {
        guard facts.command.namesScript,
            case .success(let text) = Scripting.script(facts.command, words, on: &shard)
        else { return request.add(words) }
        request.begin(words: words.count)
        let name: StaticString = facts.command == .evalsha ? "eval" : "eval_ro"
        let source = text.bytes
        request.add(word: name.bytes)
        request.add(word: source.bytes)
        request.add(words, from: 2)
    }

    // MARK: Several slots

    /// Passes one command for each group, or for each slot of a strong table, and joins the replies.
    private static func split(
        _ connection: Connection, _ session: RESPSessionID, _ passing: PassedCommands,
        _ facts: CommandMetadata, _ words: RESPArguments, on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        let settings = GuestLinks.settings(of: session, on: shard)
        let step = Int(facts.keyStep)
        guard (words.count - 1) % step == 0 else {
            shard[.redis].out.wrongArity(facts.command)
            return .isAnswered
        }
        guard words.count / step <= splitKeysMax else {
            return StrongCommands.refuseCommand(
                "ERR a command on several slots takes at most 16384 keys", on: &shard)
        }
        let isStrong = shard.store.isStrong(settings.table)
        var bySlot: [UInt16: [Int]] = [:]
        for place in facts.keyIndices(in: words) {
            let slot = SpreadKeys.tableSlot(of: words[place], in: settings.table, on: &shard).slot
            bySlot[isStrong ? slot : slot - slot % UInt16(Slot.slotsPerGroup), default: []]
                .append(place)
        }
        var parts: [(group: Int, node: Origin, places: [Int])] = []
        for (slot, places) in bySlot {
            let group = Slot.group(of: slot)
            guard let node = shard.chooseReplica(ofGroup: group) else {
                return StrongCommands.refuseCommand(replicasDown, on: &shard)
            }
            if mayOvertake(connection, passing, group, at: node, on: shard) {
                return GuestLinks.awaitPassed(connection, passing, on: &shard)
            }
            parts.append((group, node, places))
        }
        let whole = PassedRequest()
        guard reserve(words.packedBytes, for: whole, on: &shard) else {
            return StrongCommands.refuseCommand(RedisError.outOfRoom, on: &shard)
        }
        guard let answer = GuestLinks.awaitPassedReply(connection, pauses: false, on: &shard) else {
            return .isAnswered
        }
        let command = facts.command
        let places = parts.map(\.places)
        let collect = collector(of: parts.count, for: shard.tenant(of: connection), on: shard) {
            shard, replies in
            answer(&shard, joined(replies, of: command, at: places))
        }
        for (number, part) in parts.enumerated() {
            let request = PassedRequest()
            request.group = part.group
            request.held = whole.held
            request.writes = facts.flags.contains(.write)
            request.begin(words: 1 + step * part.places.count)
            request.add(word: words[0])
            for place in part.places {
                for word in place..<place + step {
                    request.add(word: words[word])
                }
            }
            request.finish = { collect(&$0, number, $1) }
            GuestLinks.pass(
                request,
                to: GuestLinks.guestLink(
                    at: part.node, settings, passing, shard: part.group, on: &shard), passing,
                on: &shard)
        }
        return .isAnswered
    }

    private static func joined(_ replies: [[UInt8]], of command: RESPCommand, at places: [[Int]])
        -> [UInt8]
    {
        if let error = firstError(in: replies) { return error }
        guard command == .mget else { return command == .mset ? RESPText.ok : sum(of: replies) }
        var values = [[UInt8]](repeating: [], count: places.reduce(0) { $0 + $1.count })
        for (reply, places) in zip(replies, places) {
            for (place, value) in zip(places, RESPText.splitElements(reply)) {
                values[place - 1] = value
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
    static func collector(
        of count: Int, for payer: Tenant, on shard: borrowing Shard,
        _ then: @escaping (inout Shard, [[UInt8]]) -> Void
    ) -> (inout Shard, Int, [UInt8]) -> Void {
        var replies = [[UInt8]](repeating: [], count: count)
        var left = count
        let held = HeldBytes(countedIn: shard.clientMemory, for: payer)
        return { shard, number, reply in
            let isShort = reply.count <= RESPTransaction.replyHeadBytes
            let fits = isShort || held.tryGrow(by: reply.count)
            if !fits { shard.replyMemory.signalMemoryPressure() }
            replies[number] = fits ? reply : RESPTransaction.outOfRoom
            left -= 1
            if left == 0 { then(&shard, replies) }
        }
    }

    // MARK: WAIT

    /// Asks the guests that have written. Then WAIT is parsed again and runs here, and its answer
    /// is the lowest of all.
    private static func passWait(
        _ connection: Connection, _ passing: PassedCommands, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        let guests = passing.guests.filter(\.hasWritten)
        guard !guests.isEmpty, passing.receiptsMax == nil,
            let wanted = RESPNumber.parseInteger(words[1]),
            RESPNumber.parseInteger(words[2]) ?? -1 >= 0, !shard[.redis].mutes
        else { return nil }
        for guest in guests {
            let request = PassedRequest()
            request.add(words)
            request.finish = { _, reply in
                let count = Int(RESPText.parseInteger(reply) ?? 0)
                if count >= wanted, wanted > 0 { guest.hasWritten = false }
                passing.receiptsMax = min(count, passing.receiptsMax ?? count)
            }
            GuestLinks.pass(request, to: guest, passing, on: &shard)
        }
        return GuestLinks.awaitPassed(connection, passing, on: &shard)
    }
}
