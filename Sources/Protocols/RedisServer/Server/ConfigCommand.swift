import Keyspace
import Machine
import Monitoring
import Options
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// CONFIG: settings under the names that Redis' tools expect.
enum ConfigCommand {
    /// Every user may send CONFIG GET, and each pattern is compared at every position of every name.
    private static var patternsBytesMax: Int { 4096 }

    /// The supported parameters of Redis, with their values.
    private static func parameters(
        of node: borrowing NodeState, _ store: borrowing Store, _ redis: borrowing SharedRedisState,
        connectionsMax: Int
    ) -> [(String, String)] {
        let nodeInfo = node.info
        let dump = store.durability.dumpPath.split(separator: "/").last.map(String.init) ?? ""
        let tuned = redis.shownTunables
        let memoryMax = redis.memoryMax
        let options = node.options.current
        // Every user may send CONFIG GET, and the URL of the keys may contain a secret.
        let shared: [(String, String)] = SharedOption.allCases.filter { $0 != .tokenKeys }.map {
            ($0.rawValue, options[$0] ?? "")
        }
        return [
            ("port", nodeInfo.port),
            ("databases", "\(RESPDatabases.count)"),
            ("maxclients", "\(connectionsMax)"),
            ("maxmemory", "\(memoryMax > 0 ? memoryMax : store.limits.memoryBytesMax)"),
            ("proto-max-bulk-len", "\(store.limits.valueBytesMax)"),
            ("dir", nodeInfo.directory),
            ("dbfilename", dump), ("rdbcompression", "yes"), ("rdbchecksum", "yes"),
            // Dumps are written only on request. The journal is always written.
            ("save", ""), ("stop-writes-on-bgsave-error", "no"), ("appendonly", "yes"),
            ("appendfsync", store.durability.policy.rawValue), ("timeout", "0"),
            ("notify-keyspace-events", store.keyEvents.text), ("bind", "\(nodeInfo.address)"),
            ("replicaof", ""), ("slaveof", ""), ("requirepass", ""), ("daemonize", "no"),
            ("cluster-enabled", "no"), ("loglevel", store.log.level.name),
            ("maxmemory-policy", store.limits.evicts ? "allkeys-lru" : "noeviction"),
        ] + tuned + shared
    }

    static func handleConfigCommand(
        _ arguments: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let row = out.requireSubcommand(of: .config, arguments) else { return }
        let current = parameters(
            of: shard.nodeState, shard.store, shard[.redis].shared,
            connectionsMax: shard.settings.connectionsMax)
        switch row.name {
        case "get":
            let patternsBytes = (2..<arguments.count).reduce(0) { $0 + arguments[$1].count }
            guard patternsBytes <= patternsBytesMax else {
                return out.writeError("ERR CONFIG GET takes at most 4096 bytes of patterns")
            }
            let found = current.filter { parameter in
                (2..<arguments.count).contains { index in
                    if Tunables.hidden.contains(parameter.0) {
                        return String(decoding: arguments[index]) == parameter.0
                    }
                    let name = Array(parameter.0.utf8)
                    return Glob.matches(arguments[index], name.bytes, ignoringCase: true)
                }
            }
            out.beginMap(found.count)
            for (name, value) in found {
                out.writeBulk(name)
                out.writeBulk(value)
            }
        case "set":
            var change = ConfigChange()
            guard
                change.parse(
                    arguments, current: current,
                    options: shard.nodeState.options.current, limits: shard.store.limits,
                    isLoading: shard.isLoading, isInCluster: shard.store.isInCluster, into: &out)
            else { return }
            change.apply(on: &shard)
            out.writeOK()
        case "resetstat":
            shard[.redis].shared.resetStatistics(to: RedisInfo.Counts(shard.nodeState.metrics))
            out.writeOK()
        case "rewrite": out.writeError("ERR The server is running without a config file")
        default: out.writeHelp(for: .config)
        }
    }

    fileprivate static func logRefusals(
        _ isOn: Bool, in sessions: inout Slab<RESPSession>, _ transport: inout Transport,
        _ logged: inout LoggedRequests
    ) {
        if !isOn { logged.byConnection = [:] }
        for connectionNumber in transport.connectionNumbers
        where transport.connection(connectionNumber).state == .open {
            let connection = transport.connection(connectionNumber)
            // Another node logs for the clients whose requests it forwards here.
            guard transport.flow(of: connection) == nil else { continue }
            connection.logRefusals(isOn)
            if let session = connection.resp {
                sessions[session].mode.logRefusals(isOn)
            }
        }
    }
}

/// What a CONFIG SET changes. All parameters are validated before any is changed.
private struct ConfigChange {
    private var tuned: [(String, String)] = []
    private var memoryMax: Int?
    private var logLevel: Logger.Level?
    private var keyEvents: KeyEventClasses?

    /// False: the error has been written.
    mutating func parse(
        _ arguments: RESPArguments, current: [(String, String)], options: Configuration,
        limits: StoreLimits, isLoading: Bool, isInCluster: Bool, into out: inout RESPWriter
    ) -> Bool {
        guard arguments.count % 2 == 0 else {
            out.writeWrongSubcommandArityError(.config, arguments[1])
            return false
        }
        var names = Set<String>()
        for index in stride(from: 2, to: arguments.count, by: 2) {
            let name = String(decoding: arguments[index]).lowercased()
            let value = String(decoding: arguments[index + 1])
            let refusal: String?
            if !names.insert(name).inserted {
                refusal = "duplicate parameter"
            } else if Tunables.isKnown(name) {
                refusal = tune(name, to: value)
            } else if let option = SharedOption(rawValue: name) {
                // The cluster or the disk may have a newer value.
                let mayBeStale = option.canChange && (isInCluster || isLoading)
                let isSame = !mayBeStale && value == options[option] ?? ""
                refusal =
                    isSame
                    ? nil
                    : OptionChange.refusal(option, value, limits: limits, isLoading: isLoading)
            } else if let known = current.first(where: { $0.0 == name }) {
                refusal = change(name, from: known.1, to: value)
            } else {
                out.writeError(
                    "ERR Unknown option or number of arguments for CONFIG SET - '",
                    quoting: arguments[index], tail: "'")
                return false
            }
            guard let refusal else { continue }
            out.writeError(
                "ERR CONFIG SET failed (possibly related to argument '", "\(name)') - \(refusal)")
            return false
        }
        return true
    }

    /// Returns why the value is refused.
    private mutating func tune(_ name: String, to value: String) -> String? {
        switch Tunables.validate(name, value: value) {
        case .success(let kept): tuned.append((name, kept))
        case .failure(let refusal): return refusal.text
        }
        return nil
    }

    /// Returns why the value is refused.
    private mutating func change(_ name: String, from current: String, to value: String) -> String?
    {
        switch name {
        case "maxmemory":
            guard let bytes = Tunables.parseQuantity(value), bytes >= 0 else {
                return "argument must be a memory value"
            }
            memoryMax = Int(bytes)
            return nil
        case "notify-keyspace-events":
            keyEvents = KeyEventClasses(value)
            return keyEvents == nil ? "Invalid event class character. Use 'Ag$lshzxeKEtmdn'." : nil
        case "loglevel":
            logLevel = Logger.Level(named: value.lowercased())
            return logLevel == nil ? "argument must be debug, info, warn or error" : nil
        case _ where value == current: return nil
        // Redis protects the parameters that say where it writes files.
        case "dir", "dbfilename": return "can't set protected config"
        default: return "can't set immutable config"
        }
    }

    /// Only `notify-keyspace-events` is stored for later restarts.
    func apply(on shard: inout Shard) {
        if let logLevel {
            Logger.changeLevel(to: logLevel)
            for target in 0..<shard.shardCount {
                shard.run(onShard: target) { shard in
                    ConfigCommand.logRefusals(
                        shard.logsRefusals, in: &shard.states[.redis].sessions, &shard.transport,
                        &shard.metrics.loggedRequests)
                }
            }
        }
        if let keyEvents {
            shard.store.shared.keyEvents.store(keyEvents.rawValue, ordering: .relaxed)
            shard.updateInternalRecord(key: KeyEventClasses.storedName, in: ReservedTable.settings)
            {
                shard, _ in (StoredSetting.encode(shard.store.keyEvents.text), ttlMs: 0)
            }
        }
        let shared = shard[.redis].sharedState
        shared.value.changeTunables { tunables in
            if let memoryMax {
                shared.value.limitMemory(
                    to: memoryMax, nodeBytesMax: shard.store.limits.memoryBytesMax)
            }
            for (name, value) in tuned {
                tunables.set(name, to: value)
                if name == "stream-node-max-entries", let step = Int(value) {
                    shard.store.shared.streamTrimStep.store(step, ordering: .relaxed)
                }
            }
        }
    }
}

extension Logger.Level {
    /// Takes Redis' names too.
    fileprivate init?(named name: String) {
        let ofRedis: [String: Self] = ["verbose": .info, "notice": .info, "warning": .warn]
        guard let level = ofRedis[name] ?? Self.allCases.first(where: { $0.name == name }) else {
            return nil
        }
        self = level
    }
}
