package import Buffers
package import Storage

/// A part of the server that lives in a module above this one. A node has one instance of it.
///
/// State that one shard keeps for the feature belongs to the handlers that `attach` registers. Where a
/// request can't pay for a reference count, it has a `StateKey` instead.
package protocol ShardModule: Sendable {
    /// Registers the feature's handlers. Each shard calls this once, on its own thread.
    func attach(to shard: inout Shard)

    /// Takes what earlier runs have stored, before any shard has its records.
    func didLoad(_ stored: StoredValues, memory: ClientMemory)
}

extension ShardModule {
    /// Does nothing.
    package func didLoad(_ stored: StoredValues, memory: ClientMemory) {}
}

/// What a feature's own thread may know of the node.
public struct RunningNode: Sendable {
    /// The name of this node.
    public let id: String
    /// Names the node's cluster, or the single node.
    public let lineage: String?
    /// Whether the node may serve.
    public let isReady: @Sendable () -> Bool
    /// Whether the node is a member of a cluster, or has been one in this run.
    public let isInCluster: @Sendable () -> Bool
    /// The inbox of the first shard.
    public let inbox: ShardInbox

    package init(
        id: String, lineage: String?, isReady: @escaping @Sendable () -> Bool,
        isInCluster: @escaping @Sendable () -> Bool, inbox: ShardInbox
    ) {
        self.id = id
        self.lineage = lineage
        self.isReady = isReady
        self.isInCluster = isInCluster
        self.inbox = inbox
    }
}
