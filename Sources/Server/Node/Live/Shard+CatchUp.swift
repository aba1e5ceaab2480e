import Accounts
import HTTPAPI
import Safety
import Storage
import Buffers
import Cluster
import Keyspace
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

    // MARK: Requesting

    /// Requests a stream's catch-up data, as far as its buffer has room for the answers.
    mutating func askNext(_ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        guard unsafe !stream.pointee.flags.contains(.ended),
            unsafe transport.line(stream.pointee.connection).state == .open
        else { return }
        if unsafe stream.pointee.flags.contains(.lagging) || stream.pointee.skipped > 0 {
            // Send `lagged` only after the client has read all earlier output.
            guard unsafe stream.pointee.heldBytes == 0 else { return }
            reportLag(number)
        }
        guard unsafe stream.pointee.pending > 0 else { return }
        var subscription = unsafe stream.pointee.firstSubscription
        while subscription != TopicIndex.none {
            // Nothing can be sent before the reply's head, so request only the access checks that
            // the head waits for.
            if unsafe stream.pointee.flags.contains(.headWaits),
                !live.subscribers.topics.topic(of: subscription).isKey
            {
                return
            }
            while unsafe mayAsk(stream) {
                guard askNext(subscription, number) else { break }
            }
            guard unsafe mayAsk(stream) else { return }
            subscription = unsafe live.subscribers.topics.subscription(subscription).pointee
                .nextOfStream
        }
    }

    /// Answers may fill half of a stream's buffer. The rest is for changes that happen meanwhile:
    /// if one of them finds no room, a list has to begin again.
    private mutating func mayAsk(_ stream: UnsafeMutablePointer<Subscriber>) -> Bool {
        let asked = unsafe stream.pointee.asked
        let held = unsafe Int(stream.pointee.heldBytes)
        if asked == 0, held < 4096 { return true }
        return asked < Self.askedMax
            && held + (Int(asked) + 1) * EventPage.bytesMax <= settings.streamBufferBytes / 2
    }

    /// Sends the next request of a subscription. False: it has none.
    private mutating func askNext(_ listener: UInt32, _ number: UInt32) -> Bool {
        let subscription = unsafe live.subscribers.topics.subscription(listener)
        let state = unsafe SubscriptionState(rawValue: subscription.pointee.state)
        let topic = live.subscribers.topics.topic(of: listener)
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        guard let catchUp = unsafe CatchUp.of(subscription) else {
            guard state.isWaiting else { return false }
            let serial = live.subscribers.nextAskSerial()
            unsafe subscription.pointee.state = state.asked(serial).rawValue
            // Before the head is sent, the only question is whether the client may read the record.
            let isHeld = unsafe live.subscribers.slots.place(number).pointee.flags.contains(
                .headWaits)
            unsafe ask(
                number, listener, serial, isHeld ? .fromNow : state.missing, topic, after: none,
                seq: 0, of: store.shard(of: topic.bytes.bytes, in: topic.table))
            return true
        }
        if catchUp.missing == .stale {
            guard let key = catchUp.stale.first(where: { $0.value == 0 })?.key else { return false }
            let serial = live.subscribers.nextAskSerial()
            catchUp.stale[key] = serial
            unsafe key.withUnsafeBytes { bytes in
                let one = unsafe Topic(
                    topic.table, isKey: true, bytes, store.keyspace.hashing)
                unsafe ask(
                    number, listener, serial, .stale, one, after: none, seq: 0,
                    of: store.shard(of: bytes.bytes, in: topic.table), isOfKey: true)
            }
            return true
        }
        for shard in 0..<catchUp.parts.count where catchUp.parts[shard].state == .waiting {
            let serial = live.subscribers.nextAskSerial()
            catchUp.parts[shard].state = .asked
            catchUp.parts[shard].serial = serial
            let after = catchUp.parts[shard].after
            unsafe after.withUnsafeBytes { after in
                unsafe ask(
                    number, listener, serial, catchUp.missing, topic, after: after,
                    seq: catchUp.parts[shard].seq, of: shard, place: catchUp.parts[shard].place)
            }
            return true
        }
        return false
    }

    private mutating func ask(
        _ number: UInt32, _ listener: UInt32, _ serial: UInt32,
        _ missing: SubscriptionState.Missing,
        _ topic: Topic, after: UnsafeRawBufferPointer, seq: UInt64, of shard: Int,
        isOfKey: Bool = false, place: ListPlace? = nil
    ) {
        let stream = unsafe live.subscribers.slots.place(number)
        unsafe stream.pointee.asked += 1
        let head = unsafe Message.Ask(
            connection: stream.pointee.connection, stream: stream.pointee.serial,
            subscription: listener, serial: serial, missing: missing,
            asker: stream.pointee.credential.asker(atMs: turn.wallMs),
            isKey: topic.isKey, isOfKey: isOfKey, table: topic.table,
            byteCount: UInt32(topic.bytes.count),
            afterCount: UInt32(after.count), hash: topic.hash, seq: seq,
            payer: payer(of: transport.line(stream.pointee.connection)),
            log: wish(topic, missing, isOfKey: isOfKey, number), place: place,
            endsAtMs: stream.pointee.credential.endsAtMs)
        guard shard != self.number else {
            return unsafe answer(head, topic.bytes, after: after, from: shard)
        }
        unsafe withMessage(head, topic.bytes, after) { $0.postCopy($1, to: shard) }
    }

    /// A request in the form in which it travels between shards.
    mutating func withMessage(
        _ ask: Message.Ask, _ bytes: UnsafeRawBufferPointer, _ after: UnsafeRawBufferPointer,
        _ body: (inout Shard, MessageView) -> Void
    ) {
        ask.withMessage(bodyCount: bytes.count + after.count) {
            unsafe $0.write(bytes)
            unsafe $0.write(after)
        } use: {
            body(&self, $0)
        }
    }

    // MARK: Receiving

    /// Handles a catch-up answer when it reaches the front of the event queue.
    mutating func applyCatchUpPage(_ memory: UnsafeMutableRawPointer) {
        let head = unsafe memory.load(as: EventPage.Head.self)
        guard Int(head.connection) < transport.slotCount,
            case .events(let number) = transport.line(head.connection).stream,
            transport.line(head.connection).state == .open
        else { return }
        let stream = unsafe live.subscribers.slots.place(number)
        guard unsafe stream.pointee.serial == head.stream,
            unsafe !stream.pointee.flags.contains(.ended)
        else { return }
        let subscription = unsafe live.subscribers.topics.subscription(head.subscription)
        let state = unsafe SubscriptionState(rawValue: subscription.pointee.state)
        var entries = unsafe EventPage.Entries(memory)
        let line = transport.line(head.connection)
        var single = false

        if let catchUp = unsafe CatchUp.of(subscription) {
            guard isAwaited(catchUp, head, entries) else { return }
            unsafe stream.pointee.asked -= 1
            if head.isUnavailable { return endUnavailableStream(line) }
            if head.isForgotten {
                restart(number)
                return askNext(number)
            }
            unsafe continueCatchUp(catchUp, head, memory)
            single =
                unsafe catchUp.missing == .replay && stream.pointee.subscriptionCount == 1
                && stream.pointee.positions == nil
            if isDone(catchUp) {
                unsafe CatchUp.release(subscription)
                unsafe subscription.pointee.state = SubscriptionState.live.rawValue
                unsafe stream.pointee.pending -= 1
            }
        } else {
            guard state.isAsked, state.serial == head.serial else { return }
            unsafe stream.pointee.asked -= 1
            if head.isUnavailable { return endUnavailableStream(line) }
            if unsafe stream.pointee.flags.contains(.headWaits), !head.wantsEntries {
                if head.isRefused { return refuseStream(number, forOwnerOf: head.subscription) }
                unsafe subscription.pointee.state = state.checked.rawValue
                sendHeadIfChecked(number)
                return askNext(number)
            }
            let next = head.isLast ? SubscriptionState.live : SubscriptionState(waitingFor: .stale)
            unsafe subscription.pointee.state = next.rawValue
            if head.isLast { unsafe stream.pointee.pending -= 1 }
        }
        if head.isRefused, case .webSocket(let session) = line.session,
            http.sockets[session].purpose == .events
        {
            let reason: StaticString = "Only its owner may read this"
            recordEnding(line, because: "\(reason)")
            return end(line, session, .policyViolation, reason)
        }
        sendHeadIfChecked(number)
        if head.entryCount > 0 { unsafe stream.pointee.lastEventMs = turn.wallMs }
        let isCurrent = unsafe stream.pointee.pending == 0
        if !single { unsafe recordPosition(stream, head.from, head.seq) }
        if let translator = translator(of: number) {
            return unsafe translatePage(memory, for: translator, number)
        }

        let isOfLog = unsafe head.wantsEntries && applyEntries(memory, head, number)
        if isOfLog, head.endsStream { return }

        var left = head.entryCount
        while !isOfLog, let entry = entries.next() {
            left -= 1
            // With one topic on one shard, the client can resume after any of the missed changes.
            if single { unsafe recordPosition(stream, head.from, entry.seq) }
            let withID = single || isCurrent && left == 0
            if let logHead = unsafe LogEventHead(in: entry.text) {
                replay(logHead, entry, to: head.subscription, number, withID: withID)
            } else if let long = unsafe entry.long {
                unsafe sendEvent(number, SharedBytes.at(long), withID: withID)
            } else if left == 0, !withID {
                unsafe sendEvent(unended: entry.text, number)
            } else {
                unsafe sendEvent(number, entry.text, withID: withID)
            }
        }
        if isCurrent, unsafe !stream.pointee.flags.contains(.isCurrent) {
            unsafe recordPosition(stream, head.from, head.seq)
            unsafe stream.pointee.flags.insert(.isCurrent)
            // Some clients deliver an id without data as an empty message. So a bare id is sent
            // only if the client needs it to resume, or if it ends the previous message.
            let isAwaited = unsafe !stream.pointee.flags.isDisjoint(with: [
                .skipsInitial, .isUnended,
            ])
            if isAwaited, !isOfLog, head.entryCount == 0 || single {
                sendID(number)
            } else if !isOfLog, head.entryCount == 0 {
                // Until it learns that nothing more comes, a client shows records that are gone.
                sendHeartbeat(number)
            }
        }
        askNext(number)
    }

    private mutating func refuseStream(_ number: UInt32, forOwnerOf subscription: UInt32) {
        let topic = store.text(of: live.subscribers.topics.topic(of: subscription))
        let reason: ErrorText = "Another user owns this record, and only owners may read this table"
        refuseStream(number, RequestRefusal(status: .forbidden, sentence: reason.naming(topic)))
    }

    private mutating func endUnavailableStream(_ line: Line) {
        recordEnding(line, because: "The node could not get the present state of a topic")
        endStream(line, goesAway: true)
    }

    private mutating func isAwaited(
        _ catchUp: CatchUp, _ head: EventPage.Head, _ entries: EventPage.Entries
    ) -> Bool {
        if catchUp.missing == .stale {
            guard head.isOfKey else { return false }
            return catchUp.stale.contains { $0.value == head.serial }
        }
        let part = catchUp.parts[Int(head.from)]
        return part.state == .asked && part.serial == head.serial
    }

    private mutating func isDone(_ catchUp: CatchUp) -> Bool {
        if catchUp.missing == .stale { return catchUp.stale.isEmpty }
        return catchUp.parts.allSatisfy { $0.state == .live }
    }

    private mutating func continueCatchUp(
        _ catchUp: CatchUp, _ head: EventPage.Head, _ memory: UnsafeMutableRawPointer
    ) {
        var entries = unsafe EventPage.Entries(memory)
        while entries.next() != nil {}
        let last = unsafe Array(entries.lastKey(head.lastKeyCount))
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

    /// Records that a stream has received everything up to a change of a shard.
    private mutating func recordPosition(
        _ stream: UnsafeMutablePointer<Subscriber>, _ shard: UInt16, _ seq: UInt64
    ) {
        if let positions = unsafe stream.pointee.positions {
            unsafe positions[Int(shard)] = max(positions[Int(shard)], seq)
        } else {
            unsafe stream.pointee.seq = max(stream.pointee.seq, seq)
        }
    }
}
