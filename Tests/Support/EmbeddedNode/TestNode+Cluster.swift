import Keyspace
@testable import Replication
@testable import ShardRuntime
import Storage

extension TestNode {
    /// How many pages of logs the node has. No request shows those that belong to no log.
    public var logPageCount: Int {
        shards.reduce(0) { count, thread in count + thread.inspect { $0.countLogPages() } }
    }

    /// The cluster thread reports that this member is not ready, because it hears no majority.
    public func reportCutOff() {
        node.run.start.exchange.announce(notReady: .cutOff)
    }
}

extension Shard {
    fileprivate mutating func countLogPages() -> Int {
        var (count, cursor, isMore) = (0, UInt64(0), true)
        while isMore {
            let found = store.scanLiveRecords(cursor: &cursor) { table, _, _ in
                table == ReservedTable.logs
            }
            count += found.0.count { $0.key.first == LogParts.Kind.page.rawValue }
            isMore = found.1
        }
        return count
    }
}
