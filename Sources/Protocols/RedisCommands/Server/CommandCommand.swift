import Safety
public import Wire

/// COMMAND: the command table, in the form that clients expect.
extension Call {
    /// More than there are commands and subcommands.
    private static var namesMax: Int { 512 }

    func commandCommand() {
        guard words.count > 1 else {
            out.array(CommandTable.rows.count)
            for row in CommandTable.rows { describe(row, parent: nil) }
            return
        }
        guard let row = out.subcommand(of: .command, words) else { return }
        guard row.name == "getkeys" || words.count - 2 <= Self.namesMax else {
            return out.error("ERR at most 512 commands can be described at once")
        }
        switch row.name {
        case "count": out.integer(CommandTable.rows.count)
        case "info": commandInfo()
        case "docs": commandDocs()
        case "list": commandList()
        case "getkeys": commandKeys()
        default: out.help(.command)
        }
    }

    private func named(_ word: RawSpan) -> (CommandRow, parent: CommandRow?)? {
        let parts = String(decoding: word).split(separator: "|", omittingEmptySubsequences: false)
        guard parts.count <= 2, let row = CommandTable.row(named: String(parts[0])) else {
            return nil
        }
        guard parts.count == 2 else { return (row, nil) }
        let name = parts[1].lowercased()
        return row.subcommands.first { $0.name == name }.map { ($0, row) }
    }

    private func commandInfo() {
        guard words.count > 2 else {
            out.array(CommandTable.rows.count)
            for row in CommandTable.rows { describe(row, parent: nil) }
            return
        }
        out.array(words.count - 2)
        for place in 2..<words.count {
            if let (row, parent) = named(words[place]) {
                describe(row, parent: parent)
            } else {
                out.nullArray()
            }
        }
    }

    /// Ten values for each command, in the order of Redis 7.
    private func describe(_ row: CommandRow, parent: CommandRow?) {
        out.array(10)
        out.bulk(parent.map { "\($0.name)|\(row.name)" } ?? row.name)
        out.integer(row.arity)
        let flags = CommandFlags.named.filter { row.flags.contains($0.flag) }
        out.set(flags.count)
        for flag in flags { out.simple(flag.name) }
        out.integer(row.keys.first)
        out.integer(row.keys.last)
        out.integer(row.keys.step)
        let categories = row.categories
        out.set(categories.count)
        for category in categories { out.line(category) }
        out.array(0)
        describeKeys(row)
        out.array(row.subcommands.count)
        for sub in row.subcommands { describe(sub, parent: row) }
    }

    private func describeKeys(_ row: CommandRow) {
        guard row.keys.first > 0 else { return out.array(0) }
        out.array(1)
        out.map(3)
        out.bulk("flags")
        out.set(1)
        out.simple(row.flags.contains(.write) ? "RW" : "RO")
        out.bulk("begin_search")
        out.map(2)
        out.bulk("type")
        out.bulk("index")
        out.bulk("spec")
        out.map(1)
        out.bulk("index")
        out.integer(row.keys.first)
        out.bulk("find_keys")
        out.map(2)
        out.bulk("type")
        out.bulk("range")
        out.bulk("spec")
        out.map(3)
        out.bulk("lastkey")
        // The position of the last key is relative to the first key.
        out.integer(row.keys.last < 0 ? row.keys.last : row.keys.last - row.keys.first)
        out.bulk("keystep")
        out.integer(row.keys.step)
        out.bulk("limit")
        out.integer(0)
    }

    // MARK: DOCS

    private func commandDocs() {
        var rows: [(CommandRow, parent: CommandRow?)] = []
        if words.count == 2 {
            rows = CommandTable.rows.map { ($0, nil) }
        } else {
            for place in 2..<words.count {
                if let found = named(words[place]) { rows.append(found) }
            }
        }
        out.map(rows.count)
        for (row, parent) in rows { document(row, parent: parent) }
    }

    private func document(_ row: CommandRow, parent: CommandRow?) {
        out.bulk(parent.map { "\($0.name)|\(row.name)" } ?? row.name)
        let arguments = CommandArgument.read(row.syntax)
        out.map(
            4 + (arguments.isEmpty ? 0 : 1) + (row.subcommands.isEmpty ? 0 : 1))
        out.bulk("summary")
        out.bulk(row.summary)
        out.bulk("since")
        out.bulk(row.since)
        out.bulk("group")
        out.bulk(row.group.rawValue)
        out.bulk("complexity")
        out.bulk(row.complexity)
        if !arguments.isEmpty {
            out.bulk("arguments")
            document(arguments)
        }
        if !row.subcommands.isEmpty {
            out.bulk("subcommands")
            out.map(row.subcommands.count)
            for sub in row.subcommands { document(sub, parent: row) }
        }
    }

    private func document(_ arguments: [CommandArgument]) {
        out.array(arguments.count)
        for argument in arguments {
            let flags =
                (argument.isOptional ? ["optional"] : [])
                + (argument.isMultiple ? ["multiple"] : [])
            out.map(
                2 + (argument.token == nil ? 0 : 1) + (flags.isEmpty ? 0 : 1)
                    + (argument.kind == .key ? 1 : 0) + (argument.parts.isEmpty ? 0 : 1))
            out.bulk("name")
            out.bulk(argument.name)
            out.bulk("type")
            out.bulk(argument.kind.rawValue)
            if argument.kind == .key {
                out.bulk("key_spec_index")
                out.integer(0)
            }
            if let token = argument.token {
                out.bulk("token")
                out.bulk(token)
            }
            if !flags.isEmpty {
                out.bulk("flags")
                out.set(flags.count)
                for flag in flags { out.line(flag) }
            }
            if !argument.parts.isEmpty {
                out.bulk("arguments")
                document(argument.parts)
            }
        }
    }

    // MARK: LIST and GETKEYS

    private func commandList() {
        // A subcommand is listed under both names, as in `config|get`.
        var all = CommandTable.rows.flatMap { row in
            [(name: row.name, row: row)]
                + row.subcommands.map { (name: "\(row.name)|\($0.name)", row: $0) }
        }
        if words.count > 2 {
            guard words.count == 5, words[2].isOption("filterby") else {
                return out.error(RedisError.syntax)
            }
            let asked = words[4]
            if words[3].isOption("pattern") {
                all = all.filter { one in
                    one.name.withBytes { Glob.matches(asked, $0, ignoringCase: true) }
                }
            } else if words[3].isOption("aclcat") {
                let category = "@" + String(decoding: asked).lowercased()
                all = all.filter { $0.row.categories.contains(category) }
            } else if words[3].isOption("module") {
                all = []
            } else {
                return out.error(RedisError.syntax)
            }
        }
        out.array(all.count)
        for one in all { out.bulk(one.name) }
    }

    private func commandKeys() {
        guard let row = CommandTable.row(named: String(decoding: words[2]))
        else { return out.error("ERR Invalid command specified") }
        let count = words.count - 2
        if count > 1, let sub = (row.command ?? .ping).subcommand(words[3]), sub.keys.first > 0 {
            guard sub.takes(count) else {
                return out.error("ERR Invalid number of arguments specified for command")
            }
            out.array(1)
            return out.bulk(words[2 + sub.keys.first])
        }
        guard row.keys.first > 0 || row.keys.countAt > 0 || row.keys == .afterStreams else {
            return out.error("ERR The command has no key arguments")
        }
        guard row.takes(count) else {
            return out.error("ERR Invalid number of arguments specified for command")
        }
        guard let facts = scratch.lookup.find(words[2]) else { return }
        let asked = words.dropFirst(2)
        let places = facts.keys(asked).sorted()
        guard !places.isEmpty || facts.command.runsScript else {
            return out.error("ERR Invalid arguments specified for command")
        }
        out.array(places.count)
        for place in places { out.bulk(asked[place]) }
    }
}

extension RESPWriter {
    /// `HELP`: for each subcommand a line with its syntax, and one that says what it does.
    public mutating func help(_ command: RESPCommand) {
        let row = CommandTable.row(command)
        let name = row.name.uppercased()
        array(1 + row.subcommands.count * 2)
        simple("<subcommand> [<arg> [value] [opt] ...]. Subcommands are:", of: name)
        for sub in row.subcommands {
            line(sub.name.uppercased() + (sub.syntax.isEmpty ? "" : " " + sub.syntax))
            line("    " + sub.summary)
        }
    }

    /// Writes a simple string: `+NAME text`.
    public mutating func simple(_ text: StaticString, of name: String) {
        add(byte: UInt8(ascii: "+"))
        add(name)
        add(" ")
        add(text)
        endLine()
    }

    public mutating func line(_ text: String) {
        add(byte: UInt8(ascii: "+"))
        add(text)
        endLine()
    }
}

extension RESPCommand {
    public func subcommand(_ name: RawSpan) -> CommandRow? {
        let asked = String(decoding: name).lowercased()
        return CommandTable.row(self).subcommands.first { $0.name == asked }
    }
}
