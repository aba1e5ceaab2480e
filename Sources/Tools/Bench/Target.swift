import NodeAccess

/// The running server of a command: the one on the command line, or else this machine's node.
struct Target {
    private(set) var settings: Settings
    /// nil for a target that somebody typed, which never gets the service's secrets.
    private let node: LocalNode?
    /// Whether the node runs on this machine, and not behind a tunnel or a proxy on it.
    private(set) var isOnThisMachine = true

    /// How long keys and tokens outlive the planned run, if the program is killed.
    private static let spareSeconds = 600

    init(_ given: Settings) throws(RunError) {
        settings = given
        let local = given.hasTarget ? nil : LocalNode()
        if let notice = local?.settings.notice {
            if given.command == .measure, case .unreadable? = local?.settings {
                throw RunError(notice)
            }
            Output.printError("\(RunError(notice))\n")
        }
        node = local?.isService == true || given.command == .measure ? local : nil
        if let node { try select(node) }
        if node?.pid == nil { try measureNetwork() }
        // The subscribers and the node's own clients need files too.
        settings.connectionsMax = min(settings.connectionsMax, Bench.raiseDescriptorLimit() / 8)
        settings.scaleConnectionsToRate()
    }

    private mutating func measureNetwork() throws(RunError) {
        settings.crossesLink = try !Bench.resolvePeer(settings).isOnThisMachine
        settings.network = try NetworkProbe(settings).measureRoundTrip()
        isOnThisMachine = settings.network == nil && !settings.crossesLink
    }

    private mutating func select(_ node: LocalNode) throws(RunError) {
        if settings.command == .resp {
            throw RunError("resp overwrites keys and leaves them behind: give the server's address")
        }
        let listener = try withRunError { try node.listener() }
        try withRunError {
            try node.settings.verifyPortOwner(host: listener.host, port: listener.port)
        }
        settings.setTarget(listener)
        settings.pid = settings.pid ?? node.pid
        guard try Bench.resolvePeer(settings).isListening else {
            throw RunError(
                "nobody answers at \(settings.target): start a node, or give its address")
        }
    }

    /// Whether the run is on the service, and the command line gives neither a login nor paths.
    var needsOwnKeys: Bool {
        node != nil && !hasLogin
            && settings.given.isDisjoint(with: ["subscribe-path", "publish-path"])
    }

    /// A folder on the node's disk, as far as that is known.
    var directory: String {
        guard let node, node.pid != nil else { return Host.temporaryDirectory }
        return node.directory
    }

    /// The node's `/metrics`; nil if it does not show them.
    func fetchMetrics() throws(RunError) -> JSONValue? {
        let reply = try Self.sendRequest("GET", "/metrics", settings: operatorSettings())
        return reply.status == 200 ? reply.json : nil
    }

    func counterSource() throws(RunError) -> MachineCounters.Source {
        let settings = try operatorSettings()
        return MachineCounters.Source(
            peer: try Bench.resolvePeer(settings), host: settings.target, headers: settings.headers,
            isOnThisMachine: isOnThisMachine)
    }

    /// The service may have its metrics on a port of their own.
    private func operatorSettings() throws(RunError) -> Settings {
        var settings = settings
        if let node {
            settings.setTarget(try withRunError { try node.listener(forOperators: true) })
        }
        return settings
    }

    /// A run must neither evict the node's records nor take the memory for their next writes.
    func requireCapacity(forValues count: Double, ofBytes size: Int) throws(RunError) {
        guard let metrics = try fetchMetrics(), let used = metrics["data_bytes"]?.number,
            let limit = metrics["memory"]?["limit_bytes"]?.number, limit > 0
        else { return }
        // Generous, because each shard has its own part of the limit, and an index.
        let needed = 2 * count * (Double(size) + 100)
        guard used + needed > 0.8 * limit else { return }
        throw RunError(
            "this run would bring the node near its --max-memory: make it smaller, or run "
                + "needletail-bench verify, which starts a node of its own")
    }

    /// The most values that the run stores. A log keeps each entry.
    var storedValues: Double {
        let seconds = Double(settings.warmupMs + settings.durationMs) / 1000
        return Double(settings.keys) + (settings.followsLog ? (settings.rate ?? 0) * seconds : 0)
    }

    /// Runs `body` with a login and with keys under a random prefix, and then removes the keys.
    func withOwnKeys<T>(_ body: (Settings) throws(RunError) -> T) throws(RunError) -> T {
        var settings = settings
        let seconds =
            (settings.warmupMs + settings.durationMs + settings.drainMs) / 1000 + Self.spareSeconds
        settings.keyPrefix = "run-\(String(UInt64.random(in: 0 ... .max), radix: 36))-"
        settings.ttlSeconds = seconds
        if settings.command == .get || settings.command == .mixed { settings.fills = true }
        settings.subscribePath = nil
        settings.publishPath = nil
        if settings.followsLog { settings.useLogs() }
        if settings.sendsMessages { settings.useMessages() }
        if let node, !hasLogin {
            // A backend has no rate limit and no quota. `measure` makes two runs with one token.
            let keys = "\(settings.table)/\(settings.keyPrefix)*"
            let options = [
                "--backend", "--sub", "needletail-bench", "--read", keys, "--write", keys, "--for",
                "\(2 * seconds)s",
            ]
            let token = try withRunError {
                try node.issueToken(options, program: settings.needletail)
            }
            settings.headers.append("Authorization: Bearer \(token)")
        }
        settings.headers += try Bench.authorizationHeaders(
            settings, peer: Bench.resolvePeer(settings))
        settings.user = nil
        Interrupt.installTerminationHandlers()
        defer { Self.removeKeys(settings, expiringInSeconds: seconds) }
        return try body(settings)
    }

    private var hasLogin: Bool {
        let names = settings.headers.map(OptionValues.headerName)
        return settings.user != nil || names.contains("authorization")
            || names.contains("x-api-key")
    }

    private static func removeKeys(_ settings: Settings, expiringInSeconds seconds: Int) {
        let reason: String
        do throws(RunError) {
            let reply = try sendRequest(
                "DELETE", "/\(settings.table)/keys?prefix=\(settings.keyPrefix)", settings: settings
            )
            // With the last three, no key could be written either.
            if [200, 401, 403, 404].contains(reply.status) { return }
            reason = reply.refusal.text
        } catch {
            reason = error.message
        }
        Output.printError(
            "needletail-bench: the keys \(settings.table)/\(settings.keyPrefix)* were not removed, "
                + "and expire within \(seconds / 60 + 1) minutes (\(reason))\n")
    }

    private static func sendRequest(_ method: String, _ path: String, settings: Settings)
        throws(RunError)
        -> HTTPExchange
    {
        let reply = try withRunError {
            try HTTPExchange.perform(
                method, path, headers: settings.headers, peer: Bench.resolvePeer(settings),
                host: settings.target)
        }
        guard reply.status > 0 else {
            let reason =
                TLSClient.lastError.map { ": \($0)" } ?? ": check the port, or try https://"
            throw RunError("\(settings.target) sent no HTTP reply" + reason)
        }
        return reply
    }
}
