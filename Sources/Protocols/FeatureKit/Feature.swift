package import Machine
package import Options
public import ShardRuntime

/// A part of the server that lives in a module of its own.
public protocol Feature: SendableMetatype {
    /// Says what the feature offers. It runs before the options are read, also for `--help`.
    static func declare(in server: inout Declarations)
}

/// What the features of a server have declared.
public struct Declarations: Sendable {
    private var attachments: [@Sendable (inout Shard) -> Void] = []

    /// Each shard calls `attach` once, on its own thread.
    @_spi(Runtime)
    public mutating func onEachShard(_ attach: @escaping @Sendable (inout Shard) -> Void) {
        attachments.append(attach)
    }

    func attach(to shard: inout Shard) {
        for attach in attachments { attach(&shard) }
    }
}

package struct FeatureModule<Declared: Feature>: ShardModule {
    private var declarations = Declarations()

    package init(_ configuration: Configuration, shardCount: Int, log: Logger) {
        Declared.declare(in: &declarations)
    }

    package func attach(to shard: inout Shard) { declarations.attach(to: &shard) }
}
