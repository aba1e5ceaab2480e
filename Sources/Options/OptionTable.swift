extension Option {
    /// All options. To add one, add a row and the field it fills. To implement an option listed in
    /// `later`, give its row a section and a meaning.
    public static let table: [Option] =
        node + cluster + access + tls + http + log + secrets + experts + later

    private static let node: [Option] = [
        Option(
            "LISTEN", .node, .address(ports: 0...65535) { $0.listen = $1 },
            default: .value("127.0.0.1:6660"), way: .position,
            brief: "HOST:PORT, or :PORT for every address.",
            doc: "Where to listen. 8080 is 127.0.0.1:8080, for this machine alone; :8080 is every "
                + "IPv4 address it has; port 0 lets the kernel choose."),
        Option(
            "JOIN", .node, .address(ports: 1...65535) { $0.join = $1 },
            default: .automatic("none: the node is alone, or goes back to the nodes it knows"),
            way: .position,
            brief: "The address of any node of the cluster to join.",
            doc: "Any node of the cluster to join; CLUSTER_SECRET has to be the same there."),
        Option(
            "dir", .node,
            .text("PATH", "the path of a directory", where: { !$0.isEmpty }) { $0.dir = $1 },
            default: .value("./data"),
            brief: "Where the node keeps its data.",
            doc: "Everything the node keeps. Created with mode 0700; locked against a second "
                + "process."),
        Option(
            "shards", .node, .whole(1...256) { $0.shards = $1 },
            default: .automatic("the cores the process may use, at least 1"),
            doc: "Shards: one thread each, with its own connections and keys."),
        Option(
            "io", .node, .choice { $0.io = $1 }, default: .value("auto"),
            doc: "How the node does I/O. auto tries io_uring and falls back to epoll."
        ),
        Option(
            "max-connections", .node, .whole(1...1_000_000) { $0.connectionsMax = $1 },
            default: .automatic("the limit of open files less a reserve"),
            doc: "The most sockets at once. Further ones get 503 with Retry-After and are closed. "
                + "Listeners never take the last twentieth, and one address only half of it."),
        Option(
            "resp", .node, .address(ports: 0...65535) { $0.respListen = $1 },
            default: .automatic("none: RESP is spoken on the main port"),
            doc: "A further listener, for RESP alone, inline commands included."),
        Option(
            "operations", .node, .address(ports: 0...65535) { $0.operationsListen = $1 },
            default: .automatic("none: the main listener serves them"),
            doc: "A further listener, for /ready, /metrics, /stats, /membership and /admin/. The "
                + "main one then answers them with 404. Open the admin's console here."),
        Option(
            "ftp", .node, .address(ports: 0...65535) { $0.ftpListen = $1 },
            default: .automatic("none: files travel over HTTP alone"),
            doc: "A further listener, for FTP. With a certificate it also speaks explicit FTPS."),
        Option(
            "ftp-passive", .node, .ports { $0.ftpPassivePorts = $1 },
            default: .automatic("any free port"),
            doc: "The ports on which FTP's passive mode waits for data connections. Open them in "
                + "the firewall."),
        Option(
            "ftp-address", .node,
            .text("HOST", "a host's name or IPv4 address", where: { Address($0 + ":1") != nil }) {
                $0.ftpHost = $1
            },
            default: .automatic("the address that the client connected to"),
            doc: "The address that PASV tells clients; needed behind NAT. A name is resolved once, "
                + "at the start."),
        Option(
            "advertise", .node, .address(ports: 1...65535) { $0.advertise = $1 },
            default: .automatic("the listen address"),
            doc: "The address under which others reach this node; needed behind 0.0.0.0 or NAT."),
        Option(
            "node-id", .node,
            .text(
                "ID", "1 to 64 of A-Z a-z 0-9 . _ -",
                where: { (1...64).contains($0.utf8.count) && $0.utf8.allSatisfy(isIDByte) }
            ) { $0.nodeID = $1 },
            default: .automatic("a random id kept in --dir"), alias: "NODE_ID",
            doc: "The name of this node."),
        Option(
            "max-memory", .node,
            .size(Configuration.memoryBytesOfShardMin...(1 << 45)) { $0.memoryBytesMax = $1 },
            default: .automatic("75 % of the machine's memory, or of the cgroup's limit"),
            brief: "The memory for all records, as in 512MiB.",
            doc: "The memory that all records may use, divided equally among the shards."),
        Option(
            "client-memory", .node, .size((1 << 20)...(1 << 45)) { $0.clientBytesMax = $1 },
            default: .automatic(
                "half of what --max-memory leaves of the machine's memory, or of the cgroup's "
                    + "limit, up to the larger of 256 MiB and --max-memory"),
            doc: "Memory held for clients, all together: requests that are arriving, replies not "
                + "read yet, what they subscribe to, HTTP/2 streams. Past it requests for more of "
                + "it wait, and then get 503 or -OOM."),
        Option(
            "eviction", .node, .choice { $0.eviction = $1 }, default: .value("none"),
            brief: "Whether a full node deletes unused records.",
            doc: "What happens at --max-memory: with none, writes get 507 or -OOM and reads go "
                + "on; with lru, the records that were not used for the longest time are deleted."
                + sharedNote),
        Option(
            "max-value", .node, .size(1...(512 << 20)) { $0.valueBytesMax = $1 },
            default: .value("8MiB"), doc: "The longest value, and request body; 413 over it."),
        Option(
            "fsync", .node, .choice { $0.fsync = $1 }, default: .value("everysec"),
            brief: "When writes are synced to disk.",
            doc: "When writes are synced to the disk: before each acknowledgement, every second, "
                + "or when the kernel decides. A write is in the log file before it is "
                + "acknowledged in any case."),
        Option(
            "snapshot-after", .node, .size((1 << 20)...(1 << 40)) { $0.snapshotAfterBytes = $1 },
            default: .value("64MiB"),
            doc: "Journal written since the last snapshot after which the next is taken; at least "
                + "twice the size of the last one, and as much as all records have."),
        Option(
            "snapshot-every", .node,
            .duration(1_000...(365 * 86_400_000)) { $0.snapshotEveryMs = $1 },
            default: .value("1h"),
            doc: "The time after which a snapshot is taken if anything was written."),
        Option(
            "dbfilename", .node,
            .text(
                "NAME", "a file's name, without a slash",
                where: { !$0.isEmpty && !$0.contains("/") && $0 != "." && $0 != ".." }
            ) { $0.dumpName = $1 },
            default: .value("dump.rdb"),
            doc: "The RDB file in --dir. SAVE and BGSAVE write it; the first start in a "
                + "directory loads it."),
        Option(
            "dump-for", .node, .choice { $0.dumpReader = $1 }, default: .value("redis"),
            doc: "Whose form SAVE, DUMP and export write. Valkey 9 reads that of Redis too, unless "
                + "a field of a hash has a time to live."),
        Option(
            "notify-keyspace-events", .node,
            .text(
                "CLASSES", "letters of Ag$lshzxeKEtdmn, as Redis has them",
                where: { $0.allSatisfy { "Ag$lshzxeKEtdmn".contains($0) } }
            ) { $0.keyEvents = $1 },
            default: .automatic("what CONFIG SET chose last; at first nothing"),
            doc: "Which changes of keys are published on the channels __keyspace@N__:KEY and "
                + "__keyevent@N__:EVENT: KEA for all of them, Kx for expired keys on the first."),
        Option(
            "cors-origin", .node,
            .text(
                "ORIGINS",
                "* or up to 64 origins with commas between them, as in https://app.example",
                where: areOrigins
            ) {
                $0.corsOrigin = $1
            }, default: .value("*"),
            brief: "The origins whose pages may call the node.",
            doc: "The web origins whose pages may call this node, with commas between them. A page "
                + "of a named origin may also send credentials, as htmx does."),
        Option(
            "trusted-proxy", .node, .networks { $0.trustedProxies = $1 }, default: .none,
            doc: "The proxies in front of this node. Their X-Forwarded-For or Forwarded header "
                + "names the client whose logins and requests are counted."),
        Option(
            "rate", .node, .rate { $0.rate = $1 }, default: .none,
            doc: "The most HTTP requests and /ws messages of one user, or of one address without "
                + "a token: N per period, BURST at once; 429 over it."),
        Option(
            "push-contact", .node,
            .text(
                "URL", "mailto:ADDRESS or https://…",
                where: {
                    ($0.hasPrefix("mailto:") || $0.hasPrefix("https://"))
                        && (9...256).contains($0.utf8.count)
                }
            ) { $0.pushContact = $1 }, default: .none,
            doc: "Turns Web Push on. Push services can reach you at this address."),
        Option(
            "push-allow", .node, .networks { $0.pushNetworks = $1 }, default: .none,
            doc: "Networks that pushes may reach although they are not public, also over http."),
        Option(
            "heartbeat", .node, .duration(100...3_600_000) { $0.heartbeatMs = $1 },
            default: .value("15s"),
            doc: "The time between comments on a quiet stream. They keep proxies from closing "
                + "it."),
        Option(
            "stream-buffer", .node, .size(1024...(512 << 20)) { $0.streamBufferBytes = $1 },
            default: .value("256KiB"),
            doc: "The most bytes buffered for a slow subscriber, or one event if that is longer. "
                + "Past it the subscriber gets only the latest state of each key."),
        Option(
            "drain-timeout", .node, .duration(0...3_600_000) { $0.drainTimeoutMs = $1 },
            default: .value("10s"),
            doc: "After SIGTERM or SIGINT, the time to finish requests before connections are "
                + "closed. Time beyond 10s comes first: in it, streams end one after another."),
    ]

    private static let cluster: [Option] = [
        Option(
            "engine", .cluster,
            .text(
                "PATH|URL", "the path of nats-server, or nats://HOST:PORT", where: { !$0.isEmpty }
            ) { $0.engine = $1 },
            default: .automatic("nats-server beside the executable, in --dir or in PATH"),
            doc: "The cluster's engine. A node that is alone has none. Addresses, with commas "
                + "between them, name servers that you run: docs/guides/cluster.md."),
        Option(
            "engine-port", .cluster, .whole(1...65535) { $0.enginePort = $1 },
            default: .automatic("the node's port + 10000"),
            doc: "Where the engine listens for those of the other nodes."),
        Option(
            "ttl", .cluster, .milliseconds(500...60_000) { $0.silenceMaxMs = $1 },
            default: .value("1500ms"),
            doc: "A node without a message for so long is taken for dead."),
        Option(
            "hf", .cluster, .milliseconds(100...1000) { $0.memberHeartbeatMs = $1 },
            default: .value("300ms"), doc: "The time between a node's heartbeats."),
        Option(
            "consistency", .cluster, .choice { $0.consistency = $1 }, default: .value("eventual"),
            doc: "For private spaces, and for tables without a setting of their own."),
        Option(
            "minority-writes", .cluster, .toggle { $0.minorityWrites = $1 }, default: .none,
            doc: "A node without a majority still takes writes that read first, such as INCR and "
                + "LPOP. They can erase what the majority wrote meanwhile." + sharedNote),
        Option(
            "replicas", .cluster, .replicas { $0.replicas = $1 }, default: .value("auto"),
            doc: "How many nodes hold each record of a spread table. auto is more than half of the "
                + "nodes, and at least 3. A cluster from an earlier version has all." + sharedNote),
        Option(
            "heal-after", .cluster, .duration(1000...604_800_000) { $0.healAfterMs = $1 },
            default: .value("10m"),
            doc: "When a node has been dead for so long, other nodes copy its share of the records."
                + sharedNote),
        Option(
            "zone", .cluster,
            .text(
                "NAME", "1 to 64 letters, digits, dots, dashes or underscores",
                where: { (1...64).contains($0.utf8.count) && $0.utf8.allSatisfy(isIDByte) }
            ) { $0.zone = $1 }, default: .none,
            doc:
                "The rack or data center of this node. The copies of a record lie in as many zones "
                + "as there are."),
        Option(
            "resp-cluster", .cluster, .choice { $0.respCluster = $1 }, default: .value("proxy"),
            doc: "Whether a node passes a Redis command on to the key's node, or answers -MOVED."
                + sharedNote),
    ]

    private static let sharedNote = " CONFIG SET changes it for the whole cluster."

    private static let tls: [Option] = [
        Option(
            "tls-cert", .tls, file { $0.tlsCertificate = $1 }, default: .none,
            brief: "The certificate for TLS and HTTP/2, as PEM.",
            doc:
                "The certificate, with those that lead to its authority behind it, as PEM. With it and "
                + "--tls-key the node speaks TLS and plain text on the same port. Both files are read "
                + "again when they change, and at SIGHUP."),
        Option(
            "tls-key", .tls, file { $0.tlsKey = $1 }, default: .none,
            brief: "Its key, as PEM.",
            doc: "The certificate's key, as PEM without a password."),
        Option(
            "tls-p12", .tls, file { $0.tlsPKCS12 = $1 }, default: .none,
            doc: "Certificate and key in one file of PKCS#12, instead of the two above. "
                + "TLS_P12_PASSWORD opens it."),
        Option(
            "tls-client-ca", .tls, file { $0.tlsClientCA = $1 }, default: .none,
            doc:
                "Certificates of authorities, as PEM. Clients must then show a certificate that one of "
                + "them signed. Implies --tls-only."),
        Option(
            "tls-only", .tls, .toggle { $0.tlsOnly = $1 }, default: .none,
            doc: "Plain reads are sent to https, and other plain requests are refused."),
    ]

    private static func file(
        _ set: @escaping @Sendable (inout Configuration, String) -> Void
    ) -> Meaning {
        .text("FILE", "the path of a file", where: { !$0.isEmpty }, set)
    }

    private static let access: [Option] = [
        Option(
            "signup", .access, .choice { $0.signup = $1 },
            default: .automatic(
                "open to requests from this machine while it alone can reach the node and there is no "
                    + "ADMIN_PASSWORD, else closed"),
            doc: "Who may create an account with POST /auth/NAME. Closed: only the admin."
                + sharedNote),
        Option(
            "table-read", .access, .choice { $0.tableRead = $1 }, default: .value("public"),
            doc:
                "Who may read tables that have no read rule of their own: docs/reference/access.md."
                + sharedNote),
        Option(
            "table-write", .access, .choice { $0.tableWrite = $1 }, default: .value("owner"),
            doc: "Who may write to tables that have no write rule of their own."
                + sharedNote),
        Option(
            "quota-keys", .access, .whole(1...1_000_000_000) { $0.quotaKeys = $1 }, default: .none,
            doc:
                "The most records that one user may own, in all tables and in /v1 together; 507 or "
                + "-OOM over it. The admin has no quota."),
        Option(
            "quota-bytes", .access, .size(1...(1 << 45)) { $0.quotaBytes = $1 }, default: .none,
            doc: "The most bytes of keys and values that one user may own, likewise."),
        Option(
            "max-file", .access, .size(1...(1 << 45)) { $0.fileBytesMax = $1 },
            default: .value("4GiB"),
            doc: "The largest file; 507 or 552 over it."),
        Option(
            "file-quota", .access, .size(1...(1 << 50)) { $0.fileQuotaBytes = $1 },
            default: .value("1GiB"),
            doc:
                "The most bytes of files in one user's folder; 507 or 552 over it. The admin has no quota."
        ),
        Option(
            "scripts", .access, .choice { $0.scripts = $1 }, default: .value("admin"),
            doc:
                "Who may run Lua scripts with EVAL. admin: the admin or, without an ADMIN_PASSWORD, "
                + "Redis clients on this machine that have not logged in." + sharedNote),
        Option(
            "token-keys", .access,
            .text("FILE|URL", "the path of a file or an https URL", where: isKeySource) {
                $0.tokenKeys = $1
            }, default: .none,
            doc:
                "The public keys of your login service, as PEM or as a JWKS. Tokens that they have "
                + "signed are accepted. A URL is read again while the node runs."),
        Option(
            "token-issuer", .access,
            .text("TEXT", "a text", where: { !$0.isEmpty }) {
                $0.tokenIssuer = $1
            }, default: .none, doc: "The iss that such tokens must have."),
        Option(
            "token-audience", .access,
            .text("TEXT", "a text", where: { !$0.isEmpty }) {
                $0.tokenAudience = $1
            }, default: .none,
            doc: "The aud that such tokens must have; needed with a URL."),
    ]

    /// With plain http, an attacker on the network could replace the keys that the node trusts.
    private static func isKeySource(_ text: String) -> Bool {
        !text.isEmpty && (!text.contains("://") || text.hasPrefix("https://"))
            && text.utf8.count <= 2048
    }

    private static let http: [Option] = [
        Option(
            "header-bytes", .http, .size(256...(1 << 20)) { $0.headerBytesMax = $1 },
            default: .value("16KiB"), doc: "Request line and header fields together; 431 over it."),
        Option(
            "header-count", .http, .whole(1...10_000) { $0.headerCountMax = $1 },
            default: .value("100"), doc: "Header fields of one request; 431 over it."),
        Option(
            "idle-timeout", .http, .duration(10...86_400_000) { $0.idleTimeoutMs = $1 },
            default: .value("75s"),
            doc: "A connection without a request for this long is closed."),
        Option(
            "header-timeout", .http, .duration(10...3_600_000) { $0.headerTimeoutMs = $1 },
            default: .value("10s"),
            doc: "From the first byte of a request to the end of its header; 408 after it."),
        Option(
            "body-timeout", .http, .duration(10...3_600_000) { $0.bodyTimeoutMs = $1 },
            default: .value("30s"),
            doc: "The time for a whole body; 408 after it, unless at least 1 KiB a second keeps "
                + "arriving."),
        Option(
            "pipeline-depth", .http, .whole(1...65_536) { $0.pipelineDepthMax = $1 },
            default: .value("1024"),
            doc: "Requests of one connection in flight; further ones wait in the socket."),
        Option(
            "turn-requests", .http, .whole(1...65_536) { $0.turnRequestsMax = $1 },
            default: .value("64"),
            doc: "Requests of one connection executed before another connection's turn."),
        Option(
            "turn-bytes", .http, .size(1024...(16 << 20)) { $0.turnBytesMax = $1 },
            default: .value("64KiB"),
            doc: "Bytes of one connection read or written before another connection's turn."),
        Option(
            "body-budget", .http, .size(1024...(1 << 40)) { $0.bodyBudgetBytes = $1 },
            default: .value("64MiB"),
            doc: "Memory of all request bodies in flight together; 503 over it."),
    ]

    private static let log: [Option] = [
        Option(
            "log-level", .log, .choice { $0.logLevel = $1 }, default: .value("info"),
            doc: "Events below this level are not logged. The log goes to stderr."),
        Option(
            "log-format", .log, .choice { $0.logFormat = $1 }, default: .value("text"),
            doc: "The form of the log: one line per event."),
    ]

    private static let secrets: [Option] = [
        Option(
            "JWT_SECRET", .secret, .secret(32...1024) { $0.jwtSecret = $1 },
            default: .automatic("a random key made once and kept in --dir"), way: .environment,
            brief: "The key that signs tokens. Your backend may use it too.",
            doc: "The key that signs tokens. Your backend may sign tokens with it, too."),
        Option(
            "JWT_SECRET_OLD", .secret, .secret(32...1024) { $0.formerJWTSecret = $1 },
            default: .none, way: .environment,
            doc: "The JWT_SECRET of before. Its tokens are accepted until you unset it."),
        Option(
            "JWT_EXPIRATION", .secret,
            .duration(1000...(365 * 86_400_000)) {
                $0.jwtExpirationMs = $1
            }, default: .value("1h"), way: .environment, doc: "How long a token is good for."),
        Option(
            "ADMIN_PASSWORD", .secret, .secret(1...1024) { $0.adminPassword = $1 },
            default: .automatic("no admin over the network"), way: .environment,
            brief: "The password of the user admin.",
            doc: "The secret of the user admin."),
        Option(
            "CLUSTER_SECRET", .secret, .secret(16...1024) { $0.clusterSecret = $1 },
            default: .automatic("the node runs alone, and nobody can join it"), way: .environment,
            brief: "The same on all nodes of a cluster; 16 bytes or more.",
            doc: "What the nodes of a cluster have in common. It is proven and never sent."),
        Option(
            "DATABASE_URL", .secret, .databaseURL { $0.databaseURL = $1 },
            default: .automatic("accounts are kept in --dir"), way: .environment,
            doc: "The PostgreSQL database that keeps accounts, API keys and usage: "
                + "docs/guides/postgresql.md."),
        Option(
            "TLS_P12_PASSWORD", .secret, .secret(1...1024) { $0.tlsPKCS12Password = $1 },
            default: .automatic("no password"), way: .environment,
            doc: "Opens the file of --tls-p12."),
    ]

    private static let experts: [Option] = [
        Option(
            "io-mask", .expert, .list { $0.ioMask = $1 }, default: .none,
            doc: "Kernel features to treat as missing, to test on a new kernel what an old one "
                + "does."),
        Option(
            "test-routes", .test, .toggle { $0.testRoutes = $1 }, default: .none,
            doc: "Serve /_test/…, the routes that the project's own tests use. Not for production."),
    ]

    private static let later: [Option] = [
        upcoming("election-ms", "LO-HI", "The span of Raft election timeouts.")
    ]

    private static func upcoming(
        _ name: String, _ form: String, way: Way = .flag, _ doc: String
    ) -> Option {
        Option(
            name, .later, .later(form, isSecret: way == .environment), default: .none, way: way,
            doc: doc)
    }

    private static func isIDByte(_ byte: UInt8) -> Bool {
        switch byte {
        case 0x30...0x39, 0x41...0x5A, 0x61...0x7A, 0x2E, 0x5F, 0x2D: true
        default: false
        }
    }

    /// `*`, or `scheme://host[:port]` with nothing after it, as in the Origin field (RFC 6454):
    /// it is compared byte for byte, and copied into a header, so it holds nothing but URL bytes.
    private static func areOrigins(_ text: String) -> Bool {
        let items = text.split(separator: ",", omittingEmptySubsequences: false)
        return items.count <= 64 && items.allSatisfy { isOrigin(String($0)) }
    }

    private static func isOrigin(_ text: String) -> Bool {
        if text == "*" { return true }
        for scheme in ["http://", "https://"] where text.hasPrefix(scheme) {
            let rest = text.dropFirst(scheme.count)
            return (1...255).contains(rest.utf8.count)
                && rest.utf8.allSatisfy { isIDByte($0) || $0 == 0x3A || $0 == 0x5B || $0 == 0x5D }
        }
        return false
    }
}
