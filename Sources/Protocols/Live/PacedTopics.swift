import Keyspace
import Pools
package import ShardRuntime
import Storage

/// A topic's use of the link since it was last idle.
///
/// With `--bandwidth`, a round goes on only as fast as its topic gets turns on the link. So the events
/// wait in the topic's queue, where records are conflated and publishers are slowed.
package struct TopicPacing {
    /// A round should take about so long on the link. Events that it has taken are not conflated.
    private static var roundMs: Int { 100 }

    package private(set) var sentBytes = 0
    /// What is left of its present turn on the link.
    package private(set) var turnBytes = 0
    private(set) var isFirstRound = true
    private var subscriberCount = 0
    /// The last visit has left bytes that have no credit yet.
    private(set) var unpaid: (connection: UInt32, bytes: Int)? = nil

    package init() {}

    /// The most bytes that a round may give each subscriber.
    package func roundBytes(bytesPerS: Int) -> Int {
        max(Bandwidth.shortBytesMax, bytesPerS / 1000 * Self.roundMs / max(1, subscriberCount))
    }

    package mutating func beginTurn(wireBytes: Int) { turnBytes = wireBytes }

    package mutating func charge(wireBytes: Int) {
        turnBytes -= wireBytes
        sentBytes += wireBytes
    }

    /// A stream may hold a round's events already, from the visit of another topic. Paying for twice
    /// as much keeps a backlog from staying.
    mutating func willVisit(_ connection: UInt32, roundBytes: Int) {
        unpaid = (connection, 2 * roundBytes)
    }

    /// Gives the last subscriber credit for its events. A long event takes several turns. The topic
    /// does not wait for a client that leaves its credit unused.
    fileprivate mutating func grantCredit(
        in streams: inout StreamTable, via transport: inout Transport
    ) {
        guard let unpaid = unpaid.take() else { return }
        let connection = transport.connection(unpaid.connection)
        guard connection.state == .open, connection.isPaced,
            let stream = connection.subscriber
        else { return }
        let output = streams[stream].output
        var unsent = Int(output.heldBytes) - transport.pacer.credit(of: connection.number)
        if output.isSending { unsent -= Int(connection.sendCount) }
        let pendingBytes = min(unpaid.bytes, unsent)
        let left = max(turnBytes, Bandwidth.shortBytesMax)
        let grantedBytes = transport.pacer.grantCredit(
            min(pendingBytes, left), to: connection.number)
        charge(wireBytes: Bandwidth.wireBytes(forPayload: grantedBytes))
        if connection.awaitsBandwidth { transport.scheduleFlush(connection) }
        if grantedBytes == left, pendingBytes > grantedBytes {
            self.unpaid = (unpaid.connection, pendingBytes - grantedBytes)
        }
    }

    /// Streams that get nothing need no time on the link, so they do not shorten the rounds.
    package mutating func countSubscribers(visited: Int, withheld: Int) {
        subscriberCount = withheld > 0 ? visited - withheld : max(subscriberCount, visited)
    }

    package mutating func endRound(isIdle: Bool) {
        isFirstRound = isIdle
        if isIdle { (sentBytes, subscriberCount) = (0, 0) }
    }

    /// Before a drain ends a stream. False: the link can't send its waiting events in time, and it
    /// has got `lagged` for the messages. Records and entries follow when it resumes.
    @inline(never)
    static func reserveLink(forDrainOf stream: SubscriberID, on shard: inout Shard) -> Bool {
        let subscriber = shard[.subscribers][stream]
        var bytes = Int(subscriber.output.heldBytes)
        var messages = Set<UInt32>()
        for queue in shard[.subscribers].queues(of: stream) {
            for event in queue.events[queue.index(after: subscriber.lastDelivered)...] {
                let mayReceive = shard.states[.subscribers].mayReceive(
                    event.frame, stream: stream, in: &shard.storage.store, via: shard.transport,
                    atMs: shard.turn.wallMs)
                guard mayReceive else { continue }
                bytes += event.bytes
                if event.messageBytes > 0 || event.isLost { messages.insert(event.order.number) }
            }
        }
        if shard.transport.pacer.bandwidth.tryReserveForDrain(bytes, atNs: shard.turn.startNs) {
            return true
        }
        guard !messages.isEmpty else { return false }
        shard[.subscribers][stream].skip(UInt32(messages.count))
        SlowSubscribers.reportLag(to: stream, on: &shard)
        return false
    }
}

extension TopicQueue: PacedTopic {
    /// Lets a quiet topic go on at once, and any other wait. Returns the cost.
    @inline(never)
    func takePacedTurn(share: Int, on shard: inout Shard) -> Int {
        guard !isAbandoned, let owner = firstOwner else {
            return deliverEvents(share: share, wireBytes: 0, on: &shard).work
        }
        let bandwidth = shard.transport.pacer.bandwidth
        let quietBytes = bandwidth.quantumBytes - pacing.sentBytes
        guard quietBytes > 0, bandwidth.admitsShortSend(atNs: shard.turn.startNs) else {
            var kind: Pacer.Kind = pacing.isFirstRound ? .firstRound : .busyTopic
            if quietBytes > 0 { kind = .short }
            let tenant = shard[.live].shared.payer(ofEventsBy: owner, in: shard.store)
            shard.transport.pacer.enqueue(
                .topic(self), as: kind, for: tenant, atNs: shard.turn.startNs)
            return 1
        }
        let used = deliverEvents(share: share, wireBytes: quietBytes, on: &shard)
        bandwidth.chargeShortSend(used.wireBytes, atNs: shard.turn.startNs)
        return used.work
    }

    /// Gives the topic a turn in which it may send about `wireBytes`.
    package func deliverEvents(share: Int, wireBytes: Int, on shard: inout Shard) -> (
        work: Int, wireBytes: Int
    ) {
        pacing.beginTurn(wireBytes: wireBytes)
        let bytesPerS = shard.transport.pacer.bandwidth.bytesPerS
        let bytes = min(pacing.roundBytes(bytesPerS: bytesPerS), shard[.subscribers].roundBytesMax)
        // Conflation would save the link nothing: a log's readers would ask for the same entries.
        let backlogBytes = endsWithEntry ? shard[.subscribers].bufferBytes / 2 : bytes
        prepareRound(bytesMax: bytes, backlogBytes: backlogBytes, on: &shard)
        let spent = isAbandoned ? 0 : visitWhileTurnLasts(share: share, on: &shard)
        if hasUnvisited || pacing.unpaid != nil && !isAbandoned {
            shard[.subscribers].queues.schedule.append(self)
        } else {
            finishRound(on: &shard)
            pacing.endRound(isIdle: count == 0)
        }
        return (max(1, spent), wireBytes - pacing.turnBytes)
    }

    /// Returns the cost.
    private func visitWhileTurnLasts(share: Int, on shard: inout Shard) -> Int {
        var spent = 0
        pacing.grantCredit(in: &shard.states[.subscribers].streams, via: &shard.transport)
        while hasUnvisited, spent < max(1, share), pacing.turnBytes > 0 {
            if let cost = withholdIfLate(on: &shard) {
                spent += cost
                continue
            }
            let stream = shard[.subscribers][nextSubscription].stream
            pacing.willVisit(shard[.subscribers][stream].connection, roundBytes: roundBytes)
            let pending = shard[.subscribers][stream].catchUpCount
            spent += visitNext(on: &shard)
            if !isAbandoned {
                pacing.grantCredit(in: &shard.states[.subscribers].streams, via: &shard.transport)
            }
            // This stream will ask for a page. Thousands of those at once would hold up all events.
            if shard[.subscribers][stream].catchUpCount > pending {
                pacing.charge(wireBytes: Bandwidth.shortBytesMax)
            }
        }
        pacing.countSubscribers(visited: visitedCount, withheld: late?.withheldCount ?? 0)
        return spent
    }

    /// Who has written how much of the oldest events.
    func bytesByWriter(on shard: inout Shard) -> [Tenant: Int] {
        var byAuthor: [Principal: Int] = [:]
        for event in waitingEvents.prefix(LateTopic.sampledEventsMax) {
            let frame: EventFrame = event.frame
            let author = frame.change.isMessage ? frame.publisher : frame.change.owner
            byAuthor[author, default: 0] += event.bytes
        }
        var byWriter: [Tenant: Int] = [:]
        for (author, bytes) in byAuthor {
            var writer = Tenant.user(author.rawValue)
            if author != MessageShares.pusherClients {
                writer = shard[.live].shared.payer(ofEventsBy: author, in: shard.store)
            }
            byWriter[writer, default: 0] += bytes
        }
        return byWriter
    }
}

extension SharedLiveState {
    /// The writer pays. A subscriber's own downloads must not hold up the topic.
    fileprivate func payer(ofEventsBy owner: Principal, in store: borrowing Store) -> Tenant {
        if owner == .system || owner.isHidden || store.limits.quota?.isBackend(owner) == true {
            return .backend
        }
        return isPublishingBackend(owner) ? .backend : .user(owner.rawValue)
    }
}

extension Subscribers {
    /// How much of the messages of a stream's topics waits for the link.
    func bytesAwaitingLink(of stream: SubscriberID, in transport: borrowing Transport) -> Int {
        transport.isPaced ? queues(of: stream).reduce(0) { $0 + $1.messageBytes } : 0
    }

    fileprivate func queues(of stream: SubscriberID) -> [TopicQueue] {
        streams.subscriptions(of: stream).compactMap { queues[self[$0].topic] }
    }
}
