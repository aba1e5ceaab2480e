import NodeAccess

/// All options of a run, typed and within range.
struct Settings: Sendable {
    enum Command: String, CaseIterable, Sendable {
        case measure, get, put, mixed, push, busy, hold, drops, storm, resp, verify
    }
    enum DriverChoice: String, CaseIterable, Sendable { case auto, uring, epoll }
    enum RESPCommand: String, CaseIterable, Sendable {
        case get, set, mixed, ping, incr, lpush, lpop
    }
    enum Body: String, CaseIterable, Sendable { case json, raw }

    /// `drops` writes on one connection, which must keep its rate although replies are slow.
    static let dropsPipeline = 32
    static let connectionsRange = 1...20_000
    /// Many connections slow a local server down, so a high rate alone adds no more than these.
    private static let localConnectionsMax = 64

    var command = Command.get
    var host = "127.0.0.1"
    var port: UInt16 = 6660
    var hasTarget = false
    /// The target names a port, or a scheme that implies one.
    var hasPort = false
    /// The names of the options on the command line.
    var given: Set<String> = []
    /// A path that is requested verbatim; nil: request keys of the table.
    var path: String?

    // The amount of load.
    var connections = 64
    /// `scaleConnectionsToRate` opens no more. That carries 5,000 requests a second over 150 ms,
    /// and leaves the server most of its connections.
    var connectionsMax = 2_000
    var threads = 1
    var pipeline = 1
    var durationMs = 10_000
    var warmupMs = 1_000
    var requests: Int?
    var rate: Double?
    var arrivals = Arrivals.Kind.poisson
    var timeoutMs = 5_000
    var drainMs = 2_000

    // The data.
    var table = "bench"
    var keyPrefix = ""
    /// When the written keys expire; nil: never.
    var ttlSeconds: Int?
    var keys = 10_000
    var size = 256
    var isProse = false
    var reads = 0.9
    var distribution = KeyPicker.Distribution.uniform
    var zipfExponent = 0.99
    var respCommand = RESPCommand.get
    var fills = false
    var seed = 1

    // Live updates.
    var subscribers = 1_000
    var writers = 1
    var stopped = 0
    var isWebSocket = false
    /// The streams on each socket of HTTP/2; nil: HTTP/1.1.
    var http2Streams: Int?
    var followsLog = false
    /// `busy` writes without waiting for its subscribers.
    var isFlood = false
    var sendsMessages = false
    var outageMs = 2_000
    var staleMs = 1_000
    var subscribePath: String?
    var publishPath: String?
    /// nil: the target's port.
    var publishPort: UInt16?
    var publishMethod = "PUT"
    var body = Body.json
    /// A template for the body of a write, and its content type.
    var payload: String?
    var payloadType = "application/json"
    var preset: Preset?

    // Transport and execution.
    var driver = DriverChoice.auto
    var usesTLS = false
    var tlsOptions = TLSOptions(check: .never)
    var sources = 1
    var cpus: [Int] = []
    var headers: [String] = []
    var user: String?
    var pid: Int?
    var cgroup: String?

    // What is known about the target before the run.
    /// nil if the server is local.
    var network: Network?
    /// Whether the way to the target leaves this machine, so that a link can be full.
    var crossesLink = false
    var counterSource: MachineCounters.Source?

    // Options of `verify`.
    var needletail: String?
    var launcher: String?
    var only: [String] = []
    var isSmoke = false

    // Output.
    var isJSON = false
    var isVerbose = false
    var htmlPath: String?
    var isQuiet = false
    var label = ""

    var target: String { "\(host.contains(":") ? "[\(host)]" : host):\(port)" }
    var sockets: Int { (subscribers + (http2Streams ?? 1) - 1) / (http2Streams ?? 1) }
    /// Whether the run writes events for subscribers.
    var publishes: Bool { command == .push || command == .busy || command == .drops }
    var startsNode: Bool { command == .verify || command == .storm }
    private var key: String { keyPrefix + RequestTemplate.keyPlaceholder }
    var keyPath: String { path ?? "/\(table)/key/\(key)" }
    var writePath: String {
        let path = publishPath ?? keyPath
        guard let ttlSeconds, !sendsMessages else { return path }
        return path + "?ttl=\(ttlSeconds)s"
    }
    var effectiveSubscribePath: String {
        subscribePath ?? (command == .hold ? path : nil)
            ?? "/\(table)/subscribe/\(key)"
    }

    var writeFormat: (contentType: String, payload: String) {
        if let payload { return (payloadType, payload) }
        let value = RequestTemplate.valuePlaceholder
        return body == .json
            ? ("application/json", #"{"value":"\#(value)"}"#) : ("application/octet-stream", value)
    }
    /// The target for a report. It has no query, which may hold a token.
    var shownTarget: String { target + (path ?? "").prefix { $0 != "?" } }
    /// What decides how much work a server has.
    var loadDescription: String {
        let noun = publishes ? "write" : "request"
        var parts = [
            rate.map { "\(TextFormat.counted($0, noun)) a second" }
                ?? "\(TextFormat.counted(Double(connections * pipeline), noun)) in flight"
        ]
        if publishes {
            let keys = TextFormat.counted(Double(keys), "key")
            parts.insert(
                "\(TextFormat.counted(Double(subscribers), "subscriber")) on \(keys)", at: 0)
        }
        return "\(command.rawValue): " + parts.joined(separator: ", ")
    }
    /// How many connections an open loop needs; nil for a closed loop.
    var connectionsForRate: Int? {
        rate.map { Network.connectionsNeeded(forRate: $0, roundTripNs: network?.roundTripNs ?? 0) }
    }

    /// Adds the connections that the rate needs, unless the command line gives their number.
    mutating func scaleConnectionsToRate(isPromisedLoad: Bool = false) {
        guard let needed = connectionsForRate, !given.contains("connections") else { return }
        let isCapped = network == nil && !isPromisedLoad
        let scaled = min(needed, connectionsMax, isCapped ? Self.localConnectionsMax : .max)
        if command != .drops {
            connections = max(connections, scaled)
        } else if !given.contains("pipeline") {
            pipeline = max(pipeline, scaled)
        }
    }

    mutating func setTarget(_ listener: LocalNode.Listener) {
        host = listener.host
        port = listener.port
        if !host.hasPrefix("127.") { sources = 1 }
        guard let tls = listener.tls, !usesTLS else { return }
        usesTLS = true
        tlsOptions = tls
    }

    /// The workload of the promise `get`.
    mutating func usePromisedReads() {
        command = .get
        rate = Promise.readsPerSecond
        usePromisedConnections()
    }

    /// The workload of the promises about push: each subscriber has a key of its own.
    mutating func usePromisedPush(subscribers: Int) {
        command = .push
        rate = rate ?? Promise.writesPerSecond
        self.subscribers = subscribers
        keys = subscribers
        usePromisedConnections()
    }

    private mutating func usePromisedConnections() {
        if !given.contains("connections") { connections = 1 }
        scaleConnectionsToRate(isPromisedLoad: true)
    }

    /// Publishes events as messages, which are not stored.
    mutating func useMessages() {
        sendsMessages = true
        publishPath = publishPath ?? "/\(table)/publish/\(key)"
        publishMethod = "POST"
    }

    /// One topic with 64 writes in flight. One connection gives them an order, so that the last
    /// value is known.
    mutating func useBusyTopic(except given: Set<String> = []) {
        keys = 1
        if !given.contains("connections") { connections = 1 }
        if !given.contains("pipeline") { pipeline = max(64 / connections, 1) }
        size = given.contains("size") ? max(size, Stamp.byteCount) : 200
        if !given.contains("drain") { drainMs = max(drainMs, 10_000) }
    }

    /// Appends events to logs and follows them, unless other paths were given.
    mutating func useLogs() {
        followsLog = true
        subscribePath = subscribePath ?? "/\(table)/subscribe/\(key)?from=end"
        guard publishPath == nil else { return }
        publishPath = "/\(table)/append/\(key)"
        publishMethod = "POST"
    }
}
