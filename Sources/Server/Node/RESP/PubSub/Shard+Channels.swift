import Buffers
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import Storage
import Wire

/// SUBSCRIBE, PUBLISH and similar commands. A shard knows the channels of its own connections. A
/// published message goes to every shard, and each delivers it to its own subscribers.
extension Shard {
    /// The blocks of output that may wait for one subscriber: 4 MiB. Past that, one that does not
    /// read loses its connection, as in Redis.
    private static var waitingBlocksMax: UInt32 { 256 }
    /// A subscriber lags when so many blocks or messages wait for the node to send them.
    private static var laggingBlocks: UInt32 { 64 }
    private static var laggingMessages: Int { 64 }
    /// The most channels and patterns that one connection may subscribe to.
    private static var subscriptionsMax: Int { 16_384 }
    /// The most patterns per connection that are not of the form `prefix*`. Each may have to be
    /// matched against every published channel.
    private static var comparedMax: Int { 1024 }
    /// How many subscriptions of closed connections are removed in one turn: this takes half a
    /// millisecond.
    private static var endedPerTurn: Int { 1024 }

    // MARK: Subscribing

    mutating func subscription(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) {
        resp.confirms = true
        let kind: Channels.Kind =
            switch facts.command {
            case .psubscribe, .punsubscribe: .pattern
            case .ssubscribe, .sunsubscribe: .sharded
            default: .channel
            }
        if [.subscribe, .psubscribe, .ssubscribe].contains(facts.command) {
            if !mayListen(connection, as: payer(of: connection)) {
                connection.flags.insert(.closeAfterReply)
                return resp.out.error("ERR max number of clients reached")
            }
            for place in 1..<max(1, words.count) {
                addSubscription(connection, session, words[place], kind)
            }
            return
        }
        for place in 1..<max(1, words.count) {
            removeSubscription(session, words[place], kind)
            confirm(session, facts.command, words[place])
        }
        guard words.count == 1 else { return }
        let own = subscriptions(of: session, kind)
        if own.count == 0 { confirm(session, facts.command, nil) }
        while let name = resp.channels.firstName(of: own.subscriber) {
            removeSubscription(session, name.bytes, kind)
            confirm(session, facts.command, name.bytes)
        }
    }

    private mutating func addSubscription(
        _ connection: Connection, _ session: RESPSessionID, _ name: RawSpan, _ kind: Channels.Kind
    ) {
        var own = subscriptions(of: session, kind)
        let isCompared = kind == .pattern && !Channels.isBeginning(name)
        let cost = resp.channels.cost(of: own.subscriber, name, kind: kind)
        if let cost {
            let count = sessions[session].subscriptionCount
            guard count < Self.subscriptionsMax, own.compared < Self.comparedMax || !isCompared
            else {
                return resp.out.error("ERR Too many subscriptions")
            }
            let held = sessions[session].subscriptionMemory ?? memory(forRedis: connection)
            sessions[session].subscriptionMemory = held
            replyMemory.dropUnusedTexts(for: cost)
            guard held.grow(by: cost) else {
                if !held.isOverShare { replyMemory.callForRoom() }
                return resp.out.error(RedisError.outOfRoom)
            }
            let user = sessions[session].context.caller
            if isCompared, user.isOrdinaryUser,
                !resp.channels.add(pattern: name, for: user.principal)
            {
                held.shrink(by: cost)
                return resp.out.error(
                    "ERR Too many patterns for one user: those of the form prefix* do not count")
            }
            if own.subscriber == .null {
                own.subscriber = resp.channels.addSubscriber(connection.number)
            }
            resp.channels.subscribe(own.subscriber, to: name, kind: kind)
            own.count += 1
            if isCompared { own.compared += 1 }
            keep(own, kind, session)
        }
        let command: RESPCommand =
            switch kind {
            case .channel: .subscribe
            case .pattern: .psubscribe
            case .sharded: .ssubscribe
            }
        confirm(session, command, name)
    }

    private mutating func removeSubscription(
        _ session: RESPSessionID, _ name: RawSpan, _ kind: Channels.Kind
    ) {
        var own = subscriptions(of: session, kind)
        let freed = resp.channels.unsubscribe(own.subscriber, from: name, kind: kind)
        guard freed > 0 else { return }
        sessions[session].subscriptionMemory?.shrink(by: freed)
        own.count -= 1
        if kind == .pattern, !Channels.isBeginning(name) { own.compared -= 1 }
        keep(own, kind, session)
    }

    private mutating func keep(
        _ own: Channels.Own, _ kind: Channels.Kind, _ session: RESPSessionID
    ) {
        switch kind {
        case .channel: sessions[session].channels = own
        case .pattern: sessions[session].patterns = own
        case .sharded: sessions[session].shardedChannels = own
        }
    }

    private func subscriptions(of session: RESPSessionID, _ kind: Channels.Kind) -> Channels.Own {
        switch kind {
        case .channel: sessions[session].channels
        case .pattern: sessions[session].patterns
        case .sharded: sessions[session].shardedChannels
        }
    }

    /// Ends all subscriptions of a connection. Nothing is delivered from now on, but thousands of
    /// subscriptions are removed over the following turns.
    mutating func dropSubscriptions(_ session: RESPSessionID) {
        resp.channels.leave(sessions[session].channels.subscriber)
        resp.channels.leave(sessions[session].patterns.subscriber)
        sessions[session].channels = Channels.Own()
        sessions[session].patterns = Channels.Own()
        resp.channels.leave(sessions[session].shardedChannels.subscriber)
        sessions[session].shardedChannels = Channels.Own()
        sessions[session].subscriptionMemory = nil
        endSubscriptions()
    }

    /// Removes some of the subscriptions whose connections are closed.
    mutating func endSubscriptions() {
        guard resp.channels.hasLeaving else { return }
        resp.channels.takeApart(most: Self.endedPerTurn)
    }

    private mutating func confirm(
        _ session: RESPSessionID, _ command: RESPCommand, _ name: RawSpan?
    ) {
        resp.out.version = sessions[session].context.version
        resp.out.push(3)
        resp.out.bulk(command.rawValue)
        if let name = name {
            resp.out.bulk(name)
        } else {
            resp.out.null()
        }
        // Sharded channels are counted separately.
        let isSharded = command == .ssubscribe || command == .sunsubscribe
        resp.out.integer(
            isSharded
                ? sessions[session].shardedChannels.count
                : sessions[session].channels.count + sessions[session].patterns.count)
    }

    /// Whether a subscribed RESP2 client may run a command. Such a client gets messages in the
    /// place of replies, so only a few commands are allowed. False: the error has been written, or
    /// the reply to PING.
    mutating func isAllowedWhileSubscribed(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        switch facts.command {
        case .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe, .sunsubscribe,
            .quit, .reset:
            return true
        case .ping:
            resp.out.array(2)
            resp.out.bulk("pong")
            if words.count > 1 {
                resp.out.bulk(words[1])
            } else {
                resp.out.bulk("")
            }
        default:
            resp.out.error(
                "ERR Can't execute '", facts.command.rawValue,
                "': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            )
        }
        return false
    }

    // MARK: Publishing

    /// Delivers a message to this shard's subscribers, and replies with their number.
    mutating func publish(_ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter) {
        if Self.isTopicChannel(words[1]) {
            return publishToTopic(words, context, into: &out)
        }
        let broadcast = deliverToSubscribers(words[1], words[2]) { _, _ in true }
        slowPublisher(context.caller, of: words, after: broadcast)
        out.integer(broadcast.subscriberCount)
        // Every shard runs this, so only one of them forwards the message to the other nodes.
        if number == 0 {
            unsafe publishToNodes(words[1].unsafeBuffer, words[2].unsafeBuffer, isSharded: false)
        }
    }

    /// Delivers a message that was published on another node.
    mutating func deliverPublished(_ channel: RawSpan, _ message: RawSpan, isSharded: Bool) {
        // A node of an earlier version has not checked the sender's rights.
        guard isSharded || !Self.isTopicChannel(channel) else { return }
        if isSharded {
            _ = deliverSharded(channel, message)
        } else {
            _ = deliverToSubscribers(channel, message) { _, _ in true }
        }
    }

    /// SPUBLISH: delivers a message to this shard's SSUBSCRIBE clients, and replies with their
    /// number. Patterns never match.
    mutating func publishSharded(_ words: RESPWords, by caller: Caller, into out: inout RESPWriter)
    {
        let broadcast = deliverSharded(words[1], words[2])
        slowPublisher(caller, of: words, after: broadcast)
        out.integer(broadcast.subscriberCount)
        if number == 0 {
            unsafe publishToNodes(words[1].unsafeBuffer, words[2].unsafeBuffer, isSharded: true)
        }
    }

    /// Whether messages may go on piling up for subscribers that lag.
    var hasMemoryForBacklogs: Bool { clientMemory.hasRoom(clientMemory.bytesMax / 2) }

    /// In Redis, PUBLISH never waits. Here it does only before memory would run out.
    private mutating func slowPublisher(
        _ caller: Caller, of words: RESPWords, after broadcast: Broadcast
    ) {
        let count = broadcast.laggingCount(against: Payer(caller))
        guard count > 0, !hasMemoryForBacklogs else { return }
        let bytes = count * Bandwidth.wireBytes(words[1].count + words[2].count)
        let channel = broadcast.hasLaggingPattern ? nil : Array(words[1])
        slowPublisher(caller.author, of: .channel(channel), forBytes: bytes)
    }

    private mutating func deliverSharded(_ channel: RawSpan, _ message: RawSpan) -> Broadcast {
        let start = Clock.ticks()
        defer { chargeNobody(since: start) }
        var broadcast = Broadcast()
        let first = resp.channels.firstSubscription(of: channel, kind: .sharded)
        deliver(
            &broadcast, from: first, where: { _, _ in true },
            write: { out in
                out.push(3)
                out.bulk("smessage")
                out.bulk(channel)
                out.bulk(message)
            })
        return broadcast
    }

    /// Delivers a keyspace notification to those of this shard's subscribers that may read the
    /// record.
    mutating func deliverKeyEvent(_ words: RESPWords, _ context: RESPContext) {
        let rules = store.rules(of: context.table)
        let owner = context.caller.principal
        // A client whose credential names topics gets no keyspace notifications, because they cover
        // all keys.
        _ = deliverToSubscribers(words[1], words[2]) {
            rules.reading($1).covers(recordOf: owner, for: $1, isNamed: false)
        }
    }

    mutating func deliverToSubscribers(
        _ channel: RawSpan, _ message: RawSpan, where mayRead: (inout Shard, Caller) -> Bool
    ) -> Broadcast {
        var broadcast = Broadcast()
        guard !resp.channels.isEmpty else { return broadcast }
        let start = Clock.ticks()
        defer { chargeNobody(since: start) }
        let first = resp.channels.firstSubscription(of: channel)
        deliver(&broadcast, from: first, where: mayRead) { out in
            out.push(3)
            out.bulk("message")
            out.bulk(channel)
            out.bulk(message)
        }
        guard resp.channels.patternCount > 0 else { return broadcast }
        turn.isClockDue = true
        var patterns: [Channels.NameID] = []
        resp.channels.findPatterns(for: channel, into: &patterns)
        for number in patterns {
            let pattern = resp.channels.pattern(number)
            guard Glob.matches(pattern.bytes, channel) else { continue }
            let first = resp.channels.firstSubscription(ofPattern: number)
            deliver(&broadcast, from: first, isPattern: true, where: mayRead) { out in
                out.push(4)
                out.bulk("pmessage")
                out.bulk(pattern)
                out.bulk(channel)
                out.bulk(message)
            }
        }
        return broadcast
    }

    /// Sends the same text to the subscribers of one channel or pattern.
    private mutating func deliver(
        _ broadcast: inout Broadcast, from first: Channels.SubscriptionID, isPattern: Bool = false,
        where mayRead: (inout Shard, Caller) -> Bool, write: (inout RESPWriter) -> Void
    ) {
        var copies = Broadcast.Copies()
        var next = first
        while next != .null {
            let index = resp.channels.connection(of: next)
            next = resp.channels.subscription(after: next)
            guard let index else { continue }
            let connection = transport.connection(index)
            let reader = caller(on: connection)
            guard mayRead(&self, reader) else { continue }
            broadcast.subscriberCount += 1
            if isLagging(connection) {
                broadcast.addLagging(of: payer(of: connection), hasPattern: isPattern)
            }
            push(to: connection, sharing: &copies, write)
            turn.isClockDue = true
        }
    }

    /// Whether a subscriber is behind through no fault of its own.
    private mutating func isLagging(_ connection: Connection) -> Bool {
        let blocks =
            connection.flags.contains(.paced) ? ShardSettings.streamBlocksMax : Self.laggingBlocks
        let isBehind =
            connection.blockCount >= blocks
            || lastBacklog(of: connection)?.count ?? 0 >= Self.laggingMessages
        return isBehind && connection.state == .open && !waitsForClient(connection)
    }

    private mutating func caller(on connection: Connection) -> Caller {
        guard let session = connection.resp else { return .nobody }
        return sessions[session].context.caller
    }

    /// Sends a message that is not a reply to a connection of this shard. Nothing follows a
    /// connection's last reply, such as that to QUIT.
    mutating func push(to connection: Connection, _ write: (inout RESPWriter) -> Void) {
        var copies = Broadcast.Copies()
        push(to: connection, sharing: &copies, write)
    }

    /// The same for one of many receivers. `write` must make the same text for all of them.
    mutating func push(
        to connection: Connection, sharing copies: inout Broadcast.Copies,
        _ write: (inout RESPWriter) -> Void
    ) {
        guard connection.state == .open, !connection.flags.contains(.closeAfterReply),
            let session = connection.resp
        else { return }
        // A subscriber sends no command that could notice the end of its key.
        guard turn.wallMs < sessions[session].apiKeyEndsAtMs else { return close(connection) }
        guard !isTooSlow(connection) else {
            recordEnding(connection, because: "The client was too slow for its Redis channels")
            return abort(connection)
        }
        let version = sessions[session].context.version
        if let text = copies[isRESP3: version == 3]?.bytes {
            return push(text.span, to: connection, sharing: &copies[isRESP3: version == 3])
        }
        resp.pushed.version = version
        write(&resp.pushed)
        unsafe push(
            resp.pushed.written.bytes, to: connection, sharing: &copies[isRESP3: version == 3])
        resp.pushed.removeAll()
    }

    private mutating func isTooSlow(_ connection: Connection) -> Bool {
        // Messages wait behind the reply to a blocked command.
        if Int(connection.deferredBytes) / BlockPool.blockBytes >= Self.waitingBlocksMax {
            return true
        }
        return connection.blockCount >= Self.waitingBlocksMax && waitsForClient(connection)
    }

    /// Messages take blocks only while half of the pool is free, so that they leave some for replies.
    /// Beyond that a message is shared, and also if it is long or waits behind a reply.
    private mutating func push(
        _ text: RawSpan, to connection: Connection, sharing copy: inout SharedMessage?
    ) {
        let mayCopy =
            text.count <= BlockPool.blockBytes && !connection.flags.contains(.defersReplies)
        let mayTakeBlock =
            transport.pool.used < transport.pool.capacity / 2 && lastBacklog(of: connection) == nil
        if mayCopy, mayTakeBlock || lastBlockHasRoom(connection, for: text.count) {
            if !append(connection, text) { disconnect(connection, forLackOf: .replyBlocks) }
            return
        }
        let copyCost = copy == nil ? SharedMessage.cost(ofBytes: text.count) : 0
        guard admitsMessage(ofCost: MessageBacklog.entryBytes + copyCost, orDisconnect: connection)
        else { return }
        let message = copy ?? SharedMessage(copying: text, countedIn: clientMemory)
        copy = message
        if !append(connection, message: message) { disconnect(connection, forLackOf: .replyBlocks) }
    }

    /// Redis' protocol can't say that a message was left out. So a subscriber that reads may go a
    /// little beyond client memory, while the largest holder gives way.
    private mutating func admitsMessage(ofCost bytes: Int, orDisconnect connection: Connection)
        -> Bool
    {
        replyMemory.dropUnusedTexts(for: bytes)
        if clientMemory.admits(bytes, for: payer(of: connection)) { return true }
        replyMemory.callForRoom()
        if clientMemory.hasRoom(bytes - clientMemory.reserveBytes), !waitsForClient(connection) {
            return true
        }
        disconnect(connection, forLackOf: .clientMemory)
        return false
    }

    // MARK: PUBSUB

    mutating func pubsubCommand(_ words: RESPWords, into out: inout RESPWriter) {
        guard let row = out.subcommand(of: .pubsub, words) else { return }
        switch row.name {
        case "channels", "shardchannels":
            let start = out.count
            var count = 0
            let kind: Channels.Kind = row.name == "channels" ? .channel : .sharded
            resp.channels.forEachChannel(kind: kind) { channel in
                guard words.count < 3 || Glob.matches(words[2], channel) else {
                    return
                }
                out.bulk(channel)
                count += 1
            }
            out.insertArrayHead(count, at: start)
        case "numsub", "shardnumsub":
            let kind: Channels.Kind = row.name == "numsub" ? .channel : .sharded
            out.array((words.count - 2) * 2)
            for place in 2..<max(2, words.count) {
                out.bulk(words[place])
                out.integer(resp.channels.listenerCount(of: words[place], kind: kind))
            }
        case "numpat":
            guard nodeState.shardCount > 1 else {
                return out.integer(resp.channels.patternCount)
            }
            // Each shard lists its patterns instead of counting them, because two shards may have
            // the same pattern.
            out.array(resp.channels.patternCount)
            resp.channels.forEachChannel(kind: .pattern) { out.bulk($0) }
        default: out.help(.pubsub)
        }
    }

    /// Combines the replies of all shards to PUBSUB.
    mutating func joinedChannels(_ parts: [RESPTransaction.Part], _ words: RESPWords) -> [UInt8] {
        let name = words[1]
        if name.isOption("numpat") {
            let names = parts.map { part in
                RESPText.elements(part.reply)
            }
            return RESPText.integer(Set(names.joined()).count)
        }
        let lists = parts.map { part in
            RESPText.elements(part.reply)
        }
        if name.isOption("channels") || name.isOption("shardchannels") {
            let names = Set(lists.joined())
            return RESPText.array(names.count) + names.joined()
        }
        if name.isOption("numsub") || name.isOption("shardnumsub"), let first = lists.first {
            var reply = RESPText.array(first.count)
            for place in stride(from: 0, to: first.count, by: 2) {
                let sum = lists.reduce(Int64(0)) { sum, list in
                    sum
                        + (RESPText.number(list[place + 1]) ?? 0)
                }
                reply += first[place] + RESPText.integer(sum)
            }
            return reply
        }
        return parts.first?.reply ?? []
    }
}
