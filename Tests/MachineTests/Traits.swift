import Glibc
import Testing

// TestClient has the same, but these tests don't depend on it.

/// Whether this process may use io_uring. It asks the kernel, so a broken driver can't skip its tests.
let hasURing: Bool = {
    // Swift does not import `syscall`, because it is variadic.
    typealias Call = @convention(c) (Int, Int, Int) -> Int
    let syscall = unsafeBitCast(dlsym(nil, "syscall"), to: Call.self)
    // Where io_uring_setup is allowed, it complains about its missing parameters.
    let ioUringSetup = 425
    return syscall(ioUringSetup, 1, 0) == -1 && errno == EFAULT
}()

/// Whether `./dev measure` runs the tests, on a quiet machine.
let isMeasuring = getenv("NEEDLETAIL_MEASURE").map { String(cString: $0) } == "1"

extension Trait where Self == ConditionTrait {
    static var needsURing: Self { .enabled(if: hasURing, "needs io_uring") }

    /// The test runs in the gate, and with its tight bounds in `./dev measure`.
    static var alsoMeasures: Self { .enabled(if: true) }
}
