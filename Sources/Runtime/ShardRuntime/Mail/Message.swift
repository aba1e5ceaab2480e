package import Buffers
package import Keyspace
import Pools

/// The messages between shards. Each begins with its kind; the rest is plain data, written in
/// place in the mailbox.
@usableFromInline package enum Message {
    @usableFromInline package enum Kind: UInt32, BitwiseCopyable {
        case connection = 1
        case work
        case reply
        case list
        case login
        case cancelLogin
        case accountOperation
        case task
        case subscribe
        case subscriptionRequest
        case event
        case lost
        case command
        case commandReply
        case lock
        case release
        case read
        case readReply
        case invalidated
        case abandoned
        /// The space of a `MailReservation` that was dropped.
        case unused
    }

    /// The most bytes that a request takes as a message, unless heads may be longer than by
    /// default: the parts of its head that are sent along, and a value.
    static let requestBytesMax = ReplyMemory.inlineBytesMax + 16 * 1024

    struct AcceptedSocket: MessageHead {
        static var kind: Kind { .connection }
        let kind = Self.kind
        var fd: Int32
        var listener: UInt32
    }

    /// It is safe because only code marked `unsafe` can follow its reference.
    @safe package struct Work: MessageHead {
        package static var kind: Kind { .work }
        let kind = Self.kind
        var work: TableWork.Kind
        var form: TableWork.Form
        var contentType: UInt16
        var needsSync: Bool
        var isHead: Bool
        var argument: TableWork.Argument.Kind
        package internal(set) var caller: Caller
        package internal(set) var table: TableNumber
        package internal(set) var hash: UInt64
        var ticket: UInt64
        var tenant: Tenant
        /// The tenant of the client's connection. nil: the work is the node's own, and never waits
        /// for a turn.
        var client: Tenant?
        var ttlMs: Int64
        package internal(set) var keyCount: UInt32
        /// -1: the request has no such field.
        var ifMatchCount: Int32
        var argumentCount: UInt32
        package internal(set) var valueCount: UInt32
        /// A reference to a long value, which the receiver releases. Nil: the value follows
        /// the message.
        package internal(set) var valueMemory: Unmanaged<OwnedBytes>?
    }

    /// It is safe because only code marked `unsafe` can follow its reference.
    @safe struct WorkReply: MessageHead {
        static var kind: Kind { .reply }
        let kind = Self.kind
        var status: UInt16
        var hasTag: Bool
        /// With a reason, the body is the error's sentence, and no JSON yet.
        var reason: Outcome.Reason
        var extras: ReplyExtras
        var ticket: UInt64
        var version: UInt64
        var stamp: UInt64
        var bodyCount: UInt32
        /// A reference to a long body, which the receiver takes over. Nil: the body follows the
        /// message.
        var long: UnsafeMutableRawPointer?
    }

}
