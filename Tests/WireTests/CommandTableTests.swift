import Testing

@testable import Wire

@Suite("Command table") struct CommandTableTests {
    @Test func `every command has one row and is found by its name in any case`() {
        let lookup = CommandLookup.make()
        for command in RESPCommand.allCases {
            let rows = CommandTable.rows.filter { $0.command == command }
            #expect(rows.count == 1, "\(command)")
            for name in [command.rawValue, command.rawValue.uppercased()] {
                let metadata = Array(name.utf8).withUnsafeBytes { lookup.find($0.bytes) }
                #expect(metadata?.command == command)
            }
        }
        for name in ["", "nothing", "gets", "ge", "averylongcommandname", "get\u{0}"] {
            #expect(Array(name.utf8).withUnsafeBytes { lookup.find($0.bytes) == nil }, "\(name)")
        }
    }

    @Test func `the row of a command with several keys says how it runs across shards`() throws {
        let lookup = CommandLookup.make()
        for row in CommandTable.rows {
            let metadata = try #require(
                Array(row.name.utf8).withUnsafeBytes { lookup.find($0.bytes) })
            #expect(
                metadata.acrossShards == row.acrossShards && metadata.slices == row.slices,
                "\(row.name)")
            // Scripts and WATCH have a coordinator of their own, and channels are not keys.
            guard metadata.hasKeys, !metadata.hasOneKey, row.keys != .secondIfAny,
                ![.scripting, .transactions, .pubsub].contains(row.group)
            else { continue }
            #expect(row.acrossShards != .none, "\(row.name)")
        }
    }

    @Test func `a syntax line becomes the tree that it means`() {
        let set = CommandArgument.parse(syntax: CommandTable.row(.set).syntax)
        #expect(set.map(\.name) == ["key", "value", "condition", "get", "expiration"])
        #expect(set[2].kind == .oneOf && set[2].isOptional)
        #expect(set[4].parts.map(\.token) == ["EX", "PX", "EXAT", "PXAT", "KEEPTTL"])
        #expect(set[4].parts[0].kind == .integer && set[4].parts[2].kind == .unixTime)
        let del = CommandArgument.parse(syntax: CommandTable.row(.del).syntax)
        #expect(del.count == 1 && del[0].isMultiple && del[0].kind == .key)
        let mset = CommandArgument.parse(syntax: CommandTable.row(.mset).syntax)
        #expect(mset.count == 1 && mset[0].kind == .block && mset[0].isMultiple)
        #expect(mset[0].parts.map(\.name) == ["key", "value"])
        let lmove = CommandArgument.parse(syntax: CommandTable.row(.lmove).syntax)
        #expect(lmove.count == 4 && lmove[2].kind == .oneOf)
    }
}
