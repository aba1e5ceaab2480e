import Glibc
import Testing

/// The cluster's engine, where `./dev` puts it.
public let enginePath =
    "/" + #filePath.split(separator: "/").dropLast(4).joined(separator: "/")
    + "/.build/engine/nats-server"

/// Programs that tests need. `./dev` counts a test whose comment begins with "needs" as skipped, and in CI as failed.
extension Trait where Self == ConditionTrait {
    public static var needsEngine: Self {
        .enabled(if: access(enginePath, X_OK) == 0, "needs nats-server: ./dev engine")
    }

    public static var needsRedis: Self {
        .enabled(if: RedisServer.binary != nil, "needs redis-server and redis-cli")
    }
}
