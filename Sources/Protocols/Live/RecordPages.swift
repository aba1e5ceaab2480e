import Buffers
import Cluster
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// Fills the page for a topic that is no log: with its records, or with the changes that were missed.
extension PageRequest {
    typealias Ending = EventPage.Ending

    func addMissingRecords(to page: inout EventPage, in store: inout Store) throws(PageDelay)
        -> Ending
    {
        if head.missing != .fromNow, !store.replyMemory.admits(EventPage.bytesMax, for: head.tenant)
        {
            throw .outOfMemory
        }
        if head.missing == .replay { return try addMissedChanges(to: &page, in: &store) }
        if head.isKey { return try addRecord(to: &page, in: &store) }
        return head.missing == .fromNow ? .complete : try addRecords(to: &page, in: &store)
    }

    func addDeletedEvent(to page: inout EventPage, in store: inout Store) {
        let key = unsafe Key(topic.table, topic.key.bytes.unsafeBuffer, hash: topic.hash)
        let version = unsafe store.keyspace.tombstoneVersion(of: key) ?? 0
        let text = unsafe EventText(
            gone: topic.key.bytes.unsafeBuffer, table: store.tableName(topic.table),
            version: version)
        unsafe page.addEvent(for: topic.key, textCount: text.byteCount) {
            unsafe text.write(into: &$0)
        }
    }

    /// A `LongEvent` that other pages may have too. nil: there is no memory or time for it now.
    func shareEvent(
        _ name: SharedTexts.Name, count: Int, in store: inout Store,
        text: (inout ByteWriter) -> Void
    ) -> SharedBytes? {
        store.replyMemory.sharedText(
            name, count: LongEvent.byteCount(textBytes: count), for: head.tenant, mayWait: true
        ) { LongEvent.write(into: &$0, text) }
    }

    private func addRecord(to page: inout EventPage, in store: inout Store) throws(PageDelay)
        -> Ending
    {
        let key = unsafe Key(topic.table, topic.key.bytes.unsafeBuffer, hash: topic.hash)
        guard let record = unsafe store.keyspace.get(key, at: store.wallMs) else {
            if head.missing == .stale { addDeletedEvent(to: &page, in: &store) }
            return .complete
        }
        let access = store.readAccess(to: topic.table, for: head.caller)
        guard unsafe access.permits(record) else {
            // If the client may see other users' records, a hidden record without an owner looks
            // absent.
            return access.reach.contains(.others) ? .complete : .refused
        }
        guard head.missing != .fromNow else {
            return unsafe record.kind == .log ? .entries(through: Log(record).end) : .complete
        }
        guard unsafe add(record, isInitial: head.missing == .records, to: &page, in: &store) else {
            throw .outOfMemory
        }
        return .complete
    }

    private func addRecords(to page: inout EventPage, in store: inout Store) throws(PageDelay)
        -> Ending
    {
        let access = store.readAccess(to: topic.table, for: head.caller)
        let groups = head.listPosition?.current
        var scan = store.keyspace.beginListing(
            topic.table, prefix: topic.key.bytes, after: after.bytes,
            steps: ShardSettings.walkStepsMax)
        var last = after
        while !page.isFull, let record = unsafe store.keyspace.nextRecord(&scan, at: store.wallMs) {
            if unsafe access.permits(record),
                unsafe groups?.has(store.group(of: record.key.bytes, in: topic.table)) ?? true,
                unsafe !add(record, isInitial: true, to: &page, in: &store)
            {
                guard !page.entries.isEmpty else { throw .outOfMemory }
                // These records are sent now. The next page brings the rest.
                return .records(through: last, isLast: false)
            }
            last.removeAll(keepingCapacity: true)
            unsafe last += record.key
        }
        let end = unsafe scan.last.map { unsafe Array($0.key) } ?? after
        return .records(through: end, isLast: scan.isAtEnd)
    }

    /// False: there is no memory for the record now.
    private func add(
        _ record: Record, isInitial: Bool, to page: inout EventPage, in store: inout Store
    ) -> Bool {
        var text = unsafe EventText(
            .updated, table: store.tableName(topic.table), record: record,
            owner: store.owners.name(of: record.owner.rawValue).unsafeBuffer,
            version: record.version, isInitial: isInitial)
        text.isInbox = unsafe store.isInbox(record, in: topic.table)
        let count: Int
        switch unsafe store.renderEvent(
            text, for: record, of: topic.table, as: .text(for: head.tenant), mayWait: true)
        {
        case .later: return false
        case .text(let event):
            unsafe page.addLongEvent(for: Array(record.key), bytes: event)
            return true
        case .length(let length): count = length - LongEvent.byteCount(textBytes: 0)
        case .tooLong:
            text.isTooLong = true
            count = unsafe text.byteCount
        }
        unsafe page.addEvent(for: Array(record.key), textCount: count) {
            unsafe text.write(into: &$0)
        }
        return true
    }

    private func addMissedChanges(to page: inout EventPage, in store: inout Store) throws(PageDelay)
        -> Ending
    {
        guard let since = store.events.interest.recordedAfterSeq(for: topic), since <= head.seq,
            var cursor = store.events.recent.cursor(after: head.seq)
        else { return .historyGone }
        let access = store.readAccess(to: topic.table, for: head.caller)
        var seq = head.seq
        while let change = store.events.recent.peek(at: &cursor) {
            let entry = change.entry
            if page.isFull { return .someChanges(through: seq) }
            if unsafe topic.matches(table: entry.table, hash: entry.hash, key: change.key.bytes),
                unsafe access.permits(change.key.bytes, ownedBy: entry.owner), !entry.isMessage,
                unsafe !add(change, to: &page, in: &store)
            {
                guard !page.entries.isEmpty else { throw .outOfMemory }
                return .someChanges(through: seq)
            }
            seq = entry.seq
            store.events.recent.advance(&cursor, over: change)
        }
        return .complete
    }

    /// False: there is no memory for a long change now.
    @unsafe private func add(
        _ change: RecentChanges.EntryView, to page: inout EventPage, in store: inout Store
    ) -> Bool {
        let (entry, key, text) = unsafe (change.entry, Array(change.key), change.text)
        guard text.count > ReplyMemory.inlineBytesMax else {
            page.addEvent(for: key, seq: entry.seq, textCount: text.count) { unsafe $0.write(text) }
            return true
        }
        let name = SharedTexts.Name(
            form: .change, table: entry.table, hash: entry.hash, stamp: entry.seq)
        let event = shareEvent(name, count: text.count, in: &store) { unsafe $0.write(text) }
        guard let event else { return false }
        page.addLongEvent(for: key, seq: entry.seq, bytes: event)
        return true
    }
}
