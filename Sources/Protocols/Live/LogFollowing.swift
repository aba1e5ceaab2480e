public import Accounts
import Buffers
import HTTPAPI
public import Keyspace
import Monitoring
import Safety
public import ShardRuntime
import Storage
import Wire

/// The subscriber's side of a log.
///
/// A reader that is up to date gets entries as events of the feed. Each event names the offset that
/// it follows. If that is not the reader's, or the stream has no room, the key becomes stale as any
/// other does. But the request for a stale log carries the reader's offset, and is answered with the
/// entries after it.
public enum LogFollowing {
    // MARK: Beginning and ending

    /// Splits the id that a client resumes from, and gives each log its offset.
    package static func resume(
        _ wanted: inout [Streams.Wanted], _ listener: inout Streams.Listener, from id: [UInt8],
        on shard: inout Shard
    ) {
        let (rest, places) = LogPositions.split(id) ?? (id, LogPositions())
        var hasKeys = false
        var hasUnknownLog = false
        for place in wanted.indices {
            let name = logName(wanted[place].table, wanted[place].key, on: &shard)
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
    static func follow(
        _ topic: Topic, from: LogStart, _ stream: SubscriberID, at known: Int? = nil,
        on shard: inout Shard
    ) -> Int {
        let logs = StreamMemory.logs(of: stream, on: &shard)
        let index = known ?? place(in: topic, from: from, stream, on: &shard)
        logs.places[index].from = from
        if !logs.places[index].isNamed {
            logs.setName(logName(topic.table, topic.key, on: &shard), at: index)
        }
        return index
    }

    @discardableResult
    private static func place(
        in topic: Topic, from: LogStart, _ stream: SubscriberID, on shard: inout Shard
    ) -> Int {
        let logs = StreamMemory.logs(of: stream, on: &shard)
        if let index = logs.index(of: topic) { return index }
        logs.places.append(
            FollowedLogs.Place(table: topic.table, hash: topic.hash, key: topic.key, from: from))
        return logs.places.count - 1
    }

    private static func logName(_ table: TableNumber, _ key: [UInt8], on shard: inout Shard)
        -> UInt32
    {
        unsafe LogPositions.nameHash(table: shard.store.tableName(table).bytes, key: key.bytes)
    }

    /// Takes over the connection until the log has entries after `offset`, is closed or is gone,
    /// the time is over, or the node drains. Then `then` is called, unless the client has left.
    /// False: there are too many streams.
    public static func awaitEntries(
        _ connection: Connection, _ log: Streams.Wanted, after offset: LogOffset,
        _ listener: Streams.Listener, timeoutMs: UInt64, on shard: inout Shard,
        then: @escaping (inout Shard, Connection, Credential) -> Void
    ) -> Bool {
        var log = log
        var listener = listener
        log.from = .after(offset)
        listener.dialect = .poll
        // This holds back the reply's head, so the stream sends nothing. `then` writes the reply.
        listener.mustAsk = true
        guard Streams.openStream(connection, format: .bare, [log], listener, on: &shard),
            case .events(let stream) = connection.stream
        else { return false }
        shard[.subscribers][stream].logs?.onPollEnd = then
        shard[.subscribers][stream].flags.insert(.isExpiring)
        shard[.subscribers][stream].scheduleBeat(atMs: shard.turn.nowMs + timeoutMs)
        Streams.startStream(connection, listener, on: &shard)
        return true
    }

    /// False: the stream is no poll.
    static func endPoll(_ connection: Connection, _ stream: SubscriberID, on shard: inout Shard)
        -> Bool
    {
        guard let then = shard[.subscribers][stream].logs?.onPollEnd else {
            return false
        }
        let poll = EndedPolls.Poll(
            connection: connection.number, credential: shard[.subscribers][stream].credential,
            reply: then)
        Streams.dropStream(connection, on: &shard)
        connection.stream = .endedPoll
        connection.phase = .streaming
        shard.updateState(of: connection)
        let isFirst = shard[.live].endedPolls.count == 0
        shard[.live].endedPolls.add(poll)
        if isFirst { answerEndedPolls(on: &shard) }
        return true
    }

    /// Answers as many as this turn has time and room for, and comes back for the rest.
    private static func answerEndedPolls(on shard: inout Shard) {
        while shard[.live].endedPolls.count > 0 {
            guard shard.replySlots.hasFreeSlots(.request), shard.hasMailCapacity() else {
                return shard.scheduleRetry { answerEndedPolls(on: &$0) }
            }
            guard let poll = shard[.live].endedPolls.next(inTurn: shard.turn.number) else {
                return shard.after(ms: 0) { answerEndedPolls(on: &$0) }
            }
            let connection = shard.transport.connection(poll.connection)
            guard connection.state == .open, case .endedPoll = connection.stream else { continue }
            connection.stream = .none
            connection.phase = .head
            shard.replyMemory.tenant = shard.tenant(of: connection)
            poll.reply(&shard, connection, poll.credential)
            if connection.state == .open, connection.input.count > 0 {
                shard.makeRunnable(connection)
            }
            shard.updateState(of: connection)
        }
    }

    // MARK: Events of the feed

    @inline(never)
    static func deliverEntry(
        _ event: TopicQueue.Event, to subscription: SubscriptionID, isWithheld: Bool,
        on shard: inout Shard
    ) {
        let frame: EventFrame = event.frame
        guard let logHead = frame.logHead else { return }
        let stream = shard[.subscribers].topics[subscription].stream
        let state = shard[.subscribers].topics[subscription].state
        let isNamed = shard[.subscribers].topics.isSingleKey(subscription)
        // A translator takes no entries, so it would ask for the same page for ever.
        if shard[.subscribers][stream].isTranslated { return }
        // The answer that the subscription waits for will have the entry.
        if isNamed, !state.isLive { return }
        guard FanOut.mayReceive(stream, frame, on: &shard) else { return }
        let topic = frame.topic
        let logs = shard[.subscribers][stream].logs
        let index = logs?.index(of: topic)
        let known = index.flatMap { logs?.places[$0].from }
        if !isNamed {
            guard known == nil, state.isLive || FanOut.wants(subscription, state, event, on: &shard)
            else { return }
        }
        guard FanOut.markReceived(frame, by: stream, on: &shard) else { return }
        let from = known ?? .after(event.logFrom ?? logHead.before)
        let dialect = logs?.dialect ?? .events
        let isNextEntry = logHead.kind != .wake && from == .after(logHead.before)
        if isNextEntry, dialect == .events, !isWithheld,
            StreamOutput.canHold(
                stream, frame.json.count + StreamOutput.idRoom(stream, on: &shard), on: &shard)
        {
            shard.metrics.counters.eventsPushed &+= 1
            shard[.subscribers][stream].lastEventMs = shard.turn.wallMs
            if isNamed { follow(topic, from: .after(logHead.after), stream, at: index, on: &shard) }
            let withID = shard[.subscribers][stream].flags.contains(.isCurrent)
            return send(
                logHead, frame.text, nil, to: stream, withID: withID, isNamed: isNamed, on: &shard)
        }
        if isNamed {
            follow(topic, from: from, stream, on: &shard)
        } else {
            place(in: topic, from: from, stream, on: &shard)
        }
        SlowSubscribers.requestLater(
            frame, to: subscription, stream, isWithheld: isWithheld, on: &shard)
    }

    /// Called before an ordinary event is sent to a stream with logs: if the key had a log, that is
    /// gone. False: the stream sends no such events.
    @inline(never)
    static func leaveLog(
        _ frame: EventFrame, to subscription: SubscriptionID, _ stream: SubscriberID,
        on shard: inout Shard
    ) -> Bool {
        let topic = frame.topic
        guard let logs = shard[.subscribers][stream].logs,
            let index = logs.index(of: topic)
        else { return true }
        if frame.change.isMessage { return logs.dialect == .events }
        guard logs.dialect == .events else {
            SlowSubscribers.requestLater(frame, to: subscription, stream, on: &shard)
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
    static func logRequest(
        _ topic: Topic, _ missing: SubscriptionState.Missing, isKeyUnderPrefix: Bool,
        _ stream: SubscriberID, on shard: inout Shard
    ) -> Message.Ask.OfLog? {
        let subscriber = shard[.subscribers][stream]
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
            idBytes: StreamOutput.idRoom(stream, on: &shard), cursor: logs?.cursor ?? 0,
            framing: framing(of: topic, isNamed: !isKeyUnderPrefix, for: subscriber, on: &shard))
    }

    /// nil: the stream has a form, or its ids tell of other topics too.
    private static func framing(
        of topic: Topic, isNamed: Bool, for stream: Subscriber, on shard: inout Shard
    ) -> EntryRun.Framing? {
        let hasIDs = isNamed && !stream.mayGrow
        guard !stream.flags.contains(.hasForm), !hasIDs || stream.subscriptionCount == 1 else {
            return nil
        }
        return EntryRun.Framing(
            format: stream.format,
            logName: hasIDs ? logName(topic.table, topic.key, on: &shard) : nil)
    }

    /// Sends a page that answers a request with a `logRequest`. False: the key holds no log, so the page
    /// is an ordinary one.
    static func applyEntries(_ page: EventPage, _ stream: SubscriberID, on shard: inout Shard)
        -> Bool
    {
        let head = page.head
        var topic = shard[.subscribers].topics.topic(of: head.subscription)
        if head.isKeyUnderPrefix {
            topic = Topic(
                topic.table, isKey: true, page.lastKey, hasher: shard.store.keyspace.hasher)
        }
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        if let logs = shard[.subscribers][stream].logs, logs.dialect != .events {
            for entry in page.entries {
                StreamOutput.sendEvent(stream, capacity: entry.text.count, on: &shard) {
                    $1.write(entry.text.bytes)
                }
            }
            if let end = head.logEnd { follow(topic, from: .after(end), stream, on: &shard) }
            if head.endsStream { Streams.endStream(connection, on: &shard) }
            return true
        }
        if head.endsStream {
            Streams.endStream(connection, goesAway: true, on: &shard)
            return true
        }
        // The client has named the log meanwhile, and that subscription reads it now.
        if let logs = shard[.subscribers][stream].logs, let index = logs.index(of: topic) {
            if head.isKeyUnderPrefix, logs.places[index].isNamed { return head.logEnd != nil }
            if head.logEnd == nil || head.isKeyUnderPrefix { logs.places.remove(at: index) }
        }
        guard let end = head.logEnd else { return false }
        let isNamed = !head.isKeyUnderPrefix
        var entries = page.entries[...]
        if head.runBytes > 0, let run = entries.popFirst()?.long {
            let frame = Frame(in: shard[.subscribers].frames, sharing: run)
            StreamOutput.add(
                frame, (run.count - Int(head.runBytes))..<run.count, to: stream, on: &shard)
        }
        while let entry = entries.popFirst() {
            let withID = shard[.subscribers][stream].pending == 0 && entries.isEmpty
            let logHead = LogEventHead(in: entry.text.bytes)
            if isNamed {
                let index = follow(topic, from: .after(logHead?.after ?? .zero), stream, on: &shard)
                if logHead?.kind == .following {
                    shard[.subscribers][stream].logs?.places[index].isAnnounced = true
                } else if logHead?.kind == .reset {
                    shard[.subscribers][stream].logs?.places[index].resetAt = logHead?.after
                }
            }
            guard let logHead else {
                StreamOutput.sendEvent(stream, entry.text.bytes, withID: withID, on: &shard)
                continue
            }
            send(
                logHead, entry.text.bytes, entry.long, to: stream, withID: withID, isNamed: isNamed,
                on: &shard)
        }
        if isNamed {
            follow(topic, from: .after(end), stream, on: &shard)
        } else if !head.isLast {
            place(in: topic, from: .after(end), stream, on: &shard)
        }
        return true
    }

    /// Sends an entry that a client has missed, from the replay of a shard's recent changes.
    static func replay(
        _ logHead: LogEventHead, _ entry: EventPage.Entry, to subscription: SubscriptionID,
        _ stream: SubscriberID, withID: Bool, on shard: inout Shard
    ) {
        let topic = shard[.subscribers].topics.topic(of: subscription)
        if topic.isKey {
            follow(topic, from: .after(logHead.after), stream, on: &shard)
        } else {
            let log = Topic(
                topic.table, isKey: true, entry.key, hasher: shard.store.keyspace.hasher)
            guard shard[.subscribers][stream].logs?.index(of: log) == nil else { return }
        }
        send(logHead, entry.text.bytes, nil, to: stream, withID: withID, isNamed: false, on: &shard)
    }

    // MARK: Sending

    /// `text` begins with `logHead`. `withID`: the stream's position in the feed is complete. The
    /// event of a named log has an id anyway.
    private static func send(
        _ logHead: LogEventHead, _ text: RawSpan, _ long: SharedBytes?, to stream: SubscriberID,
        withID: Bool, isNamed: Bool, on shard: inout Shard
    ) {
        let withID = withID || (isNamed && shard[.subscribers][stream].logsInID > 0)
        if let long {
            return StreamOutput.sendEvent(stream, long, withID: withID, on: &shard)
        }
        let json = text.extracting(LogEventHead.byteCount...)
        let isControl = logHead.kind == .following || logHead.kind == .reset
        guard isControl, shard[.subscribers][stream].format != .webSocket else {
            return StreamOutput.sendEvent(stream, json, withID: withID, on: &shard)
        }
        StreamOutput.sendEvent(
            stream, capacity: json.count + StreamOutput.idRoom(stream, on: &shard) + 32, on: &shard
        ) { shard, writer in
            writer.write("event: ")
            writer.write(LogEventText.name(of: logHead.kind))
            writer.write(byte: 0x0A)
            if withID { StreamOutput.writeIDLine(stream, into: &writer, on: &shard) }
            EventStream.writeData(json, into: &writer)
        }
    }
}
