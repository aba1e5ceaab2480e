package import Compression
package import HTTPAPI
public import Keyspace
public import Storage

/// A request to the shard that owns a key: a command and its conditions. Only that shard can check
/// the conditions, because only there nothing changes between the check and the write.
///
/// The bytes belong to the caller and are valid during the call. For another shard, they are copied
/// into the message. If they are many, they get memory of their own that the message carries.
@unsafe public struct TableWork {
    /// What the work does. The numbers of kinds and forms travel between nodes.
    public enum Kind: UInt8, Sendable, BitwiseCopyable {
        case get, put, patch, delete
        /// Whether a put would be allowed: the first step of a put of many keys.
        case check
        /// Sends a message that is not stored to the key's subscribers.
        case publish
        /// Adds counts to a user's usage history.
        case addUse
        /// Adds an entry to a log.
        case append
        /// A `KeyStep` that writes. From this kind on they are no plain writes,
        /// and come last so that one comparison finds them.
        case logStep
        /// How many subscribers the key has. The log of slow turns prints this case's name.
        case subscribers
        /// Deletes the entry of a log that `entryQuery` names.
        case deleteEntry
        /// Changes the states of entries. The value is a packed `EntryNotice`.
        case mark

        /// Whether a missing key gives 404, which a node that may lag must not answer.
        package var failsWithoutRecord: Bool {
            self == .delete || self == .deleteEntry || self == .mark
        }
    }

    /// The format of the request's body and of the reply.
    public enum Form: UInt8, Sendable, BitwiseCopyable {
        /// The record, as JSON.
        case record
        /// The value alone, as bytes: `/v1/kv`.
        case value
        /// A user's history, as `/usage` shows it.
        case usageByHour, usageByDay, usageTotals
        /// The record, with the offset in a log that `from` names.
        case position
        /// Nothing: `logStep` does the work, and keeps its result.
        case log
        /// For `subscribers`: `subscribersCounted` alone, because it includes those of this node.
        case total
        /// The entries of a log that `entryQuery` names.
        case entries
    }

    /// What only some work needs. No work needs two of these, so they share one field, which keeps
    /// the work and its message small. Only code that copies work uses the bytes.
    ///
    /// It is safe because it only keeps a pointer, and each use of that is marked.
    @safe struct Argument {
        enum Kind: UInt8 {
            case none, ifNoneMatch, from, appendOptions, logStep, subscribers, entryQuery
            case appendWithEntryOptions
        }

        var bytes = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var kind = Kind.none
    }

    /// What the work does.
    @usableFromInline @safe package var kind: Kind
    @usableFromInline @safe package var form = Form.record
    /// The content type of the value, if the value is raw bytes.
    @usableFromInline @safe package var contentType = ContentTypes.unknown
    /// The write is on the disk before the reply leaves, whatever `--fsync` says.
    @usableFromInline @safe package var needsSync = false
    /// What `X-Consistency` asks for.
    @usableFromInline @safe package var consistency = TableConsistency.inherited
    /// The work is a draft of a strong operation and may run again. So its usage is counted only
    /// when it is answered.
    @usableFromInline @safe package var isDraft = false
    /// The reply gives the length of its body, but no body.
    @usableFromInline @safe package var isHead = false
    /// Whose rights the key's shard checks.
    @usableFromInline @safe package var caller = Caller.nobody
    /// It belongs to a batch that is the only pending request of its connection. So it needs no
    /// order with the other requests of its tenant.
    @usableFromInline @safe package var isPartOfBatch = false
    /// A route checks its request before it may create a table. It then sets both with `setTable`.
    @usableFromInline @safe package var table: TableNumber = 0
    @usableFromInline @safe package var hash: UInt64 = 0
    /// 0: the record does not expire.
    @usableFromInline @safe package var ttlMs: Int64 = 0
    /// The key that the work is about.
    @usableFromInline package var key = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    /// What the work writes, adds or sends.
    @usableFromInline package var value = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    /// The header field as it was sent; nil if it is absent.
    @usableFromInline package var ifMatch: UnsafeRawBufferPointer? = nil
    var argument = Argument()

    @inlinable package init(
        kind: Kind, form: Form = .record, contentType: UInt16 = ContentTypes.unknown,
        needsSync: Bool = false, consistency: TableConsistency = .inherited, isDraft: Bool = false,
        isHead: Bool = false, caller: Caller = .nobody, table: TableNumber = 0, hash: UInt64 = 0,
        ttlMs: Int64 = 0, key: UnsafeRawBufferPointer = unsafe .init(start: nil, count: 0),
        value: UnsafeRawBufferPointer = unsafe .init(start: nil, count: 0),
        ifMatch: UnsafeRawBufferPointer? = nil
    ) {
        self.kind = kind
        self.form = form
        self.contentType = contentType
        self.needsSync = needsSync
        self.consistency = consistency
        self.isDraft = isDraft
        self.isHead = isHead
        self.caller = caller
        self.table = table
        self.hash = hash
        self.ttlMs = ttlMs
        unsafe self.key = key
        unsafe self.value = value
        unsafe self.ifMatch = ifMatch
    }

    /// It is safe because it reads no bytes.
    @usableFromInline @safe package var valueCount: Int { unsafe value.count }

    /// Whether the work may need more memory. It is safe because it reads no bytes.
    @usableFromInline @safe package var grows: Bool {
        kind == .put || kind == .patch || kind == .append
            || (kind == .logStep && valueCount > 0)
    }

    /// Whether it may change its record. It is safe because it reads no bytes.
    @safe var changesRecord: Bool {
        switch kind {
        case .put, .patch, .delete, .append, .logStep, .deleteEntry, .mark: true
        case .get, .check, .publish, .addUse, .subscribers: false
        }
    }

    /// Whether it makes a log if the key holds nothing.
    var mayMakeLog: Bool {
        unsafe kind == .append ? ifMatch == nil : logStep?.step.kind == .makeLog
    }

    /// Whether it writes a log, whatever the key holds now.
    var writesLog: Bool {
        kind == .append || form == .entries && kind != .get || (kind == .logStep && form == .log)
    }

    /// Whether it is a write whose effect depends on the record that it finds.
    var isReadModifyWrite: Bool {
        unsafe kind.isReadModifyWrite(isConditional: ifMatch != nil || ifNoneMatch != nil)
    }
}

extension TableWork.Kind {
    var isWrite: Bool { self != .get && self != .check && self != .subscribers }

    @inline(always)
    func isReadModifyWrite(isConditional: Bool) -> Bool {
        self == .patch || self == .append || self == .logStep || self == .deleteEntry
            || self == .mark || (self != .get && isConditional)
    }
}

extension TableWork {
    /// Sets the table, and the hash that depends on it.
    @inlinable @inline(__always)
    package mutating func setTable(_ table: TableNumber, hashing: KeyHash) {
        self.table = table
        hash = unsafe hashing.hash(table, key.bytes)
    }
}

extension Shard {
    /// Lends complete work on a key to `body`.
    package mutating func withWork<Value>(
        _ kind: TableWork.Kind, form: TableWork.Form = .record, as caller: Caller,
        in table: TableNumber,
        key: [UInt8], value: RawSpan = RawSpan(), _ body: (inout Shard, inout TableWork) -> Value
    ) -> Value {
        unsafe key.withUnsafeBytes { key in
            unsafe value.withUnsafeBytes { value in
                var work = unsafe TableWork(
                    kind: kind, form: form, caller: caller, key: key, value: value)
                unsafe work.setTable(table, hashing: store.keyspace.hasher)
                return unsafe body(&self, &work)
            }
        }
    }
}

/// The arguments by their names. Work refers to its argument, so a value is lent for one call.
extension TableWork {
    /// The header field as it was sent; nil if it is absent.
    @usableFromInline package var ifNoneMatch: UnsafeRawBufferPointer? {
        get { unsafe argumentBytes(of: .ifNoneMatch) }
        set { unsafe setArgument(.ifNoneMatch, to: newValue) }
    }

    /// The text of a `LogStart`, or of `LogStart.parseAfterOffset`.
    package var from: UnsafeRawBufferPointer? {
        get { unsafe argumentBytes(of: .from) }
        set { unsafe setArgument(.from, to: newValue) }
    }

    /// A plain append does not carry the space for a name. Its options come first here too.
    private struct AppendWithEntryOptions: BitwiseCopyable {
        let options: AppendOptions
        let entry: EntryOptions
    }

    var appendOptions: AppendOptions {
        @inline(always) get {
            let kind: Argument.Kind =
                unsafe hasEntryOptions ? .appendWithEntryOptions : .appendOptions
            return unsafe loadArgument(kind) ?? AppendOptions()
        }
    }

    var hasEntryOptions: Bool { unsafe argument.kind == .appendWithEntryOptions }

    var entryOptions: EntryOptions {
        let append: AppendWithEntryOptions? = unsafe loadArgument(.appendWithEntryOptions)
        return append?.entry ?? EntryOptions()
    }

    /// The entry that an append adds.
    var entry: UnwrittenLogEntry {
        let options = unsafe entryOptions
        var entry = unsafe UnwrittenLogEntry(value)
        entry.isMuted = options.isMuted || options.timeMs != nil
        if let timeMs = options.timeMs { entry.id = .imported(ms: timeMs) }
        return entry
    }

    var entryQuery: EntryQuery { unsafe loadArgument(.entryQuery) ?? EntryQuery() }

    var logStep: LogStep? {
        let step: Unmanaged<LogStep>? = unsafe loadArgument(.logStep)
        return unsafe step?.takeUnretainedValue()
    }

    /// The subscribers that were counted before the work reached the key's shard.
    var subscribersCounted: Int { unsafe loadArgument(.subscribers) ?? 0 }

    /// Lends an append with its options.
    package func with<Value>(_ options: AppendOptions, _ body: (TableWork) -> Value) -> Value {
        unsafe withArgument(options, as: .appendOptions, body)
    }

    /// The same for an append whose entry may have options of its own.
    package func with<Value>(
        _ options: AppendOptions, _ entry: borrowing EntryOptions?, _ body: (TableWork) -> Value
    ) -> Value {
        guard let entry = copy entry else { return unsafe with(options, body) }
        let append = AppendWithEntryOptions(options: options, entry: entry)
        return unsafe withArgument(append, as: .appendWithEntryOptions, body)
    }

    package func with<Value>(_ query: EntryQuery, _ body: (TableWork) -> Value) -> Value {
        unsafe withArgument(query, as: .entryQuery, body)
    }

    /// The caller keeps the step alive until the work is answered.
    func with<Value>(_ step: LogStep, _ body: (TableWork) -> Value) -> Value {
        unsafe withArgument(Unmanaged.passUnretained(step), as: .logStep, body)
    }

    package func with<Value>(subscribersCounted count: Int, _ body: (TableWork) -> Value) -> Value {
        unsafe withArgument(count, as: .subscribers, body)
    }

    private func argumentBytes(of kind: Argument.Kind) -> UnsafeRawBufferPointer? {
        unsafe argument.kind == kind ? argument.bytes : nil
    }

    private mutating func setArgument(_ kind: Argument.Kind, to bytes: UnsafeRawBufferPointer?) {
        if let bytes = unsafe bytes {
            unsafe argument = Argument(bytes: bytes, kind: kind)
        } else if unsafe argument.kind == kind {
            unsafe argument = Argument()
        }
    }

    private func loadArgument<Plain: BitwiseCopyable>(_ kind: Argument.Kind) -> Plain? {
        unsafe argumentBytes(of: kind)?.loadUnaligned(as: Plain.self)
    }

    private func withArgument<Plain: BitwiseCopyable, Value>(
        _ plain: Plain, as kind: Argument.Kind, _ body: (TableWork) -> Value
    ) -> Value {
        unsafe withUnsafeBytes(of: plain) { bytes in
            var work = unsafe self
            unsafe work.setArgument(kind, to: bytes)
            return unsafe body(work)
        }
    }
}

/// The optional header fields of a reply.
public struct ReplyExtras {
    /// No further fields.
    public static var none: ReplyExtras { ReplyExtras() }
    /// No cache may store the reply.
    public static var uncached: ReplyExtras { ReplyExtras(noStore: true) }
    /// The client should try again in a second.
    public static var retrySoon: ReplyExtras { ReplyExtras(retryAfterS: 1) }

    /// 0: the reply has no Retry-After field.
    package internal(set) var retryAfterS: UInt32 = 0
    /// The body contains a secret, so no cache may store it.
    package internal(set) var noStore = false
    /// The body is long and public, so it may be compressed.
    package internal(set) var isCompressible = false
    /// For 304: the content coding of the client's cached copy.
    package internal(set) var heldCoding = ContentCoding.identity
    /// The request went through the strong log, which decides its `X-Needletail-Token`.
    package internal(set) var isStrong = false
    /// The content type of a body that is user data, not the node's own JSON. Browsers get such a
    /// body in a sandbox.
    package internal(set) var valueType: UInt16? = nil
    /// The reply is that to an earlier request with the same `Idempotency-Key`.
    package internal(set) var isReplayed = false
    /// The number of the owner whose quota the reply shows; 0: it shows none.
    package internal(set) var quotaOwner: UInt32 = 0
    /// For HEAD: the length of a long body that was not made.
    package internal(set) var headLength: UInt32 = 0

    package init(retryAfterS: UInt32 = 0, noStore: Bool = false) {
        self.retryAfterS = retryAfterS
        self.noStore = noStore
    }
}
