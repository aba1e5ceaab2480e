import Buffers
import HTTPAPI
import Keyspace
import Safety
public import ShardRuntime
import Storage

/// Reads a log for a subscriber, a page at a time, on the log's shard.
public enum EntryPages {
    enum AddResult {
        case done
        /// The key is answered like any other.
        case noLog
        case outOfMemory
    }

    static func addEntries(
        of topic: Topic, for request: Message.CatchUpRequest,
        logRequest: Message.CatchUpRequest.LogRequest, to page: inout EventPage,
        on shard: inout Shard
    ) -> AddResult {
        let key = unsafe Key(topic.table, topic.key.bytes.unsafeBuffer, hash: topic.hash)
        var record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)
        let access = shard.store.readAccess(to: topic.table, for: request.caller)
        let isHidden = unsafe record.map { unsafe !access.permits($0) } ?? false
        // To a client that may see other users' records, a hidden one looks absent.
        if isHidden, access.reach.contains(.others) { unsafe record = nil }
        let isLog = unsafe record?.kind == .log && !isHidden
        // The client may come from a node that is ahead of this one.
        let mayBeBehind = shard.store.isInCluster && logRequest.hasAllWrites != true
        if mayBeBehind, mayKnowMore(logRequest, of: topic, isLog: isLog, on: &shard) {
            return markMissingWrites(for: logRequest, in: &page)
        }
        switch logRequest.dialect {
        case .events: break
        case .formatted: if !isLog { unsafe record = nil }
        case .durable:
            return unsafe addRenderedEntries(
                of: isLog ? record : nil, at: key, logRequest: logRequest, to: &page, on: &shard)
        case .poll:
            let log = unsafe isLog ? record.map { unsafe Log($0) } : nil
            page.head.endsStream =
                unsafe log.map { unsafe $0.isClosed || $0.end != logRequest.from.offset } ?? true
            return .done
        }
        guard let record = unsafe record else {
            guard logRequest.isExpected else { return .noLog }
            page.head.logEnd = .zero
            if hasRead(logRequest) || request.missing == .stale {
                Publishing.addDeletedEvent(of: topic, to: &page, on: &shard)
            }
            if logRequest.announces || logRequest.wantsStates {
                let summary = logRequest.wantsStates ? InboxSummary() : nil
                addControlEvent(
                    .following, at: .zero, summary: summary, of: topic, to: &page, on: &shard)
            }
            return .done
        }
        guard isLog else { return .noLog }
        guard shard.replyMemory.admits(EventPage.bytesMax) else {
            return .outOfMemory
        }

        let log = unsafe Log(record)
        var cursor = unsafe shard.store.seek(log, from: logRequest.from)
        var floor = LogOffset.zero
        if cursor.state == .gone || cursor.state == .ahead {
            if mayBeBehind, unsafe cursor.offset > log.start {
                return markMissingWrites(for: logRequest, in: &page)
            }
            floor = unsafe shard.store.recoveryOffset(forMissing: cursor.offset, in: log)
            cursor = unsafe shard.store.keyspace.seek(log, to: .beyond(floor))
            guard cursor.state == .ready else {
                return markMissingWrites(for: logRequest, in: &page)
            }
            if !logRequest.isAfterReset || floor != logRequest.from.offset {
                addControlEvent(.reset, at: floor, of: topic, to: &page, on: &shard)
            }
        }
        cursor.holesLeft = LogCursor.holesPerStep
        if let framing = logRequest.framing, page.entries.isEmpty,
            unsafe EntryRuns.addRun(
                framing, of: log, topic: topic, cursor: &cursor, to: &page, on: &shard)
        {
            page.head.logEnd = cursor.offset
            page.head.isLast = false
            return .done
        }
        return unsafe addEntriesOneByOne(
            of: log, topic: topic, cursor: &cursor, floor: floor, logRequest: logRequest, to: &page,
            on: &shard)
    }

    /// `floor` is where the reader stands at least.
    private static func addEntriesOneByOne(
        of log: Log, topic: Topic, cursor: inout LogCursor, floor: LogOffset,
        logRequest: Message.CatchUpRequest.LogRequest, to page: inout EventPage,
        on shard: inout Shard
    ) -> AddResult {
        let hasStates = unsafe logRequest.wantsStates && shard.store.isInbox(log, in: topic.table)
        let summary = unsafe hasStates ? log.summary : nil
        var idBytes = 0
        while cursor.state == .ready {
            page.head.logEnd = max(floor, cursor.offset)
            guard page.hasCapacity(reserving: idBytes) else { break }
            guard let entry = unsafe shard.store.keyspace.nextEntry(&cursor) else {
                guard cursor.state == .ready else { break }
                let end = unsafe max(floor, log.end)
                page.head.logEnd = end
                if unsafe log.isClosed {
                    addControlEvent(.closed, at: end, of: topic, to: &page, on: &shard)
                }
                if logRequest.announces || hasStates {
                    addControlEvent(
                        .following, at: end, summary: summary, of: topic, to: &page, on: &shard)
                }
                return .done
            }
            let fields = InboxFields(
                state: hasStates ? entry.state : nil, summary: logRequest.announces ? nil : summary)
            guard
                unsafe addEntry(entry, fields: fields, of: log, topic: topic, to: &page, on: &shard)
            else {
                if page.entries.isEmpty { return .outOfMemory }
                break
            }
            idBytes += logRequest.idBytes
        }
        if cursor.state == .paused { page.head.logEnd = cursor.offset }
        page.head.isLast = false
        let isStuck = page.entries.isEmpty && cursor.state != .ready && cursor.state != .paused
        return isStuck ? markMissingWrites(for: logRequest, in: &page) : .done
    }

    private static func hasRead(_ logRequest: Message.CatchUpRequest.LogRequest) -> Bool {
        logRequest.from.offset ?? .zero != .zero
    }

    /// Whether the client may have seen a log begin or end on another node, while this one missed it.
    private static func mayKnowMore(
        _ logRequest: Message.CatchUpRequest.LogRequest, of topic: Topic, isLog: Bool,
        on shard: inout Shard
    ) -> Bool {
        if hasRead(logRequest) { return !isLog }
        // A node that has missed the end would send the entries again.
        return isLog && logRequest.from != .end && shard.clusterRefusal != nil
            && shard.store.consistency(of: topic.table) == .ordered
    }

    private static func addRenderedEntries(
        of record: Record?, at key: Key, logRequest: Message.CatchUpRequest.LogRequest,
        to page: inout EventPage, on shard: inout Shard
    ) -> AddResult {
        guard let renderer = shard[.live].entryRenderer, let record = unsafe record,
            let offset = logRequest.from.offset
        else {
            page.head.endsStream = true
            return .done
        }
        let lent = unsafe LentKey(reading: key)
        switch renderer.render(lent, after: offset, cursor: logRequest.cursor, on: &shard) {
        case .ended: page.head.endsStream = true
        case .missing: return markMissingWrites(for: logRequest, in: &page)
        case .outOfMemory: return .outOfMemory
        case .page(let text, let end, let isUpToDate, let isFinal):
            if let text {
                guard shard.replyMemory.admits(max(text.count, EventPage.bytesMax)) else {
                    return .outOfMemory
                }
                unsafe page.addEvent(
                    for: Array(record.key), seq: 0, textCount: text.count, text.write)
            }
            page.head.logEnd = end
            page.head.isLast = isUpToDate
            page.head.endsStream = isFinal
        }
        return .done
    }

    /// The page needs writes of other nodes. If they do not come, the client should try elsewhere.
    static func markMissingWrites(
        for logRequest: Message.CatchUpRequest.LogRequest, in page: inout EventPage
    )
        -> AddResult
    {
        page.head.awaitsWrites = logRequest.hasAllWrites == nil
        page.head.endsStream = true
        return .done
    }

    /// Answers a request again once this node has what the others have acknowledged.
    @inline(never)
    static func retryAfterReplication(
        _ request: Message.CatchUpRequest, key: [UInt8], from sender: Int, on shard: inout Shard
    ) {
        let retry = { (shard: inout Shard, hasAll: Bool) in
            var request = request
            request.log?.hasAllWrites = hasAll
            Publishing.handleCatchUpRequest(request, key: key, after: [], from: sender, on: &shard)
        }
        shard.afterCatchingUp(onLog: RecordName(table: request.table, key: key), retry)
    }

    private static func addControlEvent(
        _ kind: LogEventHead.Kind, at offset: LogOffset, summary: InboxSummary? = nil,
        of topic: Topic, to page: inout EventPage,
        on shard: inout Shard
    ) {
        var text = unsafe LogEventText(
            LogEventHead(kind, at: offset), table: shard.store.tableName(topic.table),
            key: topic.key.bytes.unsafeBuffer)
        text.fields = InboxFields(summary: summary)
        unsafe page.addLogEvent(for: topic.key, text: text, count: text.byteCount)
    }

    /// False: there is no memory for a long entry now.
    private static func addEntry(
        _ entry: LogEntry, fields: InboxFields, of log: Log, topic: Topic, to page: inout EventPage,
        on shard: inout Shard
    ) -> Bool {
        var text = unsafe LogEventText(
            LogEventHead(.appended, at: entry.offset), table: shard.store.tableName(topic.table),
            key: topic.key.bytes.unsafeBuffer, entry: entry, isJSON: log.holdsJSON)
        text.fields = fields
        let variant = fields == InboxFields() ? 0 : UInt64(truncatingIfNeeded: fields.hashValue)
        let name = SharedTexts.Name(
            form: .entry, table: topic.table,
            hash: topic.hash &+ UInt64(entry.offset.ordinal) &+ variant,
            stamp: entry.offset.stamp.rawValue)
        let isLong = unsafe entry.bytes.count > ReplyMemory.inlineBytesMax
        var event = isLong ? shard.replyMemory.texts.find(name) : nil
        if event == nil {
            if isLong, shard.replyMemory.isRenderBudgetSpent() { return false }
            var count = unsafe text.byteCount
            if unsafe count
                > shard.store.textBytesMax(isCopied: log.holdsJSON && entry.kind == .data)
            {
                text.isTooLong = true
                count = unsafe text.byteCount
            }
            if count <= ReplyMemory.inlineBytesMax {
                unsafe page.addLogEvent(for: topic.key, text: text, count: count)
                return true
            }
            event = shard.replyMemory.sharedText(
                name, count: LongEvent.byteCount(textBytes: count), mayWait: true
            ) {
                writer in
                LongEvent.write(into: &writer) { unsafe text.write(into: &$0) }
            }
        }
        guard let event else { return false }
        page.addLongLogEvent(for: topic.key, head: text.logHead, bytes: event)
        return true
    }

    /// Lets a feature write the events of streams in the dialect `durable`.
    public static func installRenderer(_ renderer: any EntryRenderer, on shard: inout Shard) {
        invariant(shard[.live].entryRenderer == nil, "two features render entries")
        shard[.live].entryRenderer = renderer
    }
}
