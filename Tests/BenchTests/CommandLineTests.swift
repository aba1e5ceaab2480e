import Testing

@testable import Bench

@Suite("The command line and the results") struct CommandLineTests {
    private func settings(_ line: String) throws -> Settings {
        guard case .run(let settings) = try Invocation.parse(arguments(line)) else {
            throw UsageError("not a run")
        }
        return settings
    }

    private func arguments(_ line: String) -> [String] {
        line.split(separator: " ").map(String.init)
    }

    private func refusal(_ line: String) -> String {
        do throws(UsageError) {
            _ = try Invocation.parse(arguments(line))
            return "accepted"
        } catch {
            return error.description
        }
    }

    @Test(
        arguments: [
            ("get", "127.0.0.1", 6660, nil), ("get :7000", "127.0.0.1", 7000, nil),
            ("get example.org", "example.org", 6660, nil),
            ("get http://h:1/health?x=1", "h", 1, "/health?x=1"),
            ("get h:1/", "h", 1, "/"), ("put h:1/", "h", 1, nil),
            ("get https://h/a", "h", 443, "/a"), ("https://h:1", "h", 1, nil),
            ("get [::1]:80/a", "::1", 80, "/a"), ("http://h", "h", 80, nil),
            ("h.org", "h.org", 6660, nil),
            ("hold h --peer pushpin", "h", 7999, nil),
            ("push https://h --peer ntfy", "h", 443, nil),
        ] as [(String, String, UInt16, String?)])
    func `a target is read as people write it`(
        _ line: String, _ host: String, _ port: UInt16, _ path: String?
    ) throws {
        let settings = try settings(line)
        #expect(settings.host == host && settings.port == port && settings.path == path)
    }

    @Test func `options are read with a space or an equals sign, the last one counting`() throws {
        let settings = try settings(
            "mixed h:1 --connections 3 --connections=5 --duration 1.5s --rate 2e3 --size 4KiB "
                + "--reads 0.25 --distribution zipf --cpus 1,3 --io epoll --json")
        #expect(settings.connections == 5 && settings.durationMs == 1500)
        #expect(settings.rate == 2000 && settings.size == 4096 && settings.reads == 0.25)
        #expect(settings.distribution == .zipf && settings.cpus == [1, 3])
        #expect(settings.driver == .epoll && settings.isJSON)
    }

    @Test(
        arguments: [
            ("--keys 3", "is not for measure"), ("fly", "\"fly\": is none of"),
            ("get h:1 --speed 3", "\"--speed\": no such option"),
            ("get h:1 --connections", "--connections: needs a value"),
            ("get h:1 --connections many", "\"many\" is not a whole number from 1 to 20000"),
            ("get h:1 --connections 0", "\"0\" is not a whole number"),
            ("get h:1 --json=yes", "--json: takes no value"),
            ("get h:1 g:2", "unexpected argument"),
            ("get h:99999", "is not a target"), ("get ftp://h", "is not a target"),
            ("get h:1 --duration 5x", "is not a time"), ("put h:1 --size 5GB", "is not a size"),
            ("get h:1 --rate 0", "is not a number of requests"),
            ("get h:1 --threads 8 --connections 4", "is more than the 4 connections"),
            ("resp h:1/x", "takes HOST:PORT without a path"), ("--compare", "needs the files"),
            ("--compare a --html a", "would overwrite"),
            ("--compare a b --json", "is not for --compare"),
            ("push h:1 --payload x", "needs {value}"),
            ("put h:1 --payload {value}{value}", "only once"),
            ("push h:1 --peer kafka", "is not nchan or ntfy"),
            ("get h:1 --peer ntfy", "is for push"),
            ("push h:1 --peer ntfy --log", "have no --log"),
            ("push h:1 --publish-path :x/a", "or :PORT/PATH"),
            ("push h:1 --publish-path :5561", "is not a path"),
            ("push h:1 --subscribe-path x", "is not a path"),
            ("get h:1 --header nonsense", "is not a line such as"),
            ("push h:1 --subscribers 3 --stopped 4", "more than the subscribers there are"),
            ("push h:1 --writers 9", "more than the connections they share"),
            ("push h:1 --h2 10 --ws", "--h2: is for subscribers"),
            ("get h:1 --h2 10", "--h2: is for subscribers"), ("storm --log", "--log: is for push"),
            ("drops h:1 --outage 0", "--outage: must be longer"),
            ("push h:1 --flood", "--flood: is for busy"), ("busy h:1 --keys 2", "has one topic"),
            ("storm h:1", "unexpected argument"),
            ("verify --only speed", "is not of memory, disk"),
            ("verify h:1", "unexpected argument"),
        ])
    func `a wrong word is answered with the word and what is right`(
        _ line: String, _ reason: String
    ) {
        let reply = refusal(line)
        #expect(reply.hasPrefix("needletail-bench: ") && reply.contains(reason), "\(reply)")
        #expect(!reply.contains("\n"))
    }

    @Test func `a million subscribers over HTTP2 need one source address`() throws {
        let settings = try settings("push --h2 100 --subscribers 1000000")
        #expect(settings.sockets == 10_000 && settings.sources == 1)
    }

    @Test func `logs are appended to and followed in a table of their own`() throws {
        let settings = try settings("drops --log")
        #expect(settings.publishMethod == "POST")
        #expect(settings.publishPath == "/bench-log/append/{key}")
        #expect(settings.subscribePath == "/bench-log/subscribe/{key}?from=end")
    }

    @Test func `a page has the answer and a chart, loads nothing, and takes no label for markup`() {
        var report = report(rate: 1234, latency: 2_500_000)
        report.label = "<script>"
        let text = Page(report).text
        #expect(text.contains("<h1>1,234 replies a second, 99 % of them within 2.5 ms.</h1>"))
        #expect(text.contains(">5 ms: promised") && text.contains("Caution: none"))
        #expect(text.contains("&lt;script&gt;"))
        for fragment in ["<script", " src=", "href=\"http", "url("] {
            #expect(!text.contains(fragment))
        }
        #expect(text.split(separator: "<figure>").count == 2 && !text.contains("<details open"))
    }

    @Test func `the answer comes first and names lost work, and details need verbose`() {
        var report = report(rate: 1234, latency: 2_500_000)
        report.add("requests", 3, note: "")
        let reply = "3 requests failed. 1,234 replies a second, 99 % of them within 2.5 ms.\n"
        #expect(report.text(isVerbose: false) == reply + "caution: none\n")
        #expect(report.text(isVerbose: true) == reply + "\n" + report.table)
    }

    @Test func `subscribers that stopped reading do not count as reached`() {
        var report = report(rate: 1234, latency: 2_500_000)
        report.command = "push"
        report.latencies[0].name = "delivery"
        report.add("subscribers", 500, note: "")
        report.add("stopped.subscribers", 150, note: "")
        #expect(report.conclusion.hasPrefix("With 350 subscribers connected"))
        #expect(report.conclusion.hasSuffix("beside 150 that stopped reading."))
    }

    @Test func `a page of refused requests claims no latency`() {
        var report = report(rate: 1234, latency: 2_500_000)
        report.cautions = [Report.onlyFailures]
        #expect(Page(report).text.contains("<h1>No request succeeded.</h1>"))
    }

    @Test func `a progress bar is as full as the work is done`() {
        #expect(Progress.bar(2500, of: 10_000) == "[#####...............] 2,500 of 10,000")
    }

    @Test func `help names every option and fits a screen's width`() throws {
        guard case .print(let text) = try Invocation.parse(["--help"]) else {
            Issue.record("no help")
            return
        }
        for option in Option.table { #expect(text.contains(option.spelling + " ")) }
        for command in Settings.Command.allCases {
            #expect(text.contains("  \(command.rawValue) "))
        }
        for line in text.split(separator: "\n") { #expect(line.count <= 100, "\(line)") }
        #expect(Set(Option.table.map(\.name)).count == Option.table.count)
    }

    private func report(rate: Double, latency: UInt64) -> Report {
        var report = Report(command: "get", target: "h:1/x", label: "say \"a\"\n")
        report.add("rate", rate, unit: .perSecond, note: "replies")
        var histogram = Histogram()
        for _ in 0..<100 { histogram.record(latency) }
        report.add(Report.Latency("latency", histogram))
        report.cautions = ["none"]
        return report
    }

    @Test func `a result survives being written and read`() throws {
        let json = report(rate: 1234.5, latency: 70_000).json
        let read = try #require(JSONValue.parse(Array(json.text.utf8)))
        #expect(read == json)
        #expect(read["metrics"]?["rate"]?.number == 1234.5)
        #expect(read["label"]?.string == "say \"a\"\n")
        #expect(read["latencies_ns"]?["latency"]?["count"]?.number == 100)
    }

    @Test(
        arguments: ["", "{", "[1,]", "{\"a\":}", "nul", "1 2", "\"x", "{\"a\" 1}", "[1 2]"])
    func `what is not JSON is refused`(_ text: String) {
        #expect(JSONValue.parse(Array(text.utf8)) == nil)
    }

    @Test func `two results are compared by their ratio`() {
        let results = [
            report(rate: 1000, latency: 1_000_000), report(rate: 1500, latency: 500_000),
        ]
        let comparison = Comparison(results.map { SavedResult($0.json, fileName: "") })
        let lines = comparison.text.split(separator: "\n")
        #expect(lines.contains { $0.hasPrefix("rate ") && $0.hasSuffix(" 1.50") })
        #expect(lines.contains { $0.hasPrefix("latency p99 ") && $0.hasSuffix(" 0.50") })
    }

    private func write(_ arguments: [String]) throws -> String {
        guard case .run(let settings) = try Invocation.parse(arguments) else {
            throw UsageError("not a run")
        }
        let texts = RequestTexts(settings: settings, headers: settings.headers, isStamped: true)
        return String(decoding: texts.write.bytes(key: 42), as: UTF8.self)
    }

    @Test func `a payload gets the value and each key, and a header replaces its type`() throws {
        let request = try write([
            "push", "h:1", "--publish-path", "/{key}", "--payload", "a={key}&b={value}&c={key}",
            "--header", "content-type: text/plain", "--header", "Host: other", "--size", "60",
        ])
        let stamp = "ntb1" + String(repeating: "0", count: 56)
        #expect(
            request == "PUT /key00000042 HTTP/1.1\r\ncontent-type: text/plain\r\nHost: other\r\n"
                + "Content-Length: 90\r\n\r\na=key00000042&b=\(stamp)&c=key00000042")
    }

    @Test(arguments: Preset.allCases)
    func `a preset posts a stamp to its key, and subscribes to that key`(_ preset: Preset) throws {
        let request = try write(["push", "--peer", preset.rawValue])
        #expect(request.hasPrefix("POST /"))
        #expect(request.contains("ntb1") && request.contains("key00000042"))
        #expect(try settings("push --peer \(preset)").effectiveSubscribePath.contains("{key}"))
    }

    @Test func `the command line wins over a preset`() throws {
        let settings = try settings("push h:1 --publish-path :9/p --peer pushpin --payload {value}")
        #expect(settings.port == 1 && settings.publishPort == 9 && settings.publishPath == "/p")
        #expect(
            settings.payload == "{value}"
                && settings.effectiveSubscribePath == "/stream?channel={key}")
    }

    @Test func `neither a token nor a server's control characters reach the terminal`() throws {
        #expect(!refusal("get h:1 --header Authorization:secret\r").contains("secret"))
        #expect(try settings("get h:1/a?token=secret").shownTarget == "h:1/a")
        #expect(!Verdicts(version: "\u{1B}[2J").node.contains("\u{1B}"))
    }

    @Test func `a number beyond any range is no number`() {
        #expect(JSONValue.parse(Array("[1e999]".utf8))?.elements.first?.number == nil)
    }

    @Test func `a table shows times and counts as people read them`() {
        #expect(
            TextFormat.compactDuration(ns: 950) == "0.95us"
                && TextFormat.compactDuration(ns: 123_456) == "123us")
        #expect(
            TextFormat.compactDuration(ns: 4_560_000) == "4.56ms"
                && TextFormat.compactDuration(ns: 2_500_000_000) == "2.50s")
        #expect(TextFormat.value(1_234_567, .count) == "1,234,567")
        #expect(
            TextFormat.value(1536, .bytes) == "1.5KiB"
                && TextFormat.value(99.96, .percent) == "100.0%")
        #expect(report(rate: 5, latency: 1).table.contains("caution: none"))
    }

    @Test func `kernel memory is the slabs and what TCP holds`() {
        let bytes = ServerStats.kernelMemory(
            meminfo: "MemFree: 10 kB\nSlab:           2000 kB\n",
            sockstat: "sockets: used 3\nTCP: inuse 5 orphan 0 tw 1 alloc 6 mem 3\nUDP: inuse 0\n")
        // An optional number handed to #expect is read past its end: AddressSanitizer says so.
        let isAll = bytes == 2000 * 1024 + 3 * 4096
        #expect(isAll)
    }
}
