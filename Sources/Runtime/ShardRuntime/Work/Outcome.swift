import Cluster
public import HTTPAPI
public import Keyspace
import Pools
package import Safety
public import Storage
public import Wire

/// The result of a request at the key's shard: a status, and a JSON body that can be measured and
/// then written. It is the same whether the client is on this shard or another.
///
/// An outcome may contain a record, which is in the arena and valid only until the keyspace
/// changes. So an outcome is written, to a reply or into a message, before anything else is carried
/// out.
///
/// It is safe because each call that reads its borrowed body needs an `unsafe` mark.
@safe public struct Outcome {
    /// It is safe because it only keeps pointers and records, and reads through none of them.
    @safe package enum Body {
        case none
        case record(Record)
        /// A record whose value is too long to be shown.
        case withoutValue(Record)
        /// The work has changed nothing, and must wait for memory or for another turn.
        case later
        /// Literal JSON.
        case text(StaticString)
        /// The record's value alone, as `/v1/kv` shows it.
        case value(Record)
        /// The reply of `/v1/kv` to a write.
        case stored(StoredText)
        /// A body that was just built, and is no error. It is valid until the next `TableWork` runs.
        case json(UnsafeRawBufferPointer)
        /// `{"count":n}`.
        case count(Int)
        /// `{"unread":n}`.
        case unread(Int)
        /// `{"offset":O}`.
        case offset(LogOffset)
        /// The record of a log, with an offset as its last member.
        case logWithOffset(Record, LogOffset)
        /// The same with a number of entries.
        case logWithCount(Record, Int)
        /// The shard's one page, which is valid as long as `json` is.
        case entries(Immortal<EntryPage>)
        case error(StaticString)
        /// An error that names the owner whose quota is used up.
        case overQuota(UnsafeRawBufferPointer)
        /// An error whose sentence is not a literal. It is valid as long as `json` is.
        case message(UnsafeRawBufferPointer)
        /// The work was accepted, but this node has lost its group since. Nothing has run.
        case moved
        /// An error about invalid JSON: the position and the reason.
        case notJSON(Int, JSONFault)
    }

    /// Why work has failed, as far as the node itself acts on it. The sentence is for the client.
    enum Reason: UInt8 { case none, error, moved }

    /// The status of the reply.
    public internal(set) var status: HTTPStatus
    package internal(set) var body: Body
    /// Version and stamp of the record in the reply, for its ETag.
    public internal(set) var tag: (version: UInt64, stamp: Stamp)? = nil
    /// The table of that record.
    var table: TableNumber = 0
    /// Who pays for its text, if that is long.
    var tenant = Tenant.backend
    /// Additional fields for the head of the reply.
    package internal(set) var extras = ReplyExtras.none
    /// The journal position of the write that this outcome reveals. The outcome is sent once that
    /// position is committed.
    package internal(set) var position: CommitPosition = 0
    /// The outcome is sent only when the write is on disk, whatever `--fsync` says: for the node's
    /// own records.
    var needsSync = false
    /// The record is an inbox, so its summary has the unread count.
    var isInbox = false
    /// The length of a long record's text, once it is measured; else 0.
    var knownCount: UInt32 = 0

    package init(
        status: HTTPStatus, body: Body, tag: (version: UInt64, stamp: Stamp)? = nil,
        table: TableNumber = 0, extras: ReplyExtras = ReplyExtras.none,
        position: CommitPosition = 0, needsSync: Bool = false, knownCount: UInt32 = 0
    ) {
        self.status = status
        self.body = body
        self.tag = tag
        self.table = table
        self.extras = extras
        self.position = position
        self.needsSync = needsSync
        self.knownCount = knownCount
    }

    /// The error when client memory is used up.
    public static let outOfClientMemory: StaticString =
        "The node is out of client memory (--client-memory): try again"

    @inline(always)
    static func record(_ status: HTTPStatus, _ record: Record) -> Outcome {
        unsafe Outcome(status: status, body: .record(record), tag: (record.version, record.stamp))
    }

    /// An outcome that is an error.
    @usableFromInline package static func error(_ status: HTTPStatus, _ message: StaticString)
        -> Outcome
    {
        Outcome(status: status, body: .error(message))
    }

    static func refused(_ block: WriteBlock) -> Outcome {
        Outcome(status: .serviceUnavailable, body: block == .moved ? .moved : .error(block.message))
    }

    /// A copy of the error's text, if the outcome is an error.
    @unsafe public var error: ErrorText? {
        switch body {
        case .error(let message): ErrorText(message)
        case .message(let message): unsafe ErrorText(copying: message.bytes)
        case .overQuota(let name): unsafe .overQuota(owner: ClientText(name.bytes))
        case .moved: ErrorText(WriteBlock.moved.message)
        case .notJSON(let offset, let reason): .notJSON(at: offset, reason: reason)
        default: nil
        }
    }

    var reason: Reason {
        switch body {
        case .error, .message, .overQuota, .notJSON: .error
        case .moved: .moved
        default: .none
        }
    }

    package static var later: Outcome { Outcome(status: .serviceUnavailable, body: .later) }

    package var mustWait: Bool { if case .later = body { true } else { false } }

    /// Success, without a body.
    public static var ok: Outcome { Outcome(status: .ok, body: .none) }

    /// The outcome for a key without a record.
    package static var keyNotFound: Outcome { .error(.notFound, "Key not found") }

    /// The client's next try is authenticated anew. It may pass: a revocation ends every request of its
    /// user that it can't tell from the revoked ones.
    public static var revoked: Outcome { .error(.serviceUnavailable, revokedMessage) }

    /// The text of `revoked`.
    public static var revokedMessage: StaticString {
        "A token or key of this user was revoked while the request waited: try again"
    }

    /// What a user gets from a full node. See `Shard.memoryRefusal(for:)`.
    package static var outOfMemory: Outcome {
        .error(.insufficientStorage, "The server is full: try again later")
    }

    @unsafe package func bodyByteCount(_ owners: OwnerNumbers) -> Int {
        switch body {
        case .none, .later: 0
        case .record where knownCount > 0, .value where knownCount > 0: Int(knownCount)
        case .withoutValue(let record):
            unsafe RecordText.byteCount(
                record, owner: owners.name(of: record.owner.rawValue), .tooLong)
        case .record(let record): unsafe byteCount(of: record, owners)
        case .value(let record): unsafe RecordText.byteCount(valueOf: record, isInbox: isInbox)
        case .stored(let text): unsafe text.byteCount
        case .json(let text): text.count
        case .text(let text): text.utf8CodeUnitCount
        case .count(let count):
            #"{"count":}"#.utf8.count + ByteWriter.decimalDigitCount(of: UInt64(count))
        case .unread(let count):
            #"{"unread":}"#.utf8.count + ByteWriter.decimalDigitCount(of: UInt64(count))
        case .offset: #"{"offset":}"#.utf8.count + LogOffset.quotedBytes
        case .logWithOffset(let record, _):
            unsafe byteCount(of: record, owners)
                + #","offset":"#.utf8.count + LogOffset.quotedBytes
        case .logWithCount(let record, let count):
            unsafe byteCount(of: record, owners)
                + #","after":"#.utf8.count + ByteWriter.decimalDigitCount(of: UInt64(count))
        case .entries(let page): page.value.byteCount
        case .error(let message): ErrorText.bodyByteCount(message)
        case .message(let message): unsafe ErrorText.bodyByteCount(message.bytes)
        case .moved, .overQuota, .notJSON: unsafe error?.bodyByteCount ?? 0
        }
    }

    /// `count` is the result of `bodyByteCount`.
    @unsafe package func copyBody(_ owners: OwnerNumbers, count: Int) -> [UInt8] {
        Array(capacity: count) { unsafe writeBody(owners, into: &$0) }
    }

    @unsafe package func writeBody(_ owners: OwnerNumbers, into writer: inout ByteWriter) {
        switch body {
        case .none, .later: break
        case .withoutValue(let record):
            unsafe RecordText.write(
                record, owner: owners.name(of: record.owner.rawValue), .tooLong, into: &writer)
        case .record(let record):
            unsafe write(record, owners, into: &writer)
        case .value(let record):
            unsafe RecordText.write(valueOf: record, isInbox: isInbox, into: &writer)
        case .stored(let text): unsafe text.write(into: &writer)
        case .json(let text): unsafe writer.write(text)
        case .text(let text): writer.write(text)
        case .count(let count):
            writer.write("{\"count\":")
            writer.write(decimal: UInt64(count))
            writer.write("}")
        case .unread(let count):
            writer.write("{\"unread\":")
            writer.write(decimal: count)
            writer.write("}")
        case .offset(let offset):
            writer.write("{\"offset\":")
            offset.writeQuoted(into: &writer)
            writer.write("}")
        case .logWithOffset(let record, let offset):
            unsafe write(record, owners, into: &writer)
            writer.rewind(to: writer.count - 1)
            writer.write(",\"offset\":")
            offset.writeQuoted(into: &writer)
            writer.write("}")
        case .logWithCount(let record, let count):
            unsafe write(record, owners, into: &writer)
            writer.rewind(to: writer.count - 1)
            writer.write(",\"after\":")
            writer.write(decimal: count)
            writer.write("}")
        case .entries(let page): unsafe page.value.write(into: &writer)
        case .error(let message): ErrorText.write(message, into: &writer)
        case .message(let message): unsafe ErrorText.write(message.bytes, into: &writer)
        case .moved, .overQuota, .notJSON: unsafe error?.write(into: &writer)
        }
    }

    @unsafe @inline(always)
    private func byteCount(of record: Record, _ owners: OwnerNumbers) -> Int {
        unsafe RecordText.byteCount(
            record, owner: owners.name(of: record.owner.rawValue), isInbox: isInbox)
    }

    @unsafe @inline(always)
    private func write(_ record: Record, _ owners: OwnerNumbers, into writer: inout ByteWriter) {
        unsafe RecordText.write(
            record, owner: owners.name(of: record.owner.rawValue), isInbox: isInbox, into: &writer)
    }
}

/// `{"success":true,"key":k,"primary_node":"http://host:port","replicas":0}`. Valid until the next
/// `TableWork` runs.
///
/// It is safe because each member that reads through its pointers is `@unsafe`.
@safe package struct StoredText {
    let key: UnsafeRawBufferPointer
    /// The address, quoted.
    let node: UnsafeRawBufferPointer

    private static let prefix: StaticString = "{\"success\":true,\"key\":"
    private static let middle: StaticString = ",\"primary_node\":"
    private static let replicasName: StaticString = ",\"replicas\":"

    @unsafe var byteCount: Int {
        unsafe Self.prefix.utf8CodeUnitCount + LossyJSONString.encodedCount(key.bytes)
            + Self.middle.utf8CodeUnitCount + node.count + Self.replicasName.utf8CodeUnitCount
            + "0}".utf8.count
    }

    /// `replicas` counts the other nodes that have acknowledged the write, so it is 0 unless the write
    /// is strong.
    @unsafe func write(replicas: Int = 0, into writer: inout ByteWriter) {
        invariant(replicas < 10, "byteCount leaves room for one digit")
        writer.write(Self.prefix)
        unsafe LossyJSONString.write(key.bytes, into: &writer)
        writer.write(Self.middle)
        unsafe writer.write(node)
        writer.write(Self.replicasName)
        writer.write(decimal: replicas)
        writer.write("}")
    }
}

extension CommitPoint {
    func mustWaitForSync(_ outcome: Outcome) -> Bool {
        (waitsForDisk || outcome.needsSync) && outcome.position > synced
    }
}

extension Store {
    /// The error for a write whose table could not be created.
    @inline(never)
    public mutating func tableCreationRefusal(_ name: RawSpan, caller: Caller) -> Outcome {
        guard mayWrite(inMissingTable: name, as: caller) else {
            return .error(
                .forbidden, Store.writeRefusalReason(under: registry.inherited, for: caller))
        }
        return .error(
            .insufficientStorage,
            "You have reached your limit of tables: put more keys into fewer tables, or ask the admin to create this one"
        )
    }

    /// The reply to a write for which the journal has no space.
    var journalRefusal: Outcome {
        mutating get {
            guard hasJournal else {
                return .error(.serviceUnavailable, ErrorText.loadingMessage)
            }
            let problem = diskProblem ?? .full
            return .error(.serviceUnavailable, problem.message)
        }
    }
}
