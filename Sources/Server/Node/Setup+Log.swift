import Keyspace
import Machine
import Monitoring
import Options
import ShardRuntime
import Storage

/// The lines with which a start tells the operator what it has decided.
extension Setup {
    private var bound: String { listeners.main.address.text }

    func logStartupSettings() {
        log.info(
            "starting", ("version", OptionsText.versionNumber), ("node", info.nodeID),
            ("shards", shardCount), ("connections", connectionsMax),
            ("memory", "\((keyspace.memoryBytesMax * shardCount) >> 20)MiB"),
            ("client_memory", "\(clientBytes >> 20)MiB"), ("dir", path))
        logIOBackend()
        if let wanted = configuration.connectionsMax, wanted > connectionsMax {
            log.warn(
                "--max-connections is above the open file limit", ("wanted", wanted),
                ("connections", connectionsMax),
                ("hint", "raise LimitNOFILE or ulimit -Hn, or lower --max-connections"))
        }
        warnOfLargeQuota()
        warnOfNoTLS(listeners.main.address)
        if configuration.clusterSecret != nil, configuration.listen.isUnspecified,
            configuration.advertise == nil
        {
            log.warn(
                "no address for other nodes", ("addr", bound),
                ("hint", "give --advertise HOST:PORT"))
        }
        if let operations = listeners.operations { warnOfNoTLS(operations.address) }
        for listener in listeners.ofFeatures { warnOfNoTLS(listener.socket.address) }
    }

    func logListeners() {
        let home = Self.homePageURL(at: bound, scheme: configuration.requiresTLS ? "https" : "http")
        log.info("listening", ("addr", bound), ("open", home))
        var others = [("RESP", listeners.resp), ("operations", listeners.operations)]
        for listener in listeners.ofFeatures { others.append((listener.name, listener.socket)) }
        for case (let name, let socket?) in others {
            log.info("listening for \(name)", ("addr", socket.address.text))
        }
    }

    /// The URL to open in a local browser. A wildcard address is replaced by the loopback address.
    private static func homePageURL(at address: String, scheme: String) -> String {
        for every in ["0.0.0.0:", "[::]:"] where address.hasPrefix(every) {
            return "\(scheme)://127.0.0.1:\(address.dropFirst(every.utf8.count))"
        }
        return "\(scheme)://\(address)"
    }

    private func logIOBackend() {
        switch choice {
        case .uring(let features):
            let names = IOFeatures.names.filter { features.contains($0.feature) }.map(\.name)
            log.info("io", ("backend", "uring"), ("features", names.joined(separator: ",")))
        case .epoll(let reason): log.info("io", ("backend", "epoll"), ("why", reason))
        }
    }

    /// Logs one line that tells the operator how to get write access.
    func logSignupPolicy(_ settings: ShardSettings, options: LiveOptions) {
        switch (options.signupPolicy(isLocalMode: settings.isLocalMode), settings.hasAdmin) {
        case (.open, _):
            log.info("accounts", ("made_by", "everybody who reaches the node"))
            guard options.current.quotaBytes == nil else { break }
            log.warn(
                "open sign-up without a quota",
                ("hint", "anyone can fill the node's memory: set --quota-bytes"))
        case (.local, _):
            log.info(
                "accounts", ("made_by", "requests from this machine"),
                ("hint", "curl --json '{\"secret\":\"…\"}' http://\(bound)/auth/NAME"))
        case (.closed, true):
            log.info(
                "accounts", ("made_by", "the admin"),
                ("hint", "POST /auth/admin with ADMIN_PASSWORD as the secret"))
        case (.closed, false):
            log.warn(
                "accounts", ("made_by", "nobody"),
                (
                    "hint",
                    "set ADMIN_PASSWORD, or print an admin's token: needletail token --admin --dir \(path)"
                ))
        }
    }

    func logAnonymousReadAccess(_ registry: TableRegistry) {
        let others =
            registry.inherited.read == .open
            ? "all records, except those created over RESP by the admin or without a login"
            : "nothing"
        log.info(
            "anybody can read", ("in_tables_without_a_rule", others),
            ("other_public_tables", registry.publicCount))
    }

    /// A user can choose keys that are all on one shard. `--quota-keys` alone limits no memory,
    /// because one log can have any length.
    private func warnOfLargeQuota() {
        let quarterBytes = keyspace.memoryBytesMax / 4
        guard let quota = keyspace.quota, quota.limit.bytes > quarterBytes else { return }
        let hint =
            "set --quota-bytes to at most \(quarterBytes >> 10)KiB, "
            + "raise --max-memory, or use fewer --shards"
        log.warn("one quota can fill more than a quarter of a shard", ("hint", hint))
    }

    private func warnOfNoTLS(_ address: SocketAddress) {
        if !address.isLoopback, configuration.tlsCertificate == nil, configuration.tlsPKCS12 == nil
        {
            log.warn(
                "no TLS", ("addr", address.text),
                (
                    "hint",
                    "passwords and records travel unencrypted: give --tls-cert and --tls-key, or put "
                        + "a proxy with TLS in front"
                ))
        }
    }
}
