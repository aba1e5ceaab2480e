import NodeAccess
import Options

/// One option: how it is written, what it means and how its value is read. `--help` and parsing
/// both read the table, so neither can know an option that the other doesn't.
struct Option: Sendable {
    enum Section: String, CaseIterable, Sendable {
        case much = "Load"
        case what = "Workload"
        case live = "Live updates (push, busy, hold, drops, storm)"
        case how = "How"
        case verify = "verify and storm"
        case print = "Output"
    }

    let name: String
    let section: Section
    /// The value's placeholder in `--help`; empty if the option takes no value.
    let form: String
    let expects: String
    let doc: String
    let read: @Sendable (String, inout Settings) -> Bool

    var spelling: String { "--\(name)" }

    private init(
        _ name: String, _ section: Section, _ form: String, _ expects: String, _ doc: String,
        _ read: @escaping @Sendable (String, inout Settings) -> Bool
    ) {
        self.name = name
        self.section = section
        self.form = form
        self.expects = expects
        self.doc = doc
        self.read = read
    }

    // MARK: Kinds of values

    private static func number(
        _ name: String, _ section: Section, _ range: ClosedRange<Int>, _ doc: String,
        _ set: @escaping @Sendable (Int, inout Settings) -> Void
    ) -> Option {
        Option(
            name, section, "N", "a whole number from \(range.lowerBound) to \(range.upperBound)",
            doc
        ) { text, settings in
            guard let value = ValueText.parseWholeNumber(text), range.contains(value) else {
                return false
            }
            set(value, &settings)
            return true
        }
    }

    private static func decimal(
        _ name: String, _ section: Section, _ range: ClosedRange<Double>, _ doc: String,
        _ set: @escaping @Sendable (Double, inout Settings) -> Void
    ) -> Option {
        Option(name, section, "X", "a number from \(range.lowerBound) to \(range.upperBound)", doc)
        { text, settings in
            guard let value = Double(text), range.contains(value) else { return false }
            set(value, &settings)
            return true
        }
    }

    private static func time(
        _ name: String, _ section: Section, _ doc: String,
        _ set: @escaping @Sendable (Int, inout Settings) -> Void
    ) -> Option {
        Option(name, section, "TIME", "a time up to a day, such as 10, 1.5s, 500ms or 2m", doc) {
            text, settings in
            guard let value = Values.milliseconds(text), value <= 86_400_000 else { return false }
            set(value, &settings)
            return true
        }
    }

    private static func choice<T: RawRepresentable & CaseIterable & Sendable>(
        _ name: String, _ section: Section, _ type: T.Type, _ doc: String,
        _ set: @escaping @Sendable (T, inout Settings) -> Void
    ) -> Option where T.RawValue == String {
        let words = T.allCases.map(\.rawValue)
        return Option(
            name, section, words.joined(separator: "|"), words.joined(separator: " or "), doc
        ) { text, settings in
            guard let value = T(rawValue: text) else { return false }
            set(value, &settings)
            return true
        }
    }

    private static func text(
        _ name: String, _ section: Section, _ form: String, _ expects: String, _ doc: String,
        _ set: @escaping @Sendable (String, inout Settings) -> Void
    ) -> Option {
        Option(name, section, form, expects, doc) { text, settings in
            guard Values.isLine(text) else { return false }
            set(text, &settings)
            return true
        }
    }

    private static func flag(
        _ name: String, _ section: Section, _ doc: String,
        _ set: @escaping @Sendable (inout Settings) -> Void
    ) -> Option {
        Option(name, section, "", "", doc) { _, settings in
            set(&settings)
            return true
        }
    }

    // MARK: The table

    static let table: [Option] = much + what + live + how + verify + print

    private static let much: [Option] = [
        number(
            "connections", .much, Settings.connectionsRange,
            "The connections for requests, divided among the threads. Default: 64; push: 4; busy "
                + "and drops: 1. With a rate, there are more if the round trip needs them."
        ) { $1.connections = $0 },
        number(
            "threads", .much, 1...256,
            "Threads that send or listen. Using more than the CPU cores that the server leaves "
                + "free distorts the results. Default: 1."
        ) { $1.threads = $0 },
        number(
            "pipeline", .much, 1...1024,
            "Requests per pipelined batch; the next batch is sent when all are answered. With "
                + "--rate, a batch has only requests that are due. Default: 1; busy: 64 in all."
        ) { $1.pipeline = $0 },
        time("duration", .much, "How long to measure, after the warm-up. Default: 10s.") {
            $1.durationMs = $0
        },
        time("warmup", .much, "How long to run before measuring. Default: 1s.") {
            $1.warmupMs = $0
        },
        number(
            "requests", .much, 1...1_000_000_000,
            "Stop after this many requests instead of a duration. There is no warm-up then."
        ) { $1.requests = $0 },
        Option(
            "rate", .much, "N", "a number of requests a second up to 10000000",
            "Open loop: send this many requests (push: events) a second on a fixed schedule, and "
                + "count latency from the scheduled time. Without it the loop is closed: each "
                + "connection waits for its reply, so a stalled server gets less load."
        ) { text, settings in
            guard let value = Double(text), value > 0, value <= 1e7 else { return false }
            settings.rate = value
            return true
        },
        choice(
            "arrivals", .much, Arrivals.Kind.self,
            "How open-loop requests are spaced in time. Default: poisson, like independent users."
        ) { $1.arrivals = $0 },
        time(
            "timeout", .much,
            "A request without a reply after this long counts as timed out, and its connection is "
                + "reopened. Default: 5s."
        ) { $1.timeoutMs = $0 },
        time(
            "drain", .much,
            "How long to wait for outstanding replies and events after the run. Default: 2s; busy: 10s."
        ) { $1.drainMs = $0 },
    ]

    private static let what: [Option] = [
        text(
            "table", .what, "NAME", "a table's name",
            "The table to use when the target has no path. Default: bench."
        ) { $1.table = $0 },
        number(
            "keys", .what, 1...RequestTemplate.keysMax,
            "The number of keys, named key00000000 and up. Default: 10000; push and hold: 1; drops: 100."
        ) { $1.keys = $0 },
        Option(
            "size", .what, "BYTES", "a size up to 64MiB, such as 100, 4KiB or 1MiB",
            "The size of each written value. Default: 256; busy: 200."
        ) { text, settings in
            guard let value = Values.bytes(text), value <= 64 << 20 else { return false }
            settings.size = value
            return true
        },
        flag(
            "words", .what,
            "Use English words as values, different for each key, so that they compress like real "
                + "text. Otherwise all keys get the same random letters."
        ) { $0.isWords = true },
        decimal(
            "reads", .what, 0...1, "mixed: the share of requests that read. Default: 0.9."
        ) { $1.reads = $0 },
        choice(
            "distribution", .what, KeyChoice.Distribution.self,
            "How keys are chosen: uniformly, with a few hot keys (zipf), or in sequence. Default: uniform."
        ) { $1.distribution = $0 },
        decimal(
            "zipf", .what, 0.01...5, "The zipf exponent; higher is more skewed. Default: 0.99."
        ) { $1.zipfExponent = $0 },
        choice(
            "command", .what, Settings.RESPCommand.self,
            "resp: the command to send. mixed is GET and SET by --reads; lpush and lpop use one "
                + "list. Default: get."
        ) { $1.respCommand = $0 },
        flag(
            "fill", .what,
            "First write every key once, unmeasured, so that reads find something."
        ) { $0.fills = true },
        number(
            "seed", .what, 0...Int(Int32.max),
            "The random seed for keys and arrival times. Default: 1."
        ) { $1.seed = $0 },
    ]

    private static let live: [Option] = [
        number(
            "listeners", .live, 1...4_000_000,
            "The number of listening streams, divided evenly among the keys. Default: 1000; "
                + "measure: up to 5000; storm: 15000."
        ) {
            $1.listeners = $0
        },
        number(
            "writers", .live, 1...64, "push: threads that write the events. Default: 1."
        ) { $1.writers = $0 },
        number(
            "stopped", .live, 0...100_000,
            "push: this many listeners stop reading while events are written, and then resume. "
                + "They are reported separately. Give --drain enough time for them. Default: 0."
        ) { $1.stopped = $0 },
        flag("ws", .live, "Listen by WebSocket instead of an event stream.") {
            $0.isWebSocket = true
        },
        number(
            "h2", .live, 1...1000,
            "Listen over HTTP/2 with this many streams per socket, as a proxy does. A browser is "
                + "--h2 1 --tls."
        ) { $1.http2Streams = $0 },
        flag(
            "log", .live,
            "Write events as log entries, which the listeners follow. The default table is then "
                + "bench-log."
        ) { $0.followsLog = true },
        flag("messages", .live, "Events are published as messages, which are not stored.") {
            $0.sendsMessages = true
        },
        flag(
            "flood", .live,
            "busy: write as fast as the server answers. Without it, writes also wait until the "
                + "listeners have the earlier ones."
        ) { $0.isFlood = true },
        time(
            "outage", .live,
            "drops: each listener is offline for this long, then online for this long. Default: "
                + "2s."
        ) { $1.outageMs = $0 },
        time(
            "stale", .live,
            "An event that arrives this long after its timestamp counts as stale. Default: 1s."
        ) { $1.staleMs = $0 },
        text(
            "subscribe-path", .live, "PATH", "a path that begins with a slash",
            "The path that listeners request; {key} is their key. Default: /TABLE/subscribe/{key}."
        ) { $1.subscribePath = $0 },
        Option(
            "publish-path", .live, "PATH", "a path that begins with a slash, or :PORT/PATH",
            "Where events are written; :PORT/PATH is on another port. Default: /TABLE/key/{key}."
        ) { text, settings in
            let path = text.hasPrefix(":") ? text.drop { $0 != "/" } : text[...]
            settings.publishPath = String(path)
            settings.publishPort = Values.port(text[..<path.startIndex].dropFirst())
            return Values.isLine(text) && (settings.publishPort != nil) == text.hasPrefix(":")
        },
        text(
            "publish-method", .live, "METHOD", "an HTTP method", "Default: PUT."
        ) { $1.publishMethod = $0 },
        choice(
            "body", .live, Settings.Body.self,
            "Whether to send values as {\"value\":\"…\"} or as raw bytes. Default: json."
        ) { $1.body = $0 },
        choice(
            "peer", .live, Preset.self,
            "push: set the port, the paths and the body for another server. We have run the first "
                + "three. The others follow their documentation, and were not run."
        ) { $1.preset = $0 },
    ]

    private static let how: [Option] = [
        text(
            "payload", .how, "TEXT", "a text",
            "A template for the request body, for servers with their own write format. {key} is "
                + "replaced by the key, and {value} by the value, which push needs. It is sent as "
                + "JSON, unless --header gives a Content-Type."
        ) { $1.payload = $0 },
        choice(
            "driver", .how, Settings.DriverChoice.self,
            "The I/O backend for requests. Listeners always use epoll, which reports kernel "
                + "receive times. Default: auto, io_uring where it works."
        ) { $1.driver = $0 },
        flag("tls", .how, "Use TLS for a target without https://. The certificate is not checked.")
        {
            $0.usesTLS = true
        },
        text(
            "cacert", .how, "FILE", "a path",
            "Use TLS, and trust this authority instead of the machine's."
        ) {
            $1.usesTLS = true
            $1.tlsOptions.check = .always
            $1.tlsOptions.authorityFile = $0
        },
        flag("insecure", .how, "Do not check the certificate of an https:// target.") { _ in },
        number(
            "sources", .how, 1...65_000,
            "How many source addresses in 127.0.0.0/8 to connect from; each has about 28000 "
                + "ports. Default: 1, and for listeners one per 10000 sockets on loopback."
        ) { $1.sources = $0 },
        Option(
            "cpus", .how, "LIST", "comma-separated CPU numbers, such as 1 or 2,3",
            "Pin the threads to these CPUs, in order."
        ) { text, settings in
            let pieces = text.split(separator: ",", omittingEmptySubsequences: false)
            settings.cpus = pieces.compactMap { ValueText.parseWholeNumber(String($0)) }
            return settings.cpus.count == pieces.count
        },
        Option(
            "header", .how, "LINE", "a line such as \"X-API-Key: abc\"",
            "A header for every HTTP request. Repeatable."
        ) { text, settings in
            guard Values.isLine(text), text.contains(":") else { return false }
            settings.headers.append(text)
            return true
        },
        text(
            "user", .how, "NAME", "a user's name",
            "Sign in as this user at POST /auth/NAME with the secret in NEEDLETAIL_BENCH_SECRET, "
                + "and send the token with every request."
        ) { $1.user = $0 },
        number(
            "pid", .how, 1...Int(Int32.max),
            "The server's process id, to measure its memory and CPU time."
        ) { $1.pid = $0 },
        text(
            "cgroup", .how, "PATH", "a path below /sys/fs/cgroup, such as /needletail",
            "The server's cgroup, to measure its memory including the kernel's. Default: the "
                + "cgroup of --pid, unless that is the root."
        ) { $1.cgroup = $0 },
    ]

    private static let verify: [Option] = [
        text(
            "needletail", .verify, "PATH", "a path",
            "The server binary. Default: beside this program."
        ) { $1.needletail = $0 },
        text(
            "launcher", .verify, "PATH", "a path",
            "A wrapper that execs the server's command line, for example to set limits or pin "
                + "CPUs."
        ) { $1.launcher = $0 },
        Option(
            "only", .verify, "LIST",
            "of " + Promise.table.map(\.name).joined(separator: ", ") + ", with commas",
            "Only these of " + Promise.table.map(\.name).joined(separator: ", ") + "."
        ) { text, settings in
            settings.only = text.split(separator: ",").map(String.init)
            let names = Promise.table.map(\.name)
            return !settings.only.isEmpty && settings.only.allSatisfy(names.contains)
        },
        flag(
            "smoke", .verify,
            "Run a small workload for a few seconds. It fails on errors and lost events, never on "
                + "speed."
        ) { $0.isSmoke = true },
    ]

    private static let print: [Option] = [
        flag("verbose", .print, "After the summary, print every latency and count.") {
            $0.isVerbose = true
        },
        flag("json", .print, "Print the result as JSON on stdout, for programs and --compare.") {
            $0.isJSON = true
        },
        text(
            "html", .print, "FILE", "a path",
            "Also write the result as one HTML page with a latency chart. It needs no other file."
        ) { $1.htmlPath = $0 },
        flag("quiet", .print, "No progress line on stderr.") { $0.isQuiet = true },
        text(
            "label", .print, "TEXT", "a line of text",
            "A name for the run, which --compare shows."
        ) {
            $1.label = $0
        },
    ]
}
