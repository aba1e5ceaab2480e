import Buffers
import FeatureKit
import Glibc
import Machine
@testable import Node
import Options
@testable import Program
import Replication
import Safety
@testable import ShardRuntime
import ShippedFeatures
import Simulation
import Storage
import Synchronization
import TestClient

/// The parts of one node: what `Node` makes at a start, with `TestThread`s in place of its threads.
///
/// The journals and snapshots lie on a simulated disk. The node's few other files, such as its id,
/// lie in a temporary directory.
final class EmbeddedNode {
    static let signingKey = "the signing key of every node in a test"

    /// Small limits make a start quick.
    private static let defaultOptions = [
        "io": "epoll", "max-memory": "128MiB", "client-memory": "32MiB",
        "max-value": "1MiB", "max-connections": "256", "log-level": "error",
    ]

    let disk = SimulatedDisk(seed: testSeed)
    private let home: Home
    private let options: [String: String]
    private(set) var run: Run!
    private var sockets: [ClientSocket] = []
    /// What the test holds, and may forget to give back.
    private var releases: [() -> Void] = []

    /// What lasts from a start until a crash.
    final class Run {
        let start: ShardStart
        let shards: [ShardThread]
        let journalWorkers: WorkerThread
        let snapshotWorker: WorkerThread
        private let listener: Int32

        init(_ configuration: Configuration, features: Declarations, disk: SimulatedDisk) throws {
            let shardCount = configuration.shards!
            let directory = try DataDirectory.open(configuration.dir, nodeID: "test")
            let setup = try Setup(
                configuration, ports: [], directory: directory, shardCount: shardCount,
                descriptors: .raiseLimit(shards: shardCount),
                log: Logger(configuration))
            let workers = DiskWorkers.withoutThreads()
            let node = try Node(
                setup, features: features, postgres: nil, disk: LockedDisk(disk), workers: workers)
            listener = setup.listeners.main.fd
            start = node.shardStart
            shards = try (0..<shardCount).map { index in
                var start = node.shardStart
                start.shardIndex = index
                return try ShardThread(start)
            }
            journalWorkers = WorkerThread(workers.journals)
            snapshotWorker = WorkerThread(workers.snapshots)
            try node.loadStoredData(nil)
            _ = consume directory
        }

        deinit { close(listener) }
    }

    init(options: [String: String]) throws {
        home = try Home()
        self.options = Self.defaultOptions.merging(options) { $1 }
        try writeFixedHashSeed()
        try start()
    }

    /// The journals stay reachable from memory that is never freed.
    deinit {
        disk.kill()
        for path in disk.paths { disk.erase(path) }
    }

    var threads: [TestThread] { run.shards + [run.journalWorkers, run.snapshotWorker] }
    var clientMemory: ClientMemory { run.start.state.value.clientMemory }

    /// With the same hashes, a seed takes the same path each time.
    private func writeFixedHashSeed() throws {
        try FileBytes.replace(home.path + "/hash-seed", with: Array("NTLSEED1in a tes".utf8))
    }

    private func start() throws {
        let features = try Declarations(of: shippedFeatures)
        let arguments =
            options.map { $1.isEmpty ? "--\($0)" : "--\($0)=\($1)" } + [
                "--dir", home.path, "127.0.0.1:0",
            ]
        let invocation = try Invocation.parse(arguments, declared: features.options) {
            $0 == "JWT_SECRET" ? Self.signingKey : nil
        }
        guard case .serve(let configuration) = invocation else { fatalError("\(arguments)") }
        run = try Run(configuration, features: features, disk: disk)
    }

    /// Ends the node between two steps, and starts it on the same disk.
    func restart(cuttingPower: Bool) throws {
        run = nil
        releases = []
        transferClientBytes()
        if cuttingPower { disk.cutPower() } else { disk.kill() }
        try start()
    }

    // MARK: Clients

    func connect(toShard index: Int) -> ClientSocket {
        let (socket, nodeEnd) = ClientSocket.makePair()
        sockets.append(socket)
        run.shards[index].inTurn { shard in
            shard.nodeState.shardConnections[index].add(1, ordering: .relaxed)
            shard.openConnection(fd: nodeEnd, listener: ListenerKind.main.rawValue)
        }
        return socket
    }

    func transferClientBytes() {
        for socket in sockets { socket.transfer() }
    }

    // MARK: The end of a test

    /// Returns a closure that calls `release` once. The end of the test calls it at the latest.
    func hold(untilCalling release: @escaping () -> Void) -> () -> Void {
        var pending: (() -> Void)? = release
        let releaseOnce = { pending.take()?() ?? () }
        releases.append(releaseOnce)
        return releaseOnce
    }

    func endClientsAndFaults() {
        disk.fault = nil
        disk.capacity = .max
        for release in exchange(&releases, with: []) { release() }
        for socket in sockets { socket.close() }
    }

    /// What a real node looks for at the end of a drain, and what still waits for the cluster.
    var leftovers: [String: Int] {
        let shards = run.shards.map { thread in thread.inspect { $0.countLeakedResources() } }
        var counts = Dictionary(shards.flatMap(\.counts).map { ($0.kind, $0.count) }) { $0 + $1 }
        let bytes = clientMemory.balanceBytes - shards.reduce(0) { $0 + $1.lastingBytes }
        counts["client_memory_bytes"] = bytes
        counts["merging_bytes"] = run.start.exchange.backlog.mergingBytes.load(ordering: .relaxed)
        counts["parked_bytes"] = run.start.exchange.backlog.parkedBytes.load(ordering: .relaxed)
        for thread in run.shards {
            thread.inspect { shard in
                counts["strong_requests", default: 0] += shard.peers.drafts.count
                counts["read_barriers", default: 0] += shard.peers.merging.readBarrierCount
                counts["peer_queries", default: 0] += shard.peers.questions.queryCount
                counts["receipt_waits", default: 0] += shard.peers.questions.receiptWaitCount
            }
        }
        return counts.filter { $0.value != 0 }
    }
}
