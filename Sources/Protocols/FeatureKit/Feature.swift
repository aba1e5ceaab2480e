package import HTTPServer
import Live
public import Machine
package import Monitoring
public import Options
import Safety
public import ShardRuntime

/// A part of the server that lives in a module of its own.
public protocol Feature: SendableMetatype {
    /// Says what the feature offers. It runs before the options are read, also for `--help`.
    static func declare(in server: inout Declarations)
}

/// What the features of a server have declared.
public struct Declarations: Sendable {
    package internal(set) var options: [Option] = []
    package internal(set) var metrics: [DeclaredMetric] = []
    /// The metrics that were declared with the marked import. They may begin with `needletail_`.
    var runtimeMetricNames: Set<String> = []
    /// Makes the servers that plug into the runtime directly.
    private var servers: [Callback<@Sendable (Logger) -> any ShardModule>] = []
    var ports: [DeclaredPort] = []
    private var setUps: [Callback<@Sendable (Configuration, Logger) throws -> Void>] = []
    package internal(set) var routes: [DeclaredRoute] = []
    private var attachments: [Callback<@Sendable (inout Shard) -> Void>] = []
    private var starts: [Callback<@Sendable (RunningNode) throws -> Void>] = []
    private var stops: [Callback<@Sendable () -> Void>] = []

    package init(of features: [any Feature.Type]) throws(DeclarationError) {
        for feature in features { feature.declare(in: &self) }
        let mistake = Option.findMistake(in: options) ?? findMistakeInMetrics()
        if let mistake = mistake ?? findMistakeInRoutes() {
            throw DeclarationError(description: mistake)
        }
    }

    /// Each shard calls `attach` once, on its own thread.
    @_spi(Runtime)
    public mutating func onEachShard(_ attach: @escaping @Sendable (inout Shard) -> Void) {
        attachments.append(Callback(attach))
    }

    /// Makes a value that all shards share, after the options are read and before any shard runs.
    /// It must not be read earlier. An error fails the start.
    @_spi(Runtime)
    public mutating func setUp<Value>(
        _ make: @escaping @Sendable (Configuration, Logger) throws -> Value
    ) -> Setting<Value> {
        let setting = Setting<Value>()
        let store: @Sendable (Configuration, Logger) throws -> Void = {
            setting.store(try make($0, $1))
        }
        setUps.append(Callback(store))
        return setting
    }

    /// Calls `start` once the node has loaded its records, and `stop` before the shards drain.
    @_spi(Runtime)
    public mutating func runThreads(
        start: @escaping @Sendable (RunningNode) throws -> Void,
        stop: @escaping @Sendable () -> Void
    ) {
        starts.append(Callback(start))
        stops.append(Callback(stop))
    }

    package mutating func addServer(_ make: @escaping @Sendable (Logger) -> any ShardModule) {
        servers.append(Callback(make))
    }

    package func startThreads(on node: RunningNode) throws {
        for start in starts { try start.invoke(node) }
    }

    package func stopThreads() {
        for stop in stops { stop.invoke() }
    }

    /// Makes what plugs into the shards, before any of them runs.
    package func makeModules(_ configuration: Configuration, shardCount: Int, log: Logger) throws
        -> [any ShardModule]
    {
        for setUp in setUps { try setUp.invoke(configuration, log) }
        // These two come first, because the others register with them.
        let first: [any ShardModule] = [LiveFeature(shardCount: shardCount), HTTPFeature()]
        return first + servers.map { $0.invoke(log) } + [DeclaredModule(declarations: self)]
    }

    func attach(to shard: inout Shard) {
        for port in ports where port.address.value != nil {
            shard.extensions.addListener(port.accept)
        }
        for route in routes { shard[.routes].add(route) }
        for attach in attachments { attach.invoke(&shard) }
    }
}

/// A mistake in what a feature declares. It fails the start.
package struct DeclarationError: Error, CustomStringConvertible {
    package let description: String
}

/// All features, as the runtime sees them.
private struct DeclaredModule: ShardModule {
    let declarations: Declarations

    func attach(to shard: inout Shard) { declarations.attach(to: &shard) }
}
