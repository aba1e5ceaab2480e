import HTTPAPI
import HTTPServer
import Monitoring
import Options
import Testing

@_spi(Runtime) @testable import FeatureKit
@testable import write_pages

@Suite("What a feature declares") struct DeclarationTests {
    private struct Notes {
        var server: Declarations
        let keep: Setting<Int>
        let title: Setting<String>

        init() throws {
            server = try Declarations(of: [])
            keep = server.option("notes-keep", default: 100, in: 1...1000, help: "Notes to keep.")
            title = server.option("notes-title", default: "Notes", help: "The title.")
            server.acceptConnections(for: "notes", option: "notes-listen", help: "The address.") {
                _, _ in
            }
        }

        @discardableResult
        func parse(_ arguments: String..., environment: [String: String] = [:]) throws -> Invocation
        {
            try Invocation.parse(arguments, declared: server.options) { environment[$0] }
        }
    }

    @Test func `an option has its default until it is given`() throws {
        let notes = try Notes()
        #expect(notes.keep.value == 100 && notes.title.value == "Notes")
        try notes.parse("--notes-title=Mine")
        #expect(notes.keep.value == 100 && notes.title.value == "Mine")
    }

    @Test func `a flag overrides the environment`() throws {
        let notes = try Notes()
        try notes.parse(
            "--notes-keep", "7",
            environment: ["NEEDLETAIL_NOTES_KEEP": "8", "NEEDLETAIL_NOTES_TITLE": "Mine"])
        #expect(notes.keep.value == 7 && notes.title.value == "Mine")
    }

    @Test(arguments: [
        (
            "--notes-keep=0",
            "--notes-keep: \"0\" is not a whole number from 1 to 1000; leave it out for the default, 100"
        ),
        ("--notes-kepe=1", "\"--notes-kepe\": no such flag; did you mean --notes-keep?"),
    ])
    func `a mistake is answered as for any option`(_ argument: String, _ message: String) throws {
        let notes = try Notes()
        let error = #expect(throws: OptionsError.self) { try notes.parse(argument) }
        #expect(error?.message == "needletail: \(message)")
    }

    @Test(arguments: [
        ("notes", "must begin with a slash"), ("/{name}/notes", "must begin with a slash"),
        ("/notes/{rest...}/more", "only its end"), ("/admin/notes", "the access admin"),
        ("/health", "served already"), ("/notes/{other}", "served already"),
    ])
    func `a route that can't work fails the start`(_ path: String, _ message: String) throws {
        var server = try Declarations(of: [])
        server.route(.get, "/notes/{topic}", summary: "") { $0.reply() }
        #expect(server.findMistakeInRoutes() == nil)
        server.route(.get, path, summary: "") { $0.reply() }
        #expect(server.findMistakeInRoutes()?.contains(message) == true)
    }

    @Test func `a fallback route may begin with a parameter, and share its path`() throws {
        var server = try Declarations(of: [])
        for _ in 0..<2 {
            server.route(
                .get, "/{path...}", summary: "", fallbackIf: { _, _ in true },
                handler: { call, _, _ in call.reply() })
        }
        #expect(server.findMistakeInRoutes() == nil)
    }

    @Test(arguments: [
        ("/notes/{rest...}", true), ("/notes/{topic}", false), ("/notes/{topic}/{rest...}", false),
    ])
    func `a body is streamed only below a fixed path`(_ path: String, _ isValid: Bool) throws {
        var server = try Declarations(of: [])
        server.route(.put, path, summary: "", body: .bytes, traits: .streamsBody) { call, _, _ in
            call.reply()
        }
        #expect((server.findMistakeInRoutes() == nil) == isValid)
    }

    @Test func `the long help and the reference list the options`() throws {
        let notes = try Notes()
        guard case .print(let help) = try notes.parse("--help-all") else {
            Issue.record("--help-all prints nothing")
            return
        }
        #expect(
            help.contains("\n  --notes-keep N") && help.contains("Notes to keep. Default: 100."))
        let page = OptionsPage.markdown(with: notes.server.options)
        #expect(page.contains("`NEEDLETAIL_NOTES_LISTEN` | none: notes is off |"))
    }

    @Test func `a port is open only with an address`() throws {
        let notes = try Notes()
        #expect(notes.server.openPorts.isEmpty)
        try notes.parse("--notes-listen", "7000")
        #expect(notes.server.openPorts.map { "\($0.name) \($0.address.port)" } == ["notes 7000"])
    }

    @Test(arguments: [
        ("notes-keep", 1, "declared twice"), ("dir", 1, "declared twice"),
        ("listen", 1, "declared twice"), ("help", 1, "declared twice"), ("", 1, "use a-z"),
        ("--keep", 1, "use a-z"), ("Keep", 1, "use a-z"), ("keep", 0, "its default, 0, is not"),
    ])
    func `a bad option is named`(_ name: String, _ value: Int, _ reason: String) throws {
        var server = try Notes().server
        _ = server.option(name, default: value, in: 1...9, help: "A number.")
        #expect(Option.findMistake(in: server.options)?.contains(reason) == true)
    }

    @Test(arguments: ["posted", "posted_total", "has space", "9lives", "", "needletail_tables"])
    func `a bad metric is named`(_ name: String) throws {
        var server = try Declarations(of: [])
        _ = server.counter("posted", help: "Notes posted.")
        _ = server.gauge(name, help: "A number.")
        #expect(server.findMistakeInMetrics()?.contains("metric ") == true)
    }

    @Test func `a feature that is listed twice fails the start`() {
        enum Counting: Feature {
            static func declare(in server: inout Declarations) {
                _ = server.counter("posted", help: "Notes posted.")
            }
        }
        #expect(throws: DeclarationError.self) {
            try Declarations(of: [Counting.self, Counting.self])
        }
    }

    @Test func `a counter only grows, and a gauge goes both ways`() throws {
        var server = try Declarations(of: [])
        let posted = server.counter("posted", help: "Notes posted.")
        let kept = server.gauge("kept", help: "Notes kept.")
        for count in [3, -1] {
            posted.add(count)
            kept.add(count)
        }
        #expect(
            server.metrics.flatMap { $0.samples(shardCount: 2) } == ["posted_total 3", "kept 2"])
    }
}
