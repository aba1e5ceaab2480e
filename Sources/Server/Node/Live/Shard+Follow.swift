public import Accounts
import Buffers
import HTTPAPI
public import Keyspace
import Monitoring
import Safety
import Storage
import Wire

/// The subscriber's side of a log.
///
/// A reader that is up to date gets entries as events of the feed. Each event names the offset that
/// it follows. If that is not the reader's, or the stream has no room, the key becomes stale as any
/// other does. But the request for a stale log carries the reader's offset, and is answered with the
/// entries after it.
extension Shard {
    // MARK: Beginning and ending

    /// Splits the id that a client resumes from, and gives each log its offset.
    mutating func resume(_ wanted: inout [Wanted], _ listener: inout Listener, from id: [UInt8]) {
        let (rest, places) = LogPlaces.split(id) ?? (id, LogPlaces())
        var hasKeys = false
        var hasUnknownLog = false
        for place in wanted.indices {
            let name = logName(wanted[place].table, wanted[place].key)
            if wanted[place].isKey, places.contains(name) {
                wanted[place].from =
                    places.offset(of: name).map { .after($0) } ?? wanted[place].from ?? .end
            } else {
                hasKeys = true
                if wanted[place].from != nil { hasUnknownLog = true }
            }
        }
        guard hasKeys else { return }
        // A key with `from` is not replayed. If it holds no log, its client needs a `reset`.
        listener.lastID = hasUnknownLog ? nil : EventID.parse(rest.bytes)
        listener.hasForeignID = listener.lastID == nil
    }

    /// Gives a stream a place in a log that it names by key, and returns its index. `known` saves
    /// the search for it.
    @discardableResult
    mutating func follow(
        _ topic: Topic, from: LogFrom, _ stream: SubscriberID, at known: Int? = nil
    ) -> Int {
        let logs = self.logs(of: stream)
        let index = known ?? place(in: topic, from: from, stream)
        logs.places[index].from = from
        if !logs.places[index].isNamed {
            logs.setName(logName(topic.table, topic.key), at: index)
        }
        return index
    }

    @discardableResult
    private mutating func place(in topic: Topic, from: LogFrom, _ stream: SubscriberID) -> Int {
        let logs = self.logs(of: stream)
        if let index = logs.index(of: topic) { return index }
        logs.places.append(
            FollowedLogs.Place(table: topic.table, hash: topic.hash, key: topic.key, from: from))
        return logs.places.count - 1
    }

    private mutating func logName(_ table: TableNumber, _ key: [UInt8]) -> UInt32 {
        unsafe LogPlaces.name(table: store.tableName(table).bytes, key: key.bytes)
    }

    /// Takes over the connection until the log has entries after `offset`, is closed or is gone,
    /// the time is over, or the node drains. Then `then` is called, unless the client has left.
    /// False: there are too many streams.
    public mutating func awaitEntries(
        _ connection: Connection, _ log: Wanted, after offset: LogOffset, _ listener: Listener,
        timeoutMs: UInt64, then: @escaping (inout Shard, Connection, Credential) -> Void
    ) -> Bool {
        var log = log
        var listener = listener
        log.from = .after(offset)
        listener.dialect = .poll
        // This holds back the reply's head, so the stream sends nothing. `then` writes the reply.
        listener.mustAsk = true
        guard openStream(connection, format: .bare, [log], listener),
            case .events(let stream) = connection.stream
        else { return false }
        subscribers[stream].logs?.onPollEnd = then
        subscribers[stream].flags.insert(.isExpiring)
        subscribers[stream].scheduleBeat(atMs: turn.nowMs + timeoutMs)
        startStream(connection, listener)
        return true
    }

    /// False: the stream is no poll.
    mutating func endPoll(_ connection: Connection, _ stream: SubscriberID) -> Bool {
        guard let then = subscribers[stream].logs?.onPollEnd else {
            return false
        }
        let poll = EndedPolls.Poll(
            connection: connection.number, credential: subscribers[stream].credential, reply: then)
        dropStream(connection)
        connection.stream = .endedPoll
        connection.phase = .streaming
        settle(connection)
        let isFirst = live.endedPolls.count == 0
        live.endedPolls.add(poll)
        if isFirst { answerEndedPolls() }
        return true
    }

    /// Answers as many as this turn has time and room for, and comes back for the rest.
    private mutating func answerEndedPolls() {
        while live.endedPolls.count > 0 {
            guard replySlots.admits(.request), hasMailRoom() else {
                return after(ms: 1) { $0.answerEndedPolls() }
            }
            guard let poll = live.endedPolls.next(inTurn: turn.number) else {
                return after(ms: 0) { $0.answerEndedPolls() }
            }
            let connection = transport.connection(poll.connection)
            guard connection.state == .open, case .endedPoll = connection.stream else { continue }
            connection.stream = .none
            connection.phase = .head
            replyMemory.payer = payer(of: connection)
            poll.reply(&self, connection, poll.credential)
            if connection.state == .open, connection.input.count > 0 { makeRunnable(connection) }
            settle(connection)
        }
    }

    // MARK: Events of the feed

    @inline(never)
    mutating func deliverEntry(
        _ event: TopicQueue.Event, to subscription: SubscriptionID, isWithheld: Bool
    ) {
        let frame: EventFrame = event.frame
        guard let logHead = frame.logHead else { return }
        let stream = subscribers.topics[subscription].stream
        let state = subscribers.topics[subscription].state
        let isNamed = subscribers.topics.isOfKey(subscription)
        // A translator takes no entries, so it would ask for the same page for ever.
        if subscribers[stream].isTranslated { return }
        // The answer that the subscription waits for will have the entry.
        if isNamed, !state.isLive { return }
        guard mayReceive(stream, frame) else { return }
        let topic = frame.topic
        let logs = subscribers[stream].logs
        let index = logs?.index(of: topic)
        let known = index.flatMap { logs?.places[$0].from }
        if !isNamed {
            guard known == nil, state.isLive || wants(subscription, state, event) else { return }
        }
        guard markReceived(frame, by: stream) else { return }
        let from = known ?? .after(event.logFrom ?? logHead.before)
        let dialect = logs?.dialect ?? .events
        let isNextEntry = logHead.kind != .wake && from == .after(logHead.before)
        if isNextEntry, dialect == .events, !isWithheld,
            canHold(stream, frame.json.count + idRoom(stream))
        {
            metrics.counters.eventsPushed &+= 1
            subscribers[stream].lastEventMs = turn.wallMs
            if isNamed { follow(topic, from: .after(logHead.after), stream, at: index) }
            let withID = subscribers[stream].flags.contains(.isCurrent)
            return send(logHead, frame.text, nil, to: stream, withID: withID, isNamed: isNamed)
        }
        if isNamed {
            follow(topic, from: from, stream)
        } else {
            place(in: topic, from: from, stream)
        }
        requestLater(frame, to: subscription, stream, isWithheld: isWithheld)
    }

    /// Called before an ordinary event is sent to a stream with logs: if the key had a log, that is
    /// gone. False: the stream sends no such events.
    @inline(never)
    mutating func leaveLog(
        _ frame: EventFrame, to subscription: SubscriptionID, _ stream: SubscriberID
    ) -> Bool {
        let topic = frame.topic
        guard let logs = subscribers[stream].logs,
            let index = logs.index(of: topic)
        else { return true }
        if frame.change.isMessage { return logs.dialect == .events }
        guard logs.dialect == .events else {
            requestLater(frame, to: subscription, stream)
            return false
        }
        if frame.change.kind == .updated {
            logs.places.remove(at: index)
        } else {
            logs.places[index].from = .after(.zero)
        }
        return true
    }

    // MARK: Requests and their answers

    /// What a request for one key says about a log. nil: it wants no entries.
    mutating func logRequest(
        _ topic: Topic, _ missing: SubscriptionState.Missing, isKeyUnderPrefix: Bool,
        _ stream: SubscriberID
    ) -> Message.Ask.OfLog? {
        let subscriber = subscribers[stream]
        let logs = subscriber.logs
        let dialect = logs?.dialect ?? .events
        guard topic.isKey, missing != .replay,
            !subscriber.flags.contains(.headWaits) || dialect == .poll
        else { return nil }
        let place = logs.flatMap { logs in logs.index(of: topic).map { logs.places[$0] } }
        if isKeyUnderPrefix, place?.isNamed == true { return nil }
        // A stale key without a place was no log when its events were last delivered.
        return Message.Ask.OfLog(
            from: place?.from ?? (missing == .stale ? .after(.zero) : .end), dialect: dialect,
            isExpected: place != nil, announces: !isKeyUnderPrefix && place?.isAnnounced != true,
            isAfterReset: place?.resetAt != nil && place?.resetAt == place?.from.offset,
            idBytes: idRoom(stream), cursor: logs?.cursor ?? 0,
            framing: framing(of: topic, isNamed: !isKeyUnderPrefix, for: subscriber))
    }

    /// nil: the stream has a form, or its ids tell of other topics too.
    private mutating func framing(of topic: Topic, isNamed: Bool, for stream: Subscriber)
        -> EntryRun.Framing?
    {
        let hasIDs = isNamed && !stream.mayGrow
        guard !stream.flags.contains(.hasForm), !hasIDs || stream.subscriptionCount == 1 else {
            return nil
        }
        return EntryRun.Framing(
            format: stream.format, logName: hasIDs ? logName(topic.table, topic.key) : nil)
    }

    /// Sends a page that answers a request with a `logRequest`. False: the key holds no log, so the page
    /// is an ordinary one.
    mutating func applyEntries(_ page: EventPage, _ stream: SubscriberID) -> Bool {
        let head = page.head
        var topic = subscribers.topics.topic(of: head.subscription)
        if head.isKeyUnderPrefix {
            topic = Topic(topic.table, isKey: true, page.lastKey, store.keyspace.hashing)
        }
        let connection = transport.connection(subscribers[stream].connection)
        if let logs = subscribers[stream].logs, logs.dialect != .events {
            for entry in page.entries {
                sendEvent(stream, capacity: entry.text.count) {
                    $1.write(entry.text.bytes)
                }
            }
            if let end = head.logEnd { follow(topic, from: .after(end), stream) }
            if head.endsStream { endStream(connection) }
            return true
        }
        if head.endsStream {
            endStream(connection, goesAway: true)
            return true
        }
        // The client has named the log meanwhile, and that subscription reads it now.
        if let logs = subscribers[stream].logs, let index = logs.index(of: topic) {
            if head.isKeyUnderPrefix, logs.places[index].isNamed { return head.logEnd != nil }
            if head.logEnd == nil || head.isKeyUnderPrefix { logs.places.remove(at: index) }
        }
        guard let end = head.logEnd else { return false }
        let isNamed = !head.isKeyUnderPrefix
        var entries = page.entries[...]
        if head.runBytes > 0, let run = entries.popFirst()?.long {
            let frame = Frame(in: subscribers.frames, sharing: run)
            add(frame, (run.count - Int(head.runBytes))..<run.count, to: stream)
        }
        while let entry = entries.popFirst() {
            let withID = subscribers[stream].pending == 0 && entries.isEmpty
            let logHead = LogEventHead(in: entry.text.bytes)
            if isNamed {
                let index = follow(topic, from: .after(logHead?.after ?? .zero), stream)
                if logHead?.kind == .following {
                    subscribers[stream].logs?.places[index].isAnnounced = true
                } else if logHead?.kind == .reset {
                    subscribers[stream].logs?.places[index].resetAt = logHead?.after
                }
            }
            guard let logHead else {
                sendEvent(stream, entry.text.bytes, withID: withID)
                continue
            }
            send(
                logHead, entry.text.bytes, entry.long, to: stream, withID: withID, isNamed: isNamed)
        }
        if isNamed {
            follow(topic, from: .after(end), stream)
        } else if !head.isLast {
            place(in: topic, from: .after(end), stream)
        }
        return true
    }

    /// Sends an entry that a client has missed, from the replay of a shard's recent changes.
    mutating func replay(
        _ logHead: LogEventHead, _ entry: EventPage.Entry, to subscription: SubscriptionID,
        _ stream: SubscriberID, withID: Bool
    ) {
        let topic = subscribers.topics.topic(of: subscription)
        if topic.isKey {
            follow(topic, from: .after(logHead.after), stream)
        } else {
            let log = Topic(topic.table, isKey: true, entry.key, store.keyspace.hashing)
            guard subscribers[stream].logs?.index(of: log) == nil else { return }
        }
        send(logHead, entry.text.bytes, nil, to: stream, withID: withID, isNamed: false)
    }

    // MARK: Sending

    /// `text` begins with `logHead`. `withID`: the stream's position in the feed is complete. The
    /// event of a named log has an id anyway.
    private mutating func send(
        _ logHead: LogEventHead, _ text: RawSpan, _ long: SharedBytes?,
        to stream: SubscriberID, withID: Bool, isNamed: Bool
    ) {
        let withID = withID || (isNamed && subscribers[stream].logsInID > 0)
        if let long {
            return sendEvent(stream, long, withID: withID)
        }
        let json = text.extracting(LogEventHead.byteCount...)
        let isControl = logHead.kind == .following || logHead.kind == .reset
        guard isControl, subscribers[stream].format != .webSocket else {
            return sendEvent(stream, json, withID: withID)
        }
        sendEvent(stream, capacity: json.count + idRoom(stream) + 32) { shard, writer in
            writer.write("event: ")
            writer.write(LogEventText.word(logHead.kind))
            writer.write(byte: 0x0A)
            if withID { shard.writeIDLine(stream, into: &writer) }
            EventStream.data(json, into: &writer)
        }
    }
}
