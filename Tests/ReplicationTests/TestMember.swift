import Cluster
import Engine
import Foundation
import Keyspace
import Machine
import Options
import Testing

@testable import Replication

/// A member of a cluster, with two shards and no thread. Its time moves only in `wait`. It reaches
/// no engine until `connect`.
final class TestMember: ClusterPart {
    private static let keys = ClusterKeys(secret: "the secret of a test")

    let nats: TestEngine
    let core: MemberCore
    let health = OwnHealth()
    let syncs: Syncs
    let logWatch: LogWatch
    let regrouping: Regrouping
    let leases: Leases
    let catchUp: CatchUp
    let moves: Moves
    let strong: StrongLog
    let streams: EngineStreams
    let monitor: EngineMonitor
    let serving: Serving
    let clusterProblems: ClusterProblems
    let participation: Participation
    let rollCalls: RollCalls
    let document: MembershipDocument
    let founding: Founding
    let admissions: Admissions

    /// With no members it is a single node. `isNew`: it was just admitted, and takes no part yet.
    init(
        memberCount: Int = 3, as me: Origin = 1, isNew: Bool = false, rules: [String] = [],
        hasJournal: Bool = true, engine: EngineSource? = nil, alone: ClusterFile? = nil
    ) throws {
        let directory = NSTemporaryDirectory() + "/member-\(UUID().uuidString)"
        try FileManager.default.createDirectory(
            atPath: directory, withIntermediateDirectories: true)
        nats = try TestEngine()
        let options = Configuration()
        let settings = ClusterSettings(
            directory: directory, nodeID: "node\(me)", address: "host\(me):1", engineListen: "",
            engineAddress: "host\(me):2", engine: engine ?? .shared([nats.address]),
            signingKey: [7], rules: { rules }, options: { options }, spreadExceptions: { [] },
            silenceMaxMs: 1500, heartbeatMs: 500, turnNsMax: .max, join: [], seeksHost: false,
            alone: alone, journalEpoch: { hasJournal ? 1 : nil }, lineage: nil)
        var membership = Membership()
        membership.members = (0..<memberCount).map { Self.member(Origin($0 + 1)) }
        let file =
            isNew
            ? ClusterFile(
                joining: "cluster", as: me, signingKey: [7], membership: membership, sequence: 1)
            : ClusterFile(founding: "cluster", as: me, membership: membership, settings)
        let exchange = try ClusterExchange(shardWakers: [Waker.make(), Waker.make()], cluster: nil)
        let log = Logger(level: .error, format: .text)
        core = MemberCore(
            ClusterHost(settings: settings, keys: Self.keys, exchange: exchange, log: log),
            file: memberCount == 0 ? ClusterFile() : file)
        syncs = Syncs(core)
        logWatch = LogWatch(core)
        regrouping = Regrouping(core, syncs: syncs, logWatch: logWatch)
        leases = Leases(core, health: health, syncs: syncs)
        catchUp = CatchUp(core, health: health)
        moves = Moves(core, health: health, leases: leases, catchUp: catchUp)
        strong = StrongLog(core, watch: logWatch, regrouping: regrouping, moves: moves)
        streams = EngineStreams(core)
        monitor = EngineMonitor(core, health: health, logWatch: logWatch, streams: streams)
        serving = Serving(core, health: health, catchUp: catchUp, strong: strong)
        clusterProblems = ClusterProblems(core, logWatch: logWatch, monitor: monitor, moves: moves)
        participation = Participation(
            core, syncs: syncs, leases: leases, catchUp: catchUp, strong: strong, serving: serving,
            flows: Flows(core), streams: streams)
        rollCalls = RollCalls(
            core, participation: participation, regrouping: regrouping, serving: serving)
        document = MembershipDocument(
            core, participation: participation, rollCalls: rollCalls, streams: streams)
        founding = Founding(
            core, participation: participation, syncs: syncs, catchUp: catchUp, moves: moves,
            problems: clusterProblems)
        admissions = Admissions(
            core, founding: founding, participation: participation, rollCalls: rollCalls,
            regrouping: regrouping, streams: streams, monitor: monitor, moves: moves)
        core.updateClocks()
        clock.markStart()
        guard memberCount > 0, !isNew else { return }
        try #require(syncs.saveAndBeginEpoch())
        roster.restart()
        leases.beginMembership()
        serving.beginMembership()
    }

    deinit {
        logWatch.close()
        try? FileManager.default.removeItem(atPath: settings.directory)
    }

    static func member(_ origin: Origin) -> Membership.Member {
        Membership.Member(
            origin: origin, nodeID: "node\(origin)", address: "host\(origin):1",
            engineAddress: "host\(origin):2", engineName: "engine\(origin)")
    }

    func wait(ms: Int64) { core.updateClocks(nowMs: nowMs + ms, systemMs: wallMs + ms) }

    /// These members send a message, and the view is brought up to date.
    func hear(from origins: Origin...) { hear(from: origins) }

    func hear(from origins: [Origin]) {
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

    var savedFile: ClusterFile? { get throws { try ClusterFile.read(in: settings.directory) } }

    /// The engine has stored this change of the membership document.
    func changeMembers(_ change: (inout Membership) -> Void) {
        var membership = local.membership
        change(&membership)
        _ = document.didAppend(membership, .stored(local.file.membersSequence + 1))
    }

    /// The strong log has brought a map, in which these members serve each group.
    func adoptMap(number: UInt64 = 1, replicas: (_ group: Int) -> [Origin]) {
        let groups = (0..<Slot.groups).map { index in
            let origins = replicas(index)
            let roles = Dictionary(
                uniqueKeysWithValues: origins.map { ($0, Placement.Role.serves) })
            var group = Placement.Group(primary: origins[0], roles: roles)
            group.wanted = origins
            return group
        }
        local.adopt(Placement(number: number, replicas: 3, groups: groups))
        moves.publishMapView()
    }

    // MARK: The engine

    func connect() throws {
        if !engine.isStarted { engine.start() }
        try nats.accept(engine)
    }

    /// The requests that wait for the engine's reply, oldest first.
    func takeRequests() -> [EngineConnection.Request] {
        engine.requests.keys.sorted().compactMap(engine.takeRequest)
    }

    func takePublished() throws -> [TestEngine.Message] { try nats.takePublished(by: engine) }

    /// What each member was sent since the last call.
    func takeSent() throws -> [Origin: [PeerMessage]] {
        var sent: [Origin: [PeerMessage]] = [:]
        for (subject, payload) in try takePublished() where subject.hasPrefix("h.") {
            let receiver = try #require(Origin(subject.dropFirst(2)))
            let (_, message) = try #require(PeerMessage.unpack(payload))
            sent[receiver, default: []].append(message)
        }
        return sent
    }
}

func record(bytes: Int = 1) -> Entry {
    Entry(key: [], value: Array(repeating: 0, count: bytes), stamp: Stamp(rawValue: 257))
}
