import Cluster
import Engine
import Glibc
import Journal
public import Machine
public import Options

/// Enters a cluster at startup. The node rejoins its known members, joins a configured member, or
/// runs alone until another node joins it.
public struct ClusterBootstrap {
    /// The time limit for sending the last changes and stopping the engine.
    public static let stopMs: UInt64 = 7000

    /// After `enterCluster`, the options that cannot change have the cluster's values.
    public private(set) var configuration: Configuration
    /// The rules in the cluster's file. CONFIG SET may have overridden some, so those are checked
    /// after loading.
    public private(set) var savedRules: [String] = []
    /// The file of a cluster's last survivor, which runs as a single node.
    public private(set) var alone: ClusterFile?
    /// The name that stays the same while a node grows into a cluster, or a cluster shrinks. A node
    /// with an outbox always has one.
    public private(set) var lineage: String?
    private let nodeID: String
    private let listener: Int32
    private let bound: SocketAddress
    private let directory: String
    private let log: Logger
    private let engine: EngineSource
    /// The fingerprint of the node's Pusher app as a rule, if it has one.
    private let pusherRules: [String]
    /// Why the `--token-keys` at a path or URL cannot be read; nil if they can.
    private let loadFailureReason: (String) -> String?
    /// Kept for the cluster's thread, because deriving the keys is slow.
    private var keys: ClusterKeys?
    /// The cluster's file with the flags of this start. A start that fails must not save them.
    private var unsaved: ClusterFile?

    public init(
        _ configuration: Configuration, nodeID: String, listener: Int32, bound: SocketAddress,
        directory: String, log: Logger, pusherApp: String?,
        loadFailureReason: @escaping (String) -> String?
    ) throws(SystemError) {
        do throws(EngineFailure) {
            engine = try EngineSource(
                configuration.engine, isCommandLine: configuration.isEngineOnCommandLine)
        } catch {
            throw SystemError("--engine", EINVAL, hint: "\(error)")
        }
        self.configuration = configuration
        self.nodeID = nodeID
        self.listener = listener
        self.bound = bound
        self.directory = directory
        self.log = log
        pusherRules = pusherApp.map { [Self.pusherRuleStart + $0] } ?? []
        self.loadFailureReason = loadFailureReason
    }

    /// Returns the node's cluster. A node without one first joins the configured cluster, if any.
    public mutating func enterCluster() throws(SystemError) -> ClusterFile? {
        var known = try ClusterFile.read(in: directory)
        if let refusal = known?.refusal, !refusal.isEmpty {
            throw SystemError("open \(directory)", ESTALE, hint: refusal)
        }
        let isAlone = known?.isAlone == true
        if let saved = known?.rules,
            case let rules = configuration.rulesAfterRestart(saved: saved, isAlone: isAlone),
            rules != saved
        {
            known = known?.with(rules: rules)
            unsaved = known
        }
        advertiseIfListed(known.flatMap(Self.savedAddress))
        // The last survivor ignores its former join address.
        if isAlone { alone = known }
        let cluster = isAlone ? nil : try rejoinOrJoin(known)
        savedRules = (cluster ?? known)?.rules ?? []
        let fixed = SharedOption.allCases.filter { !$0.canChange }
        if let conflict = configuration.applyClusterRules(savedRules, of: fixed) {
            throw SystemError("open \(directory)", EINVAL, hint: conflict)
        }
        lineage = try loadOrCreateLineage(cluster ?? known)
        return cluster
    }

    private func loadOrCreateLineage(_ file: ClusterFile?) throws(SystemError) -> String? {
        if let file { return String(ClusterID(file.clusterID).lineage) }
        if let kept = try LineageFile.read(in: directory) { return kept }
        return configuration.outboxURL == nil ? nil : try LineageFile.create(in: directory)
    }

    private mutating func rejoinOrJoin(_ known: ClusterFile?) throws(SystemError) -> ClusterFile? {
        guard let secret = configuration.clusterSecret else {
            if let known, known.membership.members.count > 1 {
                throw SystemError(
                    "CLUSTER_SECRET", ENOKEY,
                    hint:
                        "the node in \(directory) belongs to a cluster: set CLUSTER_SECRET, the "
                        + "same as on the other nodes")
            }
            return nil
        }
        if let known {
            if configuration.jwtSecret.map({ Array($0.exposed.utf8) != known.signingKey }) ?? false
            {
                throw SystemError(
                    "JWT_SECRET", EINVAL,
                    hint: "the cluster uses a different one: leave it out here")
            }
            if let conflict = engineConflictReason(under: known.rules) {
                throw SystemError("open \(directory)", EINVAL, hint: conflict)
            }
            // With another secret the node would reach no member, and take them all for dead.
            let keys = deriveKeys(from: secret)
            if let path = EngineSupervisor.pathOfConfiguration(
                in: directory, withOtherKeysThan: keys)
            {
                throw SystemError(
                    "CLUSTER_SECRET", EKEYREJECTED,
                    hint:
                        "it has changed since the last start: set the previous one. To change it, "
                        + "stop all nodes and delete \(path) on each")
            }
            return known
        }
        guard let first = configuration.join.first else { return nil }
        let isList = configuration.join.count > 1
        let hasData = FileBytes.exists(directory + "/" + FileNames.journals)
        if hasData, !isList { throw refusalForData }
        do throws(EngineFailure) {
            try engine.requireUsableEngine(directory: directory)
        } catch {
            throw SystemError(joinCall, 0, hint: "\(error)")
        }
        let keys = deriveKeys(from: secret)
        let name = JoinMessages.uniqueName()
        guard isList else {
            return try join(first, as: name, keys: keys, timeoutMs: JoinClient.onlyMemberMs)
        }
        let own = Introduction(hasData: hasData, name: name, first: "\(first)")
        let port = WaitingPort(listener: listener, own, keys)
        return try port.serve { () throws(SystemError) in try foundOrJoin(as: own, keys: keys) }
    }

    /// nil: the node starts alone, and the others of the list join it.
    private mutating func foundOrJoin(as own: Introduction, keys: ClusterKeys) throws(SystemError)
        -> ClusterFile?
    {
        let survey = JoinSurvey(
            addresses: configuration.join, advertise: configuration.advertise, own: own, keys: keys,
            log: log)
        while true {
            let (step, ownAddress) = try survey.run()
            advertiseIfListed(ownAddress)
            if step == .found {
                log.info("founding a cluster", ("hint", "the node runs alone until another joins"))
                return nil
            }
            guard case .join(let members) = step,
                let member = members.randomElement().flatMap({ Address($0) })
            else { throw refusalForData }
            do throws(SystemError) {
                return try join(
                    member, as: own.name, keys: keys, timeoutMs: JoinClient.listedMemberMs)
            } catch {
                guard error.code == ETIMEDOUT else { throw error }
            }
        }
    }

    private var joinCall: String {
        "join " + configuration.join.map(\.description).joined(separator: ",")
    }

    private var refusalForData: SystemError {
        SystemError(
            joinCall, ENOTEMPTY,
            hint:
                "\(directory) already has records: start with an empty --dir, or export them "
                + "and import them afterwards")
    }

    private func join(_ member: Address, as name: String, keys: ClusterKeys, timeoutMs: UInt64)
        throws(SystemError) -> ClusterFile
    {
        let joining = JoinClient(
            member: member, objection: incompatibilityReason, keys: keys, directory: directory,
            log: log, engine: engine, engineListen: engineListen, timeoutMs: timeoutMs)
        return try joining.join { local in
            let host = advertisedHost(local: local)
            return Membership.Member(
                origin: 0, nodeID: nodeID, address: advertisedAddress(host: host),
                engineAddress: Self.addressText(host: host, port: enginePort), engineName: name)
        }
    }

    private mutating func deriveKeys(from secret: Options.Secret) -> ClusterKeys {
        let derived = ClusterKeys(secret: secret.exposed)
        keys = derived
        return derived
    }

    /// Starts the cluster's thread, or lets the first node that joins start it. Called once the
    /// node has accepted all its options.
    public func prepareThread(
        _ exchange: ClusterExchange, cluster: ClusterFile?, signingKey: [UInt8],
        turnNsMax: UInt64, journalEpoch: @escaping @Sendable () -> UInt64?,
        options: @escaping @Sendable () -> Configuration,
        spreadExceptions: @escaping @Sendable () -> Set<[UInt8]>
    ) throws(SystemError) {
        try unsaved?.write(in: directory)
        guard let secret = configuration.clusterSecret else { return }
        let saved = cluster.flatMap(Self.savedAddress)
        let isOpen = configuration.listen.isUnspecified && configuration.advertise == nil
        let host = isOpen ? saved?.host ?? advertisedHost(local: nil) : advertisedHost(local: nil)
        let settings = ClusterSettings(
            directory: directory, nodeID: nodeID, address: advertisedAddress(host: host),
            engineListen: engineListen,
            engineAddress: Self.addressText(host: host, port: enginePort), engine: engine,
            signingKey: signingKey,
            rules: { [engineRule, pusherRules] in [engineRule] + pusherRules + options().sharedRules
            },
            options: options, spreadExceptions: spreadExceptions,
            silenceMaxMs: Int64(configuration.silenceMaxMs),
            heartbeatMs: Int64(configuration.memberHeartbeatMs), turnNsMax: turnNsMax,
            join: configuration.join.map { "\($0)" },
            seeksHost: isOpen && saved != nil && !Self.isLocal(host),
            alone: alone, journalEpoch: journalEpoch, lineage: lineage)
        exchange.setThreadBody { [log, keys, settings] in
            let keys = keys ?? ClusterKeys(secret: secret.exposed)
            exchange.keys.withLock { $0 = keys }
            var next = (settings: settings, file: cluster)
            while true {
                let host = ClusterHost(
                    settings: next.settings, keys: keys, exchange: exchange, log: log)
                guard let single = ClusterThread(host, file: next.file).runUntilStopped() else {
                    return
                }
                next = (single, nil)
            }
        }
        if cluster != nil { _ = exchange.startThread() }
    }

    // MARK: Rules

    private static let engineRules = ["--engine nats://…", "a NATS server beside each node"]

    /// Only a join checks this rule. So the members can get another app in a rolling restart.
    private static let pusherRuleStart = "Pusher app "

    private var engineRule: String {
        if case .shared = engine { Self.engineRules[0] } else { Self.engineRules[1] }
    }

    private func engineConflictReason(under rules: [String]) -> String? {
        rules.first { Self.engineRules.contains($0) && $0 != engineRule }.map {
            "the cluster runs with \($0): start this node the same way"
        }
    }

    /// Why this node cannot run with a cluster's rules; nil if it can. Checked before joining,
    /// because a member that never starts makes a majority harder to reach.
    private func incompatibilityReason(under rules: [String]) -> String? {
        var adopted = configuration
        if let conflict = engineConflictReason(under: rules) ?? adopted.applyClusterRules(rules) {
            return conflict
        }
        guard rules.filter({ $0.hasPrefix(Self.pusherRuleStart) }) == pusherRules else {
            return "the nodes disagree about Pusher's app: give all of them the same PUSHER_ "
                + "variables and --pusher-client-events, or none"
        }
        guard let source = adopted.tokenKeys, let reason = loadFailureReason(source) else {
            return nil
        }
        return "this node cannot read the cluster's --token-keys: \(reason)"
    }

    // MARK: Addresses

    private static func savedAddress(_ file: ClusterFile) -> Address? {
        file.membership[file.origin].flatMap { Address($0.address) }
    }

    /// A node that listens on all addresses goes by its entry in the list. That may be a name, which
    /// outlasts the address of a container.
    private mutating func advertiseIfListed(_ own: Address?) {
        guard configuration.listen.isUnspecified, configuration.advertise == nil, let own,
            !own.isUnspecified, configuration.join.count > 1, configuration.join.contains(own)
        else { return }
        configuration.advertise = own
    }

    /// An address with `host` instead of 0.0.0.0 or `::`, which no other node can connect to.
    static func replacingWildcard(in address: String, with host: String) -> String {
        for any in ["0.0.0.0:", "[::]:"] where address.hasPrefix(any) {
            return addressText(host: host, port: Int(address.dropFirst(any.count)) ?? 0)
        }
        return address
    }

    static func replacingHost(in address: String, with host: String) -> String {
        addressText(host: host, port: Int(Address(address)?.port ?? 0))
    }

    /// Whether this machine still has the address.
    private static func isLocal(_ host: String) -> Bool {
        do throws(SystemError) {
            _ = try Listener.listen(on: .resolve(host: host, port: 0))
            return true
        } catch {
            return false
        }
    }

    private var engineListen: String {
        Self.addressText(host: Self.host(of: bound), port: enginePort)
    }

    /// The node's port plus 10,000, or a lower port if that sum is out of range.
    private var enginePort: Int {
        let port = Int(bound.port)
        return configuration.enginePort ?? (port + 10_000 <= 65_535 ? port + 10_000 : port - 10_000)
    }

    private func advertisedAddress(host: String) -> String {
        configuration.advertise.map { "\($0)" }
            ?? Self.addressText(host: host, port: Int(bound.port))
    }

    /// A node bound to 0.0.0.0 advertises the local address of its connection to the other node.
    private func advertisedHost(local: SocketAddress?) -> String {
        if let advertise = configuration.advertise { return advertise.host }
        if configuration.listen.isUnspecified, let local { return Self.host(of: local) }
        return Self.host(of: bound)
    }

    public static func host(of address: SocketAddress) -> String {
        let text = address.text
        let host = text[..<(text.lastIndex(of: ":") ?? text.endIndex)]
        return String(host.filter { $0 != "[" && $0 != "]" })
    }

    private static func addressText(host: String, port: Int) -> String {
        "\(Address(host: host, port: UInt16(clamping: port)))"
    }
}
