import Testing

/// Rules about the modules around `ShardRuntime` that the compiler can't check.
@Suite("Walls between modules") struct WallTests {
    private static let connectionTypes: Set<Substring> = ["Connection", "ConnectionSlot", "Shard"]

    private static func code(_ line: Substring) -> Substring {
        line.prefix(upTo: line.firstRange(of: "//")?.lowerBound ?? line.endIndex)
    }

    private static func namesConnection(_ line: Substring) -> Bool {
        guard connectionTypes.contains(where: { Tree.has(line, String($0)) }) else { return false }
        return code(line).split { !$0.isLetter && !$0.isNumber }.contains {
            connectionTypes.contains($0)
        }
    }

    @Test func `the store and the commands name no connection and no shard`() {
        let files = Tree.files(below: "Sources", endingIn: [".swift"]).filter {
            $0.hasPrefix("Sources/Services/Storage/")
                || $0.hasPrefix("Sources/Protocols/RedisCommands/")
        }
        #expect(!files.isEmpty)
        for path in files {
            #expect(Tree.lines(path).filter(Self.namesConnection) == [], "\(path)")
        }
    }

    @Test func `a planted connection is found`() {
        #expect(Self.namesConnection("func reply(_ connection: Connection) {"))
        #expect(Self.namesConnection("extension Shard {"))
        #expect(!Self.namesConnection("let journal: ShardJournal  // Shard"))
    }

    @Test func `only the runtime extends the shard`() {
        let files = Tree.files(below: "Sources", endingIn: [".swift"]).filter {
            !$0.hasPrefix("Sources/Runtime/")
        }
        #expect(!files.isEmpty)
        for path in files {
            let extensions = Tree.lines(path).filter {
                $0.split { $0 == " " || $0 == ":" }.drop { $0 != "extension" }.prefix(2) == [
                    "extension", "Shard",
                ]
            }
            #expect(extensions == [], "\(path)")
        }
    }

    /// Other modules inline some of them, so these fields can't be private.
    @Test(arguments: [
        ("queueMarks.", "OutputQueues"), ("state = .", "ConnectionFlags ConnectionStates"),
        ("pacing", "ConnectionStates"), ("listener", "ConnectionStates"),
        ("heldHandshake", "ConnectionStates"), ("signatureWait", "ConnectionStates"),
        ("osUser", "ConnectionStates"),
    ])
    func `only its owner changes a state of a connection`(_ field: String, _ owners: String) {
        let paths = Tree.files(below: "Sources/Runtime", endingIn: [".swift"]).filter {
            Tree.has(Tree.text($0), "slot.value.\(field)")
        }
        let found = paths.compactMap { $0.split(separator: "/").last?.dropLast(".swift".count) }
        #expect(found.sorted() == owners.split(separator: " "))
    }

    /// Two keys with one slot would read each other's state as their own type.
    @Test func `each slot for a module's state has one key`() {
        let lines = Tree.files(below: "Sources", endingIn: [".swift"]).flatMap { Tree.lines($0) }
        let slots = lines.filter { Tree.has($0, "unsafe Self(.") }.compactMap {
            $0.firstMatch(of: /unsafe Self\(\.(\w+)\)/)?.1
        }
        #expect(slots.sorted() == ["http", "live", "redis", "routes", "subscribers"])
    }

    /// What the marked import adds counts too.
    @Test func `the interface for features is small, and has no unsafe type`() {
        let lines = Tree.files(below: "Sources/Protocols/FeatureKit", endingIn: [".swift"])
            .flatMap { Tree.lines($0) }.map(Self.code)
        let declared = lines.count { imported($0) == nil && Tree.has($0, "public ") }
        #expect((1...120).contains(declared))
        #expect(lines.filter { Tree.has($0, "Unsafe") || Tree.has($0, "@unsafe") } == [])
    }

    @Test func `the features that have the marked import are listed with their reasons`() {
        let page = Tree.text("Sources/Features/README.md")
        for name in Tree.names(in: "Sources/Features") where name != "README.md" {
            let isMarked = Tree.files(below: "Sources/Features/\(name)", endingIn: [".swift"])
                .contains { Tree.has(Tree.text($0), "@_spi(Runtime)") }
            #expect(isMarked == Tree.has(page, "| `\(name)` |"), "\(name)")
        }
    }

    /// They are all that the author of a feature can use.
    @Test func `each public member of the runtime and the servers has a comment`() {
        let folders = ["Runtime", "Protocols/HTTPServer", "Protocols/Live", "Protocols/FeatureKit"]
        for path in folders.flatMap({ Tree.files(below: "Sources/\($0)", endingIn: [".swift"]) }) {
            #expect(Self.undocumented(in: Tree.lines(path)) == [], "\(path)")
        }
        let planted = "/// A.\n@inline(never)\npublic func a()\n@safe public var b\npublic import C"
        #expect(Self.undocumented(in: planted.split(separator: "\n")) == ["@safe public var b"])
    }

    private static func undocumented(in lines: [Substring]) -> [Substring] {
        var hasComment = false
        return lines.filter { line in
            let words = line.split(separator: " ").drop { $0.hasPrefix("@") }
            guard let first = words.first else { return false }
            defer { hasComment = first == "///" }
            return first == "public" && imported(line) == nil && !hasComment
        }
    }
}
