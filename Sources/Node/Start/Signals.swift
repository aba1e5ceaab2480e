import Glibc

/// The signals that end a node, and SIGHUP, which renews its certificate. They are blocked in every thread, and only the main thread waits
/// for them. So they never interrupt other code.
struct Signals {
    /// Call before any thread starts: threads inherit the mask.
    static func block() -> Signals {
        var set = ending
        unsafe sigaddset(&set, SIGHUP)
        unsafe pthread_sigmask(SIG_BLOCK, &set, nil)
        // Ignore the signals that must not end the process, even when no thread waits for them.
        // They come from a write to a closed connection (the send reports the error), a closed
        // terminal, log rotation and monitoring tools.
        for number in [SIGPIPE, SIGHUP, SIGUSR1, SIGUSR2] { signal(number, SIG_IGN) }
        return Signals()
    }

    func wait() -> Int32 {
        var set = Self.ending
        var signal: Int32 = 0
        while unsafe sigwait(&set, &signal) != 0 {}
        return signal
    }

    /// Returns the signal that arrived within `timeoutMs`, or nil.
    func wait(timeoutMs: UInt64) -> Int32? {
        var set = Self.ending
        var time = timespec(
            tv_sec: Int(timeoutMs / 1000), tv_nsec: Int(timeoutMs % 1000) * 1_000_000)
        let signal = unsafe sigtimedwait(&set, nil, &time)
        return signal > 0 ? signal : nil
    }

    /// Like `wait`, but also returns SIGHUP. A nil timeout waits for ever.
    func waitOrReload(timeoutMs: UInt64?) -> Int32? {
        var set = Self.ending
        unsafe sigaddset(&set, SIGHUP)
        let ms = timeoutMs ?? UInt64(Int32.max)
        var time = timespec(tv_sec: Int(ms / 1000), tv_nsec: Int(ms % 1000) * 1_000_000)
        let signal = unsafe sigtimedwait(&set, nil, &time)
        return signal > 0 ? signal : nil
    }

    private static var ending: sigset_t {
        var set = sigset_t()
        unsafe sigemptyset(&set)
        unsafe sigaddset(&set, SIGTERM)
        unsafe sigaddset(&set, SIGINT)
        return set
    }
}

/// How many descriptors the process may have, and how many of them are for connections.
struct Descriptors {
    /// For listeners, files and standard streams.
    private static let reserve = 128
    /// A ring or an epoll set, an eventfd for wake-ups, and one to spare.
    private static let reservePerShard = 3

    let connectionsMax: Int

    /// Raises the soft limit to the hard limit. The soft limit is low only because of select(2).
    static func raise(shards: Int) -> Descriptors {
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
