import CMachine
import Glibc
import Synchronization

/// The clocks. A shard reads them at the start of a turn, and its requests share those values. Code
/// that times its own work reads them again, and so do other threads. The modules of `Core` can't:
/// they take the time as an argument.
public enum Clock {
    /// How far a test has moved the monotonic clock and the date.
    private static let testOffset = Atomic<UInt64>(0)

    /// Milliseconds that never go back, for timers. Its start is arbitrary.
    public static func monotonicMs() -> UInt64 { monotonicNs() / 1_000_000 }

    public static func monotonicNs() -> UInt64 { kernelMonotonicNs() &+ testOffsetNs }

    /// For a deadline that C code compares with the kernel's clock, which no test moves.
    public static func kernelMonotonicNs() -> UInt64 { readNs(CLOCK_MONOTONIC) }

    /// Milliseconds since 1970, which an operator may set back or forward.
    public static func wallMs() -> UInt64 { (readNs(CLOCK_REALTIME) &+ testOffsetNs) / 1_000_000 }

    public static var testOffsetNs: UInt64 { testOffset.load(ordering: .relaxed) }

    /// Lets time pass for a test. The caller wakes the threads that sleep until a deadline.
    public static func advanceForTest(ms: UInt64) {
        testOffset.add(ms * 1_000_000, ordering: .sequentiallyConsistent)
    }

    /// How long the calling thread has run. This is a system call.
    public static func threadCPUTimeNs() -> UInt64 { readNs(CLOCK_THREAD_CPUTIME_ID) }

    /// The processor's cycle counter, which is cheap enough to read for each request.
    public static func cycleCount() -> UInt64 { UInt64(machine_ticks()) }

    static func readNs(_ clock: clockid_t) -> UInt64 {
        var time = timespec()
        unsafe clock_gettime(clock, &time)
        return UInt64(time.tv_sec) &* 1_000_000_000 &+ UInt64(time.tv_nsec)
    }
}
