import Buffers
import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage

/// Reads a log for a subscriber, a page at a time, on the log's shard.
struct LogPages {
    typealias Ending = EventPage.Ending

    private let request: PageRequest
    private let reader: Message.CatchUpRequest.LogRequest
    private let topic: Topic

    private var tenant: Tenant { request.head.tenant }
    private var hasRead: Bool { reader.from.offset ?? .zero != .zero }

    /// nil: the request wants no entries.
    init?(_ request: PageRequest) {
        guard let log = request.head.log else { return nil }
        self.request = request
        reader = log
        topic = request.topic
    }

    /// nil: the key holds no log, and is answered like any other.
    func addEntries(to page: inout EventPage, on shard: inout Shard) throws(PageDelay) -> Ending? {
        let key = unsafe Key(topic.table, topic.key.bytes.unsafeBuffer, hash: topic.hash)
        var record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs)
        let access = shard.store.readAccess(to: topic.table, for: request.head.caller)
        let isHidden = unsafe record.map { unsafe !access.permits($0) } ?? false
        // To a client that may see other users' records, a hidden one looks absent.
        if isHidden, access.reach.contains(.others) { unsafe record = nil }
        let isLog = unsafe record?.kind == .log && !isHidden
        // A new rule denies the log that the client is reading. Any other page would make the stream
        // forget its offset, and begin anew without a `reset` if the rule is lifted.
        if isHidden, hasRead, reader.dialect == .events, !request.head.isKeyUnderPrefix,
            let created = unsafe record?.created,
            reader.from.offset.map({ created <= $0.stamp }) == true
        {
            return .entries(through: nil, endsStream: true)
        }
        // The client may have seen the log begin or end on a node that is ahead of this one.
        if mayBeBehind(shard.store) {
            // A node that has missed the end would send the entries again.
            let mayRepeat =
                isLog && reader.from != .end && shard.clusterRefusal != nil
                && shard.store.consistency(of: topic.table) == .ordered
            if hasRead ? !isLog : mayRepeat { return try endForMissingWrites() }
        }
        switch reader.dialect {
        case .events: break
        case .formatted: if !isLog { unsafe record = nil }
        case .durable:
            guard isLog else { return .entries(through: nil, endsStream: true) }
            return unsafe try addRenderedEntries(at: key, to: &page, on: &shard)
        case .poll:
            let log = unsafe isLog ? record.map { unsafe Log($0) } : nil
            let hasNews = unsafe log.map { unsafe $0.isClosed || $0.end != reader.from.offset }
            return .entries(through: nil, endsStream: hasNews ?? true)
        }
        guard let record = unsafe record else { return addAbsence(to: &page, in: &shard.store) }
        guard isLog else { return nil }
        return unsafe try addEntries(
            of: Log(record), to: &page, sharing: &shard.states[.live].runs, in: &shard.storage.store
        )
    }

    private func addAbsence(to page: inout EventPage, in store: inout Store) -> Ending? {
        guard reader.isExpected else { return nil }
        if hasRead || request.head.missing == .stale {
            request.addDeletedEvent(to: &page, in: &store)
        }
        let hasStates = reader.wantsStates && store.allowsInboxes(in: topic.table)
        if reader.announces || hasStates {
            let summary = hasStates ? InboxSummary() : nil
            add(.following, at: .zero, summary: summary, to: &page, in: &store)
        }
        return .entries(through: .zero)
    }

    private func addEntries(
        of log: Log, to page: inout EventPage, sharing runs: inout EntryRuns, in store: inout Store
    ) throws(PageDelay) -> Ending {
        guard store.replyMemory.admits(EventPage.bytesMax, for: tenant) else { throw .outOfMemory }
        var cursor = unsafe store.seek(log, from: reader.from)
        var floor = LogOffset.zero
        if cursor.state == .gone || cursor.state == .ahead {
            if mayBeBehind(store), unsafe cursor.offset > log.start {
                return try endForMissingWrites()
            }
            floor = unsafe store.recoveryOffset(forMissing: cursor.offset, in: log)
            cursor = unsafe store.keyspace.seek(log, to: .beyond(floor))
            guard cursor.state == .ready else { return try endForMissingWrites() }
            if !reader.isAfterReset || floor != reader.from.offset {
                add(.reset, at: floor, to: &page, in: &store)
            }
        }
        cursor.holesLeft = LogCursor.holesPerStep
        if let framing = reader.framing, page.entries.isEmpty,
            unsafe runs.addRun(framing, of: log, for: request, at: &cursor, to: &page, in: &store)
        {
            return .entries(through: cursor.offset, isLast: false)
        }
        return unsafe try addOneByOne(of: log, at: &cursor, floor: floor, to: &page, in: &store)
    }

    /// `floor` is where the reader stands at least.
    private func addOneByOne(
        of log: Log, at cursor: inout LogCursor, floor: LogOffset, to page: inout EventPage,
        in store: inout Store
    ) throws(PageDelay) -> Ending {
        let hasStates = unsafe reader.wantsStates && store.isInbox(log, in: topic.table)
        let summary = unsafe hasStates ? log.summary : nil
        var reached: LogOffset?
        var idBytes = 0
        while cursor.state == .ready {
            reached = max(floor, cursor.offset)
            guard page.hasCapacity(reserving: idBytes) else { break }
            guard let entry = unsafe store.keyspace.nextEntry(&cursor) else {
                guard cursor.state == .ready else { break }
                let end = unsafe max(floor, log.end)
                if unsafe log.isClosed { add(.closed, at: end, to: &page, in: &store) }
                if reader.announces || hasStates {
                    add(.following, at: end, summary: summary, to: &page, in: &store)
                }
                return .entries(through: end)
            }
            let fields =
                hasStates
                ? InboxFields(of: entry, summary: reader.announces ? nil : summary) : InboxFields()
            guard unsafe add(entry, fields: fields, of: log, to: &page, in: &store) else {
                if page.entries.isEmpty { throw .outOfMemory }
                break
            }
            idBytes += reader.idBytes
        }
        if cursor.state == .paused { reached = cursor.offset }
        let isStuck = page.entries.isEmpty && cursor.state != .ready && cursor.state != .paused
        if isStuck { return try endForMissingWrites(at: reached, isLast: false) }
        return .entries(through: reached, isLast: false)
    }

    private func addRenderedEntries(at key: Key, to page: inout EventPage, on shard: inout Shard)
        throws(PageDelay) -> Ending
    {
        guard let renderer = shard[.live].entryRenderer, let offset = reader.from.offset else {
            return .entries(through: nil, endsStream: true)
        }
        let lent = unsafe LentKey(reading: key, for: tenant)
        switch renderer.render(lent, after: offset, cursor: reader.cursor, on: &shard) {
        case .ended: return .entries(through: nil, endsStream: true)
        case .missing: return try endForMissingWrites()
        case .outOfMemory: throw .outOfMemory
        case .page(let text, let end, let isUpToDate, let isFinal):
            if let text {
                let bytes = max(text.count, EventPage.bytesMax)
                guard shard.replyMemory.admits(bytes, for: tenant) else { throw .outOfMemory }
                page.addEvent(for: topic.key, seq: 0, textCount: text.count, text.write)
            }
            return .entries(through: end, isLast: isUpToDate, endsStream: isFinal)
        }
    }

    private func mayBeBehind(_ store: borrowing Store) -> Bool {
        store.isInCluster && reader.hasAllWrites != true
    }

    /// The request waits once for the writes of other nodes. Then the client should try elsewhere.
    private func endForMissingWrites(at offset: LogOffset? = nil, isLast: Bool = true)
        throws(PageDelay) -> Ending
    {
        guard reader.hasAllWrites != nil else { throw .missingWrites }
        return .entries(through: offset, isLast: isLast, endsStream: true)
    }

    private func add(
        _ kind: LogEventHead.Kind, at offset: LogOffset, summary: InboxSummary? = nil,
        to page: inout EventPage, in store: inout Store
    ) {
        var text = unsafe LogEventText(
            LogEventHead(kind, at: offset), table: store.tableName(topic.table),
            key: topic.key.bytes.unsafeBuffer)
        text.fields = InboxFields(summary: summary)
        unsafe page.addLogEvent(for: topic.key, text: text, count: text.byteCount)
    }

    /// False: there is no memory for a long entry now.
    private func add(
        _ entry: LogEntry, fields: InboxFields, of log: Log, to page: inout EventPage,
        in store: inout Store
    ) -> Bool {
        let entry = store.visibleEntry(entry, in: topic.table)
        var text = unsafe LogEventText(
            LogEventHead(.appended, at: entry.offset), table: store.tableName(topic.table),
            key: topic.key.bytes.unsafeBuffer, entry: entry, isJSON: log.holdsJSON)
        text.fields = fields
        let variant = fields == InboxFields() ? 0 : UInt64(truncatingIfNeeded: fields.hashValue)
        let name = SharedTexts.Name(
            form: .entry, table: topic.table,
            hash: topic.hash &+ UInt64(entry.offset.ordinal) &+ variant,
            stamp: entry.offset.stamp.rawValue)
        let isLong = unsafe entry.bytes.count > ReplyMemory.inlineBytesMax
        var event = isLong ? store.replyMemory.texts.find(name) : nil
        if event == nil {
            if isLong, store.replyMemory.isRenderBudgetSpent() { return false }
            var count = unsafe text.byteCount
            if unsafe count > store.textBytesMax(isCopied: log.holdsJSON && entry.kind == .data) {
                text.isTooLong = true
                count = unsafe text.byteCount
            }
            if count <= ReplyMemory.inlineBytesMax {
                unsafe page.addLogEvent(for: topic.key, text: text, count: count)
                return true
            }
            event = request.shareEvent(name, count: count, in: &store) {
                unsafe text.write(into: &$0)
            }
        }
        guard let event else { return false }
        page.addLongEvent(for: topic.key, logHead: text.logHead, bytes: event)
        return true
    }
}
