package import Accounts
package import Buffers
package import Cluster
package import HTTP2
package import Keyspace
package import Pools
public import Safety
package import Storage

/// What the runtime asks of the server of event streams, which is `Live`. A connection that has a
/// stream sends that stream's events, instead of blocks of its own.
///
/// A question gets only the modules' states, and so can change nothing.
package protocol StreamServer {
    // MARK: One stream

    /// Does the work of `Shard.updateState` for a connection that only receives events.
    static func updateState(of connection: Connection, on shard: inout Shard)
    static func hasUnsentEvents(_ stream: SubscriberID, in states: borrowing ModuleStates) -> Bool
    /// Starts the stream's next send, unless one is in flight.
    static func flush(_ stream: SubscriberID, to connection: Connection, on shard: inout Shard)
    static func didSend(_ stream: SubscriberID, to connection: Connection, on shard: inout Shard)
    /// The connection's turn has come, which it has asked for with `Shard.makeRunnable`.
    static func resume(_ stream: SubscriberID, on shard: inout Shard)
    /// The stream is about to end, so it gets the events that wait in its topics.
    static func deliverWaitingEvents(to connection: Connection, on shard: inout Shard)
    static func didClose(_ connection: Connection, on shard: inout Shard)
    /// Sends the heartbeats that are due on the streams of an HTTP/2 connection.
    static func sendHeartbeats(in session: HTTP2Session, on shard: inout Shard)
    static func summary(of stream: SubscriberID, in states: borrowing ModuleStates) -> StreamSummary
    static func topics(of stream: SubscriberID, limit: Int, in states: borrowing ModuleStates)
        -> [Topic]

    // MARK: A turn

    /// Publishes the turn's changes and delivers events. Called after the commit point.
    static func didCommit(on shard: inout Shard)
    /// Called when the turn's output has left. Returns `hasSpareMemory`, which spares each turn a call.
    static func endTurn(on shard: inout Shard) -> Bool
    /// When the server needs a turn, even without input; `.max` if it needs none.
    static func nextWorkDueMs(on shard: inout Shard) -> UInt64
    /// Whether events wait for the end of this turn.
    static func hasEventsToDeliver(in states: borrowing ModuleStates) -> Bool
    /// The events that have arrived on this shard and were not delivered yet.
    static func queuedEventCount(in states: borrowing ModuleStates) -> Int
    /// How much work `PacedTopic.deliverEvents` may do in this turn.
    static func deliveryBudget(of transport: borrowing Transport) -> Int
    /// Whether topics wait for the end of a pause for the CPU quota.
    static func hasPausedTopics(in states: borrowing ModuleStates) -> Bool

    // MARK: Messages

    /// Handles a message of the kind `subscribe`, `subscriptionRequest`, `event` or `lost`.
    static func handleMessage(_ message: MessageView, from sender: Int, on shard: inout Shard)
    /// For whose turn a message of the kind `subscriptionRequest` waits on a busy shard; nil: it
    /// never waits.
    static func tenant(of message: MessageView) -> Tenant?
    /// The subscription that has sent a message of the kind `subscriptionRequest`.
    static func subscription(of message: MessageView) -> SubscriptionID

    // MARK: Publishers

    /// Runs work of the kind `publish`, whose sender may write the key. The outcome is `later` if the
    /// message must wait, unless it `hasWaited` already.
    @unsafe static func publish(
        _ work: TableWork, isJSON: Bool, hasWaited: Bool, on shard: inout Shard
    ) -> Outcome
    /// Keeps such work until its topic has capacity.
    static func delayPublish(_ message: MessageView, from sender: Int, on shard: inout Shard)
    /// Why such work would have to wait; nil: it would not.
    @unsafe static func publishDelayReason(
        of work: TableWork, by owner: RecordOwner, valueBytes: Int, on shard: inout Shard
    ) -> MessageDelay?
    /// Counts a message that has waited in vain.
    static func countRefusal(of caller: Caller, after delay: MessageDelay, on shard: inout Shard)
    /// Wakes this shard when any topic next has capacity.
    static func wakeWhenTopicsHaveCapacity(on shard: inout Shard)
    /// Makes a publisher pause, because these bytes of its messages wait for the link.
    static func throttle(
        _ publisher: Principal, in scope: TopicScope, forBytes bytes: Int, on shard: inout Shard)
    static func isThrottled(
        _ publisher: Principal, in channel: RawSpan, in states: borrowing ModuleStates
    )
        -> Bool

    // MARK: The node and its cluster

    static func handle(_ notice: StreamNotice, on shard: inout Shard)
    /// Whether the events from before a drain have arrived, so that the streams may end.
    static func hasReceivedFinalEvents(on shard: inout Shard) -> Bool

    // MARK: Memory

    /// Whether a tenant has taken some of the stream's memory.
    static func isCharged(
        _ stream: SubscriberID, to tenant: Tenant, in states: borrowing ModuleStates
    ) -> Bool
    /// Counts the events that the stream has not sent yet.
    static func countBuffers(
        of stream: SubscriberID, into count: inout BufferCount, in states: borrowing ModuleStates)
    /// The memory of the frames that all streams share.
    static func frameBytes(in states: borrowing ModuleStates) -> Int
    /// Who holds too many subscriptions.
    static func subscriptionExcess(in states: borrowing ModuleStates) -> Pool.Excess?
    /// Whether `releaseSpareFrames` has something to release.
    static func hasSpareMemory(in states: borrowing ModuleStates) -> Bool
    /// Frees up to `limit` unused frames. Returns whether more remain.
    static func releaseSpareFrames(limit: Int, on shard: inout Shard) -> Bool
    /// What is left at the end of a drain.
    static func countLeakedResources(on shard: inout Shard) -> Leftovers
}

/// What happens now and then to a shard, and concerns its streams.
package enum StreamNotice {
    /// The shard has its records, and serves them.
    case loaded
    case rulesChanged(afterGeneration: Int)
    case loginsRevoked
    /// A pause for the CPU quota is over.
    case pauseEnded
    case joinedCluster
    case mapChanged(from: MapView?)
    /// The node is not ready to serve, so its subscribers must go elsewhere.
    case notReady
    /// A client of another node has published this.
    case remoteMessage(TopicMessage)
    case remoteMessagesLost(MessageCounts)
    /// A long drain goes on, and the next streams may end.
    case shedding
}

/// Stands for the state of a stream, which the runtime doesn't see.
public enum SubscriberSlot {}

/// Names a stream of events on its shard.
public typealias SubscriberID = SlotID<SubscriberSlot>

/// What the runtime knows of a stream.
package struct StreamSummary {
    package let credential: Credential
    package let network: UInt64
    package let subscriptionCount: Int
    /// The bytes of the events that it has not sent yet.
    package let heldBytes: Int
    /// When it was opened, on the monotonic clock.
    package let openedS: UInt64
    /// When it got its last event, since 1970; 0 if it has got none.
    package let lastEventMs: Int64
    package let hasEnded: Bool

    package init(
        credential: Credential, network: UInt64, subscriptionCount: Int, heldBytes: Int,
        openedS: UInt64, lastEventMs: Int64, hasEnded: Bool
    ) {
        self.credential = credential
        self.network = network
        self.subscriptionCount = subscriptionCount
        self.heldBytes = heldBytes
        self.openedS = openedS
        self.lastEventMs = lastEventMs
        self.hasEnded = hasEnded
    }
}

/// A topic that waits for its turn on the link. See `Pacer`.
package protocol PacedTopic: AnyObject {
    /// Delivers events. `share` limits the work, and `wireBytes` the bytes. Returns what it used of each.
    func deliverEvents(share: Int, wireBytes: Int, on shard: inout Shard) -> (
        work: Int, wireBytes: Int
    )
}

/// Why a message can't be accepted now.
package enum MessageDelay {
    case ownFlood
    /// The messages of other users fill the topic.
    case fullTopic
    /// Memory is full, or a queue to other shards or nodes is.
    case busyNode
}

/// The messages for which a publisher may have to wait.
package enum TopicScope: Hashable {
    case key(hash: UInt64)
    case prefix(TableNumber, [UInt8])
    /// All topics of a shard together. Backends don't wait for this.
    case all
    /// A channel of Redis that is no topic; nil stands for all of them.
    case channel([UInt8]?)

    package init(_ topic: Topic) {
        self = topic.isKey ? .key(hash: topic.hash) : .prefix(topic.table, topic.key)
    }
}
