import Buffers
import HTTP2
import HookDelivery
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

    // MARK: One stream

    static func updateState(of connection: Connection, on shard: inout Shard) {
        guard connection.flags.contains(.peerEnded) else { return }
        // A client that has only stopped sending still wants a reply that has an end.
        let format = connection.subscriber.flatMap { shard[.subscribers][$0].entryFormat }
        if format?.follows != false { shard.close(connection) }
    }

    static func hasUnsentEvents(_ stream: SubscriberID, in states: borrowing ModuleStates) -> Bool {
        !states[.subscribers][stream].output.isEmpty
    }

    static func flush(_ stream: SubscriberID, to connection: Connection, on shard: inout Shard) {
        StreamSends.flush(connection, stream: stream, on: &shard)
    }

    static func didSend(_ stream: SubscriberID, to connection: Connection, on shard: inout Shard) {
        StreamSends.didSend(connection, stream: stream, on: &shard)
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
        guard unsafe session.heartbeatDueMs <= shard.turn.nowMs else { return }
        unsafe shard.states[.subscribers].sendHeartbeats(
            of: session, nextAtMs: shard.turn.nowMs + shard.settings.heartbeatMs,
            in: &shard.storage.store, via: &shard.transport)
    }

    static func summary(of stream: SubscriberID, in states: borrowing ModuleStates) -> StreamSummary
    {
        states[.subscribers][stream].summary
    }

    static func topics(of stream: SubscriberID, limit: Int, in states: borrowing ModuleStates)
        -> [Topic]
    {
        let subscriptions = states[.subscribers].streams.subscriptions(of: stream).prefix(limit)
        return subscriptions.map { states[.subscribers].topic(of: $0) }
    }

    // MARK: A turn

    static func didCommit(on shard: inout Shard) {
        if shard.store.events.hasSubscribers { Publishing.deliverChanges(on: &shard) }
        if shard[.subscribers].queues.hasResting { shard[.subscribers].queues.scheduleResting() }
        guard shard[.subscribers].hasPendingEvents else { return }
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
        shard[.subscribers].output.countFrameMemory()
        let storeBytes = shard.store.events.interest.lingeringBytes &+ shard.store.hooked.bytes
        let memory = shard[.subscribers].output.memory
        shard[.live].countedStoreBytes.update(to: storeBytes, in: memory)
        return hasSpareMemory(in: shard.states)
    }

    static func nextWorkDueMs(on shard: inout Shard) -> UInt64 {
        if shard.states[.live].publisher.hasPageToDeliver(in: &shard.storage.store)
            || shard[.subscribers].hasPendingEvents
        {
            return 0
        }
        // Changes wait for space in a mailbox.
        if shard[.live].publisher.isAnyShardBehind { shard.requestRetryTurn() }
        return shard[.subscribers].queues.hasResting ? shard.turn.nowMs + 1 : .max
    }

    static func hasEventsToDeliver(in states: borrowing ModuleStates) -> Bool {
        states[.subscribers].hasPendingEvents
    }

    static func queuedEventCount(in states: borrowing ModuleStates) -> Int {
        states[.subscribers].arrivals.count + states[.subscribers].queues.eventCount
    }

    static func deliveryBudget(of transport: borrowing Transport) -> Int {
        FanOut.sendBudget(of: transport) * FanOut.cost(events: 1)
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
        case .event: shard[.subscribers].receiveEvent(message, from: sender)
        case .lost: shard[.subscribers].arrivals.append(.lost(from: sender))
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
    ) -> Bool {
        states[.live].shared.fullTopics.isFull(channel: channel, for: publisher)
    }

    // MARK: The node and its cluster

    static func handle(_ notice: StreamNotice, on shard: inout Shard) {
        switch notice {
        case .loaded:
            // The requests for streams have waited for this.
            for number in shard.transport.connectionNumbers {
                let connection = shard.transport.connection(number)
                guard connection.endLoadingWait() else { continue }
                if connection.state == .open { shard.makeRunnable(connection) }
            }
        case .rulesChanged(let generation):
            guard shard[.subscribers].count > 0 else { return }
            for number in shard.transport.connectionNumbers {
                let connection = shard.transport.connection(number)
                Streams.recheck(connection, forRulesAfter: generation, on: &shard)
            }
        case .loginsRevoked: StreamTokens.endRevokedSessions(on: &shard)
        case .pauseEnded:
            for queue in shard[.subscribers].paused.endPauseAndTakeQueues() {
                shard[.subscribers].queues.schedule.append(queue)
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

    static func isCharged(
        _ stream: SubscriberID, to tenant: Tenant, in states: borrowing ModuleStates
    ) -> Bool {
        states[.subscribers][stream].tenant == tenant
            || states[.subscribers].streams.topicMemory.payer(of: stream) == tenant
    }

    static func countBuffers(
        of stream: SubscriberID, into count: inout BufferCount, in states: borrowing ModuleStates
    ) {
        let subscriber = states[.subscribers][stream]
        states[.subscribers].output.pieces.countBuffers(
            of: subscriber.output, for: subscriber.connection, into: &count)
    }

    static func frameBytes(in states: borrowing ModuleStates) -> Int {
        states[.subscribers].output.frameBytes
    }

    static func subscriptionExcess(in states: borrowing ModuleStates) -> Pool.Excess? {
        states[.subscribers].streams.extraTopics.excess
    }

    static func hasSpareMemory(in states: borrowing ModuleStates) -> Bool {
        states[.subscribers].output.frames.value.hasSurplusFrames
    }

    static func releaseSpareFrames(limit: Int, on shard: inout Shard) -> Bool {
        let frames = shard[.subscribers].output.frames
        var freed = 0
        let hasMore = unsafe frames.unsafeValue.freeUnusedFrames(limit: limit, freed: &freed)
        if freed > 0 { shard.transport.didFreeFrames() }
        return hasMore
    }

    static func countLeakedResources(on shard: inout Shard) -> Leftovers {
        // Lingering topics and holds, and the memory of hooks, outlive their clients.
        let lastingBytes =
            shard[.live].countedStoreBytes.count + shard.store.events.presences.bytes
            + (shard.shardIndex == 0 ? shard.hooks.heldBytes : 0)
        return Leftovers(
            counts: [("ended_polls", shard[.subscribers].endedPolls.count)],
            lastingBytes: lastingBytes)
    }
}
