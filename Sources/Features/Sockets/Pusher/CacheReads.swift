import Pools

/// Lets each tenant read one cached event at a time on a shard.
///
/// A subscription to a cache channel is short, but the frame of its event can take milliseconds to
/// make. If all reads ran at once, their results would come together and hold the shard.
final class CacheReads {
    /// A client that leaves while it waits must take no more memory.
    private struct Waiter { weak var connection: PusherConnection? }

    /// A tenant has an entry while one of its reads is under way.
    private var waiting: [Tenant: ArraySlice<Waiter>] = [:]

    /// False: another read of the tenant is under way.
    func tryBegin(for tenant: Tenant) -> Bool {
        guard waiting[tenant] == nil else { return false }
        waiting[tenant] = []
        return true
    }

    /// Call only while a read of the tenant is under way.
    func enqueue(_ connection: PusherConnection, for tenant: Tenant) {
        waiting[tenant]?.append(Waiter(connection: connection))
    }

    /// Call when a read is over. nil: nobody waits, and the tenant may begin anew.
    func popNextOrEnd(for tenant: Tenant) -> PusherConnection? {
        while let waiter = waiting[tenant]?.popFirst() {
            if let connection = waiter.connection { return connection }
        }
        waiting[tenant] = nil
        return nil
    }
}
