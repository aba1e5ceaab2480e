import Keyspace
import Pools
import ShardRuntime

extension Message {
    /// GETs of keys in an open table, without fields that change the reply. The keys follow as
    /// `MessageParts`. The parts of a `.readReply` are whole HTTP replies, from the status line on.
    struct Reads: MessageHead, BitwiseCopyable {
        static var kind: Kind { .read }
        let kind = Self.kind
        var table: TableNumber
        var tenant: Tenant
        var caller: Caller
    }

    /// Requests a page of a table's records, in key order. The prefix follows, then the key after
    /// which the page begins.
    struct List: MessageHead {
        static var kind: Kind { .list }
        let kind = Self.kind
        var connection: UInt32
        /// Distinguishes this listing from earlier ones of the same slot.
        var serial: UInt32
        var table: TableNumber
        var withRecords: Bool
        var caller: Caller
        var tenant: Tenant
        var prefixCount: UInt32
        var afterCount: UInt32
    }
}
