import Cluster
import Engine
import Foundation
import Keyspace
import Machine
import Options
import Testing

@testable import Replication

/// Member 1 of a cluster, with two shards and no engine. Its time moves only in `wait`.
final class TestMember: ClusterPart {
    private static let keys = ClusterKeys(secret: "the secret of a test")

    let core: MemberCore
    let health = OwnHealth()
    let syncs: Syncs
    let logWatch: LogWatch
    let regrouping: Regrouping
    let leases: Leases
    let catchUp: CatchUp
    let moves: Moves
    let strong: StrongLog

    init(memberCount: Int = 3) throws {
        let directory = NSTemporaryDirectory() + "/member-\(UUID().uuidString)"
        try FileManager.default.createDirectory(
            atPath: directory, withIntermediateDirectories: true)
        let options = Configuration()
        let settings = ClusterSettings(
            directory: directory, nodeID: "node1", address: "host1:1", engineListen: "",
            engineAddress: "", engine: .shared([]), signingKey: [], rules: { [] },
            options: { options }, spreadExceptions: { [] }, silenceMaxMs: 1500, heartbeatMs: 500,
            turnNsMax: .max, join: [], seeksHost: false, alone: nil, journalEpoch: { 1 },
            lineage: nil)
        var membership = Membership()
        membership.members = (1...memberCount).map { Self.member(Origin($0)) }
        let exchange = try ClusterExchange(shardWakers: [Waker.make(), Waker.make()], cluster: nil)
        let log = Logger(level: .error, format: .text)
        core = MemberCore(
            ClusterHost(settings: settings, keys: Self.keys, exchange: exchange, log: log),
            file: ClusterFile(founding: "cluster", as: 1, membership: membership, settings))
        syncs = Syncs(core)
        logWatch = LogWatch(core)
        regrouping = Regrouping(core, syncs: syncs, logWatch: logWatch)
        leases = Leases(core, health: health, syncs: syncs)
        catchUp = CatchUp(core, health: health)
        moves = Moves(core, health: health, leases: leases, catchUp: catchUp)
        strong = StrongLog(core, watch: logWatch, regrouping: regrouping, moves: moves)
        core.updateClocks()
        clock.markStart()
        try #require(syncs.saveAndBeginEpoch())
        roster.restart()
        leases.beginMembership()
    }

    deinit { try? FileManager.default.removeItem(atPath: settings.directory) }

    static func member(_ origin: Origin) -> Membership.Member {
        Membership.Member(
            origin: origin, nodeID: "node\(origin)", address: "host\(origin):1",
            engineAddress: "host\(origin):2", engineName: "engine\(origin)")
    }

    func wait(ms: Int64) { core.updateClocks(nowMs: nowMs + ms, systemMs: wallMs + ms) }

    /// These members send a message, and the view is brought up to date.
    func hear(from origins: Origin...) {
        for origin in origins { _ = roster.recordMessage(from: origin) }
        roster.updateAlive()
        catchUp.updateReachableMembers()
        _ = runShards()
    }

    /// The shards pass all barriers. Returns what else the first one has got.
    func runShards() -> [ClusterExchange.ForShard] {
        var got: [ClusterExchange.ForShard] = []
        while let shard = [0, 1].first(where: exchange.hasMessages(for:)) {
            for message in exchange.drainMessages(for: shard) {
                if case .barrier(_, let number) = message {
                    shards.shardDidPassBarrier(number)
                } else if shard == 0 {
                    got.append(message)
                }
            }
        }
        return got
    }

    /// As `runShards`, with only the names of the messages.
    func shardMessages() -> [String] { runShards().map { String("\($0)".prefix { $0 != "(" }) } }
}

func record(bytes: Int = 1) -> Entry {
    Entry(key: [], value: Array(repeating: 0, count: bytes), stamp: Stamp(rawValue: 257))
}
