import Buffers
public import Hooks
import Identity
public import Keyspace
import Pools
import Pusher
import Safety
public import Storage
import Wire

/// Reads what one attempt sends, on the shard of its key.
public struct DeliveryRead: Sendable {
    public enum Result: Sendable {
        /// `followsGap`: retention has dropped entries that were pending. Without `hasValue`, the
        /// value was too long for a push. A webhook's long body has a `room`.
        case message(
            Delivery, DeliveryQueue.Part, followsGap: Bool = false, hasValue: Bool = true,
            room: LongBodies.Room? = nil)
        /// Nothing is sent now.
        case outcome(DeliveryQueue.Outcome)
    }

    /// How soon to look again when a key is locked, a page has not arrived, or memory is short.
    public static let retryMs: Int64 = 50
    /// A longer value does not fit a push, even if it is a string of escapes.
    private static let pushedBytesMax = 6 * WebPush.messageBytesMax + 2
    /// One read passes this many muted entries, in a fraction of a millisecond.
    private static let mutedEntriesMax = 10_000

    public let number: UInt64
    public let hook: Hook
    public let caller: Caller
    public let subject: Subject
    let event: HookEvent
    let isRestored: Bool
    /// The entries up to here are not sent: they were seen, or are older than the hook.
    let floor: LogOffset
    /// The entries up to here were pushed already. A scan after a burst or a restart finds them again.
    let pushedUpTo: LogOffset
    let wasTooLong: Bool
    let longBodies: LongBodies
    /// A client is present at the key of `unless`, so what is due is dropped.
    public var isUnwanted = false

    public func readMessage(in store: inout Store, key: Key?) -> Result {
        guard let key = unsafe key, let record = unsafe store.keyspace.get(key, at: store.wallMs)
        else {
            return unsafe readDeletion(
                last: key.flatMap { unsafe store.keyspace.recordOrTombstone(for: $0) })
        }
        guard unsafe store.isVisible(record, to: caller) else { return .outcome(.dropped(.all)) }
        if unsafe record.kind != .log || hook.isForPusher {
            return unsafe readValue(of: record, in: &store)
        }
        guard let entries = event.entries else {
            // The log's own trigger follows.
            return unsafe event.kind == .updated
                ? .outcome(.dropped(.all)) : readDeletion(last: nil)
        }
        return unsafe readLogEntry(of: record, entries: entries, in: &store)
    }

    private func readDeletion(last: Record?) -> Result {
        var end = event
        if isRestored, let last = unsafe last, unsafe last.isTombstone, event.kind == .updated {
            end = unsafe HookEvent(
                last.expiry == nil ? .deleted : .expired, revision: last.stamp.rawValue,
                version: last.version)
        } else if isRestored, unsafe last == nil, event.kind == .updated {
            end.kind = .deleted
            end.version = event.version + 1
        }
        // If the key has changed again, the trigger of that change follows.
        guard !hook.isPush, !isUnwanted, end.kind != .updated,
            unsafe isRestored || last?.stamp.rawValue ?? 0 <= end.revision
        else { return .outcome(.dropped(.all)) }
        if hook.isForPusher { return pusherMessage(isHeld: false, part: .all) }
        let text = subject.withParts { table, key in
            let text = unsafe EventText(
                gone: key.unsafeBuffer, table: table.unsafeBuffer, version: end.version,
                as: end.kind)
            return unsafe [UInt8](capacity: text.byteCount, writing: text.write)
        }
        return makeMessage(text, change: "\(end.revision) gone", part: .all)
    }

    private func readValue(of record: Record, in store: inout Store) -> Result {
        let part = unsafe DeliveryQueue.Part.value(revision: record.revision)
        if isUnwanted { return .outcome(.dropped(part)) }
        if hook.isForPusher { return pusherMessage(isHeld: true, part: part) }
        var text = unsafe EventText(
            .updated, table: store.tableName(record.table), record: record,
            owner: store.owners.name(of: record.owner.rawValue).unsafeBuffer,
            version: record.version)
        let valueBytes = unsafe record.valueCount
        var body: [UInt8]?
        var room: LongBodies.Room?
        if !hook.isPush {
            guard reserve(&room, forValueOf: valueBytes) else {
                return retryLater(nowMs: store.wallMs)
            }
            switch unsafe store.renderEvent(
                text, for: record, of: record.table, as: .exactLength, mayWait: true)
            {
            case .length(let count) where store.hasMemory(forText: count, of: .backend): break
            case .tooLong: text.isTooLong = true
            case .length, .later, .text: return retryLater(nowMs: store.wallMs)
            }
            body = unsafe [UInt8](capacity: text.byteCount, writing: text.write)
        } else if valueBytes <= Self.pushedBytesMax {
            let event = unsafe [UInt8](capacity: text.byteCount, writing: text.write)
            if hook.body == .event {
                body = event
            } else if unsafe record.kind == .bytes {
                body = unsafe Array(record.value)
            } else {
                body = JSONText(object: event)?["value"].flatMap { Self.valueField(of: $0.bytes) }
            }
        }
        let whole = bodyUnlessTooLong(body)
        let delivery = unsafe Delivery(
            hook, whole ?? eventWithoutValue("Updated"), about: subject,
            change: "\(record.revision)", expiresAtMs: record.expiresAt)
        room = room?.replacement(ofBytes: delivery.message.count)
        return .message(delivery, part, hasValue: whole != nil, room: room)
    }

    /// False: the value is long, and must wait for room. A short one needs none.
    private func reserve(_ room: inout LongBodies.Room?, forValueOf bytes: Int) -> Bool {
        guard bytes > ReplyMemory.inlineBytesMax else { return true }
        room = longBodies.reserve(bytes: bytes, forURL: hook.url)
        return room != nil
    }

    private func readLogEntry(of record: Record, entries: HookEvent.Entries, in store: inout Store)
        -> Result
    {
        let (log, table) = unsafe (Log(record), record.table)
        let isInbox = unsafe store.isInbox(log, in: table)
        // Only of an inbox is it sure that no entry can come later with a lower offset.
        let after = max(entries.after, floor, isInbox ? pushedUpTo : .zero)
        let next: LogEntry?
        do {
            if hook.isPush {
                next = try unsafe oldestOfNewest(entries, after: after, in: log, store: &store)
            } else {
                next = try unsafe firstEntry(of: entries, after: after, in: log, store: &store)
            }
        } catch {
            return retryLater(nowMs: store.wallMs)
        }
        let passed = next?.offset ?? entries.end
        let quiet = unsafe pendingQuietEntries(of: log, passing: passed, entries, in: &store)
        // The delivery could end before the trigger of the newest one has come.
        if quiet.contains(where: { $0.offset > entries.end }) {
            return retryLater(nowMs: store.wallMs)
        }
        guard let entry = next.map({ store.visibleEntry($0, in: table) }) else {
            guard entries.closes, unsafe log.isClosed, !isUnwanted else {
                return .outcome(.dropped(.all))
            }
            return unsafe makeMessage(
                logEventJSON(.closed, entry: nil, in: log),
                change: unsafe "\(record.created.rawValue) closed", part: .all)
        }
        let skipped = SkippedEntries(quiet.map(\.since))
        if entry.isMuted {
            return .outcome(.dropped(.mutedEntries(upTo: entry.offset, skipped: skipped)))
        }
        // Quiet updates must not put off a notification for ever.
        let dueMs = (entry.quietSince ?? entry.offset).stamp.milliseconds + hook.waitMs
        let part = DeliveryQueue.Part.entries(upTo: entry.offset, skipped: skipped)
        if let since = entry.quietSince, !wasPending(since, entries) {
            return .outcome(.dropped(part))
        }
        if hook.waitMs > 0, dueMs > store.wallMs { return .outcome(.postponed(untilMs: dueMs)) }
        let isRead = hook.isOnlyForUnread && entry.state != .unread && isInbox
        if isUnwanted || isRead { return .outcome(.dropped(part)) }
        if hook.isPush { return unsafe pushMessage(of: entry, in: record, isInbox: isInbox, part) }
        let (bytes, isConverted) = unsafe (entry.bytes.count, !log.holdsJSON)
        var room: LongBodies.Room?
        guard reserve(&room, forValueOf: bytes), store.hasMemory(forText: bytes, of: .backend)
        else { return retryLater(nowMs: store.wallMs) }
        if room != nil, isConverted {
            if store.replyMemory.isRenderBudgetSpent() { return retryLater(nowMs: store.wallMs) }
            store.replyMemory.chargeRenderBudget(bytes)
        }
        let body = unsafe logEventJSON(.appended, entry: entry, in: log, hasTime: isInbox)
        let delivery = Delivery(hook, body, about: subject, change: entry.offset.text)
        room = room?.replacement(ofBytes: body.count)
        return .message(delivery, part, followsGap: unsafe after < log.start, room: room)
    }

    private func pushMessage(
        of entry: LogEntry, in record: Record, isInbox: Bool, _ part: DeliveryQueue.Part
    ) -> Result {
        let (log, name) = unsafe (Log(record), entry.hasName ? Array(entry.name) : nil)
        // An event has these fields with or without its value.
        var extras = JSONText.emptyObject
        if hook.body == .event {
            let unread = unsafe isInbox ? log.summary.unread : nil
            extras = JSONText(["time": entry.timeMs, "unread": unread])
        }
        var body: [UInt8]?
        if unsafe entry.bytes.count <= Self.pushedBytesMax {
            let event = unsafe logEventJSON(.appended, entry: entry, in: log)
            if hook.body == .event {
                body = JSONText(unchecked: event).addingFields(of: extras).bytes
            } else {
                body =
                    unsafe entry.kind == .data && !log.holdsJSON
                    ? Array(entry.bytes) : Self.valueField(of: event)
            }
        }
        let whole = bodyUnlessTooLong(body)
        let id = hook.body == .event ? name.map { JSONText(string: $0) } : nil
        let fields = JSONText(["offset": entry.offset.text, "id": id]).addingFields(of: extras)
        let delivery = unsafe Delivery(
            hook, whole ?? eventWithoutValue("Appended", fields: fields), about: subject,
            change: entry.offset.text, content: .entry(name: name), expiresAtMs: record.expiresAt)
        return .message(delivery, part, hasValue: whole != nil)
    }

    /// A page of the log has not reached this node.
    private struct MissingPage: Error {}

    /// The oldest pending entry. After a long run of muted entries, it is one of those.
    private func firstEntry(
        of entries: HookEvent.Entries, after: LogOffset, in log: Log, store: inout Store
    ) throws(MissingPage) -> LogEntry? {
        guard after < entries.end else { return nil }
        var cursor = unsafe store.keyspace.seek(log, to: .after(after))
        // Retention has dropped the entry at `after`, or the cluster has lost it.
        if cursor.state == .gone {
            cursor = unsafe store.keyspace.seek(log, to: .since(ms: after.stamp.milliseconds))
        }
        var mutedCount = 0
        while let entry = unsafe store.keyspace.nextEntry(&cursor), entry.offset <= entries.end {
            guard entry.offset > after else { continue }
            guard entry.isMuted, mutedCount < Self.mutedEntriesMax else { return entry }
            mutedCount += 1
        }
        if cursor.state == .missing { throw MissingPage() }
        return nil
    }

    /// A push hook sends only the newest `entries.count` entries. This is the oldest of them.
    private func oldestOfNewest(
        _ entries: HookEvent.Entries, after: LogOffset, in log: Log, store: inout Store
    ) throws(MissingPage) -> LogEntry? {
        var cursor = unsafe store.keyspace.seek(log, to: .beyond(entries.end))
        var found: LogEntry?
        var left = entries.count
        var mutedCount = 0
        while left > 0, let entry = unsafe store.keyspace.previousEntry(&cursor),
            entry.offset > after
        {
            if !entry.isMuted {
                found = entry
                left -= 1
                continue
            }
            mutedCount += 1
            // Only a search from the front can go on in the next read.
            if mutedCount == Self.mutedEntriesMax {
                return try unsafe firstEntry(of: entries, after: after, in: log, store: &store)
            }
        }
        if cursor.state == .missing { throw MissingPage() }
        return found
    }

    /// Whether the hook has yet to send the entry at this offset, which a quiet one has replaced.
    private func wasPending(_ offset: LogOffset, _ entries: HookEvent.Entries) -> Bool {
        offset > floor && (offset > entries.after || entries.skipped.contains(offset))
    }

    /// The quiet entries after an offset that have replaced pending ones up to there.
    private func pendingQuietEntries(
        of log: Log, passing offset: LogOffset, _ entries: HookEvent.Entries, in store: inout Store
    ) -> [(offset: LogOffset, since: LogOffset)] {
        guard unsafe log.hasGaps else { return [] }
        var found: [(offset: LogOffset, since: LogOffset)] = []
        var cursor = unsafe store.keyspace.seek(log, to: .beyond(offset))
        cursor.holesLeft = LogCursor.holesPerStep
        for _ in 0..<LogRetention.inboxEntriesMax {
            guard let entry = unsafe store.keyspace.nextEntry(&cursor) else { break }
            if let since = entry.quietSince, !entry.isMuted, since <= offset,
                wasPending(since, entries)
            {
                found.append((entry.offset, since))
            }
        }
        return found
    }

    private func pusherMessage(isHeld: Bool, part: DeliveryQueue.Part) -> Result {
        let text = subject.withParts {
            Webhook.eventJSON(forKey: Array($1), isHeld: isHeld)
        }
        return text.map { makeMessage($0, change: "", part: part) } ?? .outcome(.dropped(.all))
    }

    private func retryLater(nowMs: Int64) -> Result {
        .outcome(.postponed(untilMs: nowMs + Self.retryMs))
    }

    private func makeMessage(_ body: [UInt8], change: String, part: DeliveryQueue.Part) -> Result {
        .message(Delivery(hook, body, about: subject, change: change), part)
    }

    /// nil: it is too long for any push service, or for this one.
    private func bodyUnlessTooLong(_ body: [UInt8]?) -> [UInt8]? {
        guard let body, hook.isPush else { return body }
        let message = hook.body == .value ? Delivery.unlikeAnEvent(body) : body
        return message.count <= WebPush.messageBytesMax && !wasTooLong ? message : nil
    }

    private func eventWithoutValue(_ event: String, fields: JSONText? = nil) -> [UInt8] {
        let text = subject.withParts { table, key in
            JSONText([
                "event": event, "table": JSONText(string: Array(table)),
                "key": JSONText(string: Array(key)),
            ]).addingFields(of: fields).bytes
        }
        // A key of a thousand control characters is too long by itself.
        return text.count <= WebPush.messageBytesMax ? text : JSONText(["event": event]).bytes
    }

    private func logEventJSON(
        _ kind: LogEventHead.Kind, entry: LogEntry?, in log: Log, hasTime: Bool = false
    ) -> [UInt8] {
        subject.withParts { table, key in
            var text = unsafe LogEventText(
                LogEventHead(kind, at: entry?.offset ?? log.end), table: table.unsafeBuffer,
                key: key.unsafeBuffer, entry: entry, isJSON: log.holdsJSON)
            if hasTime { text.fields = InboxFields(timeMs: entry?.timeMs) }
            return unsafe [UInt8](capacity: text.byteCount, writing: text.write)
        }
    }

    /// The field `value` of an object: a string as it is, other JSON as its text.
    private static func valueField(of object: [UInt8]) -> [UInt8]? {
        JSONText(object: object)?["value"]?.text
    }
}
