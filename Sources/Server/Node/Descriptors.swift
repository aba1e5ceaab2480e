import Glibc
import ShardRuntime

/// How many descriptors the process may have, and how many of them are for connections.
struct Descriptors {
    /// For listeners, files and standard streams.
    private static let reserve = 128
    /// A ring or an epoll set, an eventfd for wake-ups, and one to spare.
    private static let reservePerShard = 3

    let connectionsMax: Int

    /// Raises the soft limit to the hard limit. The soft limit is low only because of select(2).
    static func raiseLimit(shards: Int) -> Descriptors {
        var limit = rlimit()
        let resource = __rlimit_resource_t(RLIMIT_NOFILE.rawValue)
        guard unsafe getrlimit(resource, &limit) == 0 else {
            return Descriptors(connectionsMax: 512)
        }
        limit.rlim_cur = limit.rlim_max
        _ = unsafe setrlimit(resource, &limit)
        unsafe getrlimit(resource, &limit)
        // Even "unlimited" needs a bound, because tables are sized by this number.
        let count = Int(clamping: min(limit.rlim_cur, 1 << 20))
        let others = reserve + reservePerShard * shards + ShardSettings.refusalsOfNodeMax
        return Descriptors(connectionsMax: max(count - others, 16))
    }
}
