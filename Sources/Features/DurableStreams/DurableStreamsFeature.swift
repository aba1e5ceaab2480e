@_spi(Runtime) public import FeatureKit
import HTTPAPI
import HTTPServer
import Live
import ShardRuntime
import Wire

/// Serves logs by the Durable Streams protocol, at `/{t}/log/{k}`.
public enum DurableStreamsFeature: Feature {
    public static func declare(in server: inout Declarations) {
        let operations: [(HTTPMethod, String)] = [
            (.get, "Read or follow a log"), (.put, "Create a log"), (.post, "Append to a log"),
            (.delete, "Delete a log"),
        ]
        for (method, summary) in operations {
            server.route(
                method, "/{table}/log/{key...}", summary: summary,
                body: method == .put || method == .post ? .bytes : .none,
                access: method == .get ? .reader : .writer,
                traits: [.anyQuery, .readsRequestItself],
                handler: LogRoute.serve)
        }
        server.onEachShard { shard in
            shard.extensions.acceptFlows(of: .http, with: LogRoute.acceptForwardedRequest)
            EntryReader().install(on: &shard)
        }
    }
}
