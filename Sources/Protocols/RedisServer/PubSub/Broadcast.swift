import Buffers
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// One message on its way to the Redis subscribers of a shard.
struct Broadcast {
    /// A subscriber lags when its unsent blocks or messages reach these counts.
    private static var laggingBlocks: UInt32 { 64 }
    private static var laggingMessages: Int { 64 }

    private(set) var subscriberCount = 0
    /// Whether a lagging subscriber has a pattern, and so may lag for other channels too.
    private(set) var hasLaggingPattern = false
    /// Each tenant's subscribers that read, but that the node or its link has not kept up with.
    private var lagging: [Tenant: Int] = [:]
    /// The end of the text that the subscribers of all patterns share.
    private var sharedTail = Push()

    var laggingCount: Int { lagging.values.reduce(0, +) }

    /// Any user may subscribe to a channel. So another user counts once, however many connections
    /// it opens to slow the publisher.
    func laggingSubscriberCount(forPublisher publisher: Tenant) -> Int {
        lagging.reduce(0) { sum, entry in
            let isTrusted = entry.key == .backend || entry.key == publisher
            return sum + (isTrusted ? entry.value : 1)
        }
    }

    /// Sends the same text to the subscribers of one channel or pattern. `tail` is its last string,
    /// if `write` leaves that out. It must be the same in all calls.
    mutating func deliver(
        from first: Channels.SubscriptionID, isPattern: Bool = false, tail: RawSpan? = nil,
        on shard: inout Shard,
        where mayRead: (inout Store, Caller) -> Bool, write: (inout RESPWriter) -> Void
    ) {
        var push = Push()
        var next = first
        while next != .null {
            let number = shard[.redis].channels.connection(of: next)
            next = shard[.redis].channels.subscription(after: next)
            guard let number else { continue }
            let connection = shard.transport.connection(number)
            let reader =
                connection.resp.map { shard[.redis].sessions[$0].context.caller } ?? .nobody
            guard mayRead(&shard.store, reader) else { continue }
            count(connection, hasPattern: isPattern, on: &shard)
            push.send(to: connection, on: &shard, write)
            if let tail { sharedTail.send(to: connection, on: &shard) { $0.writeBulk(tail) } }
            shard.turn.isClockDue = true
        }
    }

    /// A subscriber lags if it is behind through no fault of its own.
    private mutating func count(_ connection: Connection, hasPattern: Bool, on shard: inout Shard) {
        subscriberCount += 1
        let blocks =
            connection.isPaced ? ShardSettings.streamBlocksMax : Self.laggingBlocks
        let isBehind =
            connection.blockCount >= blocks
            || shard.lastMessageBacklog(of: connection)?.count ?? 0 >= Self.laggingMessages
        guard isBehind, connection.state == .open, !shard.isBlockedBySlowReader(connection) else {
            return
        }
        lagging[shard.tenant(of: connection), default: 0] += 1
        if hasPattern { hasLaggingPattern = true }
    }
}

extension ClientMemory {
    /// Whether messages may go on piling up for subscribers that lag.
    var hasCapacityForBacklogs: Bool { hasCapacity(for: bytesMax / 2) }
}

/// A message that is not a reply, for one or many connections of this shard.
struct Push {
    /// The blocks of output that may wait for one subscriber: 4 MiB. Past that, one that does not
    /// read loses its connection, as in Redis.
    private static var waitingBlocksMax: UInt32 { 256 }

    /// The copies that receivers share: one for each version of the protocol.
    private var resp2: SharedMessage?
    private var resp3: SharedMessage?

    /// `write` must make the same text for all receivers. Nothing follows a connection's last reply,
    /// such as that to QUIT.
    mutating func send(
        to connection: Connection, on shard: inout Shard, _ write: (inout RESPWriter) -> Void
    ) {
        guard connection.state == .open, !connection.flags.contains(.closeAfterReply),
            let session = connection.resp
        else { return }
        // A subscriber sends no command that could notice the end of its key.
        guard shard.turn.wallMs < shard[.redis].sessions[session].login.endsAtMs else {
            return shard.close(connection)
        }
        // Messages also wait behind the reply to a blocked command.
        if Int(connection.deferredBytes) / BlockPool.blockBytes >= Self.waitingBlocksMax
            || connection.blockCount >= Self.waitingBlocksMax
                && shard.isBlockedBySlowReader(connection)
        {
            shard.recordForcedClose(
                of: connection, because: "The client was too slow for its Redis channels")
            return shard.abortConnection(connection)
        }
        let version = shard[.redis].sessions[session].context.version
        if let text = (version == 3 ? resp3 : resp2)?.bytes {
            return append(text.span, version: version, to: connection, on: &shard)
        }
        shard[.redis].pushBuffer.version = version
        write(&shard[.redis].pushBuffer)
        unsafe append(
            shard[.redis].pushBuffer.written.bytes, version: version, to: connection, on: &shard)
        shard[.redis].pushBuffer.removeAll()
    }

    /// Messages take blocks only while half of the pool is free, so that they leave some for replies.
    /// Beyond that a message is shared, and also if it is long or waits behind a reply.
    private mutating func append(
        _ text: RawSpan, version: UInt8, to connection: Connection, on shard: inout Shard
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
        let copy = version == 3 ? resp3 : resp2
        let bytes =
            MessageBacklog.entryBytes + (copy == nil ? SharedMessage.cost(ofBytes: text.count) : 0)
        shard.replyMemory.dropUnusedTexts(for: bytes)
        if !shard.clientMemory.admits(bytes, for: shard.tenant(of: connection)) {
            // Redis' protocol can't say that a message was left out. So a subscriber that reads may
            // go a little beyond client memory, while the largest holder is made to free some.
            shard.replyMemory.signalMemoryPressure()
            guard shard.clientMemory.hasCapacity(for: bytes - shard.clientMemory.reserveBytes),
                !shard.isBlockedBySlowReader(connection)
            else { return shard.disconnect(connection, becauseExhausted: .clientMemory) }
        }
        let message = copy ?? SharedMessage(copying: text, countedIn: shard.clientMemory)
        if version == 3 { resp3 = message } else { resp2 = message }
        if !shard.appendOutput(connection, message: message) {
            shard.disconnect(connection, becauseExhausted: .replyBlocks)
        }
    }
}
