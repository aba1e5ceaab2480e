import Machine
import Monitoring
import Options
import RedisCommands
import Safety
import Storage
import Synchronization
import Wire

/// CONFIG: settings under the names that Redis' tools expect.
extension Shard {
    /// The supported parameters of Redis, with their values.
    private var parameters: [(String, String)] {
        let facts = nodeState.facts
        let dump = store.durability.dumpPath.split(separator: "/").last.map(String.init) ?? ""
        let tuned = nodeState.redisAdmin.tunables.withLock { $0.shown }
        let options = nodeState.options.current
        // Every user may send CONFIG GET, and the URL of the keys may contain a secret.
        let shared: [(String, String)] = SharedOption.allCases.filter { $0 != .tokenKeys }.map {
            ($0.rawValue, options[$0] ?? "")
        }
        return [
            ("port", facts.port),
            ("databases", "\(RESPDatabases.count)"), ("maxclients", "\(settings.connectionsMax)"),
            ("maxmemory", "\(memoryMax)"),
            ("proto-max-bulk-len", "\(store.limits.valueBytesMax)"), ("dir", facts.directory),
            ("dbfilename", dump), ("rdbcompression", "yes"), ("rdbchecksum", "yes"),
            // Dumps are written only on request. The journal is always written.
            ("save", ""), ("stop-writes-on-bgsave-error", "no"), ("appendonly", "yes"),
            ("appendfsync", store.durability.policy.rawValue), ("timeout", "0"),
            ("notify-keyspace-events", store.keyEvents.text), ("bind", "\(facts.address)"),
            ("replicaof", ""), ("slaveof", ""), ("requirepass", ""), ("daemonize", "no"),
            ("cluster-enabled", "no"), ("loglevel", log.level.name),
            ("maxmemory-policy", store.limits.evicts ? "allkeys-lru" : "noeviction"),
        ] + tuned + shared
    }

    /// The limit that `CONFIG SET maxmemory` has set, or else the node's own.
    private var memoryMax: Int {
        let narrow = nodeState.redisAdmin.memoryMax.load(ordering: .relaxed)
        return narrow > 0 ? narrow : store.limits.memoryBytesMax
    }

    mutating func config(_ words: RESPWords, into out: inout RESPWriter) {
        guard let row = out.subcommand(of: .config, words) else { return }
        switch row.name {
        case "get":
            let found = parameters.filter { parameter in
                (2..<words.count).contains { place in
                    if Tunables.hidden.contains(parameter.0) {
                        return String(decoding: words[place]) == parameter.0
                    }
                    let name = Array(parameter.0.utf8)
                    return Glob.matches(words[place], name.bytes, ignoringCase: true)
                }
            }
            out.map(found.count)
            for (name, value) in found {
                out.bulk(name)
                out.bulk(value)
            }
        case "set": setParameters(words, into: &out)
        case "resetstat":
            resetStatistics()
            out.ok()
        case "rewrite": out.error("ERR The server is running without a config file")
        default: out.help(.config)
        }
    }

    private mutating func setParameters(_ words: RESPWords, into out: inout RESPWriter) {
        guard words.count % 2 == 0 else {
            return out.wrongSubcommandArity(.config, words[1])
        }
        // Validate all parameters before changing any.
        var tuned: [(String, String)] = []
        var names = Set<String>()
        var logLevel: Logger.Level?
        for place in stride(from: 2, to: words.count, by: 2) {
            let name = String(decoding: words[place]).lowercased()
            guard names.insert(name).inserted else {
                return refuseParameter(name, "duplicate parameter", into: &out)
            }
            if Tunables.knows(name) {
                let value = String(decoding: words[place + 1])
                switch Tunables.checked(name, value) {
                case .success(let kept): tuned.append((name, kept))
                case .failure(let refusal): return refuseParameter(name, refusal.text, into: &out)
                }
                continue
            }
            if let option = SharedOption(rawValue: name) {
                let value = String(decoding: words[place + 1])
                let options = nodeState.options.current
                if value == options[option] ?? "" { continue }
                return refuseParameter(name, optionRefusal(option, value), into: &out)
            }
            if name == "maxmemory" {
                let text = String(decoding: words[place + 1])
                guard let bytes = Tunables.number(text), bytes >= 0 else {
                    return refuseParameter(name, "argument must be a memory value", into: &out)
                }
                tuned.append((name, "\(bytes)"))
                continue
            }
            guard let known = parameters.first(where: { $0.0 == name }) else {
                return out.error(
                    "ERR Unknown option or number of arguments for CONFIG SET - '",
                    word: words[place], "'")
            }
            let value = String(decoding: words[place + 1])
            if name == "notify-keyspace-events" {
                guard setNotifiedEvents(value) else {
                    return refuseParameter(
                        name, "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.", into: &out)
                }
            } else if name == "loglevel" {
                logLevel = Logger.Level(named: value.lowercased())
                guard logLevel != nil else {
                    return refuseParameter(
                        name, "argument must be debug, info, warn or error", into: &out)
                }
            } else if value != known.1 {
                // Redis protects the parameters that say where it writes files.
                let isGuarded = name == "dir" || name == "dbfilename"
                return refuseParameter(
                    name, "can't set \(isGuarded ? "protected" : "immutable") config", into: &out)
            }
        }
        if let logLevel { changeLogLevel(to: logLevel) }
        let redisAdmin = nodeState.redisAdmin
        for (name, value) in tuned {
            if name == "maxmemory" {
                setMemoryMax(Int(value) ?? 0)
            } else {
                redisAdmin.tune(name, to: value)
            }
            if name == "stream-node-max-entries", let step = Int(value) {
                store.shared.streamTrimStep.store(step, ordering: .relaxed)
            }
        }
        out.ok()
    }

    private func refuseParameter(_ name: String, _ why: String, into out: inout RESPWriter) {
        out.error("ERR CONFIG SET failed (possibly related to argument '", "\(name)') - \(why)")
    }

    /// Bounds what Redis clients may write. The node's own limit, `--max-memory`, stays in force.
    private func setMemoryMax(_ bytes: Int) {
        let redisAdmin = nodeState.redisAdmin
        let isNarrow = bytes > 0 && bytes < store.limits.memoryBytesMax
        redisAdmin.memoryMax.store(isNarrow ? bytes : 0, ordering: .relaxed)
        redisAdmin.set(.narrowMemory, isNarrow)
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
