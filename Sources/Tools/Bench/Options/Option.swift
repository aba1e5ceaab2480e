import NodeAccess
import Options

/// One option: how it is written, what it means and how its value is read. `--help` and parsing
/// both read the table, so neither can know an option that the other doesn't.
struct Option: Sendable {
    enum Section: String, CaseIterable, Sendable {
        case load = "Load"
        case workload = "Workload"
        case live = "Live updates (push, busy, hold, drops, storm)"
        case transport = "How"
        case verify = "verify and storm"
        case output = "Output"
    }

    let name: String
    let section: Section
    /// The value's placeholder in `--help`; empty if the option takes no value.
    let placeholder: String
    let expects: String
    let doc: String
    let parse: @Sendable (String, inout Settings) -> Bool

    var spelling: String { "--\(name)" }

    private init(
        _ name: String, _ section: Section, placeholder: String, expects: String, doc: String,
        parse read: @escaping @Sendable (String, inout Settings) -> Bool
    ) {
        self.name = name
        self.section = section
        self.placeholder = placeholder
        self.expects = expects
        self.doc = doc
        self.parse = read
    }

    // MARK: Kinds of values

    private static func number(
        _ name: String, _ section: Section, range: ClosedRange<Int>, doc: String,
        set: @escaping @Sendable (Int, inout Settings) -> Void
    ) -> Option {
        Option(
            name, section, placeholder: "N",
            expects: "a whole number from \(range.lowerBound) to \(range.upperBound)", doc: doc
        ) { text, settings in
            guard let value = ValueText.parseWholeNumber(text), range.contains(value) else {
                return false
            }
            set(value, &settings)
            return true
        }
    }

    private static func decimal(
        _ name: String, _ section: Section, range: ClosedRange<Double>, doc: String,
        set: @escaping @Sendable (Double, inout Settings) -> Void
    ) -> Option {
        Option(
            name, section, placeholder: "X",
            expects: "a number from \(range.lowerBound) to \(range.upperBound)", doc: doc
        ) { text, settings in
            guard let value = Double(text), range.contains(value) else { return false }
            set(value, &settings)
            return true
        }
    }

    private static func time(
        _ name: String, _ section: Section, doc: String,
        set: @escaping @Sendable (Int, inout Settings) -> Void
    ) -> Option {
        Option(
            name, section, placeholder: "TIME",
            expects: "a time up to a day, such as 10, 1.5s, 500ms or 2m", doc: doc
        ) {
            text, settings in
            guard let value = OptionValues.parseMilliseconds(text), value <= 86_400_000 else {
                return false
            }
            set(value, &settings)
            return true
        }
    }

    private static func choice<T: RawRepresentable & CaseIterable & Sendable>(
        _ name: String, _ section: Section, of type: T.Type, doc: String,
        set: @escaping @Sendable (T, inout Settings) -> Void
    ) -> Option where T.RawValue == String {
        let names = T.allCases.map(\.rawValue)
        return Option(
            name, section, placeholder: names.joined(separator: "|"),
            expects: names.joined(separator: " or "), doc: doc
        ) { text, settings in
            guard let value = T(rawValue: text) else { return false }
            set(value, &settings)
            return true
        }
    }

    private static func text(
        _ name: String, _ section: Section, placeholder: String, expects: String, doc: String,
        set: @escaping @Sendable (String, inout Settings) -> Void
    ) -> Option {
        Option(name, section, placeholder: placeholder, expects: expects, doc: doc) {
            text, settings in
            guard OptionValues.isPrintableLine(text) else { return false }
            set(text, &settings)
            return true
        }
    }

    private static func flag(
        _ name: String, _ section: Section, doc: String,
        set: @escaping @Sendable (inout Settings) -> Void
    ) -> Option {
        Option(name, section, placeholder: "", expects: "", doc: doc) { _, settings in
            set(&settings)
            return true
        }
    }

    // MARK: The table

    static let table: [Option] = load + workload + live + transport + verify + output

    private static let load: [Option] = [
        number(
            "connections", .load, range: Settings.connectionsRange,
            doc:
                "The connections for requests, divided among the threads. Default: 64; push: 4; busy "
                + "and drops: 1. With a rate, there are more if the round trip needs them."
        ) { $1.connections = $0 },
        number(
            "threads", .load, range: 1...256,
            doc:
                "Threads that send or subscribe. Using more than the CPU cores that the server leaves "
                + "free distorts the results. Default: 1."
        ) { $1.threads = $0 },
        number(
            "pipeline", .load, range: 1...1024,
            doc: "Requests per pipelined batch; the next batch is sent when all are answered. With "
                + "--rate, a batch has only requests that are due. Default: 1; busy: 64 in all."
        ) { $1.pipeline = $0 },
        time("duration", .load, doc: "How long to measure, after the warm-up. Default: 10s.") {
            $1.durationMs = $0
        },
        time("warmup", .load, doc: "How long to run before measuring. Default: 1s.") {
            $1.warmupMs = $0
        },
        number(
            "requests", .load, range: 1...1_000_000_000,
            doc: "Stop after this many requests instead of a duration. There is no warm-up then."
        ) { $1.requests = $0 },
        Option(
            "rate", .load, placeholder: "N",
            expects: "a number of requests a second up to 10000000",
            doc:
                "Open loop: send this many requests (push: events) a second on a fixed schedule, and "
                + "count latency from the scheduled time. Without it the loop is closed: each "
                + "connection waits for its reply, so a stalled server gets less load."
        ) { text, settings in
            guard let value = Double(text), value > 0, value <= 1e7 else { return false }
            settings.rate = value
            return true
        },
        choice(
            "arrivals", .load, of: Arrivals.Kind.self,
            doc:
                "How open-loop requests are spaced in time. Default: poisson, like independent users."
        ) { $1.arrivals = $0 },
        time(
            "timeout", .load,
            doc:
                "A request without a reply after this long counts as timed out, and its connection is "
                + "reopened. Default: 5s."
        ) { $1.timeoutMs = $0 },
        time(
            "drain", .load,
            doc:
                "How long to wait for outstanding replies and events after the run. Default: 2s; busy: 10s."
        ) { $1.drainMs = $0 },
    ]

    private static let workload: [Option] = [
        text(
            "table", .workload, placeholder: "NAME", expects: "a table's name",
            doc: "The table to use when the target has no path. Default: bench."
        ) { $1.table = $0 },
        number(
            "keys", .workload, range: 1...RequestTemplate.keysMax,
            doc:
                "The number of keys, named key00000000 and up. Default: 10000; push and hold: 1; drops: 100."
        ) { $1.keys = $0 },
        Option(
            "size", .workload, placeholder: "BYTES",
            expects: "a size up to 64MiB, such as 100, 4KiB or 1MiB",
            doc: "The size of each written value. Default: 256; busy: 200."
        ) { text, settings in
            guard let value = OptionValues.parseBytes(text), value <= 64 << 20 else { return false }
            settings.size = value
            return true
        },
        flag(
            "words", .workload,
            doc:
                "Use English words as values, different for each key, so that they compress like real "
                + "text. Otherwise all keys get the same random letters."
        ) { $0.isProse = true },
        decimal(
            "reads", .workload, range: 0...1,
            doc: "mixed: the share of requests that read. Default: 0.9."
        ) { $1.reads = $0 },
        choice(
            "distribution", .workload, of: KeyPicker.Distribution.self,
            doc:
                "How keys are chosen: uniformly, with a few hot keys (zipf), or in sequence. Default: uniform."
        ) { $1.distribution = $0 },
        decimal(
            "zipf", .workload, range: 0.01...5,
            doc: "The zipf exponent; higher is more skewed. Default: 0.99."
        ) { $1.zipfExponent = $0 },
        choice(
            "command", .workload, of: Settings.RESPCommand.self,
            doc:
                "resp: the command to send. mixed is GET and SET by --reads; lpush and lpop use one "
                + "list. Default: get."
        ) { $1.respCommand = $0 },
        flag(
            "fill", .workload,
            doc: "First write every key once, unmeasured, so that reads find something."
        ) { $0.fills = true },
        number(
            "seed", .workload, range: 0...Int(Int32.max),
            doc: "The random seed for keys and arrival times. Default: 1."
        ) { $1.seed = $0 },
    ]

    private static let live: [Option] = [
        number(
            "subscribers", .live, range: 1...4_000_000,
            doc: "The number of subscribers, divided evenly among the keys. Default: 1000; "
                + "measure: up to 5000; storm: 15000."
        ) {
            $1.subscribers = $0
        },
        number(
            "writers", .live, range: 1...64, doc: "push: threads that write the events. Default: 1."
        ) { $1.writers = $0 },
        number(
            "stopped", .live, range: 0...100_000,
            doc:
                "push: this many subscribers stop reading while events are written, and then resume. "
                + "They are reported separately. Give --drain enough time for them. Default: 0."
        ) { $1.stopped = $0 },
        flag("ws", .live, doc: "Subscribe by WebSocket instead of an event stream.") {
            $0.isWebSocket = true
        },
        number(
            "h2", .live, range: 1...1000,
            doc:
                "Subscribe over HTTP/2 with this many streams per socket, as a proxy does. A browser is "
                + "--h2 1 --tls."
        ) { $1.http2Streams = $0 },
        flag(
            "log", .live,
            doc:
                "Write events as log entries, which the subscribers follow. The default table is then "
                + "bench-log."
        ) { $0.followsLog = true },
        flag("messages", .live, doc: "Events are published as messages, which are not stored.") {
            $0.sendsMessages = true
        },
        flag(
            "flood", .live,
            doc:
                "busy: write as fast as the server answers. Without it, writes also wait until the "
                + "subscribers have the earlier ones."
        ) { $0.isFlood = true },
        time(
            "outage", .live,
            doc:
                "drops: each subscriber is offline for this long, then online for this long. Default: "
                + "2s."
        ) { $1.outageMs = $0 },
        time(
            "stale", .live,
            doc: "An event that arrives this long after its timestamp counts as stale. Default: 1s."
        ) { $1.staleMs = $0 },
        text(
            "subscribe-path", .live, placeholder: "PATH",
            expects: "a path that begins with a slash",
            doc:
                "The path that subscribers request; {key} is their key. Default: /TABLE/subscribe/{key}."
        ) { $1.subscribePath = $0 },
        Option(
            "publish-path", .live, placeholder: "PATH",
            expects: "a path that begins with a slash, or :PORT/PATH",
            doc:
                "Where events are written; :PORT/PATH is on another port. Default: /TABLE/key/{key}."
        ) { text, settings in
            let path = text.hasPrefix(":") ? text.drop { $0 != "/" } : text[...]
            settings.publishPath = String(path)
            settings.publishPort = OptionValues.parsePort(text[..<path.startIndex].dropFirst())
            return OptionValues.isPrintableLine(text)
                && (settings.publishPort != nil) == text.hasPrefix(":")
        },
        text(
            "publish-method", .live, placeholder: "METHOD", expects: "an HTTP method",
            doc: "Default: PUT."
        ) { $1.publishMethod = $0 },
        choice(
            "body", .live, of: Settings.Body.self,
            doc: "Whether to send values as {\"value\":\"…\"} or as raw bytes. Default: json."
        ) { $1.body = $0 },
        choice(
            "peer", .live, of: Preset.self,
            doc:
                "push: set the port, the paths and the body for another server. We have run the first "
                + "three. The others follow their documentation, and were not run."
        ) { $1.preset = $0 },
    ]

    private static let transport: [Option] = [
        text(
            "payload", .transport, placeholder: "TEXT", expects: "a text",
            doc:
                "A template for the request body, for servers with their own write format. {key} is "
                + "replaced by the key, and {value} by the value, which push needs. It is sent as "
                + "JSON, unless --header gives a Content-Type."
        ) { $1.payload = $0 },
        choice(
            "io", .transport, of: Settings.DriverChoice.self,
            doc: "The I/O backend for requests. Subscribers always use epoll, which reports kernel "
                + "receive times. Default: auto, io_uring where it works."
        ) { $1.driver = $0 },
        flag(
            "tls", .transport,
            doc: "Use TLS for a target without https://. The certificate is not checked."
        ) {
            $0.usesTLS = true
        },
        text(
            "cacert", .transport, placeholder: "FILE", expects: "a path",
            doc: "Use TLS, and trust this authority instead of the machine's."
        ) {
            $1.usesTLS = true
            $1.tlsOptions.check = .always
            $1.tlsOptions.authorityFile = $0
        },
        flag("insecure", .transport, doc: "Do not check the certificate of an https:// target.") {
            _ in
        },
        number(
            "sources", .transport, range: 1...65_000,
            doc: "How many source addresses in 127.0.0.0/8 to connect from; each has about 28000 "
                + "ports. Default: 1, and for subscribers one per 10000 sockets on loopback."
        ) { $1.sources = $0 },
        Option(
            "cpus", .transport, placeholder: "LIST",
            expects: "comma-separated CPU numbers, such as 1 or 2,3",
            doc: "Pin the threads to these CPUs, in order."
        ) { text, settings in
            let pieces = text.split(separator: ",", omittingEmptySubsequences: false)
            settings.cpus = pieces.compactMap { ValueText.parseWholeNumber(String($0)) }
            return settings.cpus.count == pieces.count
        },
        Option(
            "header", .transport, placeholder: "LINE", expects: "a line such as \"X-API-Key: abc\"",
            doc: "A header for every HTTP request. Repeatable."
        ) { text, settings in
            // Without quotes, the shell makes the header's value the next argument.
            guard OptionValues.isPrintableLine(text), text.dropLast().contains(":") else {
                return false
            }
            settings.headers.append(text)
            return true
        },
        Option(
            "user", .transport, placeholder: "NAME", expects: "a user's name without a password",
            doc:
                "Sign in as this user at POST /auth/NAME with the secret in NEEDLETAIL_BENCH_SECRET, "
                + "and send the token with every request."
        ) { text, settings in
            settings.user = text
            return OptionValues.isPrintableLine(text) && !text.contains(":")
        },
        number(
            "pid", .transport, range: 1...Int(Int32.max),
            doc: "The server's process id, to measure its memory and CPU time."
        ) { $1.pid = $0 },
        text(
            "cgroup", .transport, placeholder: "PATH",
            expects: "a path below /sys/fs/cgroup, such as /needletail",
            doc: "The server's cgroup, to measure its memory including the kernel's. Default: the "
                + "cgroup of --pid, unless that is the root."
        ) { $1.cgroup = $0 },
    ]

    private static let verify: [Option] = [
        text(
            "needletail", .verify, placeholder: "PATH", expects: "a path",
            doc: "The server binary. Default: beside this program."
        ) { $1.needletail = $0 },
        text(
            "launcher", .verify, placeholder: "PATH", expects: "a path",
            doc: "A wrapper that execs the server's command line, for example to set limits or pin "
                + "CPUs."
        ) { $1.launcher = $0 },
        Option(
            "only", .verify, placeholder: "LIST",
            expects: "of " + Promise.table.map(\.name).joined(separator: ", ") + ", with commas",
            doc: "Only these of " + Promise.table.map(\.name).joined(separator: ", ") + "."
        ) { text, settings in
            settings.only = text.split(separator: ",").map(String.init)
            let names = Promise.table.map(\.name)
            return !settings.only.isEmpty && settings.only.allSatisfy(names.contains)
        },
        flag(
            "smoke", .verify,
            doc:
                "Run a small workload for a few seconds. It fails on errors and lost events, never on "
                + "speed."
        ) { $0.isSmoke = true },
    ]

    private static let output: [Option] = [
        flag("verbose", .output, doc: "After the summary, print every latency and count.") {
            $0.isVerbose = true
        },
        flag(
            "json", .output, doc: "Print the result as JSON on stdout, for programs and --compare."
        ) {
            $0.isJSON = true
        },
        text(
            "html", .output, placeholder: "FILE", expects: "a path",
            doc:
                "Also write the result as one HTML page with a latency chart. It needs no other file."
        ) { $1.htmlPath = $0 },
        flag("quiet", .output, doc: "No progress line on stderr.") { $0.isQuiet = true },
        text(
            "label", .output, placeholder: "TEXT", expects: "a line of text",
            doc: "A name for the run, which --compare shows."
        ) {
            $1.label = $0
        },
    ]
}
