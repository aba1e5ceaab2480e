import CMachine
import Glibc

/// The signals that end a node, SIGHUP, which renews its certificate, and SIGALRM, which wakes its
/// main thread. They are blocked in every thread, and only the main thread waits for them. So they
/// never interrupt other code.
public struct Signals: Sendable {
    /// Use `block` for the first one.
    public init() {}

    /// Call before any thread starts: threads inherit the mask.
    public static func block() -> Signals {
        var set = terminationSignals
        unsafe sigaddset(&set, SIGHUP)
        unsafe sigaddset(&set, SIGALRM)
        unsafe pthread_sigmask(SIG_BLOCK, &set, nil)
        // Ignore the signals that must not end the process, even when no thread waits for them.
        // They come from a write to a closed connection (the send reports the error), a closed
        // terminal, log rotation and monitoring tools.
        for number in [SIGPIPE, SIGHUP, SIGUSR1, SIGUSR2] { signal(number, SIG_IGN) }
        return Signals()
    }

    /// Returns the signal that arrived within `timeoutMs`, or nil.
    public func wait(timeoutMs: UInt64) -> Int32? {
        var set = Self.terminationSignals
        var time = timespec(
            tv_sec: Int(timeoutMs / 1000), tv_nsec: Int(timeoutMs % 1000) * 1_000_000)
        let signal = unsafe sigtimedwait(&set, nil, &time)
        return signal > 0 ? signal : nil
    }

    /// Ends the main thread's `waitIncludingReloadAndWake`.
    public static func wakeMainThread() { kill(getpid(), SIGALRM) }

    /// Like `wait`, but also returns SIGHUP and SIGALRM. A nil timeout waits for ever.
    public func waitIncludingReloadAndWake(timeoutMs: UInt64?) -> Int32? {
        var set = Self.terminationSignals
        unsafe sigaddset(&set, SIGHUP)
        unsafe sigaddset(&set, SIGALRM)
        let ms = timeoutMs ?? UInt64(Int32.max)
        var time = timespec(tv_sec: Int(ms / 1000), tv_nsec: Int(ms % 1000) * 1_000_000)
        let signal = unsafe sigtimedwait(&set, nil, &time)
        return signal > 0 ? signal : nil
    }

    private static var terminationSignals: sigset_t {
        var set = sigset_t()
        unsafe sigemptyset(&set)
        unsafe sigaddset(&set, SIGTERM)
        unsafe sigaddset(&set, SIGINT)
        return set
    }
}
