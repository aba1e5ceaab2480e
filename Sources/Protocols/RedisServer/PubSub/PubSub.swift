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
    private static var globPatternsMax: Int { 1024 }
    /// How many subscriptions of closed connections are removed in one turn: this takes half a
    /// millisecond.
    private static var purgedPerTurn: Int { 1024 }

    // MARK: Subscribing

    static func handleSubscriptionCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) {
        shard[.redis].wroteConfirmation = true
        let kind: Channels.Kind =
            switch metadata.command {
            case .psubscribe, .punsubscribe: .pattern
            case .ssubscribe, .sunsubscribe: .sharded
            default: .channel
            }
        if [.subscribe, .psubscribe, .ssubscribe].contains(metadata.command) {
            if !shard.admitSubscriber(connection, as: shard.tenant(of: connection)) {
                connection.flags.insert(.closeAfterReply)
                return shard[.redis].out.writeError("ERR max number of clients reached")
            }
            for index in 1..<max(1, arguments.count) {
                addSubscription(connection, session, name: arguments[index], kind: kind, on: &shard)
            }
            return
        }
        for index in 1..<max(1, arguments.count) {
            removeSubscription(session, name: arguments[index], kind: kind, on: &shard)
            writeConfirmation(
                for: session, command: metadata.command, name: arguments[index], on: &shard)
        }
        guard arguments.count == 1 else { return }
        let state = subscriptions(of: session, kind: kind, on: shard)
        if state.count == 0 {
            writeConfirmation(for: session, command: metadata.command, name: nil, on: &shard)
        }
        while let name = shard[.redis].channels.firstName(of: state.subscriber) {
            removeSubscription(session, name: name.bytes, kind: kind, on: &shard)
            writeConfirmation(for: session, command: metadata.command, name: name.bytes, on: &shard)
        }
    }

    private static func addSubscription(
        _ connection: Connection, _ session: RESPSessionID, name: RawSpan, kind: Channels.Kind,
        on shard: inout Shard
    ) {
        var state = subscriptions(of: session, kind: kind, on: shard)
        let isGlobPattern = kind == .pattern && !Channels.isPrefixPattern(name)
        let cost = shard[.redis].channels.subscriptionCost(
            for: state.subscriber, name: name, kind: kind)
        if let cost {
            let count = shard[.redis].sessions[session].subscriptionCount
            guard count < subscriptionsMax,
                state.globPatternCount < globPatternsMax || !isGlobPattern
            else {
                return shard[.redis].out.writeError("ERR Too many subscriptions")
            }
            let held =
                shard[.redis].sessions[session].subscriptionMemory
                ?? Sessions.makeMemoryReservation(for: connection, on: &shard)
            shard[.redis].sessions[session].subscriptionMemory = held
            shard.replyMemory.dropUnusedTexts(for: cost)
            guard held.tryGrow(by: cost) else {
                if !held.isOverShare { shard.replyMemory.signalMemoryPressure() }
                return shard[.redis].out.writeError(RedisError.outOfClientMemory)
            }
            let user = shard[.redis].sessions[session].context.caller
            if isGlobPattern, user.isOrdinaryUser,
                !shard[.redis].channels.reserveGlobPattern(name, for: user.principal)
            {
                held.shrink(by: cost)
                return shard[.redis].out.writeError(
                    "ERR Too many patterns for one user: those of the form prefix* do not count")
            }
            if state.subscriber == .null {
                state.subscriber = shard[.redis].channels.addSubscriber(connection.number)
            }
            shard[.redis].channels.subscribe(state.subscriber, to: name, kind: kind)
            state.count += 1
            if isGlobPattern { state.globPatternCount += 1 }
            storeSubscriptions(state, kind: kind, in: session, on: &shard)
        }
        let command: RESPCommand =
            switch kind {
            case .channel: .subscribe
            case .pattern: .psubscribe
            case .sharded: .ssubscribe
            }
        writeConfirmation(for: session, command: command, name: name, on: &shard)
    }

    private static func removeSubscription(
        _ session: RESPSessionID, name: RawSpan, kind: Channels.Kind, on shard: inout Shard
    ) {
        var state = subscriptions(of: session, kind: kind, on: shard)
        let freed = shard[.redis].channels.unsubscribe(state.subscriber, from: name, kind: kind)
        guard freed > 0 else { return }
        shard[.redis].sessions[session].subscriptionMemory?.shrink(by: freed)
        state.count -= 1
        if kind == .pattern, !Channels.isPrefixPattern(name) { state.globPatternCount -= 1 }
        storeSubscriptions(state, kind: kind, in: session, on: &shard)
    }

    private static func storeSubscriptions(
        _ state: Channels.SessionSubscriptions, kind: Channels.Kind, in session: RESPSessionID,
        on shard: inout Shard
    ) {
        switch kind {
        case .channel: shard[.redis].sessions[session].channels = state
        case .pattern: shard[.redis].sessions[session].patterns = state
        case .sharded: shard[.redis].sessions[session].shardedChannels = state
        }
    }

    private static func subscriptions(
        of session: RESPSessionID, kind: Channels.Kind, on shard: borrowing Shard
    ) -> Channels.SessionSubscriptions {
        switch kind {
        case .channel: shard[.redis].sessions[session].channels
        case .pattern: shard[.redis].sessions[session].patterns
        case .sharded: shard[.redis].sessions[session].shardedChannels
        }
    }

    /// Ends all subscriptions of a connection. Nothing is delivered from now on, but thousands of
    /// subscriptions are removed over the following turns.
    static func dropSubscriptions(_ session: RESPSessionID, on shard: inout Shard) {
        shard[.redis].channels.detachSubscriber(shard[.redis].sessions[session].channels.subscriber)
        shard[.redis].channels.detachSubscriber(shard[.redis].sessions[session].patterns.subscriber)
        shard[.redis].sessions[session].channels = Channels.SessionSubscriptions()
        shard[.redis].sessions[session].patterns = Channels.SessionSubscriptions()
        shard[.redis].channels.detachSubscriber(
            shard[.redis].sessions[session].shardedChannels.subscriber)
        shard[.redis].sessions[session].shardedChannels = Channels.SessionSubscriptions()
        shard[.redis].sessions[session].subscriptionMemory = nil
        purgeClosedSubscriptions(on: &shard)
    }

    /// Removes some of the subscriptions whose connections are closed.
    static func purgeClosedSubscriptions(on shard: inout Shard) {
        guard shard[.redis].channels.hasDetached else { return }
        shard[.redis].channels.purgeDetachedSubscriptions(limit: purgedPerTurn)
    }

    private static func writeConfirmation(
        for session: RESPSessionID, command: RESPCommand, name: RawSpan?, on shard: inout Shard
    ) {
        shard[.redis].out.version = shard[.redis].sessions[session].context.version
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
                ? shard[.redis].sessions[session].shardedChannels.count
                : shard[.redis].sessions[session].channels.count
                    + shard[.redis].sessions[session].patterns.count)
    }

    /// Whether a subscribed RESP2 client may run a command. Such a client gets messages in the
    /// place of replies, so only a few commands are allowed. False: the error has been written, or
    /// the reply to PING.
    static func isAllowedWhileSubscribed(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch metadata.command {
        case .subscribe, .unsubscribe, .psubscribe, .punsubscribe, .ssubscribe, .sunsubscribe,
            .quit, .reset:
            return true
        case .ping:
            shard[.redis].out.beginArray(2)
            shard[.redis].out.writeBulk("pong")
            if arguments.count > 1 {
                shard[.redis].out.writeBulk(arguments[1])
            } else {
                shard[.redis].out.writeBulk("")
            }
        default:
            shard[.redis].out.writeError(
                "ERR Can't execute '", metadata.command.rawValue,
                tail:
                    "': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            )
        }
        return false
    }

    // MARK: Publishing

    /// Delivers a message to this shard's subscribers, and replies with their number.
    static func publishOnThisShard(
        _ arguments: RESPArguments, _ context: RESPContext, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        if TopicChannels.isTopicChannel(arguments[1]) {
            return TopicChannels.publishToTopic(arguments, context, into: &out, on: &shard)
        }
        let broadcast = deliverToSubscribers(
            channel: arguments[1], message: arguments[2], on: &shard
        ) { _, _ in true }
        throttlePublisher(context.caller, of: arguments, after: broadcast, on: &shard)
        out.writeInteger(broadcast.subscriberCount)
        // Every shard runs this, so only one of them forwards the message to the other nodes.
        if shard.shardIndex == 0 {
            unsafe forwardToOtherNodes(
                channel: arguments[1].unsafeBuffer, message: arguments[2].unsafeBuffer,
                isSharded: false, on: &shard)
        }
    }

    /// Delivers a message that was published on another node.
    static func deliverFromOtherNode(
        channel: RawSpan, message: RawSpan, isSharded: Bool, on shard: inout Shard
    ) {
        // Nobody has checked the sender's right to a topic. Such messages come as a `TopicMessage`.
        guard isSharded || !TopicChannels.isTopicChannel(channel) else { return }
        if isSharded {
            _ = deliverSharded(channel: channel, message: message, on: &shard)
        } else {
            _ = deliverToSubscribers(channel: channel, message: message, on: &shard) { _, _ in true
            }
        }
    }

    /// SPUBLISH: delivers a message to this shard's SSUBSCRIBE clients, and replies with their
    /// number. Patterns never match.
    static func publishShardedOnThisShard(
        _ arguments: RESPArguments, by caller: Caller, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        let broadcast = deliverSharded(channel: arguments[1], message: arguments[2], on: &shard)
        throttlePublisher(caller, of: arguments, after: broadcast, on: &shard)
        out.writeInteger(broadcast.subscriberCount)
        if shard.shardIndex == 0 {
            unsafe forwardToOtherNodes(
                channel: arguments[1].unsafeBuffer, message: arguments[2].unsafeBuffer,
                isSharded: true, on: &shard)
        }
    }

    /// Whether messages may go on piling up for subscribers that lag.
    static func hasMemoryForBacklogs(on shard: borrowing Shard) -> Bool {
        shard.clientMemory.hasCapacity(for: shard.clientMemory.bytesMax / 2)
    }

    /// In Redis, PUBLISH never waits. Here it does only before memory would run out.
    private static func throttlePublisher(
        _ caller: Caller, of arguments: RESPArguments, after broadcast: Broadcast,
        on shard: inout Shard
    ) {
        let count = broadcast.laggingSubscriberCount(forPublisher: Tenant(caller))
        guard count > 0, !hasMemoryForBacklogs(on: shard) else { return }
        let bytes = count * Bandwidth.wireBytes(forPayload: arguments[1].count + arguments[2].count)
        let channel = broadcast.hasLaggingPattern ? nil : Array(arguments[1])
        shard.streamServer.throttle(
            caller.author, in: .channel(channel), forBytes: bytes, on: &shard)
    }

    private static func deliverSharded(
        channel: RawSpan, message: RawSpan, on shard: inout Shard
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
        _ arguments: RESPArguments, _ context: RESPContext, on shard: inout Shard
    ) {
        let rules = shard.store.rules(of: context.table)
        let owner = context.caller.principal
        // A client whose credential names topics gets no keyspace notifications, because they cover
        // all keys.
        _ = deliverToSubscribers(channel: arguments[1], message: arguments[2], on: &shard) {
            rules.readableOwners(for: $1).allowsAccess(toRecordOf: owner, for: $1, isNamed: false)
        }
    }

    static func deliverToSubscribers(
        channel: RawSpan, message: RawSpan, on shard: inout Shard,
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
        shard[.redis].channels.findCandidatePatterns(for: channel, into: &patterns)
        for patternID in patterns {
            let pattern = shard[.redis].channels.patternText(of: patternID)
            guard Glob.matches(pattern.bytes, channel) else { continue }
            let first = shard[.redis].channels.firstSubscription(ofPattern: patternID)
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
                broadcast.addLaggingSubscriber(
                    of: shard.tenant(of: connection), hasPattern: isPattern)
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
        return shard[.redis].sessions[session].context.caller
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
        guard shard.turn.wallMs < shard[.redis].sessions[session].apiKeyEndsAtMs else {
            return shard.close(connection)
        }
        guard !isTooSlow(connection, on: &shard) else {
            shard.recordForcedClose(
                of: connection, because: "The client was too slow for its Redis channels")
            return shard.abortConnection(connection)
        }
        let version = shard[.redis].sessions[session].context.version
        if let text = copies[isRESP3: version == 3]?.bytes {
            return push(
                text.span, to: connection, sharing: &copies[isRESP3: version == 3], on: &shard)
        }
        shard[.redis].pushBuffer.version = version
        write(&shard[.redis].pushBuffer)
        unsafe push(
            shard[.redis].pushBuffer.written.bytes, to: connection,
            sharing: &copies[isRESP3: version == 3], on: &shard)
        shard[.redis].pushBuffer.removeAll()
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
            admitMessage(
                ofCost: MessageBacklog.entryBytes + copyCost, orDisconnect: connection, on: &shard)
        else { return }
        let message = copy ?? SharedMessage(copying: text, countedIn: shard.clientMemory)
        copy = message
        if !shard.appendOutput(connection, message: message) {
            shard.disconnect(connection, becauseExhausted: .replyBlocks)
        }
    }

    /// Redis' protocol can't say that a message was left out. So a subscriber that reads may go a
    /// little beyond client memory, while the largest holder is made to free some.
    private static func admitMessage(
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

    static func handlePubSubCommand(
        _ arguments: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let row = out.requireSubcommand(of: .pubsub, arguments) else { return }
        switch row.name {
        case "channels", "shardchannels":
            let start = out.count
            var count = 0
            let kind: Channels.Kind = row.name == "channels" ? .channel : .sharded
            shard[.redis].channels.forEachChannel(kind: kind) { channel in
                guard arguments.count < 3 || Glob.matches(arguments[2], channel) else {
                    return
                }
                out.writeBulk(channel)
                count += 1
            }
            out.insertArrayHead(count, at: start)
        case "numsub", "shardnumsub":
            let kind: Channels.Kind = row.name == "numsub" ? .channel : .sharded
            out.beginArray((arguments.count - 2) * 2)
            for index in 2..<max(2, arguments.count) {
                out.writeBulk(arguments[index])
                out.writeInteger(
                    shard[.redis].channels.subscriberCount(of: arguments[index], kind: kind))
            }
        case "numpat":
            guard shard.shardCount > 1 else {
                return out.writeInteger(shard[.redis].channels.patternCount)
            }
            // Each shard lists its patterns instead of counting them, because two shards may have
            // the same pattern.
            out.beginArray(shard[.redis].channels.patternCount)
            shard[.redis].channels.forEachChannel(kind: .pattern) { out.writeBulk($0) }
        default: out.writeHelp(for: .pubsub)
        }
    }

    /// Combines the replies of all shards to PUBSUB.
    static func mergePubSubReplies(_ parts: [RESPTransaction.Part], _ arguments: RESPArguments)
        -> [UInt8]
    {
        let name = arguments[1]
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
            for index in stride(from: 0, to: first.count, by: 2) {
                let sum = lists.reduce(Int64(0)) { sum, list in
                    sum
                        + (RESPText.parseInteger(list[index + 1]) ?? 0)
                }
                reply += first[index] + RESPText.integer(sum)
            }
            return reply
        }
        return parts.first?.reply ?? []
    }

    /// Forwards a published message to the other nodes. The reply to the publisher counts only this
    /// node's subscribers.
    static func forwardToOtherNodes(
        channel: UnsafeRawBufferPointer, message: UnsafeRawBufferPointer, isSharded: Bool,
        on shard: inout Shard
    ) {
        guard shard.store.pendingChanges.isReplicating else { return }
        shard.peers.exchange.sendToThread(
            .published(
                channel: unsafe Array(channel), message: unsafe Array(message), isSharded: isSharded
            ))
    }

    /// Publishes the message of a strong script here and on the other nodes.
    static func publishToCluster(_ message: StrongScripts.DraftedMessage, on shard: inout Shard) {
        shard.peers.exchange.deliverToShards(
            channel: message.channel, message: message.text, isSharded: message.isSharded)
        shard.peers.exchange.sendToThread(
            .published(
                channel: message.channel, message: message.text, isSharded: message.isSharded))
    }
}
