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
    /// The supported parameters of Redis, with their values.
    private static func parameters(on shard: borrowing Shard) -> [(String, String)] {
        let nodeInfo = shard.nodeState.info
        let dump = shard.store.durability.dumpPath.split(separator: "/").last.map(String.init) ?? ""
        let tuned = shard[.redis].shared.tunables.withLock { $0.shown }
        let options = shard.nodeState.options.current
        // Every user may send CONFIG GET, and the URL of the keys may contain a secret.
        let shared: [(String, String)] = SharedOption.allCases.filter { $0 != .tokenKeys }.map {
            ($0.rawValue, options[$0] ?? "")
        }
        return [
            ("port", nodeInfo.port),
            ("databases", "\(RESPDatabases.count)"),
            ("maxclients", "\(shard.settings.connectionsMax)"),
            ("maxmemory", "\(memoryMax(on: shard))"),
            ("proto-max-bulk-len", "\(shard.store.limits.valueBytesMax)"),
            ("dir", nodeInfo.directory),
            ("dbfilename", dump), ("rdbcompression", "yes"), ("rdbchecksum", "yes"),
            // Dumps are written only on request. The journal is always written.
            ("save", ""), ("stop-writes-on-bgsave-error", "no"), ("appendonly", "yes"),
            ("appendfsync", shard.store.durability.policy.rawValue), ("timeout", "0"),
            ("notify-keyspace-events", shard.store.keyEvents.text), ("bind", "\(nodeInfo.address)"),
            ("replicaof", ""), ("slaveof", ""), ("requirepass", ""), ("daemonize", "no"),
            ("cluster-enabled", "no"), ("loglevel", shard.log.level.name),
            ("maxmemory-policy", shard.store.limits.evicts ? "allkeys-lru" : "noeviction"),
        ] + tuned + shared
    }

    /// The limit that `CONFIG SET maxmemory` has set, or else the node's own.
    private static func memoryMax(on shard: borrowing Shard) -> Int {
        let configured = shard[.redis].shared.memoryMax.load(ordering: .relaxed)
        return configured > 0 ? configured : shard.store.limits.memoryBytesMax
    }

    static func handleConfigCommand(
        _ arguments: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let row = out.requireSubcommand(of: .config, arguments) else { return }
        switch row.name {
        case "get":
            let found = parameters(on: shard).filter { parameter in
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
        case "set": setParameters(arguments, into: &out, on: &shard)
        case "resetstat":
            InfoCommand.resetStatistics(on: &shard)
            out.writeOK()
        case "rewrite": out.writeError("ERR The server is running without a config file")
        default: out.writeHelp(for: .config)
        }
    }

    private static func setParameters(
        _ arguments: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard arguments.count % 2 == 0 else {
            return out.writeWrongSubcommandArityError(.config, arguments[1])
        }
        // Validate all parameters before changing any.
        var tuned: [(String, String)] = []
        var names = Set<String>()
        var logLevel: Logger.Level?
        var keyEvents: KeyEventClasses?
        for index in stride(from: 2, to: arguments.count, by: 2) {
            let name = String(decoding: arguments[index]).lowercased()
            guard names.insert(name).inserted else {
                return refuseParameter(name, reason: "duplicate parameter", into: &out)
            }
            if Tunables.isKnown(name) {
                let value = String(decoding: arguments[index + 1])
                switch Tunables.validate(name, value: value) {
                case .success(let kept): tuned.append((name, kept))
                case .failure(let refusal):
                    return refuseParameter(name, reason: refusal.text, into: &out)
                }
                continue
            }
            if let option = SharedOption(rawValue: name) {
                let value = String(decoding: arguments[index + 1])
                let options = shard.nodeState.options.current
                if value == options[option] ?? "" { continue }
                return refuseParameter(
                    name, reason: OptionChanges.optionRefusal(option, value, on: shard), into: &out)
            }
            if name == "maxmemory" {
                let text = String(decoding: arguments[index + 1])
                guard let bytes = Tunables.parseQuantity(text), bytes >= 0 else {
                    return refuseParameter(
                        name, reason: "argument must be a memory value", into: &out)
                }
                tuned.append((name, "\(bytes)"))
                continue
            }
            guard let known = parameters(on: shard).first(where: { $0.0 == name }) else {
                return out.writeError(
                    "ERR Unknown option or number of arguments for CONFIG SET - '",
                    quoting: arguments[index], tail: "'")
            }
            let value = String(decoding: arguments[index + 1])
            if name == "notify-keyspace-events" {
                keyEvents = KeyEventClasses(value)
                guard keyEvents != nil else {
                    return refuseParameter(
                        name, reason: "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.",
                        into: &out)
                }
            } else if name == "loglevel" {
                logLevel = Logger.Level(named: value.lowercased())
                guard logLevel != nil else {
                    return refuseParameter(
                        name, reason: "argument must be debug, info, warn or error", into: &out)
                }
            } else if value != known.1 {
                // Redis protects the parameters that say where it writes files.
                let isGuarded = name == "dir" || name == "dbfilename"
                return refuseParameter(
                    name, reason: "can't set \(isGuarded ? "protected" : "immutable") config",
                    into: &out)
            }
        }
        if let logLevel { changeLogLevel(to: logLevel, on: &shard) }
        if let keyEvents { KeyEvents.setNotifyKeyspaceEvents(keyEvents, on: &shard) }
        let shared = shard[.redis].sharedState
        shared.value.changeTunables { tunables in
            for (name, value) in tuned {
                if name == "maxmemory" {
                    setMemoryMax(Int(value) ?? 0, on: shard)
                } else {
                    tunables.set(name, to: value)
                }
                if name == "stream-node-max-entries", let step = Int(value) {
                    shard.store.shared.streamTrimStep.store(step, ordering: .relaxed)
                }
            }
        }
        out.writeOK()
    }

    private static func refuseParameter(_ name: String, reason: String, into out: inout RESPWriter)
    {
        out.writeError(
            "ERR CONFIG SET failed (possibly related to argument '", "\(name)') - \(reason)")
    }

    /// Bounds what Redis clients may write. The node's own limit, `--max-memory`, stays in force.
    private static func setMemoryMax(_ bytes: Int, on shard: borrowing Shard) {
        let shared = shard[.redis].sharedState
        let isBelowNodeLimit = bytes > 0 && bytes < shard.store.limits.memoryBytesMax
        shared.value.memoryMax.store(isBelowNodeLimit ? bytes : 0, ordering: .relaxed)
        shared.value.setHooks(.lowerMemoryLimit, enabled: isBelowNodeLimit)
    }

    /// `CONFIG SET loglevel`. It lasts until the node stops.
    static func changeLogLevel(to level: Logger.Level, on shard: inout Shard) {
        Logger.changeLevel(to: level)
        for target in 0..<shard.shardCount { shard.run(onShard: target) { applyLogLevel(on: &$0) } }
    }

    private static func applyLogLevel(on shard: inout Shard) {
        let isOn = shard.logsRefusals
        if !isOn { shard.metrics.loggedRequests.byConnection = [:] }
        for connectionNumber in shard.transport.connectionNumbers
        where shard.transport.connection(connectionNumber).state == .open {
            let connection = shard.transport.connection(connectionNumber)
            // Another node logs for the clients whose requests it forwards here.
            guard shard.transport.flow(of: connection) == nil else { continue }
            if isOn {
                connection.flags.insert(.logsRefusals)
            } else {
                connection.flags.remove(.logsRefusals)
            }
            if let session = connection.resp { shard[.redis].sessions[session].logsRefusals = isOn }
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
