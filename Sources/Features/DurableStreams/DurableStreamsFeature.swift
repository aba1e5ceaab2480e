@_spi(Runtime) public import FeatureKit
import HTTPAPI
import HTTPServer
import Live
import ShardRuntime

/// Serves logs by the Durable Streams protocol, at `/{t}/log/{k}`.
public enum DurableStreamsFeature: Feature {
    public static func declare(in server: inout Declarations) {
        server.onEachShard { shard in
            shard[.routes].register(.log, handler: LogRoute.serve)
            shard.extensions.acceptFlows(of: .http, with: LogRoute.acceptForwardedRequest)
            EntryPages.installRenderer(EntryReader(), on: &shard)
        }
    }
}
