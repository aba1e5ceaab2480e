import NodeAccess
import Options

/// Why a run does not start: one line for stderr.
struct UsageError: Error, Equatable, CustomStringConvertible {
    /// EX_USAGE of sysexits.h.
    static let exitCode: Int32 = 64

    let description: String

    init(_ message: String) { description = "needletail-bench: \(message)" }
}

/// What a command line asks for.
enum Invocation {
    case run(Settings)
    case compare(paths: [String], htmlPath: String?)
    case print(String)

    static func parse(_ arguments: [String]) throws(UsageError) -> Invocation {
        if arguments.contains("--help") || arguments.contains("-h") { return .print(Help.text) }
        let first = arguments.first ?? "measure"
        if arguments.contains("--compare") { return try parseComparison(arguments) }
        let namesCommand = !first.hasPrefix("--") && !first.contains { ":.".contains($0) }
        guard let command = namesCommand ? Settings.Command(rawValue: first) : .measure else {
            throw UsageError(
                "\(OptionValues.quoted(first)): is none of measure, get, put, mixed, push, busy, hold, "
                    + "drops, storm, resp, verify, --compare and --help; a target is HOST:PORT")
        }
        var settings = Settings()
        settings.command = command
        var given: Set<String> = []
        var scanner = ArgumentScanner(
            Array(arguments.dropFirst(namesCommand ? 1 : 0)), flagPrefix: "--")
        while let argument = scanner.next() {
            let text = argument.text
            if argument.isFlag {
                given.insert(try parseOption(argument, from: &scanner, into: &settings))
                continue
            }
            guard !settings.hasTarget, !settings.startsNode else {
                throw UsageError(
                    "\(OptionValues.quoted(text)): unexpected argument; needletail-bench takes a "
                        + "command, one target (verify and storm none) and options")
            }
            settings.hasTarget = true
            guard OptionValues.parseTarget(text, into: &settings) else {
                throw UsageError(
                    "\(OptionValues.quoted(text)) is not a target: write HOST:PORT or "
                        + "http[s]://HOST:PORT/PATH")
            }
        }
        settings.given = given
        if given.contains("insecure") { settings.tlsOptions.check = .never }
        if command == .measure {
            try resolveMeasureOptions(&settings)
        } else {
            try resolveOptions(&settings, given: given)
        }
        return .run(settings)
    }

    private static func parseComparison(_ arguments: [String]) throws(UsageError) -> Invocation {
        var settings = Settings()
        var paths: [String] = []
        var scanner = ArgumentScanner(arguments.filter { $0 != "--compare" }, flagPrefix: "--")
        while let argument = scanner.next() {
            guard argument.isFlag else {
                paths.append(argument.text)
                continue
            }
            let name = try parseOption(argument, from: &scanner, into: &settings)
            guard name == "html" else {
                throw UsageError("--\(name): is not for --compare, which takes files and --html")
            }
        }
        guard !paths.isEmpty else {
            throw UsageError("--compare: needs the files that --json has written")
        }
        if let path = settings.htmlPath, path.hasSuffix(".json") || paths.contains(path) {
            throw UsageError("--html: would overwrite a result; give a name that ends in .html")
        }
        return .compare(paths: paths, htmlPath: settings.htmlPath)
    }

    /// Reads one option and returns its name.
    private static func parseOption(
        _ flag: ArgumentScanner.Argument, from scanner: inout ArgumentScanner,
        into settings: inout Settings
    ) throws(UsageError) -> String {
        let spelling = flag.name
        guard let option = Option.table.first(where: { $0.spelling == spelling }) else {
            throw UsageError("\(OptionValues.quoted(spelling)): no such option; see --help")
        }
        if option.placeholder.isEmpty, flag.attachedValue != nil {
            throw UsageError("\(spelling): takes no value")
        }
        guard let value = option.placeholder.isEmpty ? "" : scanner.value(of: flag) else {
            throw UsageError("\(spelling): needs a value: \(option.expects)")
        }
        guard option.parse(value, &settings) else {
            let mayBeSecret = ["header", "user"].contains(option.name)
            let shown = mayBeSecret ? "its value" : OptionValues.quoted(value)
            throw UsageError(
                "\(spelling): \(shown) is not \(option.expects)")
        }
        return option.name
    }

    /// The promises fix the rest of the workload.
    private static func resolveMeasureOptions(_ settings: inout Settings) throws(UsageError) {
        let allowed = [
            "subscribers", "rate", "duration", "warmup", "timeout", "drain", "table", "ws", "h2",
            "io", "tls", "cacert", "insecure", "cpus", "header", "user", "pid", "needletail",
            "verbose", "json", "html", "quiet", "label", "connections",
        ]
        if let name = settings.given.subtracting(allowed).min() {
            throw UsageError("--\(name): is not for measure; name another command, such as push")
        }
        if settings.path != nil { throw UsageError("measure: takes a target without a path") }
        try resolveSubscriberOptions(&settings, given: settings.given, isLive: true)
    }

    /// Applies `--peer`, and checks that events can be recognised.
    private static func resolveRequestOptions(_ settings: inout Settings) throws(UsageError) {
        if settings.publishPort != nil, !settings.publishes {
            throw UsageError("--publish-path: a port is for push, busy and drops")
        }
        if let preset = settings.preset {
            guard settings.publishes || settings.command == .hold else {
                throw UsageError("--peer: is for push, busy, hold and drops")
            }
            guard !settings.followsLog, !settings.sendsMessages else {
                throw UsageError("--peer: other servers have no --log or --messages; leave it out")
            }
            preset.apply(to: &settings)
        }
        guard let payload = settings.payload else { return }
        let placeholder = RequestTemplate.valuePlaceholder
        let values = RequestTemplate.split(payload, around: placeholder).count - 1
        if values > 1 { throw UsageError("--payload: may have \(placeholder) only once") }
        if values == 0, settings.publishes {
            throw UsageError(
                "--payload: needs \(placeholder), by which subscribers recognise an event, as in "
                    + #"'{"channel":"{key}","data":"{value}"}'"#)
        }
    }

    private static func resolveSubscriberOptions(
        _ settings: inout Settings, given: Set<String>, isLive: Bool
    ) throws(UsageError) {
        if settings.http2Streams != nil, !isLive || settings.isWebSocket || settings.stopped > 0 {
            throw UsageError(
                "--h2: is for subscribers, and cannot be combined with --ws or --stopped")
        }
        if settings.stopped > 0, settings.command == .drops || settings.command == .storm {
            throw UsageError("--stopped: is for push")
        }
        if settings.isFlood, settings.command != .busy { throw UsageError("--flood: is for busy") }
        if settings.sendsMessages {
            guard settings.publishes, !settings.followsLog else {
                throw UsageError("--messages: is for push, busy and drops, without --log")
            }
            settings.useMessages()
        }
        guard settings.followsLog else { return }
        guard isLive, !settings.startsNode else {
            throw UsageError("--log: is for push, busy, hold and drops")
        }
        // An append to a key that an earlier run has written with PUT would be refused.
        if !given.contains("table") { settings.table = "bench-log" }
        settings.useLogs()
    }

    /// Applies the defaults that depend on the command, and checks for conflicting options.
    private static func resolveOptions(
        _ settings: inout Settings, given: Set<String>
    ) throws(UsageError) {
        try resolveRequestOptions(&settings)
        switch settings.command {
        case .push:
            if !given.contains("keys") { settings.keys = 1 }
            if !given.contains("connections") { settings.connections = 4 }
            if settings.rate == nil { settings.rate = 20 }
            settings.size = max(settings.size, Stamp.byteCount)
        case .busy:
            guard given.isDisjoint(with: ["keys", "rate"]) else {
                throw UsageError("busy: has one topic and no rate; push takes --keys and --rate")
            }
            settings.useBusyTopic(except: given)
        case .drops:
            if !given.contains("keys") { settings.keys = min(100, settings.subscribers) }
            // One connection gives the writes an order, so that a state tells which ones it covers.
            if !given.contains("connections") { settings.connections = 1 }
            if !given.contains("pipeline") { settings.pipeline = Settings.dropsPipeline }
            if !given.contains("drain") { settings.drainMs = settings.outageMs + 5_000 }
            if settings.rate == nil { settings.rate = 300 }
            settings.size = max(settings.size, Stamp.byteCount)
            if settings.outageMs == 0 { throw UsageError("--outage: must be longer than 0") }
        case .storm:
            if !given.contains("subscribers") { settings.subscribers = Promise.stormSubscribers }
        case .hold:
            if !given.contains("keys") { settings.keys = 1 }
        case .resp:
            if settings.path != nil { throw UsageError("resp: takes HOST:PORT without a path") }
        case .verify:
            if settings.isSmoke, !given.contains("duration") { settings.durationMs = 500 }
        case .measure, .get, .put, .mixed: break
        }
        if settings.stopped > settings.subscribers || settings.writers > settings.connections {
            throw UsageError(
                settings.stopped > settings.subscribers
                    ? "--stopped: \(settings.stopped) is more than the subscribers there are"
                    : "--writers: \(settings.writers) is more than the connections they share")
        }
        if settings.publishes, settings.requests != nil {
            throw UsageError(
                "--requests: \(settings.command.rawValue) takes --duration instead")
        }
        let isLive = settings.publishes || settings.command == .hold || settings.command == .storm
        try resolveSubscriberOptions(&settings, given: given, isLive: isLive)
        if settings.usesTLS, settings.startsNode {
            throw UsageError("--tls: is not for verify and storm")
        }
        if isLive, !given.contains("sources"), settings.host.hasPrefix("127.") {
            settings.sources = max(1, (settings.sockets + 9_999) / 10_000)
        }
        if settings.requests != nil { settings.warmupMs = 0 }
        let sharing = isLive ? settings.subscribers : settings.connections
        if settings.threads > sharing {
            throw UsageError(
                "--threads: \(settings.threads) is more than the \(sharing) "
                    + (isLive ? "subscribers" : "connections") + " they share")
        }
        for (name, path) in [
            ("subscribe-path", settings.subscribePath), ("publish-path", settings.publishPath),
        ] {
            guard let path else { continue }
            guard path.hasPrefix("/"), !path.contains(" ") else {
                throw UsageError("--\(name): \(OptionValues.quoted(path)) is not a path")
            }
        }
    }
}
