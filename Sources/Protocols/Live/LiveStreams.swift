import Buffers
import Cluster
import HTTP2
import Keyspace
import Machine
import Pools
import Safety
import ShardRuntime
import Storage

/// Receives the runtime's calls, and delegates each to the type that implements it.
enum LiveStreams: StreamServer {
    /// Changes are sent before replies if they go to at most this many subscribers.
    private static var subscribersFirstMax: Int { 8 }
    /// Only a stream with little to send takes a long event, so that is among its first pieces.
    private static var countedPiecesMax: Int { 32 }

    // MARK: One stream

    static func updateState(of connection: Connection, on shard: inout Shard) {
        Streams.closeIfPeerEnded(connection, on: &shard)
    }

    static func hasUnsentEvents(_ stream: SubscriberID, in states: borrowing ModuleStates) -> Bool {
        states[.subscribers][stream].firstPiece != .null
    }

    static func flush(_ stream: SubscriberID, to connection: Connection, on shard: inout Shard) {
        StreamOutput.flush(connection, stream: stream, on: &shard)
    }

    static func didSend(_ stream: SubscriberID, to connection: Connection, on shard: inout Shard) {
        StreamOutput.didCompleteSend(connection, stream: stream, on: &shard)
    }

    static func resume(_ stream: SubscriberID, on shard: inout Shard) {
        CatchUps.continueCatchUp(of: stream, on: &shard)
    }

    static func deliverWaitingEvents(to connection: Connection, on shard: inout Shard) {
        FanOut.deliverWaitingEvents(to: connection, on: &shard)
    }

    static func didClose(_ connection: Connection, on shard: inout Shard) {
        Streams.releaseStream(connection, on: &shard)
    }

    static func sendHeartbeats(in session: HTTP2Session, on shard: inout Shard) {
        unsafe Streams.sendHeartbeats(in: session, on: &shard)
    }

    static func summary(of stream: SubscriberID, in states: borrowing ModuleStates) -> StreamSummary
    {
        let subscriber = states[.subscribers][stream]
        return StreamSummary(
            credential: subscriber.credential, network: subscriber.network,
            subscriptionCount: Int(subscriber.subscriptionCount),
            heldBytes: Int(subscriber.heldBytes), openedS: UInt64(subscriber.openedS),
            lastEventMs: subscriber.lastEventMs, hasEnded: subscriber.flags.contains(.ended))
    }

    static func topics(of stream: SubscriberID, limit: Int, in states: borrowing ModuleStates)
        -> [Topic]
    {
        var topics: [Topic] = []
        states[.subscribers].forEachTopic(of: stream, limit: limit) { topics.append($0) }
        return topics
    }

    // MARK: A turn

    static func didCommit(on shard: inout Shard) {
        if shard.store.events.hasSubscribers { Publishing.deliverChanges(on: &shard) }
        if !shard[.subscribers].resting.isEmpty { shard[.subscribers].scheduleRestingQueues() }
        guard FanOut.hasPendingEvents(on: &shard) else { return }
        let replies = shard.transport.dirty.count
        FanOut.deliverPendingEvents(on: &shard)
        // A few subscribers get their events before the writer gets its reply, because the send is the
        // slowest part of a delivery. Many would delay all replies.
        let count = shard.transport.dirty.count - replies
        if count > 0, count <= subscribersFirstMax {
            shard.transport.dirty.moveToFront(last: count)
        }
    }

    static func endTurn(on shard: inout Shard) -> Bool {
        if !shard.store.catalog.heldTables.isEmpty { shard.store.catalog.releaseHeldTables() }
        let frameBytes = frameBytes(in: shard.states)
        if frameBytes != shard[.subscribers].countedFrameBytes {
            shard.clientMemory.holdBuffer(frameBytes - shard[.subscribers].countedFrameBytes)
            shard[.subscribers].countedFrameBytes = frameBytes
        }
        let storeBytes = shard.store.events.interest.lingeringBytes &+ shard.store.hooked.bytes
        if storeBytes != shard[.live].countedStoreBytes {
            shard.clientMemory.holdBuffer(storeBytes - shard[.live].countedStoreBytes)
            shard[.live].countedStoreBytes = storeBytes
        }
        return hasSpareMemory(in: shard.states)
    }

    static func nextWorkDueMs(on shard: inout Shard) -> UInt64 {
        if shard.states[.live].publisher.hasPageToDeliver(in: &shard.storage.store)
            || FanOut.hasPendingEvents(on: &shard)
        {
            return 0
        }
        // Changes wait for space in a mailbox.
        if shard[.live].publisher.isAnyShardBehind { shard.requestRetryTurn() }
        return shard[.subscribers].resting.isEmpty ? .max : shard.turn.nowMs + 1
    }

    static func hasEventsToDeliver(on shard: inout Shard) -> Bool {
        FanOut.hasPendingEvents(on: &shard)
    }

    static func queuedEventCount(in states: borrowing ModuleStates) -> Int {
        let sorted = states[.subscribers].queues.all.reduce(0) { $0 + $1.count }
        return states[.subscribers].queue.count + sorted
    }

    static func deliveryBudget(on shard: inout Shard) -> Int {
        FanOut.fanOutBudget(on: shard)
    }

    static func hasPausedTopics(in states: borrowing ModuleStates) -> Bool {
        !states[.subscribers].paused.isEmpty
    }

    // MARK: Messages

    static func handleMessage(_ message: MessageView, from sender: Int, on shard: inout Shard) {
        switch message.kind {
        case .subscribe:
            let change = message.head(as: Message.SubscriptionChange.self)
            change.apply(to: change.topic(in: message), from: sender, on: &shard)
        case .subscriptionRequest: PageRequest(message, from: sender).answer(on: &shard)
        case .event: FanOut.receiveEvent(message, from: sender, on: &shard)
        case .lost: shard[.subscribers].queue.append(.lost(from: sender))
        default: invariantBroken("a message has reached the wrong server")
        }
    }

    static func tenant(of message: MessageView) -> Tenant? {
        let request = message.head(as: Message.CatchUpRequest.self)
        // Other replies tell a stream where "now" is, which must not be much later than its head.
        let isPage = request.missing == .stale || request.missing != .fromNow && request.log == nil
        return isPage ? request.tenant : nil
    }

    static func subscription(of message: MessageView) -> SubscriptionID {
        message.head(as: Message.CatchUpRequest.self).subscription
    }

    // MARK: Publishers

    static func publish(_ work: TableWork, isJSON: Bool, hasWaited: Bool, on shard: inout Shard)
        -> Outcome
    {
        unsafe Messages.publish(work, isJSON: isJSON, hasWaited: hasWaited, on: &shard)
    }

    static func delayPublish(_ message: MessageView, from sender: Int, on shard: inout Shard) {
        Messages.delayPublish(message, from: sender, on: &shard)
    }

    static func publishDelayReason(
        of work: TableWork, by owner: RecordOwner, valueBytes: Int, on shard: inout Shard
    ) -> MessageDelay? {
        unsafe Messages.publishDelayReason(of: work, by: owner, valueBytes: valueBytes, on: &shard)
    }

    static func countRefusal(of caller: Caller, after delay: MessageDelay, on shard: inout Shard) {
        shard[.live].waitingMessages.countRefusal(for: caller.publishingTenant, after: delay)
    }

    static func wakeWhenTopicsHaveCapacity(on shard: inout Shard) {
        shard[.live].shared.fullTopics.addWaitingShard(shard.shardIndex)
    }

    static func throttle(
        _ publisher: Principal, in scope: TopicScope, forBytes bytes: Int, on shard: inout Shard
    ) {
        SlowedPublisher(publisher, in: scope).pause(forBytes: bytes, on: &shard)
    }

    static func isThrottled(
        _ publisher: Principal, in channel: RawSpan, in states: borrowing ModuleStates
    )
        -> Bool
    {
        states[.live].shared.fullTopics.isFull(channel: channel, for: publisher)
    }

    // MARK: The node and its cluster

    static func handle(_ notice: StreamNotice, on shard: inout Shard) {
        switch notice {
        case .loaded: Streams.resumeStreamsAfterLoad(on: &shard)
        case .rulesChanged(let generation):
            Streams.recheckStreams(forRulesAfter: generation, on: &shard)
        case .loginsRevoked: StreamTokens.endRevokedSessions(on: &shard)
        case .pauseEnded:
            for queue in shard[.subscribers].paused.endPauseAndTakeQueues() {
                shard[.subscribers].schedule(queue)
            }
        case .joinedCluster: PresentKey.refreshClusterView(restartingLingers: true, on: &shard)
        case .mapChanged(let former):
            guard shard.store.mapView != nil || shard[.live].feeds != nil else { return }
            let feeds = shard.states[.live].ensureFeeds(for: shard.storage.store)
            feeds.adoptMap(after: former, on: &shard)
        case .notReady: Interruption.notReady.announce(on: &shard)
        case .remoteMessage(let message): Messages.deliverBroadcastMessage(message, on: &shard)
        case .remoteMessagesLost(let counts):
            guard shard[.live].lossReports.add(counts) else { return }
            Interruption.lostMessages(counts).announce(on: &shard)
        case .shedding: Shedding.shedStreams(on: &shard)
        }
    }

    static func hasReceivedFinalEvents(on shard: inout Shard) -> Bool {
        LastEvents.hasReceivedFinalEvents(on: &shard)
    }

    // MARK: Memory

    static func isCharged(_ stream: SubscriberID, to tenant: Tenant, on shard: inout Shard) -> Bool
    {
        StreamMemory.isStreamCharged(stream, to: tenant, on: &shard)
    }

    static func countBuffers(
        of stream: SubscriberID, into count: inout BufferCount, in states: borrowing ModuleStates
    ) {
        let subscriber = states[.subscribers][stream]
        var unsent = Int(subscriber.heldBytes)
        var next = subscriber.firstPiece
        for _ in 0..<countedPiecesMax where next != .null {
            let piece = states[.subscribers].pieces[next]
            if let long = piece.frame.shared {
                count.add(long, to: subscriber.connection)
                unsent -= Int(piece.end - piece.start)
            }
            next = piece.next
        }
        count.add(eventBytes: unsent, to: subscriber.connection)
    }

    static func frameBytes(in states: borrowing ModuleStates) -> Int {
        states[.subscribers].frames.value.bytesInUse
    }

    static func subscriptionExcess(in states: borrowing ModuleStates) -> Pool.Excess? {
        states[.subscribers].extraTopics.excess
    }

    static func hasSpareMemory(in states: borrowing ModuleStates) -> Bool {
        states[.subscribers].frames.value.hasSurplusFrames
    }

    static func releaseSpareFrames(limit: Int, on shard: inout Shard) -> Bool {
        let frames = shard[.subscribers].frames
        return unsafe frames.unsafeValue.freeUnusedFrames(
            limit: limit, freed: &shard.transport.freedFrames)
    }

    static func countLeakedResources(on shard: inout Shard) -> Leftovers {
        Leftovers(
            counts: [("ended_polls", shard[.live].endedPolls.count)],
            lastingBytes: StreamMemory.lastingClientBytes(on: &shard))
    }
}
