import Testing

/// Rules about the modules below `Node` that the compiler can't check.
@Suite("Walls around the store") struct WallTests {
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
            $0.hasPrefix("Sources/Server/Storage/") || $0.hasPrefix("Sources/Server/RedisCommands/")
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

    /// A write that bypasses `Store.change` would reach neither the journal nor the subscribers.
    @Test func `only the store runs a command on its keyspace`() {
        let running = Tree.files(below: "Sources", endingIn: [".swift"]).filter {
            Tree.has(Tree.text($0), "keyspace.run(")
        }
        // An import builds streams in a keyspace of its own, before there is a store.
        let importing = "Sources/Server/Storage/Dump/StreamImport.swift"
        #expect(running == [importing, "Sources/Server/Storage/Store+Changes.swift"])
    }
}
