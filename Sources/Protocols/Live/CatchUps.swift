import Accounts
import Buffers
import Cluster
import HTTPAPI
import Keyspace
public import Safety
public import ShardRuntime
import Storage
import Wire

/// Brings a subscription up to date: requests the missing data from the shards of its topic, and
/// handles the pages that come back. `StreamTable` has the rules.
///
/// A subscription is *live* when it receives changes as they happen. Before that it waits for a
/// catch-up page. The page is ordered among those changes, so nothing is missed or delivered twice.
/// The subscriptions of a slow client stop being live, and become live again in the same way: when
/// its socket has drained, the newest state of its stale keys is requested.
public enum CatchUps {
    /// A request on its way to the shard of its topic.
    struct Request {
        let head: Message.CatchUpRequest
        let key: [UInt8]
        /// The key after which a list continues.
        let after: [UInt8]
        let target: Int

        func send(on shard: inout Shard) {
            let request = PageRequest(head, key: key, after: after, from: shard.shardIndex)
            guard target != shard.shardIndex else { return request.answer(on: &shard) }
            request.withMessage { shard.postMessageCopy($0, to: target) }
        }
    }

    /// Requests a stream's catch-up data, as far as its buffer has space for the pages.
    public static func sendRequests(for stream: SubscriberID, on shard: inout Shard) {
        guard shard[.subscribers].isOpen(stream, in: shard.transport) else { return }
        if shard[.subscribers][stream].isLagging {
            // Send `lagged` only after the client has read all earlier output.
            guard shard[.subscribers][stream].output.heldBytes == 0 else { return }
            SlowSubscribers.reportLag(to: stream, on: &shard)
        }
        guard shard[.subscribers][stream].catchUpCount > 0 else { return }
        for subscription in shard[.subscribers].streams.subscriptions(of: stream) {
            guard shard[.subscribers].mayRequest(for: subscription) else { return }
            while let request = shard.states[.subscribers].nextRequest(
                for: subscription, in: &shard.storage.store, via: shard.transport,
                atMs: shard.turn.wallMs)
            {
                request.send(on: &shard)
            }
        }
    }

    /// Like `sendRequests`, but further pages are bulk work that waits for its tenant's turn.
    @inline(never)
    static func continueCatchUp(of stream: SubscriberID, on shard: inout Shard) {
        guard shard[.subscribers][stream].catchUpCount > 0 else {
            return sendRequests(for: stream, on: &shard)
        }
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        if shard.turn.isBusy, shard.postponeOutputIfNeeded(of: connection) { return }
        let countBefore = shard[.subscribers][stream].requestsInFlight
        shard.beginTimedStep()
        sendRequests(for: stream, on: &shard)
        let hasSent = shard[.subscribers][stream].requestsInFlight > countBefore
        shard.endTimedStep(of: connection, addingNs: hasSent ? Shard.sliceNs : 0)
    }
}

// MARK: Requests

extension Subscribers {
    /// The most catch-up requests in flight for one stream. Their pages have to fit its buffer.
    private static var requestsInFlightMax: Int { 8 }

    /// Pages may fill half of a stream's buffer. The rest is for changes that happen meanwhile:
    /// if one of them finds no space, a list has to begin again.
    fileprivate func mayRequest(for subscription: SubscriptionID) -> Bool {
        let stream = streams.topics[subscription].stream
        // Nothing can be sent before the reply's head, so request only the access checks that the
        // head waits for.
        if self[stream].headWaits, !streams.topics.isSingleKey(subscription) { return false }
        let inFlight = Int(self[stream].requestsInFlight)
        let held = Int(self[stream].output.heldBytes)
        if inFlight == 0, held < 4096 { return true }
        return inFlight < Self.requestsInFlightMax
            && held + (inFlight + 1) * EventPage.bytesMax <= bufferBytes / 2
    }

    /// nil: the subscription has none, or its stream has no space for another page.
    fileprivate mutating func nextRequest(
        for subscription: SubscriptionID, in store: inout Store, via transport: borrowing Transport,
        atMs wallMs: Int64
    ) -> CatchUps.Request? {
        guard !streams.topics[subscription].state.isLive, mayRequest(for: subscription),
            let next = streams.nextRequest(of: subscription)
        else { return nil }
        let stream = streams.topics[subscription].stream
        let subscriber = self[stream]
        var topic = streams.topics.topic(of: subscription)
        var isKeyUnderPrefix = false
        var part: CatchUp.Part? = nil
        var target: Int? = nil
        switch next.step {
        case .staleKey(let key):
            topic = Topic(topic.table, isKey: true, key, hasher: store.keyspace.hasher)
            isKeyUnderPrefix = true
        case .part(let shard, let progress): (target, part) = (shard, progress)
        case nil: break
        }
        let after = part?.after ?? []
        let log = logRequest(
            for: topic, missing: next.missing, isKeyUnderPrefix: isKeyUnderPrefix, of: subscriber,
            in: &store)
        let head = Message.CatchUpRequest(
            connection: subscriber.connection, stream: subscriber.serial,
            subscription: subscription,
            serial: next.serial, missing: next.missing,
            caller: subscriber.credential.caller(atMs: wallMs), isKey: topic.isKey,
            isKeyUnderPrefix: isKeyUnderPrefix, table: topic.table,
            byteCount: UInt32(topic.key.count), afterCount: UInt32(after.count), hash: topic.hash,
            seq: part?.seq ?? 0, tenant: presentTenant(of: stream, in: transport), log: log,
            listPosition: part?.listPosition, endsAtMs: subscriber.credential.endsAtMs)
        return CatchUps.Request(
            head: head, key: topic.key, after: after,
            target: target ?? store.shard(of: topic.key.bytes, in: topic.table))
    }

    /// Asks a key's shard whether its record belongs to another user, which ends the stream. The
    /// subscription goes on meanwhile, because each event is checked by itself.
    mutating func ownerCheck(
        for subscription: SubscriptionID, in store: inout Store, atMs wallMs: Int64
    )
        -> CatchUps.Request
    {
        let subscriber = self[streams.topics[subscription].stream]
        let topic = streams.topics.topic(of: subscription)
        let head = Message.CatchUpRequest(
            connection: subscriber.connection, stream: subscriber.serial,
            subscription: subscription, serial: StreamTable.ownerCheckSerial, missing: .fromNow,
            caller: subscriber.credential.caller(atMs: wallMs), isKey: true,
            isKeyUnderPrefix: false, table: topic.table, byteCount: UInt32(topic.key.count),
            afterCount: 0, hash: topic.hash, seq: 0, tenant: subscriber.tenant, log: nil)
        let target = store.shard(of: topic.key.bytes, in: topic.table)
        return CatchUps.Request(head: head, key: topic.key, after: [], target: target)
    }
}

// MARK: Pages

extension EventPage {
    /// Handles a catch-up page when it reaches the front of the `Arrivals`.
    func apply(on shard: inout Shard) {
        guard Int(head.connection) < shard.transport.slotCount else { return }
        let connection = shard.transport.connection(head.connection)
        guard let stream = connection.subscriber,
            shard[.subscribers].isOpen(stream, in: shard.transport)
        else { return }
        switch shard[.subscribers].streams.accept(self, for: stream) {
        case .ignore: break
        case .endUnavailable:
            shard.recordForcedClose(
                of: connection, because: "The node could not get the present state of a topic")
            Streams.endStream(connection, goesAway: true, on: &shard)
        case .endDenied: Streams.endDeniedStream(connection, stream: stream, on: &shard)
        case .restart:
            SlowSubscribers.restartStream(stream, on: &shard)
            CatchUps.continueCatchUp(of: stream, on: &shard)
        case .refuse:
            let topic = shard[.subscribers].streams.topics.topic(of: head.subscription)
            let reason: ErrorText =
                "Another user owns this record, and only owners may read this table"
            let refusal = RequestRefusal(
                status: .forbidden, message: reason.addingTopic(shard.store.displayText(of: topic)))
            shard.requestServer.refuseStream(stream, with: refusal, on: &shard)
        case .confirmAccess:
            Streams.sendHeadIfAuthorized(to: stream, on: &shard)
            CatchUps.continueCatchUp(of: stream, on: &shard)
        case .send(let isSingleReplay):
            if head.isRefused, !shard[.subscribers][stream].mayGrow,
                let handler = shard.streamHandler(of: connection)
            {
                let reason: StaticString = "Only its owner may read this"
                shard.recordForcedClose(of: connection, because: "\(reason)")
                return handler.endStream(because: reason, mayRetry: false, on: &shard)
            }
            Streams.sendHeadIfAuthorized(to: stream, on: &shard)
            send(to: stream, isSingleReplay: isSingleReplay, on: &shard)
        }
    }

    private func send(to stream: SubscriberID, isSingleReplay: Bool, on shard: inout Shard) {
        if !entries.isEmpty {
            shard.states[.subscribers][stream].didGetEvent(atMs: shard.turn.wallMs)
        }
        if !isSingleReplay { shard[.subscribers].advance(stream, to: head.seq, by: head) }
        if let translator = shard.translator(of: head.connection) {
            return translator.receive(self, for: stream, on: &shard)
        }
        let outcome = head.wantsEntries ? sendEntries(to: stream, on: &shard) : .notOfLog
        if case .ends(let goesAway) = outcome {
            let connection = shard.transport.connection(head.connection)
            return Streams.endStream(connection, goesAway: goesAway, on: &shard)
        }
        if outcome == .notOfLog {
            shard.states[.subscribers].sendEvents(
                of: self, to: stream, isSingleReplay: isSingleReplay, in: &shard.storage.store,
                via: &shard.transport)
        } else {
            shard[.subscribers].becomeCurrentIfDone(stream, after: head)
        }
        CatchUps.continueCatchUp(of: stream, on: &shard)
    }
}

extension Subscribers {
    fileprivate mutating func advance(
        _ stream: SubscriberID, to seq: UInt64, by page: EventPage.Head
    ) {
        streams[stream].advance(to: seq, on: Int(page.from), in: &output.positions)
    }

    /// True: the page was the last that the stream has waited for.
    @discardableResult
    fileprivate mutating func becomeCurrentIfDone(
        _ stream: SubscriberID, after page: EventPage.Head
    )
        -> Bool
    {
        guard self[stream].catchUpCount == 0, !self[stream].isCurrent else { return false }
        advance(stream, to: page.seq, by: page)
        self[stream].becomeCurrent()
        return true
    }

    fileprivate mutating func sendEvents(
        of page: EventPage, to stream: SubscriberID, isSingleReplay: Bool, in store: inout Store,
        via transport: inout Transport
    ) {
        for (index, entry) in page.entries.enumerated() {
            let isLast = index == page.entries.count - 1
            // With one topic on one shard, the client can resume after any of the missed changes.
            if isSingleReplay { advance(stream, to: entry.seq, by: page.head) }
            let withID = isSingleReplay || isLast && self[stream].catchUpCount == 0
            if let logHead = LogEventHead(in: entry.text.bytes) {
                replay(
                    entry, logHead, to: page.head.subscription, withID: withID, in: &store,
                    via: &transport)
            } else if let long = entry.long {
                output.sendLongEvent(
                    long, withID: withID, to: &streams[stream], replies: &store.replyMemory,
                    via: &transport)
            } else if isLast, !withID {
                output.sendUnterminatedEvent(
                    entry.text.bytes, to: &streams[stream], replies: &store.replyMemory,
                    via: &transport)
            } else {
                output.sendEvent(
                    entry.text.bytes, withID: withID, to: &streams[stream],
                    replies: &store.replyMemory, via: &transport)
            }
        }
        guard becomeCurrentIfDone(stream, after: page.head) else { return }
        // Some clients deliver an id without data as an empty message. So a bare id is sent only if
        // the client needs it to resume, or if it ends the previous message.
        let isAwaited = self[stream].skipsInitial || self[stream].output.isUnterminated
        if isAwaited, page.entries.isEmpty || isSingleReplay {
            output.sendID(to: &streams[stream], via: &transport)
        } else if page.entries.isEmpty {
            // Until it learns that nothing more comes, a client shows records that are gone.
            sendHeartbeat(to: stream, in: &store, via: &transport)
        }
    }
}
