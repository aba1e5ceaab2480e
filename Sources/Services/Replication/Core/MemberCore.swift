import Cluster
import Machine
import Synchronization

/// The lower layer of the cluster's thread: the owners that nearly every part uses. Each knows
/// only those that are listed before it, and none knows a `ClusterPart`.
final class MemberCore: Hosted {
    let host: ClusterHost
    let local: LocalReplica
    let roster: Roster
    let engine: EngineConnection
    let walks: Walks
    let incomingCopy: IncomingCopy
    let shards: ShardFeed
    let chain: OwnChain

    init(_ host: ClusterHost, file: ClusterFile) {
        self.host = host
        local = LocalReplica(host, file: file)
        roster = Roster(host, local: local)
        engine = EngineConnection(host, local: local)
        walks = Walks(host)
        incomingCopy = IncomingCopy(host, local: local, engine: engine)
        shards = ShardFeed(host, local: local, walks: walks, incomingCopy: incomingCopy)
        chain = OwnChain(local: local, engine: engine, walks: walks, incomingCopy: incomingCopy)
    }

    /// Called at the beginning of a turn.
    func updateClocks(
        nowMs: Int64 = Int64(Clock.monotonicMs()), systemMs: Int64 = Int64(Clock.wallMs())
    ) {
        let wasFar = clock.isFar
        clock.tick(
            at: nowMs, systemMs: systemMs, stampMs: local.stampMs,
            memberCount: local.isMember ? local.membership.members.count : nil,
            silenceMs: settings.silenceMaxMs)
        exchange.clockOffsetMs.store(clock.timeOfDay.offsetMs, ordering: .relaxed)
        guard clock.isFar != wasFar else { return }
        guard clock.isFar else { return log.info("clock agrees with the other nodes") }
        log.warn(
            "clock far from the other nodes",
            (
                "hint",
                "this node refuses writes until its clock is correct. If it is correct now, it "
                    + "was wrong earlier: join again with an empty --dir"
            ))
    }
}

/// A part of the upper layer. It names the other parts that it needs in its initializer.
protocol ClusterPart: Hosted {
    var core: MemberCore { get }
}

extension ClusterPart {
    var host: ClusterHost { core.host }
    var local: LocalReplica { core.local }
    var roster: Roster { core.roster }
    var engine: EngineConnection { core.engine }
    var walks: Walks { core.walks }
    var incomingCopy: IncomingCopy { core.incomingCopy }
    var shards: ShardFeed { core.shards }
    var chain: OwnChain { core.chain }
    var me: Origin { core.local.me }
    var others: [Origin] { core.local.others }
}
