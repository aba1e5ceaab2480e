import Glibc
import Testing

/// The cluster's engine, where `./dev` puts it.
public let enginePath =
    "/" + #filePath.split(separator: "/").dropLast(4).joined(separator: "/")
    + "/.build/engine/nats-server"

/// Whether this process may use io_uring. Container runtimes refuse it by default.
public let hasURing: Bool = {
    // Swift does not import `syscall`, because it is variadic.
    typealias Call = @convention(c) (Int, Int, Int) -> Int
    let syscall = unsafeBitCast(dlsym(nil, "syscall"), to: Call.self)
    // Where io_uring_setup is allowed, it complains about its missing parameters.
    let ioUringSetup = 425
    return syscall(ioUringSetup, 1, 0) == -1 && errno == EFAULT
}()

/// Programs and privileges that tests need. The runner counts a test whose comment begins with "needs" as skipped, and in CI as failed.
extension Trait where Self == ConditionTrait {
    public static var needsEngine: Self {
        .enabled(if: access(enginePath, X_OK) == 0, "needs nats-server: ./dev engine")
    }

    public static var needsRedis: Self {
        .enabled(if: RedisServer.binary != nil, "needs redis-server and redis-cli")
    }

    public static var needsURing: Self { .enabled(if: hasURing, "needs io_uring") }

    public static var needsRoot: Self { .enabled(if: geteuid() == 0, "needs root") }
}
