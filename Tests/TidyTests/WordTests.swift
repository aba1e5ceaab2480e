import Testing

/// Users see one word for each thing. docs/internals/GLOSSARY.md lists them.
@Suite("Words for users") struct WordTests {
    /// "Listener" alone is right for a socket, so only its plural is here. As a quoted field of
    /// `/admin/tables` it stays.
    private static let retired = [
        " listeners", "Listeners", "--listeners", "LISTENERS", "realtime server", "node's log ",
        "node's log.", "streams_open", "needletail_stream", "needletail_log_", "keyspace_bytes",
        "hooks_owed", "io_driver", "cluster_engine_", "cluster_members", "engine_away",
        "engine_damaged", "engine_stalled", "member_dead", "member_behind",
    ]

    /// The options, routes and commands are here too, through their generated pages.
    private static let folders = [
        "docs/guides", "docs/reference", "deploy", "bench-scripts", "Sources/Console/files",
        "Sources/Services/Monitoring", "Sources/Tools/Bench",
    ]

    @Test(arguments: folders)
    func `no retired name comes back`(_ folder: String) {
        // That folder is a link to the tests' code.
        let paths = Tree.files(below: folder).filter { !$0.hasPrefix("bench-scripts/harness/") }
        #expect(!paths.isEmpty)
        for path in paths {
            let text = Tree.text(path)
            let found = Self.retired.filter { Tree.has(text, $0) }
            #expect(found.isEmpty, "\(path) has a retired name: see docs/internals/GLOSSARY.md")
        }
    }
}
