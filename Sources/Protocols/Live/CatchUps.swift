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
/// handles the pages that come back.
///
/// A subscription is *live* when it receives changes as they happen. Before that it waits for a
/// catch-up page. The page is ordered among those changes, so nothing is missed or delivered twice.
/// The subscriptions of a slow client stop being live, and become live again in the same way: when
/// its socket has drained, the newest state of its stale keys is requested.
public enum CatchUps {
    /// The most catch-up requests in flight for one stream. Their pages have to fit its buffer.
    private static let requestsInFlightMax: UInt16 = 8
    /// The serial of `requestOwnerCheck`. No catch-up request has it.
    private static let ownerCheckSerial: UInt32 = 0

    // MARK: Requesting

    /// Requests a stream's catch-up data, as far as its buffer has space for the pages.
    public static func sendRequests(for stream: SubscriberID, on shard: inout Shard) {
        guard !shard[.subscribers][stream].flags.contains(.ended),
            shard.transport.connection(shard[.subscribers][stream].connection).state == .open
        else { return }
        if shard[.subscribers][stream].flags.contains(.lagging)
            || shard[.subscribers][stream].skipped > 0
        {
            // Send `lagged` only after the client has read all earlier output.
            guard shard[.subscribers][stream].heldBytes == 0 else { return }
            SlowSubscribers.reportLag(to: stream, on: &shard)
        }
        guard shard[.subscribers][stream].catchUpCount > 0 else { return }
        for subscription in shard[.subscribers].subscriptions(of: stream) {
            // Nothing can be sent before the reply's head, so request only the access checks that
            // the head waits for.
            if shard[.subscribers][stream].flags.contains(.headWaits),
                !shard[.subscribers].topics.isSingleKey(subscription)
            {
                return
            }
            while !shard[.subscribers].topics[subscription].state.isLive,
                maySendRequest(for: stream, on: &shard)
            {
                guard sendNextRequest(for: subscription, of: stream, on: &shard) else { break }
            }
            guard maySendRequest(for: stream, on: &shard) else { return }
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

    /// Pages may fill half of a stream's buffer. The rest is for changes that happen meanwhile:
    /// if one of them finds no space, a list has to begin again.
    private static func maySendRequest(for stream: SubscriberID, on shard: inout Shard) -> Bool {
        let inFlight = shard[.subscribers][stream].requestsInFlight
        let held = Int(shard[.subscribers][stream].heldBytes)
        if inFlight == 0, held < 4096 { return true }
        return inFlight < requestsInFlightMax
            && held + (Int(inFlight) + 1) * EventPage.bytesMax <= shard.settings.streamBufferBytes
                / 2
    }

    /// Sends the next request of a subscription. False: it has none.
    private static func sendNextRequest(
        for subscription: SubscriptionID, of stream: SubscriberID, on shard: inout Shard
    ) -> Bool {
        let state = shard[.subscribers].topics[subscription].state
        let topic = shard[.subscribers].topics.topic(of: subscription)
        guard let catchUp = shard[.subscribers].catchUps[subscription] else {
            guard state.isWaiting else { return false }
            let serial = shard[.subscribers].nextRequestSerial()
            shard[.subscribers].topics[subscription].state = state.requested(serial: serial)
            // Before the head is sent, the only question is whether the client may read the record.
            let isHeld = shard[.subscribers][stream].flags.contains(.headWaits)
            sendRequest(
                for: stream, subscription: subscription, serial: serial,
                missing: isHeld ? .fromNow : state.missing, topic: topic, after: [], seq: 0,
                to: shard.store.shard(of: topic.key.bytes, in: topic.table), on: &shard)
            return true
        }
        if catchUp.missing == .stale {
            guard let key = catchUp.stale.first(where: { $0.value == 0 })?.key else { return false }
            let serial = shard[.subscribers].nextRequestSerial()
            catchUp.stale[key] = serial
            let staleKey = Topic(topic.table, isKey: true, key, hasher: shard.store.keyspace.hasher)
            let target = shard.store.shard(of: key.bytes, in: topic.table)
            sendRequest(
                for: stream, subscription: subscription, serial: serial, missing: .stale,
                topic: staleKey, after: [], seq: 0, to: target, isKeyUnderPrefix: true, on: &shard)
            return true
        }
        for target in 0..<catchUp.parts.count where catchUp.parts[target].state == .waiting {
            let serial = shard[.subscribers].nextRequestSerial()
            catchUp.parts[target].state = .requested
            catchUp.parts[target].serial = serial
            let part = catchUp.parts[target]
            sendRequest(
                for: stream, subscription: subscription, serial: serial, missing: catchUp.missing,
                topic: topic, after: part.after, seq: part.seq, to: target,
                listPosition: part.listPosition, on: &shard)
            return true
        }
        return false
    }

    private static func sendRequest(
        for stream: SubscriberID, subscription: SubscriptionID, serial: UInt32,
        missing: SubscriptionState.Missing, topic: Topic, after: [UInt8], seq: UInt64,
        to target: Int, isKeyUnderPrefix: Bool = false, listPosition: ListPosition? = nil,
        on shard: inout Shard
    ) {
        shard[.subscribers][stream].requestsInFlight += 1
        let head = Message.CatchUpRequest(
            connection: shard[.subscribers][stream].connection,
            stream: shard[.subscribers][stream].serial, subscription: subscription, serial: serial,
            missing: missing,
            caller: shard[.subscribers][stream].credential.caller(atMs: shard.turn.wallMs),
            isKey: topic.isKey, isKeyUnderPrefix: isKeyUnderPrefix, table: topic.table,
            byteCount: UInt32(topic.key.count), afterCount: UInt32(after.count), hash: topic.hash,
            seq: seq,
            tenant: shard.tenant(
                of: shard.transport.connection(shard[.subscribers][stream].connection)),
            log: LogFollowing.makeLogRequest(
                for: topic, missing: missing, isKeyUnderPrefix: isKeyUnderPrefix, stream: stream,
                on: &shard), listPosition: listPosition,
            endsAtMs: shard[.subscribers][stream].credential.endsAtMs)
        sendRequestToShard(head, about: topic, after: after, to: target, on: &shard)
    }

    /// Asks a key's shard whether its record belongs to another user, which ends the stream. The
    /// subscription goes on meanwhile, because each event is checked by itself.
    static func requestOwnerCheck(for subscription: SubscriptionID, on shard: inout Shard) {
        let subscriber = shard[.subscribers][shard[.subscribers].topics[subscription].stream]
        let topic = shard[.subscribers].topics.topic(of: subscription)
        let head = Message.CatchUpRequest(
            connection: subscriber.connection, stream: subscriber.serial,
            subscription: subscription, serial: ownerCheckSerial, missing: .fromNow,
            caller: subscriber.credential.caller(atMs: shard.turn.wallMs), isKey: true,
            isKeyUnderPrefix: false, table: topic.table, byteCount: UInt32(topic.key.count),
            afterCount: 0, hash: topic.hash, seq: 0, tenant: subscriber.tenant, log: nil)
        sendRequestToShard(
            head, about: topic, after: [],
            to: shard.store.shard(of: topic.key.bytes, in: topic.table), on: &shard)
    }

    private static func sendRequestToShard(
        _ head: Message.CatchUpRequest, about topic: Topic, after: [UInt8], to target: Int,
        on shard: inout Shard
    ) {
        let request = PageRequest(head, key: topic.key, after: after, from: shard.shardIndex)
        guard target != shard.shardIndex else { return request.answer(on: &shard) }
        request.withMessage { shard.postMessageCopy($0, to: target) }
    }

    // MARK: Receiving

    /// Handles a catch-up page when it reaches the front of the event queue.
    static func applyCatchUpPage(_ page: EventPage, on shard: inout Shard) {
        let head = page.head
        guard Int(head.connection) < shard.transport.slotCount,
            case .events(let stream) = shard.transport.connection(head.connection).stream,
            shard.transport.connection(head.connection).state == .open
        else { return }
        guard shard[.subscribers][stream].serial == head.stream,
            !shard[.subscribers][stream].flags.contains(.ended)
        else { return }
        let subscription = head.subscription
        // The client may have unsubscribed while the page was on its way.
        guard shard[.subscribers].topics.contains(subscription),
            shard[.subscribers].topics[subscription].stream == stream
        else { return }
        let state = shard[.subscribers].topics[subscription].state
        let connection = shard.transport.connection(head.connection)
        invariant(
            shard[.subscribers][stream].catchUpCount
                <= shard[.subscribers][stream].subscriptionCount,
            "more subscriptions catch up than there are")
        if head.serial == ownerCheckSerial {
            if head.isUnavailable { return endUnavailableStream(connection, on: &shard) }
            if head.isRefused { Streams.endDeniedStream(connection, on: &shard) }
            return
        }
        var isSingleReplay = false

        if let catchUp = shard[.subscribers].catchUps[subscription] {
            guard isAwaitingPage(catchUp, head: head) else { return }
            shard[.subscribers][stream].requestsInFlight -= 1
            if head.isUnavailable { return endUnavailableStream(connection, on: &shard) }
            if head.isHistoryGone {
                SlowSubscribers.restartStream(stream, on: &shard)
                return continueCatchUp(of: stream, on: &shard)
            }
            recordProgress(of: catchUp, after: page)
            isSingleReplay =
                catchUp.missing == .replay && shard[.subscribers][stream].subscriptionCount == 1
                && !shard[.subscribers][stream].spansShards
            if isDone(catchUp) {
                shard[.subscribers].catchUps[subscription] = nil
                shard[.subscribers].topics[subscription].state = .live
                shard[.subscribers][stream].catchUpCount -= 1
            }
        } else {
            guard state.isRequested, state.serial == head.serial else { return }
            shard[.subscribers][stream].requestsInFlight -= 1
            if head.isUnavailable { return endUnavailableStream(connection, on: &shard) }
            if shard[.subscribers][stream].flags.contains(.headWaits), !head.wantsEntries {
                if head.isRefused {
                    return refuseStream(stream, forOwnerOf: head.subscription, on: &shard)
                }
                shard[.subscribers].topics[subscription].state = state.checked
                Streams.sendHeadIfAuthorized(to: stream, on: &shard)
                return continueCatchUp(of: stream, on: &shard)
            }
            let next = head.isLast ? SubscriptionState.live : SubscriptionState(waitingFor: .stale)
            shard[.subscribers].topics[subscription].state = next
            if head.isLast { shard[.subscribers][stream].catchUpCount -= 1 }
        }
        if head.isRefused, !shard[.subscribers][stream].mayGrow,
            let handler = shard.streamHandler(of: connection)
        {
            let reason: StaticString = "Only its owner may read this"
            shard.recordForcedClose(of: connection, because: "\(reason)")
            return handler.endStream(because: reason, mayRetry: false, on: &shard)
        }
        Streams.sendHeadIfAuthorized(to: stream, on: &shard)
        sendPage(page, to: stream, isSingleReplay: isSingleReplay, on: &shard)
    }

    /// `isSingleReplay`: the page has missed changes of the stream's only topic, on its only shard.
    private static func sendPage(
        _ page: EventPage, to stream: SubscriberID, isSingleReplay: Bool, on shard: inout Shard
    ) {
        let head = page.head
        if !page.entries.isEmpty { shard[.subscribers][stream].lastEventMs = shard.turn.wallMs }
        let isCurrent = shard[.subscribers][stream].catchUpCount == 0
        if !isSingleReplay {
            shard[.subscribers].advancePosition(of: stream, to: head.seq, on: Int(head.from))
        }
        if let translator = Translation.translator(of: stream, on: &shard) {
            return Translation.translatePage(page, for: translator, stream: stream, on: &shard)
        }

        let isOfLog = head.wantsEntries && LogFollowing.sendLogPage(page, to: stream, on: &shard)
        if isOfLog, head.endsStream || shard[.subscribers][stream].flags.contains(.ended) { return }

        for (index, entry) in page.entries.enumerated() where !isOfLog {
            let isLast = index == page.entries.count - 1
            // With one topic on one shard, the client can resume after any of the missed changes.
            if isSingleReplay {
                shard[.subscribers].advancePosition(of: stream, to: entry.seq, on: Int(head.from))
            }
            let withID = isSingleReplay || isCurrent && isLast
            if let logHead = LogEventHead(in: entry.text.bytes) {
                LogFollowing.replayEntry(
                    logHead, entry: entry, to: head.subscription, stream: stream, withID: withID,
                    on: &shard)
            } else if let long = entry.long {
                StreamOutput.sendLongEvent(to: stream, bytes: long, withID: withID, on: &shard)
            } else if isLast, !withID {
                StreamOutput.sendUnterminatedEvent(entry.text.bytes, to: stream, on: &shard)
            } else {
                StreamOutput.sendEvent(
                    to: stream, text: entry.text.bytes, withID: withID, on: &shard)
            }
        }
        if isCurrent, !shard[.subscribers][stream].flags.contains(.isCurrent) {
            shard[.subscribers].advancePosition(of: stream, to: head.seq, on: Int(head.from))
            shard[.subscribers][stream].flags.insert(.isCurrent)
            // Some clients deliver an id without data as an empty message. So a bare id is sent
            // only if the client needs it to resume, or if it ends the previous message.
            let isAwaited = !shard[.subscribers][stream].flags.isDisjoint(with: [
                .skipsInitial, .isUnterminated,
            ])
            if isAwaited, !isOfLog, page.entries.isEmpty || isSingleReplay {
                StreamOutput.sendID(to: stream, on: &shard)
            } else if !isOfLog, page.entries.isEmpty {
                // Until it learns that nothing more comes, a client shows records that are gone.
                StreamOutput.sendHeartbeat(to: stream, on: &shard)
            }
        }
        continueCatchUp(of: stream, on: &shard)
    }

    private static func refuseStream(
        _ stream: SubscriberID, forOwnerOf subscription: SubscriptionID, on shard: inout Shard
    ) {
        let topic = shard.store.displayText(of: shard[.subscribers].topics.topic(of: subscription))
        let reason: ErrorText = "Another user owns this record, and only owners may read this table"
        shard.requestServer.refuseStream(
            stream, with: RequestRefusal(status: .forbidden, message: reason.addingTopic(topic)),
            on: &shard)
    }

    private static func endUnavailableStream(_ connection: Connection, on shard: inout Shard) {
        shard.recordForcedClose(
            of: connection, because: "The node could not get the present state of a topic")
        Streams.endStream(connection, goesAway: true, on: &shard)
    }

    private static func isAwaitingPage(_ catchUp: CatchUp, head: EventPage.Head) -> Bool {
        if catchUp.missing == .stale {
            guard head.isKeyUnderPrefix else { return false }
            return catchUp.stale.contains { $0.value == head.serial }
        }
        let part = catchUp.parts[Int(head.from)]
        return part.state == .requested && part.serial == head.serial
    }

    private static func isDone(_ catchUp: CatchUp) -> Bool {
        if catchUp.missing == .stale { return catchUp.stale.isEmpty }
        return catchUp.parts.allSatisfy { $0.state == .live }
    }

    private static func recordProgress(of catchUp: CatchUp, after page: EventPage) {
        let head = page.head
        let last = page.lastKey
        if catchUp.missing == .stale {
            // A log may take several pages.
            catchUp.stale[last] = head.isLast ? nil : 0
            if head.isLast { catchUp.held?.shrink(by: CatchUp.staleKeyBytes + last.count) }
            return
        }
        let from = Int(head.from)
        catchUp.parts[from].state = head.isLast ? .live : .waiting
        if !last.isEmpty { catchUp.parts[from].after = last }
        if head.listPosition?.current.isEmpty == true { catchUp.parts[from].after = [] }
        catchUp.parts[from].listPosition = head.listPosition
        catchUp.parts[from].seq = head.seq
    }
}
