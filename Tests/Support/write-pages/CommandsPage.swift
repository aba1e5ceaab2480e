import Wire

/// docs/reference/commands.md, made from the command table.
enum CommandsPage {
    static let markdown: String = {
        var text = """
            # Commands

            The Redis commands that Needletail implements. Those that behave differently are listed in
            [differences from Redis](differences-from-redis.md). `./dev docs` generates this page from the
            command table in Sources/Core/Wire/RESP/Commands.

            """
        for group in CommandGroup.allCases {
            text += "\n## \(title(of: group))\n\n"
            text += "| command | what it does | cost | Redis |\n|---|---|---|---|\n"
            for row in CommandTable.rows where row.group == group {
                if row.subcommands.isEmpty {
                    text += tableRow(name: row.name.uppercased(), row: row)
                }
                for sub in row.subcommands {
                    text += tableRow(name: "\(row.name) \(sub.name)".uppercased(), row: sub)
                }
            }
        }
        return text
    }()

    private static func tableRow(name: String, row: CommandRow) -> String {
        let usage = row.syntax.isEmpty ? name : "\(name) \(row.syntax)"
        return
            "| `\(escapedForCell(usage))` | \(escapedForCell(row.summary)) | \(escapedForCell(row.complexity)) "
            + "| \(row.since) |\n"
    }

    private static func title(of group: CommandGroup) -> String {
        switch group {
        case .string: "Strings"
        case .generic: "Keys"
        case .list: "Lists"
        case .hash: "Hashes"
        case .set: "Sets"
        case .sortedSet: "Sorted sets"
        case .stream: "Streams"
        case .geo: "Geo commands"
        case .bitmap: "Bits"
        case .hyperloglog: "HyperLogLog"
        case .pubsub: "Channels"
        case .transactions: "Transactions"
        case .scripting: "Scripts"
        case .connection: "The connection"
        case .server: "The server"
        case .cluster: "The cluster"
        }
    }
}
