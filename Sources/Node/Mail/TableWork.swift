import Storage
import Buffers
import Compression
import Keyspace

/// A request to the shard that owns a key: a command and its conditions. Only that shard can check
/// the conditions, because only there nothing changes between the check and the write.
///
/// The bytes belong to the caller and are valid during the call. For another shard, they are copied
/// into the message. If they are many, they get memory of their own that the message carries.
@safe struct TableWork {
    /// The numbers of kinds and forms travel between nodes.
    enum Kind: UInt8 {
        case get, put, patch, delete
        /// Whether a put would be allowed: the first step of a put of many keys.
        case check
        /// Sends a message that is not stored to the key's listeners.
        case publish
        /// Adds counts to a user's usage history.
        case addUse
        /// Adds an entry to a log.
        case append
        /// A write of the Durable Streams protocol. This kind and the next are no plain writes, and
        /// come last so that one comparison finds both.
        case logStep
        /// How many subscribers the key has.
        case listeners
    }

    /// The format of the request's body and of the reply.
    enum Form: UInt8 {
        /// The record, as JSON.
        case record
        /// The value alone, as bytes: `/v1/kv`.
        case value
        /// A user's history, as `/usage` shows it.
        case usageByHour, usageByDay, usageTotals
        /// The record, with the offset in a log that `options` names.
        case place
        /// The `LogStep` whose address is in `options` does the work, and keeps its result.
        case log
        /// For `listeners`: `subscribersElsewhere` includes those of this node.
        case total
    }

    var kind: Kind
    var form = Form.record
    /// The content type of the value, if the value is raw bytes.
    var contentType = ContentTypes.unknown
    /// The write is on the disk before the answer leaves, whatever `--fsync` says.
    var needsSync = false
    /// What `X-Consistency` asks for.
    var consistency = TableConsistency.inherited
    /// The work is a draft of a strong operation and may run again. So its usage is counted only
    /// when it is answered.
    var isDraft = false
    /// The reply gives the length of its body, but no body.
    var isHead = false
    var asker = Asker.nobody
    var table: TableNumber
    var hash: UInt64
    /// 0: the record does not expire.
    var ttlMs: Int64 = 0
    var key: UnsafeRawBufferPointer
    var value = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    /// The header fields as they were sent; nil if they are absent.
    var ifMatch: UnsafeRawBufferPointer? = nil
    var ifNoneMatch: UnsafeRawBufferPointer? = nil

    /// The number of subscribers on other nodes. `listeners` needs no TTL, so it reuses that field.
    var subscribersElsewhere: Int {
        get { Int(ttlMs) }
        set { ttlMs = Int64(newValue) }
    }

    /// What a request about a log asks for, in place of `ifNoneMatch`. An append always has
    /// options, so it counts as a write that reads first.
    var options: UnsafeRawBufferPointer? {
        get { unsafe ifNoneMatch }
        set { unsafe ifNoneMatch = unsafe newValue }
    }

    /// Whether the work may need more memory.
    var grows: Bool {
        unsafe kind == .put || kind == .patch || kind == .append
            || (kind == .logStep && !value.isEmpty)
    }

    /// Whether it is a write whose effect depends on the record that it finds.
    var readsFirst: Bool {
        unsafe kind == .patch || (kind != .get && (ifMatch != nil || ifNoneMatch != nil))
    }
}

/// The optional header fields of a reply.
struct AnswerExtras {
    static var none: AnswerExtras { AnswerExtras() }

    /// 0: the reply has no Retry-After field.
    var retryAfterS: UInt32 = 0
    /// The body contains a secret, so no cache may store it.
    var noStore = false
    /// The body is long and public, so it may be compressed.
    var isCompressible = false
    /// For 304: the content coding of the client's cached copy.
    var heldCoding = ContentCoding.identity
    /// The content type of a body that is user data, not the node's own JSON. Browsers get such a
    /// body in a sandbox.
    var valueType: UInt16? = nil
    /// The number of the owner whose quota the reply shows; 0: it shows none.
    var quotaOwner: UInt32 = 0
    /// For HEAD: the length of a long body that was not made.
    var headLength: UInt32 = 0
}

/// The messages between shards. Each begins with its kind; the rest is plain data, written in
/// place in the mailbox.
enum Message {
    enum Kind: UInt32 {
        case connection = 1
        case work
        case answer
        case list
        case page
        case login
        case forgetLogin
        case order
        case survey
        case task
        case listen
        case ask
        case catchUpPage
        case event
        case lost
        case command
        case commandReply
        case hold
        case release
        case read
        case readAnswer
        case invalidated
        case abandoned
        case strong
    }

    /// The most bytes that a request takes as a message, unless heads may be longer than by
    /// default: the parts of its head that are sent along, and a value.
    static let requestBytesMax = ReplyMemory.inlineBytesMax + 16 * 1024

    struct Connection {
        var kind = Kind.connection
        var fd: Int32
        var listener: UInt32
    }

    @safe struct Work {
        var kind = Kind.work
        var work: TableWork.Kind
        var form: TableWork.Form
        var contentType: UInt16
        var needsSync: Bool
        var isHead: Bool
        var asker: Asker
        var table: TableNumber
        var hash: UInt64
        var ticket: UInt64
        var ttlMs: Int64
        var keyCount: UInt32
        /// -1: the request has no such field.
        var ifMatchCount: Int32
        var ifNoneMatchCount: Int32
        var valueCount: UInt32
        /// A separate allocation with the value, which the receiver frees. Nil: the value follows
        /// the message.
        var valueMemory: UnsafeMutableRawPointer?
    }

    /// A GET of a key in an open table, without fields that change the reply. The key
    /// follows.
    struct Read {
        var kind = Kind.read
        var table: TableNumber
        var hash: UInt64
        var ticket: UInt64
        var asker: Asker
    }

    /// The whole HTTP reply to a `Read`, from its status line on.
    struct ReadAnswer {
        var kind = Kind.readAnswer
        var count: UInt32
        var ticket: UInt64
    }

    @safe struct Answer {
        var kind = Kind.answer
        var status: UInt16
        var hasTag: Bool
        var extras: AnswerExtras
        var ticket: UInt64
        var version: UInt64
        var stamp: UInt64
        var bodyCount: UInt32
        /// A reference to a long body, which the receiver takes over. Nil: the body follows the
        /// message.
        var long: UnsafeMutableRawPointer?
    }

    /// Requests a page of a table's records, in key order. The prefix follows, then the key after
    /// which the page begins.
    struct List {
        var kind = Kind.list
        var connection: UInt32
        /// Distinguishes this listing from earlier ones of the same slot.
        var serial: UInt32
        var table: TableNumber
        var withRecords: Bool
        var asker: Asker
        var prefixCount: UInt32
        var afterCount: UInt32
    }

    @safe struct Page {
        var kind = Kind.page
        var connection: UInt32
        var serial: UInt32
        var page: ListingPage
    }
}
