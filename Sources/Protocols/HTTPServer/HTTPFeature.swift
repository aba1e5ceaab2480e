import Monitoring
package import ShardRuntime

/// HTTP/1.1 with the routes of tables. It must come before the features that add routes.
package struct HTTPFeature: ShardModule {
    package init() {}

    /// Makes this the shard's `RequestServer`.
    package func attach(to shard: inout Shard) {
        let health = shard.nodeState.info.healthJSON(queueSize: 0)
        shard.installState(HTTPState(health: health, date: shard.turn.date), as: .http)
        shard.installState(Routes(), as: .routes)
        shard.requestServer = HTTPConversation.self
        shard.extensions.acceptFlows(of: .page) { flow, request, shard in
            shard.serveGatherJob(PageJob.self, on: flow, request: request)
        }
    }
}
