import Buffers
import Keyspace
import Machine
import Pools
import RedisCommands
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// SUBSCRIBE, PUBLISH and similar commands. A shard knows the channels of its own connections. A
/// published message goes to every shard, and each delivers it to its own subscribers.
enum PubSub {
    /// The blocks of output that may wait for one subscriber: 4 MiB. Past that, one that does not
    /// read loses its connection, as in Redis.
    private static var waitingBlocksMax: UInt32 { 256 }
    /// A subscriber lags when its unsent blocks or messages reach these counts.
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

    static func subscription(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandMetadata,
        _ words: RESPArguments, on shard: inout Shard
    ) {
        shard[.redis].confirms = true
        let kind: Channels.Kind =
            switch facts.command {
            case .psubscribe, .punsubscribe: .pattern
            case .ssubscribe, .sunsubscribe: .sharded
            default: .channel
            }
        if [.subscribe, .psubscribe, .ssubscribe].contains(facts.command) {
            if !shard.admitSubscriber(connection, as: shard.tenant(of: connection)) {
                connection.flags.insert(.closeAfterReply)
                return shard[.redis].out.writeError("ERR max number of clients reached")
            }
            for place in 1..<max(1, words.count) {
                addSubscription(connection, session, words[place], kind, on: &shard)
            }
            return
        }
        for place in 1..<max(1, words.count) {
            removeSubscription(session, words[place], kind, on: &shard)
            confirm(session, facts.command, words[place], on: &shard)
        }
        guard words.count == 1 else { return }
        let own = subscriptions(of: session, kind, on: shard)
        if own.count == 0 { confirm(session, facts.command, nil, on: &shard) }
        while let name = shard[.redis].channels.firstName(of: own.subscriber) {
            removeSubscription(session, name.bytes, kind, on: &shard)
            confirm(session, facts.command, name.bytes, on: &shard)
        }
    }

    private static func addSubscription(
        _ connection: Connection, _ session: RESPSessionID, _ name: RawSpan, _ kind: Channels.Kind,
        on shard: inout Shard
    ) {
        var own = subscriptions(of: session, kind, on: shard)
        let isCompared = kind == .pattern && !Channels.isBeginning(name)
        let cost = shard[.redis].channels.cost(of: own.subscriber, name, kind: kind)
        if let cost {
            let count = shard[.sessions][session].subscriptionCount
            guard count < subscriptionsMax, own.compared < comparedMax || !isCompared
            else {
                return shard[.redis].out.writeError("ERR Too many subscriptions")
            }
            let held =
                shard[.sessions][session].subscriptionMemory
                ?? Sessions.memory(forRedis: connection, on: &shard)
            shard[.sessions][session].subscriptionMemory = held
            shard.replyMemory.dropUnusedTexts(for: cost)
            guard held.tryGrow(by: cost) else {
                if !held.isOverShare { shard.replyMemory.signalMemoryPressure() }
                return shard[.redis].out.writeError(RedisError.outOfRoom)
            }
            let user = shard[.sessions][session].context.caller
            if isCompared, user.isOrdinaryUser,
                !shard[.redis].channels.add(pattern: name, for: user.principal)
            {
                held.shrink(by: cost)
                return shard[.redis].out.writeError(
                    "ERR Too many patterns for one user: those of the form prefix* do not count")
            }
            if own.subscriber == .null {
                own.subscriber = shard[.redis].channels.addSubscriber(connection.number)
            }
            shard[.redis].channels.subscribe(own.subscriber, to: name, kind: kind)
            own.count += 1
            if isCompared { own.compared += 1 }
            keep(own, kind, session, on: &shard)
        }
        let command: RESPCommand =
            switch kind {
            case .channel: .subscribe
            case .pattern: .psubscribe
            case .sharded: .ssubscribe
            }
        confirm(session, command, name, on: &shard)
    }

    private static func removeSubscription(
        _ session: RESPSessionID, _ name: RawSpan, _ kind: Channels.Kind, on shard: inout Shard
    ) {
        var own = subscriptions(of: session, kind, on: shard)
        let freed = shard[.redis].channels.unsubscribe(own.subscriber, from: name, kind: kind)
        guard freed > 0 else { return }
        shard[.sessions][session].subscriptionMemory?.shrink(by: freed)
        own.count -= 1
        if kind == .pattern, !Channels.isBeginning(name) { own.compared -= 1 }
        keep(own, kind, session, on: &shard)
    }

    private static func keep(
        _ own: Channels.Own, _ kind: Channels.Kind, _ session: RESPSessionID, on shard: inout Shard
    ) {
        switch kind {
        case .channel: shard[.sessions][session].channels = own
        case .pattern: shard[.sessions][session].patterns = own
        case .sharded: shard[.sessions][session].shardedChannels = own
        }
    }

    private static func subscriptions(
        of session: RESPSessionID, _ kind: Channels.Kind, on shard: borrowing Shard
    ) -> Channels.Own {
        switch kind {
        case .channel: shard[.sessions][session].channels
        case .pattern: shard[.sessions][session].patterns
        case .sharded: shard[.sessions][session].shardedChannels
        }
    }

    /// Ends all subscriptions of a connection. Nothing is delivered from now on, but thousands of
    /// subscriptions are removed over the following turns.
    static func dropSubscriptions(_ session: RESPSessionID, on shard: inout Shard) {
        shard[.redis].channels.leave(shard[.sessions][session].channels.subscriber)
        shard[.redis].channels.leave(shard[.sessions][session].patterns.subscriber)
        shard[.sessions][session].channels = Channels.Own()
        shard[.sessions][session].patterns = Channels.Own()
        shard[.redis].channels.leave(shard[.sessions][session].shardedChannels.subscriber)
        shard[.sessions][session].shardedChannels = Channels.Own()
        shard[.sessions][session].subscriptionMemory = nil
        endSubscriptions(on: &shard)
    }

    /// Removes some of the subscriptions whose connections are closed.
    static func endSubscriptions(on shard: inout Shard) {
        guard shard[.redis].channels.hasLeaving else { return }
        shard[.redis].channels.takeApart(most: endedPerTurn)
    }

    private static func confirm(
        _ session: RESPSessionID, _ command: RESPCommand, _ name: RawSpan?, on shard: inout Shard
    ) {
        shard[.redis].out.version = shard[.sessions][session].context.version
        shard[.redis].out.beginPush(3)
        shard[.redis].out.writeBulk(command.rawValue)
        if let name = name {
            shard[.redis].out.writeBulk(name)
        } else {
            shard[.redis].out.writeNull()
        }
        // Sharded channels are counted separately.
        let isSharded = command == .ssubscribe || command == .sunsubscribe
        shard[.redis].out.writeInteger(
            isSharded
                ? shard[.sessions][session].shardedChannels.count
                : shard[.sessions][session].channels.count
                    + shard[.sessions][session].patterns.count)
    }

    /// Whether a subscribed RESP2 client may run a command. Such a client gets messages in the
    /// place of replies, so only a few commands are allowed. False: the error has been written, or
    /// the reply to PING.
    static func isAllowedWhileSubscribed(
        _ facts: CommandMetadata, _ words: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch facts.command {
        case .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe, .sunsubscribe,
            .quit, .reset:
            return true
        case .ping:
            shard[.redis].out.beginArray(2)
            shard[.redis].out.writeBulk("pong")
            if words.count > 1 {
                shard[.redis].out.writeBulk(words[1])
            } else {
                shard[.redis].out.writeBulk("")
            }
        default:
            shard[.redis].out.error(
                "ERR Can't execute '", facts.command.rawValue,
                "': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            )
        }
        return false
    }

    // MARK: Publishing

    /// Delivers a message to this shard's subscribers, and replies with their number.
    static func publish(
        _ words: RESPArguments, _ context: RESPContext, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        if TopicChannels.isTopicChannel(words[1]) {
            return TopicChannels.publishToTopic(words, context, into: &out, on: &shard)
        }
        let broadcast = deliverToSubscribers(words[1], words[2], on: &shard) { _, _ in true }
        slowPublisher(context.caller, of: words, after: broadcast, on: &shard)
        out.writeInteger(broadcast.subscriberCount)
        // Every shard runs this, so only one of them forwards the message to the other nodes.
        if shard.shardIndex == 0 {
            unsafe publishToNodes(
                words[1].unsafeBuffer, words[2].unsafeBuffer, isSharded: false, on: &shard)
        }
    }

    /// Delivers a message that was published on another node.
    static func deliverPublished(
        _ channel: RawSpan, _ message: RawSpan, isSharded: Bool, on shard: inout Shard
    ) {
        // Nobody has checked the sender's right to a topic. Such messages come as a `TopicMessage`.
        guard isSharded || !TopicChannels.isTopicChannel(channel) else { return }
        if isSharded {
            _ = deliverSharded(channel, message, on: &shard)
        } else {
            _ = deliverToSubscribers(channel, message, on: &shard) { _, _ in true }
        }
    }

    /// SPUBLISH: delivers a message to this shard's SSUBSCRIBE clients, and replies with their
    /// number. Patterns never match.
    static func publishSharded(
        _ words: RESPArguments, by caller: Caller, into out: inout RESPWriter, on shard: inout Shard
    ) {
        let broadcast = deliverSharded(words[1], words[2], on: &shard)
        slowPublisher(caller, of: words, after: broadcast, on: &shard)
        out.writeInteger(broadcast.subscriberCount)
        if shard.shardIndex == 0 {
            unsafe publishToNodes(
                words[1].unsafeBuffer, words[2].unsafeBuffer, isSharded: true, on: &shard)
        }
    }

    /// Whether messages may go on piling up for subscribers that lag.
    static func hasMemoryForBacklogs(on shard: borrowing Shard) -> Bool {
        shard.clientMemory.hasCapacity(for: shard.clientMemory.bytesMax / 2)
    }

    /// In Redis, PUBLISH never waits. Here it does only before memory would run out.
    private static func slowPublisher(
        _ caller: Caller, of words: RESPArguments, after broadcast: Broadcast, on shard: inout Shard
    ) {
        let count = broadcast.laggingCount(against: Tenant(caller))
        guard count > 0, !hasMemoryForBacklogs(on: shard) else { return }
        let bytes = count * Bandwidth.wireBytes(forPayload: words[1].count + words[2].count)
        let channel = broadcast.hasLaggingPattern ? nil : Array(words[1])
        shard.streamServer.throttle(
            caller.author, in: .channel(channel), forBytes: bytes, on: &shard)
    }

    private static func deliverSharded(
        _ channel: RawSpan, _ message: RawSpan, on shard: inout Shard
    ) -> Broadcast {
        let start = Clock.cycleCount()
        defer { shard.excludeTimeFromCharges(since: start) }
        var broadcast = Broadcast()
        let first = shard[.redis].channels.firstSubscription(of: channel, kind: .sharded)
        deliver(
            &broadcast, from: first, on: &shard, where: { _, _ in true },
            write: { out in
                out.beginPush(3)
                out.writeBulk("smessage")
                out.writeBulk(channel)
                out.writeBulk(message)
            })
        return broadcast
    }

    /// Delivers a keyspace notification to those of this shard's subscribers that may read the
    /// record.
    static func deliverKeyEvent(
        _ words: RESPArguments, _ context: RESPContext, on shard: inout Shard
    ) {
        let rules = shard.store.rules(of: context.table)
        let owner = context.caller.principal
        // A client whose credential names topics gets no keyspace notifications, because they cover
        // all keys.
        _ = deliverToSubscribers(words[1], words[2], on: &shard) {
            rules.readableOwners(for: $1).allowsAccess(toRecordOf: owner, for: $1, isNamed: false)
        }
    }

    static func deliverToSubscribers(
        _ channel: RawSpan, _ message: RawSpan, on shard: inout Shard,
        where mayRead: (inout Shard, Caller) -> Bool
    ) -> Broadcast {
        var broadcast = Broadcast()
        guard !shard[.redis].channels.isEmpty else { return broadcast }
        let start = Clock.cycleCount()
        defer { shard.excludeTimeFromCharges(since: start) }
        let first = shard[.redis].channels.firstSubscription(of: channel)
        deliver(&broadcast, from: first, on: &shard, where: mayRead) { out in
            out.beginPush(3)
            out.writeBulk("message")
            out.writeBulk(channel)
            out.writeBulk(message)
        }
        guard shard[.redis].channels.patternCount > 0 else { return broadcast }
        shard.turn.isClockDue = true
        var patterns: [Channels.NameID] = []
        shard[.redis].channels.findPatterns(for: channel, into: &patterns)
        for number in patterns {
            let pattern = shard[.redis].channels.pattern(number)
            guard Glob.matches(pattern.bytes, channel) else { continue }
            let first = shard[.redis].channels.firstSubscription(ofPattern: number)
            deliver(&broadcast, from: first, isPattern: true, on: &shard, where: mayRead) { out in
                out.beginPush(4)
                out.writeBulk("pmessage")
                out.writeBulk(pattern)
                out.writeBulk(channel)
                out.writeBulk(message)
            }
        }
        return broadcast
    }

    /// Sends the same text to the subscribers of one channel or pattern.
    private static func deliver(
        _ broadcast: inout Broadcast, from first: Channels.SubscriptionID, isPattern: Bool = false,
        on shard: inout Shard, where mayRead: (inout Shard, Caller) -> Bool,
        write: (inout RESPWriter) -> Void
    ) {
        var copies = Broadcast.Copies()
        var next = first
        while next != .null {
            let index = shard[.redis].channels.connection(of: next)
            next = shard[.redis].channels.subscription(after: next)
            guard let index else { continue }
            let connection = shard.transport.connection(index)
            let reader = caller(for: connection, on: &shard)
            guard mayRead(&shard, reader) else { continue }
            broadcast.subscriberCount += 1
            if isLagging(connection, on: &shard) {
                broadcast.addLagging(of: shard.tenant(of: connection), hasPattern: isPattern)
            }
            push(to: connection, sharing: &copies, on: &shard, write)
            shard.turn.isClockDue = true
        }
    }

    /// Whether a subscriber is behind through no fault of its own.
    private static func isLagging(_ connection: Connection, on shard: inout Shard) -> Bool {
        let blocks =
            connection.flags.contains(.paced) ? ShardSettings.streamBlocksMax : laggingBlocks
        let isBehind =
            connection.blockCount >= blocks
            || shard.lastMessageBacklog(of: connection)?.count ?? 0 >= laggingMessages
        return isBehind && connection.state == .open && !shard.isBlockedBySlowReader(connection)
    }

    private static func caller(for connection: Connection, on shard: inout Shard) -> Caller {
        guard let session = connection.resp else { return .nobody }
        return shard[.sessions][session].context.caller
    }

    /// Sends a message that is not a reply to a connection of this shard. Nothing follows a
    /// connection's last reply, such as that to QUIT.
    static func push(
        to connection: Connection, on shard: inout Shard, _ write: (inout RESPWriter) -> Void
    ) {
        var copies = Broadcast.Copies()
        push(to: connection, sharing: &copies, on: &shard, write)
    }

    /// The same for one of many receivers. `write` must make the same text for all of them.
    static func push(
        to connection: Connection, sharing copies: inout Broadcast.Copies, on shard: inout Shard,
        _ write: (inout RESPWriter) -> Void
    ) {
        guard connection.state == .open, !connection.flags.contains(.closeAfterReply),
            let session = connection.resp
        else { return }
        // A subscriber sends no command that could notice the end of its key.
        guard shard.turn.wallMs < shard[.sessions][session].apiKeyEndsAtMs else {
            return shard.close(connection)
        }
        guard !isTooSlow(connection, on: &shard) else {
            shard.recordForcedClose(
                of: connection, because: "The client was too slow for its Redis channels")
            return shard.abortConnection(connection)
        }
        let version = shard[.sessions][session].context.version
        if let text = copies[isRESP3: version == 3]?.bytes {
            return push(
                text.span, to: connection, sharing: &copies[isRESP3: version == 3], on: &shard)
        }
        shard[.redis].pushed.version = version
        write(&shard[.redis].pushed)
        unsafe push(
            shard[.redis].pushed.written.bytes, to: connection,
            sharing: &copies[isRESP3: version == 3], on: &shard)
        shard[.redis].pushed.removeAll()
    }

    private static func isTooSlow(_ connection: Connection, on shard: inout Shard) -> Bool {
        // Messages wait behind the reply to a blocked command.
        if Int(connection.deferredBytes) / BlockPool.blockBytes >= waitingBlocksMax {
            return true
        }
        return connection.blockCount >= waitingBlocksMax && shard.isBlockedBySlowReader(connection)
    }

    /// Messages take blocks only while half of the pool is free, so that they leave some for replies.
    /// Beyond that a message is shared, and also if it is long or waits behind a reply.
    private static func push(
        _ text: RawSpan, to connection: Connection, sharing copy: inout SharedMessage?,
        on shard: inout Shard
    ) {
        let mayCopy =
            text.count <= BlockPool.blockBytes && !connection.flags.contains(.defersReplies)
        let mayTakeBlock =
            shard.transport.pool.used < shard.transport.pool.capacity / 2
            && shard.lastMessageBacklog(of: connection) == nil
        if mayCopy, mayTakeBlock || shard.lastBlockHasCapacity(connection, for: text.count) {
            if !shard.appendOutput(connection, text) {
                shard.disconnect(connection, becauseExhausted: .replyBlocks)
            }
            return
        }
        let copyCost = copy == nil ? SharedMessage.cost(ofBytes: text.count) : 0
        guard
            admitsMessage(
                ofCost: MessageBacklog.entryBytes + copyCost, orDisconnect: connection, on: &shard)
        else { return }
        let message = copy ?? SharedMessage(copying: text, countedIn: shard.clientMemory)
        copy = message
        if !shard.appendOutput(connection, message: message) {
            shard.disconnect(connection, becauseExhausted: .replyBlocks)
        }
    }

    /// Redis' protocol can't say that a message was left out. So a subscriber that reads may go a
    /// little beyond client memory, while the largest holder gives way.
    private static func admitsMessage(
        ofCost bytes: Int, orDisconnect connection: Connection, on shard: inout Shard
    ) -> Bool {
        shard.replyMemory.dropUnusedTexts(for: bytes)
        if shard.clientMemory.admits(bytes, for: shard.tenant(of: connection)) { return true }
        shard.replyMemory.signalMemoryPressure()
        if shard.clientMemory.hasCapacity(for: bytes - shard.clientMemory.reserveBytes),
            !shard.isBlockedBySlowReader(connection)
        {
            return true
        }
        shard.disconnect(connection, becauseExhausted: .clientMemory)
        return false
    }

    // MARK: PUBSUB

    static func pubsubCommand(
        _ words: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let row = out.subcommand(of: .pubsub, words) else { return }
        switch row.name {
        case "channels", "shardchannels":
            let start = out.count
            var count = 0
            let kind: Channels.Kind = row.name == "channels" ? .channel : .sharded
            shard[.redis].channels.forEachChannel(kind: kind) { channel in
                guard words.count < 3 || Glob.matches(words[2], channel) else {
                    return
                }
                out.writeBulk(channel)
                count += 1
            }
            out.insertArrayHead(count, at: start)
        case "numsub", "shardnumsub":
            let kind: Channels.Kind = row.name == "numsub" ? .channel : .sharded
            out.beginArray((words.count - 2) * 2)
            for place in 2..<max(2, words.count) {
                out.writeBulk(words[place])
                out.writeInteger(shard[.redis].channels.listenerCount(of: words[place], kind: kind))
            }
        case "numpat":
            guard shard.shardCount > 1 else {
                return out.writeInteger(shard[.redis].channels.patternCount)
            }
            // Each shard lists its patterns instead of counting them, because two shards may have
            // the same pattern.
            out.beginArray(shard[.redis].channels.patternCount)
            shard[.redis].channels.forEachChannel(kind: .pattern) { out.writeBulk($0) }
        default: out.help(.pubsub)
        }
    }

    /// Combines the replies of all shards to PUBSUB.
    static func joinedChannels(_ parts: [RESPTransaction.Part], _ words: RESPArguments) -> [UInt8] {
        let name = words[1]
        if name.equalsOption("numpat") {
            let names = parts.map { part in
                RESPText.splitElements(part.reply)
            }
            return RESPText.integer(Set(names.joined()).count)
        }
        let lists = parts.map { part in
            RESPText.splitElements(part.reply)
        }
        if name.equalsOption("channels") || name.equalsOption("shardchannels") {
            let names = Set(lists.joined())
            return RESPText.arrayHead(count: names.count) + names.joined()
        }
        if name.equalsOption("numsub") || name.equalsOption("shardnumsub"), let first = lists.first
        {
            var reply = RESPText.arrayHead(count: first.count)
            for place in stride(from: 0, to: first.count, by: 2) {
                let sum = lists.reduce(Int64(0)) { sum, list in
                    sum
                        + (RESPText.parseInteger(list[place + 1]) ?? 0)
                }
                reply += first[place] + RESPText.integer(sum)
            }
            return reply
        }
        return parts.first?.reply ?? []
    }

    /// Forwards a published message to the other nodes. The reply to the publisher counts only this
    /// node's subscribers.
    static func publishToNodes(
        _ channel: UnsafeRawBufferPointer, _ message: UnsafeRawBufferPointer, isSharded: Bool,
        on shard: inout Shard
    ) {
        guard shard.store.pendingChanges.isReplicating else { return }
        shard.peers.exchange.sendToThread(
            .published(
                channel: unsafe Array(channel), message: unsafe Array(message), isSharded: isSharded
            ))
    }

    /// Publishes the message of a strong script here and on the other nodes.
    static func publishEverywhere(_ one: StrongScripts.DraftedMessage, on shard: inout Shard) {
        shard.peers.exchange.deliverToShards(
            channel: one.channel, message: one.text, isSharded: one.isSharded)
        shard.peers.exchange.sendToThread(
            .published(channel: one.channel, message: one.text, isSharded: one.isSharded))
    }
}
