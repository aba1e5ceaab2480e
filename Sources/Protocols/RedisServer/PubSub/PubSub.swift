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
    /// Each pattern's text has its own copy of a message up to this size. Thousands of patterns may
    /// match one channel, so they share a longer message.
    private static var copiedPerPatternBytesMax: Int { 4096 }

    // MARK: Subscribing

    static func handleSubscriptionCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) {
        let tenant = shard.tenant(of: connection)
        guard metadata.command.subscribes else {
            return unsubscribe(session, metadata.command, arguments, in: &shard[.redis])
        }
        guard shard.admitSubscriber(connection, as: tenant) else {
            connection.closeAfterReply()
            return shard[.redis].out.writeError("ERR max number of clients reached")
        }
        let subscriber = Subscriptions.Client(
            connection: connection.number, tenant: tenant,
            caller: shard[.redis].sessions[session].context.caller)
        subscribe(
            session, as: subscriber, metadata.command, arguments, in: &shard.states[.redis],
            &shard.storage.store.replyMemory)
    }

    private static func subscribe(
        _ session: RESPSessionID, as client: Subscriptions.Client, _ command: RESPCommand,
        _ arguments: RESPArguments, in redis: inout RESPState, _ memory: inout ReplyMemory
    ) {
        for index in 1..<max(1, arguments.count) {
            if let refusal = redis.sessions[session].subscriptions.add(
                arguments[index], kind: command.channelKind, for: client, to: &redis.channels,
                &memory)
            {
                redis.out.writeError(refusal)
            } else {
                confirm(command, name: arguments[index], to: session, in: &redis)
            }
        }
    }

    private static func unsubscribe(
        _ session: RESPSessionID, _ command: RESPCommand, _ arguments: RESPArguments,
        in redis: inout RESPState
    ) {
        let kind = command.channelKind
        func remove(_ name: RawSpan) {
            redis.sessions[session].subscriptions.remove(name, kind: kind, from: &redis.channels)
            confirm(command, name: name, to: session, in: &redis)
        }
        for index in 1..<max(1, arguments.count) { remove(arguments[index]) }
        guard arguments.count == 1 else { return }
        let all = redis.sessions[session].subscriptions.of(kind)
        if all.count == 0 { confirm(command, name: nil, to: session, in: &redis) }
        while let name = redis.channels.firstName(of: all.subscriber) { remove(name.bytes) }
    }

    private static func confirm(
        _ command: RESPCommand, name: RawSpan?, to session: RESPSessionID, in redis: inout RESPState
    ) {
        redis.out.version = redis.sessions[session].context.version
        redis.out.beginPush(3)
        redis.out.writeBulk(command.rawValue)
        if let name = name { redis.out.writeBulk(name) } else { redis.out.writeNull() }
        // Sharded channels are counted separately.
        let sharded = redis.sessions[session].subscriptions.of(.sharded).count
        let others = redis.sessions[session].subscriptions.count - sharded
        redis.out.writeInteger(command.channelKind == .sharded ? sharded : others)
    }

    /// A subscribed RESP2 client gets messages in the place of replies, so only a few commands are
    /// allowed. True: the error has been written, or the reply to PING.
    static func answerSubscriber(
        _ session: RESPSessionID, _ metadata: CommandMetadata, _ arguments: RESPArguments,
        in redis: inout RESPState
    ) -> Bool {
        guard redis.sessions[session].isSubscribed, redis.sessions[session].context.version == 2,
            !metadata.command.changesSubscriptions
        else { return false }
        switch metadata.command {
        case .quit, .reset: return false
        case .ping:
            redis.out.beginArray(2)
            redis.out.writeBulk("pong")
            if arguments.count > 1 {
                redis.out.writeBulk(arguments[1])
            } else {
                redis.out.writeBulk("")
            }
        default:
            redis.out.writeError(
                "ERR Can't execute '", metadata.command.rawValue,
                tail:
                    "': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            )
        }
        return true
    }

    // MARK: Publishing

    /// PUBLISH and SPUBLISH: delivers a message to this shard's subscribers, and replies with their
    /// number.
    static func publish(
        _ arguments: RESPArguments, isSharded: Bool, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        let channel = arguments[1]
        let message = arguments[2]
        if !isSharded, TopicChannels.isTopicChannel(channel) {
            return TopicChannels.publishToTopic(arguments, context, into: &out, on: &shard)
        }
        let broadcast = deliver(
            message, to: channel, isSharded: isSharded, isQueued: false, on: &shard)
        // In Redis, PUBLISH never waits. Here it does only before memory would run out.
        let lagging = broadcast.laggingSubscriberCount(forPublisher: Tenant(context.caller))
        if lagging > 0, !shard.clientMemory.hasCapacityForBacklogs {
            shard.streamServer.throttle(
                context.caller.author,
                in: .channel(broadcast.hasLaggingPattern ? nil : Array(channel)),
                forBytes: lagging * Bandwidth.wireBytes(forPayload: channel.count + message.count),
                on: &shard)
        }
        out.writeInteger(broadcast.subscriberCount)
        // Every shard runs this, so only one of them forwards the message to the other nodes.
        guard shard.shardIndex == 0, shard.store.isInCluster else { return }
        shard.peers.exchange.sendToThread(
            .published(channel: Array(channel), message: Array(message), isSharded: isSharded))
    }

    /// Delivers a message to this shard's subscribers. Patterns never match a sharded channel.
    /// `isQueued` is false if a publisher waits for this. See `PatternMatching`.
    @discardableResult
    static func deliver(
        _ message: RawSpan, to channel: RawSpan, isSharded: Bool = false, isQueued: Bool = true,
        on shard: inout Shard, where mayRead: (inout Store, Caller) -> Bool = { _, _ in true }
    ) -> Broadcast {
        var broadcast = Broadcast()
        guard !shard[.redis].channels.isEmpty else { return broadcast }
        let start = Clock.cycleCount()
        defer { shard.excludeTimeFromCharges(since: start) }
        let first = shard[.redis].channels.firstSubscription(
            of: channel, kind: isSharded ? .sharded : .channel)
        broadcast.deliver(from: first, on: &shard, where: mayRead) { out in
            out.beginPush(3)
            if isSharded { out.writeBulk("smessage") } else { out.writeBulk("message") }
            out.writeBulk(channel)
            out.writeBulk(message)
        }
        guard !isSharded, shard[.redis].channels.patternCount > 0 else { return broadcast }
        shard.turn.isClockDue = true
        let patterns = PatternMatching.patterns(matching: channel, isQueued: isQueued, on: &shard)
        let isShared = message.count > copiedPerPatternBytesMax
        for patternID in patterns {
            let pattern = shard[.redis].channels.patternText(of: patternID)
            let first = shard[.redis].channels.firstSubscription(ofPattern: patternID)
            broadcast.deliver(
                from: first, isPattern: true, tail: isShared ? message : nil, on: &shard,
                where: mayRead
            ) { out in
                out.beginPush(4)
                out.writeBulk("pmessage")
                out.writeBulk(pattern)
                out.writeBulk(channel)
                if !isShared { out.writeBulk(message) }
            }
        }
        return broadcast
    }

    /// Sends a message that is not a reply to one connection of this shard.
    static func push(
        to connection: Connection, on shard: inout Shard, _ write: (inout RESPWriter) -> Void
    ) {
        var push = Push()
        push.send(to: connection, on: &shard, write)
    }

    // MARK: PUBSUB

    static func handlePubSubCommand(
        _ arguments: RESPArguments, _ channels: borrowing Channels, isOnlyShard: Bool,
        into out: inout RESPWriter
    ) {
        guard let row = out.requireSubcommand(of: .pubsub, arguments) else { return }
        switch row.name {
        case "channels", "shardchannels":
            let start = out.count
            var count = 0
            let kind: Channels.Kind = row.name == "channels" ? .channel : .sharded
            channels.forEachChannel(kind: kind) { channel in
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
                    channels.subscriberCount(of: arguments[index], kind: kind))
            }
        case "numpat":
            if isOnlyShard { return out.writeInteger(channels.patternCount) }
            // Each shard lists its patterns instead of counting them, because two shards may have
            // the same pattern.
            out.beginArray(channels.patternCount)
            channels.forEachChannel(kind: .pattern) { out.writeBulk($0) }
        default: out.writeHelp(for: .pubsub)
        }
    }

    /// Combines the replies of all shards to PUBSUB.
    static func mergePubSubReplies(_ replies: [[UInt8]], _ arguments: RESPArguments)
        -> [UInt8]
    {
        let name = arguments[1]
        let lists = replies.map { RESPText.splitElements($0) }
        if name.equalsOption("numpat") { return RESPText.integer(Set(lists.joined()).count) }
        if name.equalsOption("channels") || name.equalsOption("shardchannels") {
            let names = Set(lists.joined())
            return RESPText.arrayHead(count: names.count) + names.joined()
        }
        if name.equalsOption("numsub") || name.equalsOption("shardnumsub"), let first = lists.first
        {
            var reply = RESPText.arrayHead(count: first.count)
            for index in stride(from: 0, to: first.count, by: 2) {
                let sum = lists.reduce(0) { $0 + (RESPText.parseInteger($1[index + 1]) ?? 0) }
                reply += first[index] + RESPText.integer(sum)
            }
            return reply
        }
        return replies.first ?? []
    }

    /// Publishes the message of a strong script here and on the other nodes.
    static func publishToCluster(
        _ message: StrongScripts.DraftedMessage, through exchange: ClusterExchange
    ) {
        exchange.deliverToShards(
            channel: message.channel, message: message.text, isSharded: message.isSharded)
        exchange.sendToThread(
            .published(
                channel: message.channel, message: message.text, isSharded: message.isSharded))
    }
}
