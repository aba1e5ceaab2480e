import Cluster
import HTTPAPI
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The channels `__topic__:table/key`, which Redis clients share with the subscribers of a key. The
/// table's rules hold for them.
enum TopicChannels {
    private static var topicPrefix: StaticString { "__topic__:" }

    static func isTopicChannel(_ channel: RawSpan) -> Bool {
        channel.begins(with: topicPrefix)
    }

    static func topic(ofChannel channel: RawSpan) -> RecordPath? {
        guard isTopicChannel(channel) else { return nil }
        return RecordPath(Array(channel.extracting(droppingFirst: topicPrefix.utf8CodeUnitCount)))
    }

    /// Holds a client's PUBLISH or SPUBLISH until its channel has capacity. A topic refuses it after
    /// a second. Any other channel never does, as in Redis.
    @inline(never)
    static func awaitCapacity(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, on shard: inout Shard
    ) -> HookVerdict {
        let caller = shard[.redis].sessions[session].context.caller
        let delay =
            metadata.command == .publish ? messageDelay(of: arguments, by: caller, on: &shard) : nil
        let isSlowed = shard.streamServer.isThrottled(
            caller.author, in: arguments[1], in: shard.states)
        let waitMs =
            delay == nil
            ? ShardSettings.publisherPauseNsMax / 1_000_000 : ShardSettings.messageWaitMs
        if shard.states[.redis].sessions[session].delay.holdsPublish(
            isTopicBusy: delay != nil || isSlowed, waitMs: waitMs, at: shard.turn.nowMs)
        {
            guard shard[.redis].sessions[session].delay.pause() else { return .waits }
            let id = shard[.redis].sessions[session].id
            shard.streamServer.wakeWhenTopicsHaveCapacity(on: &shard)
            shard.scheduleRetry { shard in
                guard let session = shard[.redis].sessions.session(of: connection, withClientID: id)
                else { return }
                shard[.redis].sessions[session].delay.resume()
                shard.makeRunnable(connection)
            }
            return .waits
        }
        guard let delay else { return .proceed }
        shard.streamServer.countRefusal(of: caller, after: delay, on: &shard)
        shard[.redis].out.writeError(topicFullError)
        return .handled
    }

    private static var topicFullError: StaticString {
        "TRYAGAIN too many messages are queued for this topic"
    }

    private static func messageDelay(
        of arguments: RESPArguments, by caller: Caller, on shard: inout Shard
    )
        -> MessageDelay?
    {
        guard !shard.isLoading, let path = topic(ofChannel: arguments[1]),
            let table = shard.store.resolveTable(path.table.bytes, for: caller, writes: true)
        else { return nil }
        return unsafe path.key.withUnsafeBytes { key in
            let work = unsafe TableWork(
                kind: .publish, caller: caller, table: table,
                hash: shard.store.keyspace.hasher.hash(table, key.bytes), key: key)
            return unsafe shard.streamServer.publishDelayReason(
                of: work, by: caller.author, valueBytes: arguments[2].count, on: &shard)
        }
    }

    /// PUBLISH, which every shard runs. The key's shard sends the message, and each shard counts its
    /// own subscribers.
    static func publishToTopic(
        _ arguments: RESPArguments, _ context: RESPContext, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        let caller = context.caller
        guard let path = topic(ofChannel: arguments[1])
        else { return out.writeError("ERR the channel name must be __topic__:TABLE/KEY") }
        guard !shard.isLoading else { return out.writeError("LOADING the node is still loading") }
        let table = shard.store.resolveTable(path.table.bytes, for: caller, writes: true)
        guard let table else { return out.writeError(RedisError.noPermission) }
        unsafe path.key.withUnsafeBytes { key in
            var count = 0
            PubSub.deliver(arguments[2], to: arguments[1], isQueued: false, on: &shard) {
                store, reader in
                if unsafe store.readAccess(to: table, for: reader).permits(
                    key.bytes, ownedBy: caller.author)
                {
                    count += 1
                }
                return false
            }
            guard unsafe shard.store.shard(of: key.bytes, in: table) == shard.shardIndex else {
                return out.writeInteger(count)
            }
            // Only a node that has the record knows who may write its key.
            guard unsafe shard.store.location(of: key.bytes, in: table) == .here else {
                return out.writeError("TRYAGAIN another node holds this topic's key")
            }
            var work = unsafe TableWork(
                kind: .check, caller: caller, table: table,
                hash: shard.store.keyspace.hasher.hash(table, key.bytes), key: key)
            var outcome = unsafe shard.runWork(work)
            unsafe work.value = arguments[2].unsafeBuffer
            if outcome.status == .ok {
                outcome = unsafe shard.streamServer.publish(
                    work, isJSON: false, hasWaited: context.hasWaited, on: &shard)
            }
            switch outcome.status {
            case .accepted: out.writeInteger(count)
            case .contentTooLarge: out.writeError("ERR a message to a topic must be at most 64 KiB")
            case .serviceUnavailable: out.writeError(topicFullError)
            default: out.writeError(RedisError.noPermission)
            }
        }
    }

    /// Delivers a message to those of this shard's subscribers that could read it as a record.
    static func deliverToChannel(
        _ message: TopicMessage, in table: TableNumber, by owner: Principal, on shard: inout Shard
    ) {
        guard !shard[.redis].channels.isEmpty else { return }
        let start = Array("\(topicPrefix)".utf8) + message.table + [UInt8(ascii: "/")]
        let key = message.key
        let channel = start + key
        let broadcast = PubSub.deliver(message.value.bytes, to: channel.bytes, on: &shard) {
            unsafe $0.readAccess(to: table, for: $1).permits(key.bytes, ownedBy: owner)
        }
        guard broadcast.laggingCount > 0,
            shard.transport.isPaced || !shard.clientMemory.hasCapacityForBacklogs
        else { return }
        let hash = shard.store.keyspace.hasher.hash(table, key.bytes)
        shard.streamServer.throttle(
            owner, in: broadcast.hasLaggingPattern ? .prefix(table, []) : .key(hash: hash),
            forBytes: broadcast.laggingCount
                * Bandwidth.wireBytes(forPayload: channel.count + message.value.count), on: &shard)
    }
}
