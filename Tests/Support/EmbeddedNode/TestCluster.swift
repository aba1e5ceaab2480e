import Cluster
import Keyspace
@testable import Replication

/// Several `TestNode`s that are members of one cluster, without NATS and without a cluster thread.
///
/// A `PlayedThread` takes that thread's part on each node. The strong log is a list, and plain writes
/// travel in queues. So this tests the shards' side of the cluster. `ClusterTests` tests the protocols
/// between the nodes.
public struct TestCluster {
    public let nodes: [TestNode]
    /// The cluster thread of each node.
    public let threads: [PlayedThread]
    private let network = PlayedNetwork()

    public init(nodes count: Int = 2, shards: Int = 2, options: [String: String] = [:]) {
        let timeline = Timeline()
        nodes = (0..<count).map { _ in
            TestNode(shards: shards, options: options, timeline: timeline)
        }
        threads = nodes.enumerated().map { [network] index, node in
            PlayedThread(
                Origin(index + 1), of: count, exchange: node.node.run.start.exchange, in: network)
        }
        timeline.otherThreads = threads
        timeline.runUntilIdle()
    }

    public subscript(index: Int) -> TestNode { nodes[index] }

    /// How many proposals the strong log has.
    public var proposalCount: Int { network.strongLog.count }

    public func runUntilIdle() { nodes[0].runUntilIdle() }
    public func run(forMs ms: UInt64) { nodes[0].run(forMs: ms) }

    /// Asks a node's shards for one slice after the other, and returns the records of all slices.
    public func walk(node: Int, _ request: ClusterWalk) -> [Entry] {
        var found: [Entry] = []
        for shard in nodes[node].shards.indices {
            var isAtEnd = false
            while !isAtEnd {
                let count = threads[node].received.count
                threads[node].send(.walk(request), toShard: shard)
                runUntilIdle()
                // A shard that sends no slice ends the loop too.
                isAtEnd = true
                for case .walked(_, let entries, let isEnd) in threads[node].received[count...] {
                    found += entries
                    isAtEnd = isEnd
                }
            }
        }
        return found
    }
}

/// What the members of a `TestCluster` share.
final class PlayedNetwork {
    private struct Member { unowned let thread: PlayedThread }

    private var members: [Member] = []
    private(set) var strongLog: [Proposal] = []
    /// Who has the write lease, or is about to get it.
    private var writeLeader: Origin?
    private var leaseRequests: [Origin] = []

    var threads: [PlayedThread] { members.map(\.thread) }

    func add(_ thread: PlayedThread) { members.append(Member(thread: thread)) }

    /// False: another proposal has come first.
    func append(_ proposal: Proposal, after sequence: UInt64) -> Bool {
        guard sequence == strongLog.count else { return false }
        strongLog.append(proposal)
        return true
    }

    /// The lease goes to one member after the other.
    func requestLease(for origin: Origin) {
        guard !leaseRequests.contains(origin) else { return }
        leaseRequests.append(origin)
        if leaseRequests.count == 1 { moveLease() }
    }

    private func moveLease() {
        guard let next = leaseRequests.first else { return }
        let acquire = { [unowned self] in
            writeLeader = next
            threads[Int(next) - 1].acquireLease { [unowned self] in
                leaseRequests.removeFirst()
                moveLease()
            }
        }
        guard let writeLeader, writeLeader != next else { return acquire() }
        threads[Int(writeLeader) - 1].releaseLease(then: acquire)
    }
}
