import Accounts
import Buffers
import Cluster
import HTTPAPI
import Keyspace
public import Safety
import Storage
import Wire

/// Brings a subscription up to date: requests the missing data from the shards of its topic, and
/// handles their answers.
///
/// A subscription is *live* when it receives changes as they happen. Before that it waits for an
/// answer. The answer is ordered among those changes, so nothing is missed or delivered twice. The
/// subscriptions of a slow client stop being live, and become live again in the same way: when its
/// socket has drained, the newest state of its stale keys is requested.
extension Shard {
    /// The most catch-up requests in flight for one stream. Their answers have to fit its buffer.
    private static let askedMax: UInt16 = 8
    /// The serial of `requestOwnerCheck`. No catch-up request has it.
    private static let ownerCheckSerial: UInt32 = 0

    // MARK: Requesting

    /// Requests a stream's catch-up data, as far as its buffer has room for the answers.
    public mutating func askNext(_ stream: SubscriberID) {
        guard !subscribers[stream].flags.contains(.ended),
            transport.connection(subscribers[stream].connection).state == .open
        else { return }
        if subscribers[stream].flags.contains(.lagging) || subscribers[stream].skipped > 0 {
            // Send `lagged` only after the client has read all earlier output.
            guard subscribers[stream].heldBytes == 0 else { return }
            reportLag(stream)
        }
        guard subscribers[stream].pending > 0 else { return }
        for subscription in subscribers.subscriptions(of: stream) {
            // Nothing can be sent before the reply's head, so request only the access checks that
            // the head waits for.
            if subscribers[stream].flags.contains(.headWaits),
                !subscribers.topics.isOfKey(subscription)
            {
                return
            }
            while !subscribers.topics[subscription].state.isLive, mayAsk(stream) {
                guard askNext(subscription, stream) else { break }
            }
            guard mayAsk(stream) else { return }
        }
    }

    /// Like `askNext`, but further pages are bulk work that waits for its payer's turn.
    @inline(never)
    mutating func continueCatchUp(of stream: SubscriberID) {
        guard subscribers[stream].pending > 0 else { return askNext(stream) }
        let connection = transport.connection(subscribers[stream].connection)
        if turn.isBusy, postponeOutput(of: connection) { return }
        let askedCount = subscribers[stream].asked
        beginStep()
        askNext(stream)
        let hasAsked = subscribers[stream].asked > askedCount
        endStep(of: connection, addingNs: hasAsked ? Self.sliceNs : 0)
    }

    /// Answers may fill half of a stream's buffer. The rest is for changes that happen meanwhile:
    /// if one of them finds no room, a list has to begin again.
    private mutating func mayAsk(_ stream: SubscriberID) -> Bool {
        let asked = subscribers[stream].asked
        let held = Int(subscribers[stream].heldBytes)
        if asked == 0, held < 4096 { return true }
        return asked < Self.askedMax
            && held + (Int(asked) + 1) * EventPage.bytesMax <= settings.streamBufferBytes / 2
    }

    /// Sends the next request of a subscription. False: it has none.
    private mutating func askNext(_ subscription: SubscriptionID, _ stream: SubscriberID) -> Bool {
        let state = subscribers.topics[subscription].state
        let topic = subscribers.topics.topic(of: subscription)
        guard let catchUp = subscribers.catchUps[subscription] else {
            guard state.isWaiting else { return false }
            let serial = subscribers.nextAskSerial()
            subscribers.topics[subscription].state = state.asked(serial)
            // Before the head is sent, the only question is whether the client may read the record.
            let isHeld = subscribers[stream].flags.contains(.headWaits)
            ask(
                stream, subscription, serial, isHeld ? .fromNow : state.missing, topic, after: [],
                seq: 0, of: store.shard(of: topic.key.bytes, in: topic.table))
            return true
        }
        if catchUp.missing == .stale {
            guard let key = catchUp.stale.first(where: { $0.value == 0 })?.key else { return false }
            let serial = subscribers.nextAskSerial()
            catchUp.stale[key] = serial
            let staleKey = Topic(topic.table, isKey: true, key, store.keyspace.hashing)
            let shard = store.shard(of: key.bytes, in: topic.table)
            ask(
                stream, subscription, serial, .stale, staleKey, after: [], seq: 0, of: shard,
                isKeyUnderPrefix: true)
            return true
        }
        for shard in 0..<catchUp.parts.count where catchUp.parts[shard].state == .waiting {
            let serial = subscribers.nextAskSerial()
            catchUp.parts[shard].state = .asked
            catchUp.parts[shard].serial = serial
            let part = catchUp.parts[shard]
            ask(
                stream, subscription, serial, catchUp.missing, topic, after: part.after,
                seq: part.seq, of: shard, place: part.place)
            return true
        }
        return false
    }

    private mutating func ask(
        _ stream: SubscriberID, _ subscription: SubscriptionID, _ serial: UInt32,
        _ missing: SubscriptionState.Missing,
        _ topic: Topic, after: [UInt8], seq: UInt64, of shard: Int,
        isKeyUnderPrefix: Bool = false, place: ListPlace? = nil
    ) {
        subscribers[stream].asked += 1
        let head = Message.Ask(
            connection: subscribers[stream].connection, stream: subscribers[stream].serial,
            subscription: subscription, serial: serial, missing: missing,
            caller: subscribers[stream].credential.caller(atMs: turn.wallMs),
            isKey: topic.isKey, isKeyUnderPrefix: isKeyUnderPrefix, table: topic.table,
            byteCount: UInt32(topic.key.count),
            afterCount: UInt32(after.count), hash: topic.hash, seq: seq,
            payer: payer(of: transport.connection(subscribers[stream].connection)),
            log: logRequest(topic, missing, isKeyUnderPrefix: isKeyUnderPrefix, stream),
            place: place,
            endsAtMs: subscribers[stream].credential.endsAtMs)
        post(head, about: topic, after: after, to: shard)
    }

    /// Asks a key's shard whether its record belongs to another user, which ends the stream. The
    /// subscription goes on meanwhile, because each event is checked by itself.
    mutating func requestOwnerCheck(for subscription: SubscriptionID) {
        let subscriber = subscribers[subscribers.topics[subscription].stream]
        let topic = subscribers.topics.topic(of: subscription)
        let head = Message.Ask(
            connection: subscriber.connection, stream: subscriber.serial,
            subscription: subscription, serial: Self.ownerCheckSerial, missing: .fromNow,
            caller: subscriber.credential.caller(atMs: turn.wallMs), isKey: true,
            isKeyUnderPrefix: false, table: topic.table, byteCount: UInt32(topic.key.count),
            afterCount: 0, hash: topic.hash, seq: 0, payer: subscriber.payer, log: nil)
        post(head, about: topic, after: [], to: store.shard(of: topic.key.bytes, in: topic.table))
    }

    private mutating func post(
        _ head: Message.Ask, about topic: Topic, after: [UInt8], to shard: Int
    ) {
        guard shard != number else {
            return answer(head, topic.key, after: after, from: shard)
        }
        withMessage(head, topic.key, after) { $0.postCopy($1, to: shard) }
    }

    /// A request in the form in which it travels between shards.
    mutating func withMessage(
        _ ask: Message.Ask, _ bytes: [UInt8], _ after: [UInt8],
        _ body: (inout Shard, MessageView) -> Void
    ) {
        ask.withMessage(bodyCount: bytes.count + after.count) {
            $0.write(bytes.bytes)
            $0.write(after.bytes)
        } use: {
            body(&self, $0)
        }
    }

    // MARK: Receiving

    /// Handles a catch-up answer when it reaches the front of the event queue.
    mutating func applyCatchUpPage(_ page: EventPage) {
        let head = page.head
        guard Int(head.connection) < transport.slotCount,
            case .events(let stream) = transport.connection(head.connection).stream,
            transport.connection(head.connection).state == .open
        else { return }
        guard subscribers[stream].serial == head.stream,
            !subscribers[stream].flags.contains(.ended)
        else { return }
        let subscription = head.subscription
        // The client may have unsubscribed while the page was on its way.
        guard subscribers.topics.contains(subscription),
            subscribers.topics[subscription].stream == stream
        else { return }
        let state = subscribers.topics[subscription].state
        let connection = transport.connection(head.connection)
        invariant(
            subscribers[stream].pending <= subscribers[stream].subscriptionCount,
            "more subscriptions catch up than there are")
        if head.serial == Self.ownerCheckSerial {
            if head.isUnavailable { return endUnavailableStream(connection) }
            if head.isRefused { endDeniedStream(connection) }
            return
        }
        var isSingleReplay = false

        if let catchUp = subscribers.catchUps[subscription] {
            guard isAwaited(catchUp, head) else { return }
            subscribers[stream].asked -= 1
            if head.isUnavailable { return endUnavailableStream(connection) }
            if head.isForgotten {
                restart(stream)
                return continueCatchUp(of: stream)
            }
            continueCatchUp(catchUp, page)
            isSingleReplay =
                catchUp.missing == .replay && subscribers[stream].subscriptionCount == 1
                && !subscribers[stream].spansShards
            if isDone(catchUp) {
                subscribers.catchUps[subscription] = nil
                subscribers.topics[subscription].state = .live
                subscribers[stream].pending -= 1
            }
        } else {
            guard state.isAsked, state.serial == head.serial else { return }
            subscribers[stream].asked -= 1
            if head.isUnavailable { return endUnavailableStream(connection) }
            if subscribers[stream].flags.contains(.headWaits), !head.wantsEntries {
                if head.isRefused { return refuseStream(stream, forOwnerOf: head.subscription) }
                subscribers.topics[subscription].state = state.checked
                sendHeadIfChecked(stream)
                return continueCatchUp(of: stream)
            }
            let next = head.isLast ? SubscriptionState.live : SubscriptionState(waitingFor: .stale)
            subscribers.topics[subscription].state = next
            if head.isLast { subscribers[stream].pending -= 1 }
        }
        if head.isRefused, !subscribers[stream].mayGrow, let handler = streamHandler(of: connection)
        {
            let reason: StaticString = "Only its owner may read this"
            recordEnding(connection, because: "\(reason)")
            return handler.endStream(because: reason, mayRetry: false, on: &self)
        }
        sendHeadIfChecked(stream)
        sendPage(page, to: stream, isSingleReplay: isSingleReplay)
    }

    /// `isSingleReplay`: the page has missed changes of the stream's only topic, on its only shard.
    private mutating func sendPage(_ page: EventPage, to stream: SubscriberID, isSingleReplay: Bool)
    {
        let head = page.head
        if !page.entries.isEmpty { subscribers[stream].lastEventMs = turn.wallMs }
        let isCurrent = subscribers[stream].pending == 0
        if !isSingleReplay { subscribers.advance(stream, to: head.seq, on: Int(head.from)) }
        if let translator = translator(of: stream) {
            return translatePage(page, for: translator, stream)
        }

        let isOfLog = head.wantsEntries && applyEntries(page, stream)
        if isOfLog, head.endsStream { return }

        for (index, entry) in page.entries.enumerated() where !isOfLog {
            let isLast = index == page.entries.count - 1
            // With one topic on one shard, the client can resume after any of the missed changes.
            if isSingleReplay { subscribers.advance(stream, to: entry.seq, on: Int(head.from)) }
            let withID = isSingleReplay || isCurrent && isLast
            if let logHead = LogEventHead(in: entry.text.bytes) {
                replay(logHead, entry, to: head.subscription, stream, withID: withID)
            } else if let long = entry.long {
                sendEvent(stream, long, withID: withID)
            } else if isLast, !withID {
                sendEvent(unended: entry.text.bytes, stream)
            } else {
                sendEvent(stream, entry.text.bytes, withID: withID)
            }
        }
        if isCurrent, !subscribers[stream].flags.contains(.isCurrent) {
            subscribers.advance(stream, to: head.seq, on: Int(head.from))
            subscribers[stream].flags.insert(.isCurrent)
            // Some clients deliver an id without data as an empty message. So a bare id is sent
            // only if the client needs it to resume, or if it ends the previous message.
            let isAwaited = !subscribers[stream].flags.isDisjoint(with: [
                .skipsInitial, .isUnended,
            ])
            if isAwaited, !isOfLog, page.entries.isEmpty || isSingleReplay {
                sendID(stream)
            } else if !isOfLog, page.entries.isEmpty {
                // Until it learns that nothing more comes, a client shows records that are gone.
                sendHeartbeat(stream)
            }
        }
        continueCatchUp(of: stream)
    }

    private mutating func refuseStream(
        _ stream: SubscriberID, forOwnerOf subscription: SubscriptionID
    ) {
        let topic = store.text(of: subscribers.topics.topic(of: subscription))
        let reason: ErrorText = "Another user owns this record, and only owners may read this table"
        refuseStream(stream, RequestRefusal(status: .forbidden, message: reason.naming(topic)))
    }

    private mutating func endUnavailableStream(_ connection: Connection) {
        recordEnding(connection, because: "The node could not get the present state of a topic")
        endStream(connection, goesAway: true)
    }

    private mutating func isAwaited(_ catchUp: CatchUp, _ head: EventPage.Head) -> Bool {
        if catchUp.missing == .stale {
            guard head.isKeyUnderPrefix else { return false }
            return catchUp.stale.contains { $0.value == head.serial }
        }
        let part = catchUp.parts[Int(head.from)]
        return part.state == .asked && part.serial == head.serial
    }

    private mutating func isDone(_ catchUp: CatchUp) -> Bool {
        if catchUp.missing == .stale { return catchUp.stale.isEmpty }
        return catchUp.parts.allSatisfy { $0.state == .live }
    }

    private mutating func continueCatchUp(_ catchUp: CatchUp, _ page: EventPage) {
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
        if head.place?.current.isEmpty == true { catchUp.parts[from].after = [] }
        catchUp.parts[from].place = head.place
        catchUp.parts[from].seq = head.seq
    }

}
