import Keyspace
import Pools
import ShardRuntime

extension Message {
    /// GETs of keys in an open table, without fields that change the reply. The keys follow as
    /// `MessageParts`. The parts of a `.readReply` are whole HTTP replies, from the status line on.
    struct Reads: MessageHead, BitwiseCopyable {
        static var kind: Kind { .read }
        let kind = Self.kind
        let table: TableNumber
        let tenant: Tenant
        let caller: Caller
    }

    /// Requests a page of a table's records, in key order. The prefix follows, then the key after
    /// which the page begins.
    struct List: MessageHead {
        static var kind: Kind { .list }
        let kind = Self.kind
        let connection: UInt32
        /// Distinguishes this listing from earlier ones of the same slot.
        let serial: UInt32
        let table: TableNumber
        let withRecords: Bool
        let caller: Caller
        let tenant: Tenant
        let prefixCount: UInt32
        let afterCount: UInt32
    }
}
