import Keyspace
import Machine
import Pools
import Safety
import Storage

/// With `--bandwidth`, a round goes on only as fast as its topic gets turns on the link. So the events
/// wait in the topic's queue, where records are conflated and publishers are slowed.
extension Shard {
    /// A round should take about so long on the link. Events that it has taken are not conflated.
    private static var roundMs: Int { 100 }

    /// Lets a quiet topic go on at once, and any other wait. Returns the cost, as `advance` does.
    @inline(never)
    mutating func pace(_ queue: TopicQueue, share: Int) -> Int {
        guard !queue.isAbandoned, let owner = queue.firstOwner else {
            return advance(queue, share: share, wireBytes: 0).work
        }
        let bandwidth = transport.pacer.bandwidth
        let quietBytes = bandwidth.quantumBytes - queue.pacing.sentBytes
        guard quietBytes > 0, bandwidth.admitsShort(atNs: turn.startNs) else {
            var kind: Pacer.Kind = queue.pacing.isFirstRound ? .firstRound : .busyTopic
            if quietBytes > 0 { kind = .short }
            let payer = payer(ofEventsBy: owner)
            transport.pacer.add(.topic(queue), as: kind, for: payer, atNs: turn.startNs)
            return 1
        }
        let used = advance(queue, share: share, wireBytes: quietBytes)
        bandwidth.chargeShort(used.wireBytes, atNs: turn.startNs)
        return used.work
    }

    /// The writer pays. A listener's own downloads must not hold up the topic.
    private mutating func payer(ofEventsBy owner: Principal) -> Payer {
        if owner == .system || owner.isHidden || store.limits.quota?.isBackend(owner) == true {
            return .backend
        }
        let isBackend = nodeState.publishingBackends.withLock {
            $0.contains(owner.rawValue)
        }
        return isBackend ? .backend : .user(owner.rawValue)
    }

    /// Who has written how much of a topic's oldest events.
    mutating func bytesByWriter(in queue: TopicQueue) -> [Payer: Int] {
        var byAuthor: [Principal: Int] = [:]
        for event in queue.waitingEvents.prefix(Self.sampledEventsMax) {
            let frame: EventFrame = event.frame
            let author = frame.change.isMessage ? publisher(of: frame) : frame.change.owner
            byAuthor[author, default: 0] += event.bytes
        }
        var byWriter: [Payer: Int] = [:]
        for (author, bytes) in byAuthor {
            let isClient = author == MessageShares.pusherClients
            let writer = isClient ? .user(author.rawValue) : payer(ofEventsBy: author)
            byWriter[writer, default: 0] += bytes
        }
        return byWriter
    }

    /// Gives a topic a turn in which it may send about `wireBytes`.
    mutating func advance(_ queue: TopicQueue, share: Int, wireBytes: Int)
        -> (work: Int, wireBytes: Int)
    {
        queue.turnBytes = wireBytes
        let work = advance(queue, share: share)
        return (work, wireBytes - queue.turnBytes)
    }

    /// The most bytes of a round, and the most that wait behind it without conflation.
    @inline(never)
    func pacedLimits(of queue: TopicQueue) -> (round: Int, backlog: Int) {
        let bytes = transport.pacer.bandwidth.bytesPerS / 1000 * Self.roundMs
        let ofListener = max(Bandwidth.shortBytesMax, bytes / max(1, queue.pacing.listenerCount))
        let round = min(ofListener, roundBytesMax)
        // Conflation would save the link nothing: a log's readers would ask for the same entries.
        return (round, queue.endsWithEntry ? settings.streamBufferBytes / 2 : round)
    }

    /// Visits subscribers while the topic's turn lasts. Returns the cost.
    @inline(never)
    mutating func visitPaced(_ queue: TopicQueue, share: Int) -> Int {
        var spent = 0
        payLastVisit(of: queue)
        while queue.nextSubscription != .null, spent < max(1, share), queue.turnBytes > 0 {
            if mustWithhold(in: queue) {
                spent += withholdNext(of: queue)
                continue
            }
            let stream = subscribers.topics[queue.nextSubscription].stream
            // A stream may hold these events already, from the visit of another topic. Paying for
            // twice as much keeps a backlog from staying.
            queue.pacing.unpaid = (subscribers[stream].connection, 2 * queue.roundBytes)
            let pending = subscribers[stream].pending
            spent += visitNext(of: queue)
            payLastVisit(of: queue)
            // This stream will ask for a page. Thousands of those at once would hold up all events.
            if subscribers[stream].pending > pending {
                queue.spend(Bandwidth.shortBytesMax)
            }
        }
        if queue.withheldCount > 0 {
            // Streams that get nothing need no time on the link, so they do not shorten the rounds.
            queue.pacing.listenerCount = queue.visitedCount - queue.withheldCount
        } else {
            queue.pacing.listenerCount = max(queue.pacing.listenerCount, queue.visitedCount)
        }
        return spent
    }

    /// Before a drain ends a stream. False: the link can't send its waiting events in time, and it
    /// has got `lagged` for the messages. Records and entries follow when it resumes.
    @inline(never)
    mutating func reserveLinkForWaiting(of stream: SubscriberID) -> Bool {
        let subscriber = subscribers[stream]
        var bytes = Int(subscriber.heldBytes)
        var messages = Set<UInt32>()
        for subscription in subscribers.subscriptions(of: stream) {
            let topic = subscribers.topics[subscription].topic
            guard let queue = subscribers.queues[topic] else { continue }
            for event in queue.events[queue.index(after: subscriber.served)...]
            where mayReceive(stream, event.frame) {
                bytes += event.bytes
                if event.messageBytes > 0 || event.isLost { messages.insert(event.order.number) }
            }
        }
        if transport.pacer.bandwidth.reserveInDrain(bytes, atNs: turn.startNs) { return true }
        guard !messages.isEmpty else { return false }
        subscribers[stream].skipped &+= UInt32(messages.count)
        reportLag(stream)
        return false
    }

    /// Gives the subscriber credit for its events. A long event takes several turns. The
    /// topic does not wait for a client that leaves its credit unused.
    private mutating func payLastVisit(of queue: TopicQueue) {
        guard let unpaid = queue.pacing.unpaid.take(), !queue.isAbandoned else { return }
        let connection = transport.connection(unpaid.connection)
        guard connection.state == .open, connection.flags.contains(.paced),
            case .events(let stream) = connection.stream
        else { return }
        let subscriber = subscribers[stream]
        var unsent = Int(subscriber.heldBytes) - transport.pacer.credit(of: connection.number)
        if subscriber.flags.contains(.sendingPiece) { unsent -= Int(connection.sendCount) }
        let owed = min(unpaid.bytes, unsent)
        let left = max(queue.turnBytes, Bandwidth.shortBytesMax)
        let paid = transport.pacer.grant(min(owed, left), to: connection.number)
        queue.spend(Bandwidth.wireBytes(paid))
        if connection.flags.contains(.awaitsBandwidth) { makeDirty(connection) }
        if paid == left, owed > paid { queue.pacing.unpaid = (unpaid.connection, owed - paid) }
    }
}
