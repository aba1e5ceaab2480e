import Engine
import Machine
import Options

/// What the cluster's thread is given before it starts.
struct ClusterSettings: Sendable {
    let directory: String
    let nodeID: String
    /// The advertised address, `host:port`.
    fileprivate(set) var address: String
    /// The engine's listen address and its advertised address.
    let engineListen: String
    fileprivate(set) var engineAddress: String
    let engine: EngineSource
    let signingKey: [UInt8]
    /// The options that a joining node adopts.
    let rules: @Sendable () -> [String]
    /// The node's options, with the changes of CONFIG SET.
    let options: @Sendable () -> Configuration
    /// The tables whose rule `spread` is not the default.
    let spreadExceptions: @Sendable () -> Set<[UInt8]>
    /// A member that is silent for this long is considered dead.
    let silenceMaxMs: Int64
    let heartbeatMs: Int64
    /// See `TurnCheck`.
    let turnNsMax: UInt64
    /// The addresses in `JOIN`.
    let join: [String]
    /// The node listens on all addresses, and the machine no longer has the one that it advertised.
    fileprivate(set) var seeksHost: Bool
    /// The file of a cluster's last survivor, while it runs as a single node.
    private(set) var alone: ClusterFile?
    /// The epoch of the shards' journals; nil while a node that has started on a full disk waits
    /// for space.
    let journalEpoch: @Sendable () -> UInt64?
    /// See `ClusterBootstrap.lineage`.
    let lineage: String?

    /// The settings of a cluster's founder, which the second node has reached at `host`.
    func forFounder(at host: String) -> ClusterSettings {
        var founder = self
        founder.address = ClusterBootstrap.replacingWildcard(in: address, with: host)
        founder.engineAddress = ClusterBootstrap.replacingWildcard(in: engineAddress, with: host)
        founder.alone = nil
        return founder
    }

    func forLastSurvivor(with file: ClusterFile) -> ClusterSettings {
        var survivor = self
        survivor.alone = file
        return survivor
    }
}

/// The node as the cluster's thread sees it: its settings, its shards, its log and its time.
final class ClusterHost {
    private(set) var settings: ClusterSettings
    let keys: ClusterKeys
    let exchange: ClusterExchange
    let log: Logger
    let clock = TurnClock()
    private var lastNumber: UInt64 = 0

    init(settings: ClusterSettings, keys: ClusterKeys, exchange: ClusterExchange, log: Logger) {
        self.settings = settings
        self.keys = keys
        self.exchange = exchange
        self.log = log
    }

    /// Numbers a request, a scan, a barrier or a round, so that a late reply matches no other.
    func makeNumber() -> UInt64 {
        lastNumber += 1
        return lastNumber
    }

    func becomeFounder(at host: String) { settings = settings.forFounder(at: host) }

    /// A member has reached this node at `host`, which replaces a host that the machine has lost.
    func learnOwnHost(_ host: String) {
        guard settings.seeksHost, !host.isEmpty else { return }
        settings.seeksHost = false
        settings.address = ClusterBootstrap.replacingHost(in: settings.address, with: host)
        settings.engineAddress = ClusterBootstrap.replacingHost(
            in: settings.engineAddress, with: host)
    }
}

/// Gives short names to what a `ClusterHost` has.
protocol Hosted {
    var host: ClusterHost { get }
}

extension Hosted {
    var settings: ClusterSettings { host.settings }
    var exchange: ClusterExchange { host.exchange }
    var log: Logger { host.log }
    var clock: TurnClock { host.clock }
    var nowMs: Int64 { host.clock.nowMs }
    var wallMs: Int64 { host.clock.wallMs }
}
