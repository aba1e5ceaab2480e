import Cluster
import HTTPAPI
import Keyspace
import RedisCommands
import Safety
import Storage
import Wire

/// The channels `__topic__:table/key`, which Redis clients share with the listeners of a key. The
/// table's rules hold for them.
extension Shard {
    private static var topicPrefix: StaticString { "__topic__:" }

    static func isTopicChannel(_ channel: RawSpan) -> Bool {
        channel.begins(with: topicPrefix)
    }

    static func topic(ofChannel channel: RawSpan) -> RecordPath? {
        guard isTopicChannel(channel) else { return nil }
        return RecordPath(Array(channel.extracting(droppingFirst: topicPrefix.utf8CodeUnitCount)))
    }

    /// Runs a client's PUBLISH or SPUBLISH once its channel has room. A topic refuses it after a
    /// second. Any other channel never does, as in Redis. False: the command is tried again later.
    @inline(never)
    mutating func publishInTurn(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> Bool {
        let caller = sessions[session].context.caller
        let delay = facts.command == .publish ? messageDelay(of: words, by: caller) : nil
        let isSlowed = nodeState.fullTopics.cover(channel: words[1], of: caller.author)
        let waitMs = delay == nil ? Self.pauseNsMax / 1_000_000 : Self.messageWaitMs
        let sinceMs = sessions[session].publishWaitsSinceMs.take() ?? turn.nowMs
        if delay != nil || isSlowed, turn.nowMs < sinceMs + waitMs {
            sessions[session].publishWaitsSinceMs = sinceMs
            if sessions[session].isPaused { return false }
            sessions[session].isPaused = true
            let id = sessions[session].id
            after(ms: 1) { shard in
                guard let session = shard.session(of: connection, withClientID: id) else {
                    return
                }
                shard.sessions[session].isPaused = false
                shard.makeRunnable(connection)
            }
            return false
        }
        if let delay {
            countRefusedMessage(of: caller, delay)
            resp.out.error(Self.topicIsFull)
            return true
        }
        sessions[session].context.hasWaited = true
        defer { sessions[session].context.hasWaited = false }
        return runAnywhere(connection, session, facts, words)
    }

    private static var topicIsFull: StaticString {
        "TRYAGAIN too many messages are queued for this topic"
    }

    private mutating func messageDelay(of words: RESPWords, by caller: Caller) -> MessageDelay? {
        guard !isLoading, let path = Self.topic(ofChannel: words[1]),
            let table = store.table(path.table.bytes, for: caller, writes: true)
        else { return nil }
        return unsafe path.key.withUnsafeBytes { key in
            let work = unsafe TableWork(
                kind: .publish, caller: caller, table: table,
                hash: store.keyspace.hashing.hash(table, key.bytes), key: key)
            return unsafe messageDelay(work, by: caller.author, valueBytes: words[2].count)
        }
    }

    /// PUBLISH, which every shard runs. The key's shard sends the message, and each shard counts its
    /// own subscribers.
    mutating func publishToTopic(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        let caller = context.caller
        guard let path = Self.topic(ofChannel: words[1])
        else { return out.error("ERR the channel name must be __topic__:TABLE/KEY") }
        guard !isLoading else { return out.error("LOADING the node is still loading") }
        let table = store.table(path.table.bytes, for: caller, writes: true)
        guard let table else { return out.error(RedisError.noPermission) }
        unsafe path.key.withUnsafeBytes { key in
            var count = 0
            _ = unsafe deliverToSubscribers(words[1], key.bytes) {
                shard, reader in
                if unsafe shard.store.reading(table, reader).covers(key.bytes, of: caller.author) {
                    count += 1
                }
                return false
            }
            guard unsafe store.shard(of: key.bytes, in: table) == number else {
                return out.integer(count)
            }
            // Only a node that has the record knows who may write its key.
            guard unsafe store.place(of: key.bytes, in: table) == .here else {
                return out.error("TRYAGAIN another node holds this topic's key")
            }
            var work = unsafe TableWork(
                kind: .check, caller: caller, table: table,
                hash: store.keyspace.hashing.hash(table, key.bytes), key: key)
            var outcome = unsafe runWork(work)
            unsafe work.value = words[2].unsafeBuffer
            if outcome.status == .ok {
                outcome = unsafe publish(work, isJSON: false, hasWaited: context.hasWaited)
            }
            switch outcome.status {
            case .accepted: out.integer(count)
            case .contentTooLarge: out.error("ERR a message to a topic must be at most 64 KiB")
            case .serviceUnavailable: out.error(Self.topicIsFull)
            default: out.error(RedisError.noPermission)
            }
        }
    }

    /// Delivers a message to those of this shard's subscribers that could read it as a record.
    mutating func deliverToChannel(
        _ message: TopicMessage, in table: TableNumber, by owner: Principal
    ) {
        guard !resp.channels.isEmpty else { return }
        let start = Array("\(Self.topicPrefix)".utf8) + message.table + [UInt8(ascii: "/")]
        let key = message.key
        let channel = start + key
        let broadcast = deliverToSubscribers(channel.bytes, message.value.bytes) {
            unsafe $0.store.reading(table, $1).covers(key.bytes, of: owner)
        }
        guard broadcast.laggingCount > 0, transport.isPaced || !hasMemoryForBacklogs else { return }
        let hash = store.keyspace.hashing.hash(table, key.bytes)
        slowPublisher(
            owner, of: broadcast.hasLaggingPattern ? .prefix(table, []) : .key(hash: hash),
            forBytes: broadcast.laggingCount
                * Bandwidth.wireBytes(channel.count + message.value.count))
    }
}
