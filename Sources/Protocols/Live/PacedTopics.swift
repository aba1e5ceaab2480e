import Keyspace
import Machine
import Pools
import Safety
import ShardRuntime
import Storage

/// With `--bandwidth`, a round goes on only as fast as its topic gets turns on the link. So the events
/// wait in the topic's queue, where records are conflated and publishers are slowed.
enum PacedTopics {
    /// A round should take about so long on the link. Events that it has taken are not conflated.
    private static var roundMs: Int { 100 }

    /// Lets a quiet topic go on at once, and any other wait. Returns the cost, as `advanceRound`
    /// does.
    @inline(never)
    static func deliverPaced(_ queue: TopicQueue, share: Int, on shard: inout Shard) -> Int {
        guard !queue.isAbandoned, let owner = queue.firstOwner else {
            return queue.deliverEvents(share: share, wireBytes: 0, on: &shard).work
        }
        let bandwidth = shard.transport.pacer.bandwidth
        let quietBytes = bandwidth.quantumBytes - queue.pacing.sentBytes
        guard quietBytes > 0, bandwidth.admitsShortSend(atNs: shard.turn.startNs) else {
            var kind: Pacer.Kind = queue.pacing.isFirstRound ? .firstRound : .busyTopic
            if quietBytes > 0 { kind = .short }
            let tenant = Self.tenant(ofEventsBy: owner, on: &shard)
            shard.transport.pacer.enqueue(
                .topic(queue), as: kind, for: tenant, atNs: shard.turn.startNs)
            return 1
        }
        let used = queue.deliverEvents(share: share, wireBytes: quietBytes, on: &shard)
        bandwidth.chargeShortSend(used.wireBytes, atNs: shard.turn.startNs)
        return used.work
    }

    /// The writer pays. A subscriber's own downloads must not hold up the topic.
    private static func tenant(ofEventsBy owner: Principal, on shard: inout Shard) -> Tenant {
        if owner == .system || owner.isHidden || shard.store.limits.quota?.isBackend(owner) == true
        {
            return .backend
        }
        return shard[.live].shared.isPublishingBackend(owner) ? .backend : .user(owner.rawValue)
    }

    /// Who has written how much of a topic's oldest events.
    static func bytesByWriter(in queue: TopicQueue, on shard: inout Shard) -> [Tenant: Int] {
        var byAuthor: [Principal: Int] = [:]
        for event in queue.waitingEvents.prefix(SlowSubscribers.sampledEventsMax) {
            let frame: EventFrame = event.frame
            let author = frame.change.isMessage ? FanOut.publisher(of: frame) : frame.change.owner
            byAuthor[author, default: 0] += event.bytes
        }
        var byWriter: [Tenant: Int] = [:]
        for (author, bytes) in byAuthor {
            let isClient = author == MessageShares.pusherClients
            let writer = isClient ? .user(author.rawValue) : tenant(ofEventsBy: author, on: &shard)
            byWriter[writer, default: 0] += bytes
        }
        return byWriter
    }

    /// The most bytes of a round, and the most that wait behind it without conflation.
    @inline(never)
    static func pacedLimits(of queue: TopicQueue, on shard: borrowing Shard) -> (
        round: Int, backlog: Int
    ) {
        let bytes = shard.transport.pacer.bandwidth.bytesPerS / 1000 * roundMs
        let perSubscriber = max(
            Bandwidth.shortBytesMax, bytes / max(1, queue.pacing.subscriberCount))
        let round = min(perSubscriber, FanOut.roundBytesMax(on: shard))
        // Conflation would save the link nothing: a log's readers would ask for the same entries.
        return (round, queue.endsWithEntry ? shard.settings.streamBufferBytes / 2 : round)
    }

    /// Visits subscribers while the topic's turn lasts. Returns the cost.
    @inline(never)
    static func deliverToSubscribers(of queue: TopicQueue, share: Int, on shard: inout Shard) -> Int
    {
        var spent = 0
        grantCreditForLastDelivery(of: queue, on: &shard)
        while queue.nextSubscription != .null, spent < max(1, share), queue.turnBytes > 0 {
            if SlowSubscribers.mustWithhold(in: queue, on: &shard) {
                spent += FanOut.withholdFromNextSubscriber(of: queue, on: &shard)
                continue
            }
            let stream = shard[.subscribers].topics[queue.nextSubscription].stream
            // A stream may hold these events already, from the visit of another topic. Paying for
            // twice as much keeps a backlog from staying.
            queue.pacing.unpaid = (shard[.subscribers][stream].connection, 2 * queue.roundBytes)
            let pending = shard[.subscribers][stream].catchUpCount
            spent += FanOut.deliverToNextSubscriber(of: queue, on: &shard)
            grantCreditForLastDelivery(of: queue, on: &shard)
            // This stream will ask for a page. Thousands of those at once would hold up all events.
            if shard[.subscribers][stream].catchUpCount > pending {
                queue.chargeWireBytes(Bandwidth.shortBytesMax)
            }
        }
        if queue.withheldCount > 0 {
            // Streams that get nothing need no time on the link, so they do not shorten the rounds.
            queue.pacing.subscriberCount = queue.visitedCount - queue.withheldCount
        } else {
            queue.pacing.subscriberCount = max(queue.pacing.subscriberCount, queue.visitedCount)
        }
        return spent
    }

    /// Before a drain ends a stream. False: the link can't send its waiting events in time, and it
    /// has got `lagged` for the messages. Records and entries follow when it resumes.
    @inline(never)
    static func reserveBandwidthForWaitingEvents(of stream: SubscriberID, on shard: inout Shard)
        -> Bool
    {
        let subscriber = shard[.subscribers][stream]
        var bytes = Int(subscriber.heldBytes)
        var messages = Set<UInt32>()
        for subscription in shard[.subscribers].subscriptions(of: stream) {
            let topic = shard[.subscribers].topics[subscription].topic
            guard let queue = shard[.subscribers].queues[topic] else { continue }
            for event in queue.events[queue.index(after: subscriber.lastDelivered)...]
            where FanOut.mayReceive(stream, event: event.frame, on: &shard) {
                bytes += event.bytes
                if event.messageBytes > 0 || event.isLost { messages.insert(event.order.number) }
            }
        }
        if shard.transport.pacer.bandwidth.tryReserveForDrain(bytes, atNs: shard.turn.startNs) {
            return true
        }
        guard !messages.isEmpty else { return false }
        shard[.subscribers][stream].skipped &+= UInt32(messages.count)
        SlowSubscribers.reportLag(to: stream, on: &shard)
        return false
    }

    /// Gives the subscriber credit for its events. A long event takes several turns. The
    /// topic does not wait for a client that leaves its credit unused.
    private static func grantCreditForLastDelivery(of queue: TopicQueue, on shard: inout Shard) {
        guard let unpaid = queue.pacing.unpaid.take(), !queue.isAbandoned else { return }
        let connection = shard.transport.connection(unpaid.connection)
        guard connection.state == .open, connection.flags.contains(.paced),
            case .events(let stream) = connection.stream
        else { return }
        let subscriber = shard[.subscribers][stream]
        var unsent = Int(subscriber.heldBytes) - shard.transport.pacer.credit(of: connection.number)
        if subscriber.flags.contains(.sendingPiece) { unsent -= Int(connection.sendCount) }
        let pendingBytes = min(unpaid.bytes, unsent)
        let left = max(queue.turnBytes, Bandwidth.shortBytesMax)
        let grantedBytes = shard.transport.pacer.grantCredit(
            min(pendingBytes, left), to: connection.number)
        queue.chargeWireBytes(Bandwidth.wireBytes(forPayload: grantedBytes))
        if connection.flags.contains(.awaitsBandwidth) { shard.scheduleFlush(connection) }
        if grantedBytes == left, pendingBytes > grantedBytes {
            queue.pacing.unpaid = (unpaid.connection, pendingBytes - grantedBytes)
        }
    }
}

extension TopicQueue: PacedTopic {
    /// Gives a topic a turn in which it may send about `wireBytes`.
    func deliverEvents(share: Int, wireBytes: Int, on shard: inout Shard) -> (
        work: Int, wireBytes: Int
    ) {
        turnBytes = wireBytes
        let work = FanOut.advanceRound(self, share: share, on: &shard)
        return (work, wireBytes - turnBytes)
    }
}
