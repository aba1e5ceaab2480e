import Cluster
import Keyspace
@testable import Replication

extension TestNode {
    /// What the node's shards and its cluster thread share.
    public var clusterExchange: ClusterExchange { node.run.start.exchange }

    /// The cluster thread reports these members, of which the first is this node. Their ids are
    /// `node1`, `node2` and so on. They need not exist.
    public func reportMembers(alive: [Bool]) {
        let nodes = zip(Origin(1)..., alive).map { origin, isAlive in
            ClusterView.Node(
                origin: origin, isMe: origin == 1, address: "node\(origin):6660",
                nodeID: "node\(origin)", isAlive: isAlive, lastSeenMs: 0, isLeader: origin == 1,
                lagMs: 0, zone: "", problems: nil)
        }
        ClusterView(caughtUpWith: nodes).publish(in: clusterExchange)
        runUntilIdle()
    }
}
