package import Cluster
public import HTTPAPI
import Keyspace
import Machine
public import Replication
import Safety
import Storage

/// Requests about the cluster, from clients and from other nodes.
extension Shard {
    /// Access to the files of the other members.
    public var filePort: FilePort { FilePort(peers.exchange) }

    /// All members; empty: the node is alone.
    public var clusterNodes: [ClusterView.Node] {
        mutating get { peers.exchange.view.withLock { $0?.nodes ?? [] } }
    }

    package mutating func member(named id: UnsafeRawBufferPointer) -> ClusterView.Node? {
        clusterNodes.first { node in
            unsafe id.elementsEqual(node.nodeID.utf8)
                || id.elementsEqual(Self.redisClusterID(of: node.nodeID).utf8)
        }
    }

    /// The node's id in the forty hexadecimal digits that cluster clients expect.
    package static func redisClusterID(of nodeID: String) -> String {
        var text = ""
        for byte in nodeID.utf8 {
            text += byte < 16 ? "0" : ""
            text += String(byte, radix: 16)
        }
        return String((text + String(repeating: "0", count: 40)).prefix(40))
    }

    /// `CLUSTER FORGET`: a member is gone for good.
    package mutating func forgetNode(_ origin: Origin, isForced: Bool) {
        peers.exchange.sendToThread(.forget(origin, isForced: isForced))
    }

    /// `CLUSTER FORGET` with FORCE, for when the remaining members are not a majority.
    package mutating func reformCluster(without gone: [Origin]) {
        peers.exchange.sendToThread(.regroup(without: gone))
    }

    /// Why this node is not ready to serve as a member; nil if it is.
    public var clusterRefusal: ErrorText? { peers.exchange.refusal }

    /// Makes this shard one of a single node, and releases all that waits for other members.
    mutating func stopReplicating() {
        store.stopReplicating()
        commandServer?.handle(.membershipChanged, on: &self)
        peers.transfers.didLeaveCluster()
        peers.walks.didLeaveCluster()
        updateTableConsistency()
        failAllStrongRequests()
        abortFlows(with: nil)
        peers.barriers.didLeaveCluster()
        let (receiptSteps, querySteps) = peers.questions.takeAll()
        for step in receiptSteps { step.invoke(&self, Receipts(count: 0, others: 0)) }
        for step in querySteps { step.invoke(&self, nil, [:]) }
        peers.merging.didLeaveCluster()
        setWriteBlock(nil)
        didBecomeWriteLeader(hasMajority: true)
        peers.leaseWaiters.close()
        setGroupWriteBlocks(slow: [], refused: [])
        didAcquireLeases(of: .all)
        peers.groupWaiters.close(.all)
    }
}

extension ClusterExchange {
    /// Locks hold up a shard briefly all the time, as for FLUSHDB or at the end of a backup.
    private static var lockStallMsMax: UInt64 { 5000 }

    var refusal: ErrorText? {
        if let notReadyReason { return ErrorText(notReadyReason.message) }
        guard let view = self.view.withLock({ $0 }) else { return nil }
        if Clock.kernelMonotonicNs() > view.expiresNs {
            return "The node's cluster thread has been silent for longer than --ttl"
        }
        if let problem = view.notReadyMessage { return ErrorText(problem) }
        if let sinceMs = backlog.lockStallSinceMs,
            Clock.monotonicMs() >= sinceMs + Self.lockStallMsMax
        {
            return "Locks have kept the node from applying the cluster's changes for over 5 s"
        }
        return view.isCaughtUp ? nil : "The node is catching up with its cluster: \(view.waitsFor)"
    }
}
