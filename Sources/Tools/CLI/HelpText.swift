import Wire

/// `help`, `help @group` and `help command`, from the command table.
enum HelpText {
    static func page(for arguments: [String], colors: Bool) -> String {
        let style = TextStyle(isOn: colors)
        guard let first = arguments.first else { return general }
        if first.hasPrefix("@") {
            guard let group = CommandGroup(rawValue: String(first.dropFirst().lowercased())) else {
                let names = CommandGroup.allCases.map { "@" + $0.rawValue }.joined(separator: " ")
                return "\nNo such group. There are: \(names)\n\n"
            }
            let rows = CommandTable.rows.filter { $0.group == group }
            return "\n" + rows.map { shortHelp(for: $0, style: style) }.joined()
        }
        guard let row = CommandTable.row(named: first) else {
            return "\nNo such command: \(first). `help` says how to find one.\n\n"
        }
        if arguments.count > 1,
            let sub = row.subcommands.first(where: { $0.name == arguments[1].lowercased() })
        {
            return "\n" + fullHelp(for: sub, name: row.name + " " + sub.name, style: style)
        }
        var text = "\n" + fullHelp(for: row, name: row.name, style: style)
        for sub in row.subcommands {
            text += shortHelp(for: sub, style: style, before: row.name + " ")
        }
        return text
    }

    private struct TextStyle {
        let isOn: Bool

        func bold(_ text: String) -> String { isOn ? "\u{1B}[1m\(text)\u{1B}[0m" : text }
        func grey(_ text: String) -> String { isOn ? "\u{1B}[90m\(text)\u{1B}[0m" : text }
        func label(_ text: String) -> String { isOn ? "\u{1B}[33m\(text)\u{1B}[0m" : text }
    }

    private static func usageLine(for row: CommandRow, name: String, style: TextStyle) -> String {
        let syntax = row.syntax.isEmpty ? "" : " " + style.grey(row.syntax)
        return "  " + style.bold(name.uppercased()) + syntax + "\n"
    }

    private static func shortHelp(for row: CommandRow, style: TextStyle, before: String = "")
        -> String
    {
        usageLine(for: row, name: before + row.name, style: style) + "  " + style.label("summary:")
            + " \(row.summary)\n"
            + "  " + style.label("since:") + " \(row.since)\n\n"
    }

    private static func fullHelp(for row: CommandRow, name: String, style: TextStyle) -> String {
        usageLine(for: row, name: name, style: style) + "  " + style.label("summary:")
            + " \(row.summary)\n"
            + "  " + style.label("complexity:") + " \(row.complexity)\n"
            + "  " + style.label("since:") + " \(row.since)\n"
            + "  " + style.label("group:") + " \(row.group.rawValue)\n\n"
    }

    static let general = """

        help @<group>     the commands of a group: \
        \(CommandGroup.allCases.map(\.rawValue).joined(separator: ", "))
        help <command>    one command
        help <Tab>        list the help topics

        watch table/key   live updates of a key, or with table/prefix* of many; Ctrl-C stops
        connect host port connect to another server
        <n> command       repeat the command n times
        clear · quit

        Tab completes. Up and Ctrl-R search the history. An open quote continues on the next line.


        """
}
