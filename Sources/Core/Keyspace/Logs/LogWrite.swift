/// A trim that is done once. Each limit that is given must hold afterwards.
public struct LogTrim: Sendable {
    public var count: Int?
    public var bytes: Int?
    /// Entries with a smaller id go.
    public var before: LogID?
    /// The most entries that go.
    public var limit: Int?

    public init(count: Int? = nil, bytes: Int? = nil, before: LogID? = nil, limit: Int? = nil) {
        self.count = count
        self.bytes = bytes
        self.before = before
        self.limit = limit
    }
}

/// How many bytes a request adds to the quotas of a log's owner and of its writer.
public struct LogGrowth: Sendable {
    public var ownersBytes = 0
    public var writersBytes = 0

    public mutating func add(_ bytes: Int, byOwner: Bool) {
        if byOwner { ownersBytes += bytes } else { writersBytes += bytes }
    }
}

/// What a plan does if its inbox is due for a rewrite. An inbox of one page is rewritten in any case.
public enum LogRewriting: Sendable {
    case copy
    /// The plan has the sizes of the new pages, but not their entries. It can be checked against the
    /// limits, and must be made again with `copy` if it has `uncopiedBytes`. A small
    /// inbox is copied at once.
    case measure
    /// A later write does it.
    case postpone
}

/// One write to a log, without its new entries. What is nil stays as it is.
///
/// It is safe because each call that reads its borrowed bytes needs an `unsafe` mark.
@safe public struct LogWrite {
    /// The key, who writes, the condition and the expiry.
    var command: Command
    public var creates = true
    /// `contentType` and `start` count only when the log is created. A fork of a trimmed log begins
    /// at the start of its source.
    public var contentType = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    public var start = LogOffset.zero
    public var note: UnsafeRawBufferPointer? = nil
    public var idleMs: Int64?
    public var retention: LogRetention?
    /// The limits of the log's table. They hold besides the log's own, and are not stored in it.
    public var tableRetention = LogRetention()
    /// Otherwise the log is no inbox, whatever it keeps. So its pages are never rewritten.
    public var tableAllowsInboxes = true
    public var rewriting = LogRewriting.copy
    public var trim: LogTrim?
    public var closes = false
    public var status: UInt64?
    /// These three are set after the entries are appended.
    public var lastID: LogID?
    public var addedCount: UInt64?
    public var deletedIDMax: LogID?
    /// Entries of another log, from `copyEncodedEntries`. They keep their offsets and ids.
    public var copied = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    /// Set if that log has gaps: the offset up to which it is copied, which need not name an entry.
    public var copiedThrough: LogOffset?
    /// The Redis id of an entry to delete.
    public var deleted: LogID?
    /// The log is about to get a side record.
    public var needsParts = false
    /// What the request stores besides this write. The quotas must have room for both.
    public var otherGrowth = LogGrowth()
    /// The write is only checked, and changes nothing.
    public var isTrial = false
    /// Whether the write counts as a use, which renews a sliding expiry.
    public var renews = true

    public init(_ key: Key, by principal: Principal = .anonymous, writableOwners: OwnerSet? = nil) {
        command = unsafe Command(
            .put, key, by: principal, writableOwners: writableOwners, expiry: .keep)
    }

    public var key: Key { unsafe command.key }

    public var principal: Principal { command.principal }

    public var expiry: Expiry {
        get { command.expiry }
        set { command.expiry = newValue }
    }
}

/// The result of a write to a log.
///
/// It is safe because each call that reads its record needs an `unsafe` mark.
@safe public struct LogReply {
    public enum Status: Equatable, Sendable {
        case done
        /// The key holds another kind of value.
        case wrongKind
        case closed
        /// An id is not greater than the last one, or a copied entry is not beyond the end.
        case idTooSmall
        case idsExhausted
        /// The log has had an entry that is as new as the imported one, or newer.
        case timeTooEarly
        case timeInFuture
        /// A user has tried to loosen the retention of another's log.
        case notOwnRetention
        /// A page has not reached this node.
        case missingPage
        /// The write has an `EntryChange`, and the log is no inbox.
        case notAnInbox
        /// The write has an `EntryChange`, and its table is a Redis database that is not strong.
        case inboxInDatabase
        /// Removed entries take more than the others, and the log is too large to free them.
        case tooLargeToRewrite
        /// Removed entries take more than the others, and the write had to postpone the rewrite.
        case rewritePostponed
        case refused(Reply.Status)
    }

    public var status: Status
    /// 0: nothing has changed.
    public var position: CommitPosition = 0
    public var isCreated = false
    /// The head, if there is one. Valid until the keyspace changes.
    public var record: Record?
    public var end = LogOffset.zero
    public var lastID = LogID.zero
    /// How many entries were trimmed or deleted.
    public var removed = 0
    /// The log had the entry that the write deletes or replaces.
    public var hasDeleted = false
    /// More entries must go than one write may trim.
    public var isTrimUnfinished = false
    /// How many entries the log has given up, because their pages are lost.
    public var lostCount: Int32 = 0

    public init(_ status: Status, _ record: Record? = nil) {
        self.status = status
        unsafe self.record = record
        guard let record = unsafe record, unsafe record.kind == .log else { return }
        end = unsafe Log(record).end
        lastID = unsafe Log(record).lastID
    }
}
