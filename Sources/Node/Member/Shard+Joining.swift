import HTTPAPI
import Replication
import Storage
import Cluster
import Keyspace
import Machine
import Synchronization
import Wire

/// Requests about the cluster, from clients and from other nodes.
extension Shard {
    /// `POST /cluster/join`. The cluster's thread answers; a node that was alone starts it now.
    mutating func routeJoin(_ line: Line, _ request: borrowing Request, _ shape: ReplyShape) {
        // Limit the size: anybody may send this request, and it is queued before it is
        // authenticated.
        guard unsafe request.body.count <= 8 * 1024 else {
            return replyError(line, shape, .contentTooLarge, "A request to join has at most 8 KiB")
        }
        guard !isLoading else { return replyLoading(line, shape) }
        guard peers.exchange.start() else {
            return replyError(
                line, shape, .forbidden,
                "This node runs alone: nobody can join it without CLUSTER_SECRET in its environment"
            )
        }
        let body = unsafe Array(request.body)
        let ticket = awaitAnswer(line, shape)
        var call = JoinCall(shard: number, ticket: ticket)
        call.host = SocketAddress.local(of: transport.fd(of: line)).map(ClusterBootstrap.host) ?? ""
        peers.exchange.send(.asked(call, body: body))
    }

    var filePort: FilePort { FilePort(peers.exchange) }

    /// All members; empty: the node is alone.
    var clusterNodes: [ClusterView.Node] {
        mutating get { peers.exchange.view.withLock { $0?.nodes ?? [] } }
    }

    /// `CLUSTER FORGET`: a member is gone for good.
    mutating func forgetNode(_ origin: Origin) { peers.exchange.send(.forget(origin)) }

    /// `CLUSTER FORGET` with FORCE, for when the remaining members are not a majority.
    mutating func regroup(without gone: [Origin]) {
        peers.exchange.send(.regroup(without: gone))
    }

    /// Why this node is not ready to serve as a member; nil if it is.
    var clusterRefusal: ErrorText? {
        guard let view = peers.exchange.view.withLock({ $0 }) else {
            return turn.nowMs < peers.exchange.expectedUntilMs.load(ordering: .relaxed)
                ? "The node runs alone, but a cluster expects a member here: see its log" : nil
        }
        if let trouble = view.trouble { return ErrorText(trouble) }
        return view.isCaughtUp ? nil : "The node is catching up with its cluster: \(view.waitsFor)"
    }

    /// Makes this shard one of a single node, and releases all that waits for other members.
    mutating func stopSharing() {
        store.outbox.isSharing = false
        unsafe state.pointee.redisAdmin.set(.cluster, false)
        store.outbox.changes = []
        peers.unsafeChanges = []
        store.outbox.unsafeBytes = 0
        store.outbox.late = [:]
        store.outbox.spliced = [:]
        peers.transfers = []
        peers.syncs = []
        peers.walks = [:]
        giveUpStrongRequests()
        breakFlows(with: nil)
        let leaseWaiters = peers.leaseWaiters
        peers.leaseWaiters.barriers = []
        peers.leaseWaiters.receiptSteps = [:]
        peers.leaseWaiters.querySteps = [:]
        for step in leaseWaiters.receiptSteps.values { step(&self, Receipts(count: 0, others: 0)) }
        for step in leaseWaiters.querySteps.values { step(&self, nil) }
        peers.isDiskFull = false
        peers.absences = [:]
        setBlock(nil)
        resumeAtHome(hasMajority: true)
        peers.leaseWaiters.isOpen = false
        setBlocks(slow: [], refused: [])
        openHomes(of: .all)
        peers.groupWaiters.open = []
    }
}
