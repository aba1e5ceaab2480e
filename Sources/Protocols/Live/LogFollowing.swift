public import Accounts
import Buffers
import HTTPAPI
public import Keyspace
import Monitoring
import Safety
public import ShardRuntime
package import Storage
import Wire

/// The subscriber's side of a log.
///
/// A reader that is up to date gets entries as events of the feed. Each event names the offset that
/// it follows. If that is not the reader's, or the stream's buffer is full, the key becomes stale
/// as any other does. But the request for a stale log carries the reader's offset, and is answered
/// with the entries after it.
///
/// A reader that wants states also gets the marks and removals of an inbox. If it misses one, the key
/// becomes stale too, and its page ends with `following`.
public enum LogFollowing {
    /// Splits the id that a client resumes from, and gives each log its offset.
    package static func applyResumeID(
        to topics: inout [Streams.RequestedTopic], options: inout Streams.SubscriberOptions,
        from id: [UInt8], in store: inout Store
    ) {
        let (rest, positions) = LogPositions.split(id) ?? (id, LogPositions())
        var hasKeys = false
        var hasUnknownLog = false
        for index in topics.indices {
            let name = store.logName(of: topics[index].key, in: topics[index].table)
            if topics[index].isKey, positions.contains(name) {
                let start = positions.offset(of: name).map { .after($0) } ?? topics[index].from
                topics[index] = topics[index].starting(at: start ?? .end)
            } else {
                hasKeys = true
                if topics[index].from != nil { hasUnknownLog = true }
            }
        }
        guard hasKeys else { return }
        // A key with `from` is not replayed. If it holds no log, its client needs a `reset`.
        options.lastID = hasUnknownLog ? nil : EventID.parse(rest.bytes)
        options.hasInvalidID = options.lastID == nil
    }

    /// Takes over the connection until the log has entries after `offset`, is closed or is gone,
    /// the time is over, or the node drains. Then `then` is called, unless the client has left.
    /// False: there are too many streams.
    public static func awaitEntries(
        for connection: Connection, in log: Streams.RequestedTopic, after offset: LogOffset,
        options: Streams.SubscriberOptions, timeoutMs: UInt64, on shard: inout Shard,
        then: @escaping (inout Shard, Connection, Credential) -> Void
    ) -> Bool {
        var options = options
        options.dialect = .poll
        options.onPollEnd = then
        // This holds back the reply's head, so the stream sends nothing. `then` writes the reply.
        options.needsOwnerCheck = true
        guard
            Streams.openStream(
                connection, format: .bare, topics: [log.starting(at: .after(offset))],
                options: options, on: &shard),
            let stream = connection.subscriber
        else { return false }
        shard.states[.subscribers][stream].scheduleHeartbeat(atMs: shard.turn.nowMs + timeoutMs)
        Streams.startStream(connection, options: options, on: &shard)
        return true
    }

    /// False: the stream is no poll.
    static func endPoll(_ connection: Connection, stream: SubscriberID, on shard: inout Shard)
        -> Bool
    {
        guard let then = shard[.subscribers][stream].logs?.onPollEnd else { return false }
        let poll = EndedPolls.Poll(
            connection: connection.number, credential: shard[.subscribers][stream].credential,
            completion: then)
        Streams.releaseStream(connection, on: &shard)
        connection.stream = .endedPoll
        connection.phase = .streaming
        shard.updateState(of: connection)
        let isFirst = shard[.subscribers].endedPolls.count == 0
        shard[.subscribers].endedPolls.add(poll)
        if isFirst { completeEndedPolls(on: &shard) }
        return true
    }

    /// Completes as many polls as this turn has time and capacity for, and comes back for the rest.
    private static func completeEndedPolls(on shard: inout Shard) {
        while shard.states[.subscribers].endedPolls.count > 0 {
            guard shard.replySlots.hasFreeSlots(.request), shard.hasMailCapacity() else {
                return shard.scheduleRetry { completeEndedPolls(on: &$0) }
            }
            guard
                let poll = shard.states[.subscribers].endedPolls.popNext(inTurn: shard.turn.number)
            else {
                return shard.after(ms: 0) { completeEndedPolls(on: &$0) }
            }
            let connection = shard.transport.connection(poll.connection)
            guard connection.state == .open, case .endedPoll = connection.stream else { continue }
            connection.stream = .none
            connection.phase = .head
            poll.completion(&shard, connection, poll.credential)
            if connection.state == .open, connection.input.count > 0 {
                shard.makeRunnable(connection)
            }
            shard.updateState(of: connection)
        }
    }
}

extension Store {
    fileprivate mutating func logName(of key: [UInt8], in table: TableNumber) -> UInt32 {
        unsafe LogPositions.nameHash(table: tableName(table).bytes, key: key.bytes)
    }
}

extension Subscriber {
    /// Gives the stream a position in a log that it names by key, and returns its index. `knownIndex`
    /// saves the search for it.
    @discardableResult
    mutating func followLog(
        _ topic: Topic, from: LogStart, at knownIndex: Int? = nil, in store: inout Store
    ) -> Int {
        let logs = ensureLogs(in: store)
        let index = knownIndex ?? logs.findOrAddPosition(in: topic, from: from)
        logs.move(at: index, to: from)
        if !logs.positions[index].isNamed {
            logs.setName(store.logName(of: topic.key, in: topic.table), at: index)
        }
        return index
    }

    /// Call while the reply's head waits. A log's first page may be requested much later, so "the
    /// next entry" is fixed now. `end` is nil if the key holds no log.
    mutating func fixStart(of topic: Topic, atEnd end: LogOffset?, in store: inout Store) {
        let from = logs.flatMap { logs in logs.index(of: topic).map { logs.positions[$0].from } }
        guard from == .end || from == nil && end != nil else { return }
        followLog(topic, from: .after(end ?? .zero), in: &store)
    }

    /// What a request for one key says about a log. nil: it wants no entries.
    func logRequest(
        for topic: Topic, missing: SubscriptionState.Missing, isKeyUnderPrefix: Bool, idBytes: Int,
        in store: inout Store
    ) -> Message.CatchUpRequest.LogRequest? {
        let dialect = logs?.dialect ?? .events
        guard topic.isKey, missing != .replay, !headWaits || dialect == .poll else { return nil }
        let position = logs.flatMap { logs in logs.index(of: topic).map { logs.positions[$0] } }
        if isKeyUnderPrefix, position?.isNamed == true { return nil }
        let wantsStates = !isKeyUnderPrefix && logs?.wantsStates(of: topic) == true
        let hasIDs = !isKeyUnderPrefix && !mayGrow
        var framing: EntryRun.Framing? = nil
        // The bytes are the stream's own if it has a form, or if its ids tell of other topics too.
        if !wantsStates, !hasForm, !hasIDs || subscriptionCount == 1 {
            let name = hasIDs ? store.logName(of: topic.key, in: topic.table) : nil
            framing = EntryRun.Framing(format: format, logName: name)
        }
        // A stale key without a position was no log when its events were last delivered.
        let isNewLog = missing == .stale || beginsAtHead
        return Message.CatchUpRequest.LogRequest(
            from: position?.from ?? (isNewLog ? .after(.zero) : .end), dialect: dialect,
            isExpected: position != nil,
            announces: !isKeyUnderPrefix && position?.isAnnounced != true, wantsStates: wantsStates,
            isAfterReset: position?.resetAt != nil && position?.resetAt == position?.from.offset,
            idBytes: idBytes, cursor: logs?.cursor ?? 0, framing: framing)
    }
}

// MARK: Events of the feed

extension TopicQueue.Event {
    @inline(never)
    func deliverEntry(to subscription: SubscriptionID, isWithheld: Bool, on shard: inout Shard) {
        let outcome = shard.states[.subscribers].offerEntry(
            self, to: subscription, isWithheld: isWithheld, in: &shard.storage.store,
            via: &shard.transport, turn: shard.turn)
        switch outcome {
        case .ignored: break
        case .skipped: shard.metrics.counters.eventsConflated &+= 1
        case .sent: shard.metrics.counters.eventsPushed &+= 1
        case .missed: frame.markStale(for: subscription, isWithheld: isWithheld, on: &shard)
        }
    }
}

extension Subscribers {
    fileprivate enum EntryOutcome { case ignored, skipped, sent, missed }

    /// Sends an entry if it is the stream's next one, and there is space for it.
    @inline(always)
    fileprivate mutating func offerEntry(
        _ event: TopicQueue.Event, to subscription: SubscriptionID, isWithheld: Bool,
        in store: inout Store, via transport: inout Transport, turn: Turn
    ) -> EntryOutcome {
        let frame: EventFrame = event.frame
        let stream = self[subscription].stream
        let isLive = self[subscription].state.isLive
        let isNamed = streams.topics.isSingleKey(subscription)
        // A translator takes no entries, so it would ask for the same page for ever.
        guard let logHead = frame.logHead, !self[stream].isTranslated else { return .ignored }
        // The page that the subscription waits for will have the entry.
        if isNamed, !isLive { return .ignored }
        guard mayReceive(frame, stream: stream, in: &store, via: transport, atMs: turn.wallMs)
        else {
            return .ignored
        }
        let topic = frame.topic
        let logs = self[stream].logs
        let index = logs?.index(of: topic)
        let known = index.flatMap { logs?.positions[$0].from }
        if !isNamed, known != nil { return .ignored }
        if !isLive {
            let interest = streams.interest(of: subscription, in: event, store: &store)
            guard interest == .wanted else { return interest == .skipped ? .skipped : .ignored }
        }
        guard markReceived(frame, by: stream) else { return .ignored }
        let from = known ?? .after(event.logFrom ?? logHead.before)
        let wantsStates = isNamed && logs?.wantsStates(of: topic) == true
        let isNextEntry =
            logHead.kind != .wake && from == .after(logHead.before)
            && (!wantsStates || event.skipped == 0)
        if isNextEntry, logHead.isAboutStates, !wantsStates { return .ignored }
        let bytes = frame.json.count + output.idBytesMax(logCount: self[stream].logsInID)
        guard isNextEntry, logs?.dialect ?? .events == .events, !isWithheld,
            canBuffer(bytes, for: stream, via: transport, in: turn)
        else {
            if isNamed {
                self[stream].followLog(topic, from: from, in: &store)
            } else {
                self[stream].ensureLogs(in: store).findOrAddPosition(in: topic, from: from)
            }
            return .missed
        }
        write(to: stream, via: &transport) {
            $1.didGetEvent(atMs: turn.wallMs)
            if isNamed { $1.followLog(topic, from: .after(logHead.after), at: index, in: &store) }
            $0.sendRecordedEvent(
                logHead, text: frame.text, withStates: wantsStates, withID: $1.isCurrent,
                isNamed: isNamed, to: &$1, in: &store)
        }
        return .sent
    }
}

// MARK: Sending

extension StreamOutput {
    /// Sends a page that answers a request with a `LogRequest`. nil: the key holds no log, so the
    /// page is an ordinary one.
    mutating func sendEntries(
        _ page: EventPage, of subscribed: Topic, to stream: inout Subscriber, in store: inout Store
    ) -> PageOutcome? {
        let head = page.head
        let isNamed = !head.isKeyUnderPrefix
        let hasher = store.keyspace.hasher
        let topic =
            isNamed
            ? subscribed : Topic(subscribed.table, isKey: true, page.lastKey, hasher: hasher)
        if let logs = stream.logs, logs.dialect != .events {
            if let end = head.logEnd { stream.followLog(topic, from: .after(end), in: &store) }
            let goesOn = sendTexts(of: page, to: &stream, in: &store)
            return goesOn && !head.endsStream ? .goesOn : .ends(goesAway: false)
        }
        if head.endsStream { return .ends(goesAway: true) }
        if let logs = stream.logs, let index = logs.index(of: topic) {
            // The client has named the log meanwhile, and that subscription reads it now.
            if !isNamed, logs.positions[index].isNamed { return head.logEnd == nil ? nil : .goesOn }
            if head.logEnd == nil || !isNamed { logs.removePosition(at: index) }
        }
        guard let end = head.logEnd else { return nil }
        var entries = page.entries[...]
        if head.runBytes > 0, let run = entries.popFirst()?.long {
            let range = (run.count - Int(head.runBytes))..<run.count
            enqueue(Frame(in: frames, sharing: run), range: range, to: &stream)
        }
        while let entry = entries.popFirst() {
            let withID = stream.catchUpCount == 0 && entries.isEmpty
            let logHead = LogEventHead(in: entry.text.bytes)
            if isNamed {
                let index = stream.followLog(
                    topic, from: .after(logHead?.after ?? .zero), in: &store)
                if let logHead { stream.logs?.didSend(logHead, at: index) }
            }
            if let logHead {
                sendLogEvent(
                    logHead, text: entry.text.bytes, long: entry.long, withID: withID,
                    isNamed: isNamed, to: &stream, in: &store)
            } else {
                sendEvent(entry.text.bytes, withID: withID, to: &stream, in: &store)
            }
        }
        if isNamed {
            stream.followLog(topic, from: .after(end), in: &store)
        } else if !head.isLast {
            stream.ensureLogs(in: store).findOrAddPosition(in: topic, from: .after(end))
        }
        return .goesOn
    }

    /// Sends a page in a dialect other than `events`. False: the stream has to end.
    private mutating func sendTexts(
        of page: EventPage, to stream: inout Subscriber, in store: inout Store
    ) -> Bool {
        if let format = stream.entryFormat {
            let text = format.text(of: page, log: store.log)
            if !sendFormatted(text, to: &stream, in: &store) { format.fail() }
            return format.goesOn
        }
        for entry in page.entries {
            sendLines(capacity: entry.text.count, to: &stream) { $0.write(entry.text.bytes) }
        }
        return true
    }

    /// Sends an entry that a client has missed, from the replay of a shard's recent changes.
    mutating func replay(
        _ entry: EventPage.Entry, head: LogEventHead, of topic: Topic, withID: Bool,
        to stream: inout Subscriber, in store: inout Store
    ) {
        if topic.isKey {
            stream.followLog(topic, from: .after(head.after), in: &store)
        } else {
            let log = Topic(topic.table, isKey: true, entry.key, hasher: store.keyspace.hasher)
            guard stream.logs?.index(of: log) == nil else { return }
        }
        let wantsStates = topic.isKey && stream.logs?.wantsStates(of: topic) == true
        guard wantsStates || !head.isAboutStates else { return }
        sendRecordedEvent(
            head, text: entry.text.bytes, withStates: wantsStates, withID: withID, isNamed: false,
            to: &stream, in: &store)
    }

    /// Sends an event of the feed, with its trailer or without.
    @inline(always)
    fileprivate mutating func sendRecordedEvent(
        _ head: LogEventHead, text: RawSpan, withStates: Bool, withID: Bool, isNamed: Bool,
        to stream: inout Subscriber, in store: inout Store
    ) {
        let end = text.count - Int(head.trailerBytes)
        guard withStates, end < text.count else {
            return sendLogEvent(
                head, text: text.extracting(first: end), withID: withID, isNamed: isNamed,
                to: &stream, in: &store)
        }
        ByteWriter.withScratch(capacity: text.count) { joined in
            // The trailer belongs before the closing brace.
            joined.write(text.extracting(first: end - 1))
            joined.write(text.extracting(end...))
            joined.write("}")
            sendLogEvent(
                head, text: joined.bytes(), withID: withID, isNamed: isNamed, to: &stream,
                in: &store)
        }
    }

    /// `text` begins with `head`. `withID`: the stream's position in the feed is complete. The
    /// event of a named log has an id anyway.
    private mutating func sendLogEvent(
        _ head: LogEventHead, text: RawSpan, long: SharedBytes? = nil, withID: Bool, isNamed: Bool,
        to stream: inout Subscriber, in store: inout Store
    ) {
        let isNotice = head.kind == .marked || head.kind == .removed
        let isWebSocket = stream.format == .webSocket
        let mayHaveID = !isNotice && !(isWebSocket && head.hasEntryID)
        let withID = mayHaveID && (withID || (isNamed && stream.logsInID > 0))
        if let long { return sendLongEvent(long, withID: withID, to: &stream, in: &store) }
        let json = text.extracting(LogEventHead.byteCount...)
        let isControl = isNotice || head.kind == .following || head.kind == .reset
        guard isControl, !isWebSocket else {
            return sendEvent(json, withID: withID, to: &stream, in: &store)
        }
        let name = LogEventText.name(of: head.kind)
        let capacity = json.count + EventStream.dataOverhead
        sendLines(name: name, withID: withID, capacity: capacity, to: &stream) {
            EventStream.writeData(json, into: &$0)
        }
    }
}
