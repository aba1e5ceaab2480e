import HTTPAPI
import HTTPServer
import Live
public import Machine
public import Options
public import ShardRuntime

/// Serves logs by the Durable Streams protocol, at `/{t}/log/{k}`.
public struct DurableStreamsFeature: ShardModule {
    public init(_ configuration: Configuration, shardCount: Int, log: Logger) {}

    public func attach(to shard: inout Shard) {
        shard[.routes].register(.log, handler: LogRoute.serve)
        shard.extensions.acceptFlows(of: .http, with: LogRoute.acceptForwardedRequest)
        EntryPages.installRenderer(EntryReader(), on: &shard)
    }
}
