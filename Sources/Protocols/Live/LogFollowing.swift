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
/// it follows. If that is not the reader's, or the stream's buffer is full, the key becomes stale
/// as any other does. But the request for a stale log carries the reader's offset, and is answered
/// with the entries after it.
///
/// A reader that wants states also gets the marks and removals of an inbox. If it misses one, the key
/// becomes stale too, and its page ends with `following`.
public enum LogFollowing {
    // MARK: Beginning and ending

    /// Splits the id that a client resumes from, and gives each log its offset.
    package static func applyResumeID(
        to topics: inout [Streams.RequestedTopic], options: inout Streams.SubscriberOptions,
        from id: [UInt8], on shard: inout Shard
    ) {
        let (rest, positions) = LogPositions.split(id) ?? (id, LogPositions())
        var hasKeys = false
        var hasUnknownLog = false
        for index in topics.indices {
            let name = logNameHash(table: topics[index].table, key: topics[index].key, on: &shard)
            if topics[index].isKey, positions.contains(name) {
                topics[index].from =
                    positions.offset(of: name).map { .after($0) } ?? topics[index].from ?? .end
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

    /// Gives a stream a position in a log that it names by key, and returns its index. `knownIndex`
    /// saves the search for it.
    @discardableResult
    static func followLog(
        _ topic: Topic, from: LogStart, for stream: SubscriberID, at knownIndex: Int? = nil,
        on shard: inout Shard
    ) -> Int {
        let logs = StreamMemory.ensureFollowedLogs(of: stream, on: &shard)
        let index = knownIndex ?? findOrAddPosition(in: topic, from: from, for: stream, on: &shard)
        logs.positions[index].from = from
        if !logs.positions[index].isNamed {
            logs.setName(logNameHash(table: topic.table, key: topic.key, on: &shard), at: index)
        }
        return index
    }

    @discardableResult
    private static func findOrAddPosition(
        in topic: Topic, from: LogStart, for stream: SubscriberID, on shard: inout Shard
    ) -> Int {
        let logs = StreamMemory.ensureFollowedLogs(of: stream, on: &shard)
        if let index = logs.index(of: topic) { return index }
        logs.positions.append(
            FollowedLogs.Position(table: topic.table, hash: topic.hash, key: topic.key, from: from))
        return logs.positions.count - 1
    }

    private static func logNameHash(table: TableNumber, key: [UInt8], on shard: inout Shard)
        -> UInt32
    {
        unsafe LogPositions.nameHash(table: shard.store.tableName(table).bytes, key: key.bytes)
    }

    /// Takes over the connection until the log has entries after `offset`, is closed or is gone,
    /// the time is over, or the node drains. Then `then` is called, unless the client has left.
    /// False: there are too many streams.
    public static func awaitEntries(
        for connection: Connection, in log: Streams.RequestedTopic, after offset: LogOffset,
        options: Streams.SubscriberOptions, timeoutMs: UInt64, on shard: inout Shard,
        then: @escaping (inout Shard, Connection, Credential) -> Void
    ) -> Bool {
        var log = log
        var options = options
        log.from = .after(offset)
        options.dialect = .poll
        // This holds back the reply's head, so the stream sends nothing. `then` writes the reply.
        options.needsOwnerCheck = true
        guard
            Streams.openStream(
                connection, format: .bare, topics: [log], options: options, on: &shard),
            case .events(let stream) = connection.stream
        else { return false }
        shard[.subscribers][stream].logs?.onPollEnd = then
        shard[.subscribers][stream].flags.insert(.isExpiring)
        shard[.subscribers][stream].scheduleHeartbeat(atMs: shard.turn.nowMs + timeoutMs)
        Streams.startStream(connection, options: options, on: &shard)
        return true
    }

    /// False: the stream is no poll.
    static func endPoll(_ connection: Connection, stream: SubscriberID, on shard: inout Shard)
        -> Bool
    {
        guard let then = shard[.subscribers][stream].logs?.onPollEnd else {
            return false
        }
        let poll = EndedPolls.Poll(
            connection: connection.number, credential: shard[.subscribers][stream].credential,
            completion: then)
        Streams.releaseStream(connection, on: &shard)
        connection.stream = .endedPoll
        connection.phase = .streaming
        shard.updateState(of: connection)
        let isFirst = shard[.live].endedPolls.count == 0
        shard[.live].endedPolls.add(poll)
        if isFirst { completeEndedPolls(on: &shard) }
        return true
    }

    /// Completes as many polls as this turn has time and capacity for, and comes back for the rest.
    private static func completeEndedPolls(on shard: inout Shard) {
        while shard[.live].endedPolls.count > 0 {
            guard shard.replySlots.hasFreeSlots(.request), shard.hasMailCapacity() else {
                return shard.scheduleRetry { completeEndedPolls(on: &$0) }
            }
            guard let poll = shard[.live].endedPolls.popNext(inTurn: shard.turn.number) else {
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
        // The page that the subscription waits for will have the entry.
        if isNamed, !state.isLive { return }
        guard FanOut.mayReceive(stream, event: frame, on: &shard) else { return }
        let topic = frame.topic
        let logs = shard[.subscribers][stream].logs
        let index = logs?.index(of: topic)
        let known = index.flatMap { logs?.positions[$0].from }
        if !isNamed {
            guard known == nil,
                state.isLive
                    || FanOut.wantsEventDuringCatchUp(
                        subscription, state: state, event: event, on: &shard)
            else { return }
        }
        guard FanOut.markReceivedIfNew(frame, by: stream, on: &shard) else { return }
        let from = known ?? .after(event.logFrom ?? logHead.before)
        let dialect = logs?.dialect ?? .events
        let wantsStates = isNamed && logs?.wantsStates(of: topic) == true
        let isNextEntry =
            logHead.kind != .wake && from == .after(logHead.before)
            && (!wantsStates || event.skipped == 0)
        if isNextEntry, logHead.isAboutStates, !wantsStates { return }
        if isNextEntry, dialect == .events, !isWithheld,
            StreamOutput.canBuffer(
                stream, bytes: frame.json.count + StreamOutput.idBytesMax(for: stream, on: &shard),
                on: &shard)
        {
            shard.metrics.counters.eventsPushed &+= 1
            shard[.subscribers][stream].lastEventMs = shard.turn.wallMs
            if isNamed {
                followLog(topic, from: .after(logHead.after), for: stream, at: index, on: &shard)
            }
            let withID = shard[.subscribers][stream].flags.contains(.isCurrent)
            return sendRecordedEvent(
                logHead, text: frame.text, withStates: wantsStates, to: stream, withID: withID,
                isNamed: isNamed, on: &shard)
        }
        if isNamed {
            followLog(topic, from: from, for: stream, on: &shard)
        } else {
            findOrAddPosition(in: topic, from: from, for: stream, on: &shard)
        }
        SlowSubscribers.markKeyStale(
            of: frame, for: subscription, stream: stream, isWithheld: isWithheld, on: &shard)
    }

    /// Called before an ordinary event is sent to a stream with logs: if the key had a log, that is
    /// gone. False: the stream sends no such events.
    @inline(never)
    static func updateLogPosition(
        before frame: EventFrame, to subscription: SubscriptionID, stream: SubscriberID,
        on shard: inout Shard
    ) -> Bool {
        let topic = frame.topic
        guard let logs = shard[.subscribers][stream].logs,
            let index = logs.index(of: topic)
        else { return true }
        if frame.change.isMessage { return logs.dialect == .events }
        guard logs.dialect == .events else {
            SlowSubscribers.markKeyStale(of: frame, for: subscription, stream: stream, on: &shard)
            return false
        }
        if frame.change.kind == .updated {
            logs.positions.remove(at: index)
        } else {
            logs.positions[index].from = .after(.zero)
        }
        return true
    }

    // MARK: Requests and their pages

    /// What a request for one key says about a log. nil: it wants no entries.
    static func makeLogRequest(
        for topic: Topic, missing: SubscriptionState.Missing, isKeyUnderPrefix: Bool,
        stream: SubscriberID, on shard: inout Shard
    ) -> Message.CatchUpRequest.LogRequest? {
        let subscriber = shard[.subscribers][stream]
        let logs = subscriber.logs
        let dialect = logs?.dialect ?? .events
        guard topic.isKey, missing != .replay,
            !subscriber.flags.contains(.headWaits) || dialect == .poll
        else { return nil }
        let position = logs.flatMap { logs in logs.index(of: topic).map { logs.positions[$0] } }
        if isKeyUnderPrefix, position?.isNamed == true { return nil }
        let wantsStates = !isKeyUnderPrefix && logs?.wantsStates(of: topic) == true
        // A stale key without a position was no log when its events were last delivered.
        return Message.CatchUpRequest.LogRequest(
            from: position?.from ?? (missing == .stale ? .after(.zero) : .end), dialect: dialect,
            isExpected: position != nil,
            announces: !isKeyUnderPrefix && position?.isAnnounced != true, wantsStates: wantsStates,
            isAfterReset: position?.resetAt != nil && position?.resetAt == position?.from.offset,
            idBytes: StreamOutput.idBytesMax(for: stream, on: &shard), cursor: logs?.cursor ?? 0,
            framing: wantsStates
                ? nil : framing(of: topic, isNamed: !isKeyUnderPrefix, for: subscriber, on: &shard))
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
            logName: hasIDs ? logNameHash(table: topic.table, key: topic.key, on: &shard) : nil)
    }

    /// Sends a page that answers a request with a `LogRequest`. False: the key holds no log, so
    /// the page is an ordinary one.
    static func sendLogPage(_ page: EventPage, to stream: SubscriberID, on shard: inout Shard)
        -> Bool
    {
        let head = page.head
        var topic = shard[.subscribers].topics.topic(of: head.subscription)
        if head.isKeyUnderPrefix {
            topic = Topic(
                topic.table, isKey: true, page.lastKey, hasher: shard.store.keyspace.hasher)
        }
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        if let format = shard[.subscribers][stream].entryFormat {
            if let end = head.logEnd {
                followLog(topic, from: .after(end), for: stream, on: &shard)
            }
            let goesOn = format.send(page, to: stream, on: &shard)
            if !goesOn || head.endsStream { Streams.endStream(connection, on: &shard) }
            return true
        }
        if let logs = shard[.subscribers][stream].logs, logs.dialect != .events {
            for entry in page.entries {
                StreamOutput.sendBytes(to: stream, capacity: entry.text.count, on: &shard) {
                    $1.write(entry.text.bytes)
                }
            }
            if let end = head.logEnd {
                followLog(topic, from: .after(end), for: stream, on: &shard)
            }
            if head.endsStream { Streams.endStream(connection, on: &shard) }
            return true
        }
        if head.endsStream {
            Streams.endStream(connection, goesAway: true, on: &shard)
            return true
        }
        // The client has named the log meanwhile, and that subscription reads it now.
        if let logs = shard[.subscribers][stream].logs, let index = logs.index(of: topic) {
            if head.isKeyUnderPrefix, logs.positions[index].isNamed { return head.logEnd != nil }
            if head.logEnd == nil || head.isKeyUnderPrefix { logs.positions.remove(at: index) }
        }
        guard let end = head.logEnd else { return false }
        let isNamed = !head.isKeyUnderPrefix
        var entries = page.entries[...]
        if head.runBytes > 0, let run = entries.popFirst()?.long {
            let frame = Frame(in: shard[.subscribers].frames, sharing: run)
            StreamOutput.enqueue(
                frame, range: (run.count - Int(head.runBytes))..<run.count, to: stream, on: &shard)
        }
        while let entry = entries.popFirst() {
            let withID = shard[.subscribers][stream].catchUpCount == 0 && entries.isEmpty
            let logHead = LogEventHead(in: entry.text.bytes)
            if isNamed {
                let index = followLog(
                    topic, from: .after(logHead?.after ?? .zero), for: stream, on: &shard)
                if logHead?.kind == .following {
                    shard[.subscribers][stream].logs?.positions[index].isAnnounced = true
                } else if logHead?.kind == .reset {
                    shard[.subscribers][stream].logs?.positions[index].resetAt = logHead?.after
                }
            }
            guard let logHead else {
                StreamOutput.sendEvent(
                    to: stream, text: entry.text.bytes, withID: withID, on: &shard)
                continue
            }
            sendLogEvent(
                logHead, text: entry.text.bytes, long: entry.long, to: stream, withID: withID,
                isNamed: isNamed, on: &shard)
        }
        if isNamed {
            followLog(topic, from: .after(end), for: stream, on: &shard)
        } else if !head.isLast {
            findOrAddPosition(in: topic, from: .after(end), for: stream, on: &shard)
        }
        return true
    }

    /// Sends an entry that a client has missed, from the replay of a shard's recent changes.
    static func replayEntry(
        _ logHead: LogEventHead, entry: EventPage.Entry, to subscription: SubscriptionID,
        stream: SubscriberID, withID: Bool, on shard: inout Shard
    ) {
        let topic = shard[.subscribers].topics.topic(of: subscription)
        if topic.isKey {
            followLog(topic, from: .after(logHead.after), for: stream, on: &shard)
        } else {
            let log = Topic(
                topic.table, isKey: true, entry.key, hasher: shard.store.keyspace.hasher)
            guard shard[.subscribers][stream].logs?.index(of: log) == nil else { return }
        }
        let wantsStates =
            topic.isKey && shard[.subscribers][stream].logs?.wantsStates(of: topic) == true
        guard wantsStates || !logHead.isAboutStates else { return }
        sendRecordedEvent(
            logHead, text: entry.text.bytes, withStates: wantsStates, to: stream, withID: withID,
            isNamed: false, on: &shard)
    }

    // MARK: Sending

    /// Sends an event of the feed, with its trailer or without.
    @inline(always)
    private static func sendRecordedEvent(
        _ logHead: LogEventHead, text: RawSpan, withStates: Bool, to stream: SubscriberID,
        withID: Bool, isNamed: Bool, on shard: inout Shard
    ) {
        let end = text.count - Int(logHead.trailerBytes)
        guard withStates, end < text.count else {
            return sendLogEvent(
                logHead, text: text.extracting(first: end), long: nil, to: stream, withID: withID,
                isNamed: isNamed, on: &shard)
        }
        ByteWriter.withScratch(capacity: text.count) { joined in
            // The trailer belongs before the closing brace.
            joined.write(text.extracting(first: end - 1))
            joined.write(text.extracting(end...))
            joined.write("}")
            sendLogEvent(
                logHead, text: joined.bytes(), long: nil, to: stream, withID: withID,
                isNamed: isNamed, on: &shard)
        }
    }

    /// `text` begins with `logHead`. `withID`: the stream's position in the feed is complete. The
    /// event of a named log has an id anyway.
    private static func sendLogEvent(
        _ logHead: LogEventHead, text: RawSpan, long: SharedBytes?, to stream: SubscriberID,
        withID: Bool, isNamed: Bool, on shard: inout Shard
    ) {
        let isNotice = logHead.kind == .marked || logHead.kind == .removed
        let isWebSocket = shard[.subscribers][stream].format == .webSocket
        let mayHaveID = !isNotice && !(isWebSocket && logHead.hasEntryID)
        let withID = mayHaveID && (withID || (isNamed && shard[.subscribers][stream].logsInID > 0))
        if let long {
            return StreamOutput.sendLongEvent(to: stream, bytes: long, withID: withID, on: &shard)
        }
        let json = text.extracting(LogEventHead.byteCount...)
        let isControl = isNotice || logHead.kind == .following || logHead.kind == .reset
        guard isControl, !isWebSocket else {
            return StreamOutput.sendEvent(to: stream, text: json, withID: withID, on: &shard)
        }
        StreamOutput.sendBytes(
            to: stream,
            capacity: json.count + StreamOutput.idBytesMax(for: stream, on: &shard) + 32, on: &shard
        ) { shard, writer in
            writer.write("event: ")
            writer.write(LogEventText.name(of: logHead.kind))
            writer.write(byte: 0x0A)
            if withID { StreamOutput.writeIDLine(of: stream, into: &writer, on: &shard) }
            EventStream.writeData(json, into: &writer)
        }
    }
}
