import Safety
public import Wire

/// COMMAND: the command table, in the form that clients expect.
extension Call {
    /// More than there are commands and subcommands.
    private static var namesMax: Int { 512 }

    func handleCommandCommand() {
        guard arguments.count > 1 else {
            out.beginArray(CommandTable.rows.count)
            for row in CommandTable.rows { describeCommand(row, parent: nil) }
            return
        }
        guard let row = out.requireSubcommand(of: .command, arguments) else { return }
        guard row.name == "getkeys" || arguments.count - 2 <= Self.namesMax else {
            return out.writeError("ERR at most 512 commands can be described at once")
        }
        switch row.name {
        case "count": out.writeInteger(CommandTable.rows.count)
        case "info": replyWithCommandInfo()
        case "docs": replyWithCommandDocs()
        case "list": replyWithCommandList()
        case "getkeys": replyWithCommandKeys()
        default: out.writeHelp(for: .command)
        }
    }

    private func commandRow(named argument: RawSpan) -> (CommandRow, parent: CommandRow?)? {
        let parts = argument.lowercasedName.split(
            separator: "|", omittingEmptySubsequences: false)
        guard parts.count <= 2, let row = CommandTable.row(named: String(parts[0])) else {
            return nil
        }
        guard parts.count == 2 else { return (row, nil) }
        return row.subcommands.first { $0.name == parts[1] }.map { ($0, row) }
    }

    private func replyWithCommandInfo() {
        guard arguments.count > 2 else {
            out.beginArray(CommandTable.rows.count)
            for row in CommandTable.rows { describeCommand(row, parent: nil) }
            return
        }
        out.beginArray(arguments.count - 2)
        for index in 2..<arguments.count {
            if let (row, parent) = commandRow(named: arguments[index]) {
                describeCommand(row, parent: parent)
            } else {
                out.writeNullArray()
            }
        }
    }

    /// Ten values for each command, in the order of Redis 7.
    private func describeCommand(_ row: CommandRow, parent: CommandRow?) {
        out.beginArray(10)
        out.writeBulk(parent.map { "\($0.name)|\(row.name)" } ?? row.name)
        out.writeInteger(row.arity)
        let flags = CommandFlags.named.filter { row.flags.contains($0.flag) }
        out.beginSet(flags.count)
        for flag in flags { out.writeSimpleString(flag.name) }
        out.writeInteger(row.keys.first)
        out.writeInteger(row.keys.last)
        out.writeInteger(row.keys.step)
        let categories = row.categories
        out.beginSet(categories.count)
        for category in categories { out.writeSimpleLine(category) }
        out.beginArray(0)
        describeKeySpecs(row)
        out.beginArray(row.subcommands.count)
        for sub in row.subcommands { describeCommand(sub, parent: row) }
    }

    private func describeKeySpecs(_ row: CommandRow) {
        guard row.keys.first > 0 else { return out.beginArray(0) }
        out.beginArray(1)
        out.beginMap(3)
        out.writeBulk("flags")
        out.beginSet(1)
        out.writeSimpleString(row.flags.contains(.write) ? "RW" : "RO")
        out.writeBulk("begin_search")
        out.beginMap(2)
        out.writeBulk("type")
        out.writeBulk("index")
        out.writeBulk("spec")
        out.beginMap(1)
        out.writeBulk("index")
        out.writeInteger(row.keys.first)
        out.writeBulk("find_keys")
        out.beginMap(2)
        out.writeBulk("type")
        out.writeBulk("range")
        out.writeBulk("spec")
        out.beginMap(3)
        out.writeBulk("lastkey")
        // The position of the last key is relative to the first key.
        out.writeInteger(row.keys.last < 0 ? row.keys.last : row.keys.last - row.keys.first)
        out.writeBulk("keystep")
        out.writeInteger(row.keys.step)
        out.writeBulk("limit")
        out.writeInteger(0)
    }

    // MARK: DOCS

    private func replyWithCommandDocs() {
        var rows: [(CommandRow, parent: CommandRow?)] = []
        if arguments.count == 2 {
            rows = CommandTable.rows.map { ($0, nil) }
        } else {
            for index in 2..<arguments.count {
                if let found = commandRow(named: arguments[index]) { rows.append(found) }
            }
        }
        out.beginMap(rows.count)
        for (row, parent) in rows { writeDocs(for: row, parent: parent) }
    }

    private func writeDocs(for row: CommandRow, parent: CommandRow?) {
        out.writeBulk(parent.map { "\($0.name)|\(row.name)" } ?? row.name)
        let parameters = CommandArgument.parse(syntax: row.syntax)
        out.beginMap(
            4 + (parameters.isEmpty ? 0 : 1) + (row.subcommands.isEmpty ? 0 : 1))
        out.writeBulk("summary")
        out.writeBulk(row.summary)
        out.writeBulk("since")
        out.writeBulk(row.since)
        out.writeBulk("group")
        out.writeBulk(row.group.rawValue)
        out.writeBulk("complexity")
        out.writeBulk(row.complexity)
        if !parameters.isEmpty {
            out.writeBulk("arguments")
            writeDocs(for: parameters)
        }
        if !row.subcommands.isEmpty {
            out.writeBulk("subcommands")
            out.beginMap(row.subcommands.count)
            for sub in row.subcommands { writeDocs(for: sub, parent: row) }
        }
    }

    private func writeDocs(for parameters: [CommandArgument]) {
        out.beginArray(parameters.count)
        for argument in parameters {
            let flags =
                (argument.isOptional ? ["optional"] : [])
                + (argument.isMultiple ? ["multiple"] : [])
            out.beginMap(
                2 + (argument.token == nil ? 0 : 1) + (flags.isEmpty ? 0 : 1)
                    + (argument.kind == .key ? 1 : 0) + (argument.parts.isEmpty ? 0 : 1))
            out.writeBulk("name")
            out.writeBulk(argument.name)
            out.writeBulk("type")
            out.writeBulk(argument.kind.rawValue)
            if argument.kind == .key {
                out.writeBulk("key_spec_index")
                out.writeInteger(0)
            }
            if let token = argument.token {
                out.writeBulk("token")
                out.writeBulk(token)
            }
            if !flags.isEmpty {
                out.writeBulk("flags")
                out.beginSet(flags.count)
                for flag in flags { out.writeSimpleLine(flag) }
            }
            if !argument.parts.isEmpty {
                out.writeBulk("arguments")
                writeDocs(for: argument.parts)
            }
        }
    }

    // MARK: LIST and GETKEYS

    private func replyWithCommandList() {
        // A subcommand is listed under both names, as in `config|get`.
        var all = CommandTable.rows.flatMap { row in
            [(name: row.name, row: row)]
                + row.subcommands.map { (name: "\(row.name)|\($0.name)", row: $0) }
        }
        if arguments.count > 2 {
            guard arguments.count == 5, arguments[2].equalsOption("filterby") else {
                return out.writeError(RedisError.syntax)
            }
            let filterValue = arguments[4]
            if arguments[3].equalsOption("pattern") {
                all = all.filter { one in
                    one.name.withBytes { Glob.matches(filterValue, $0, ignoringCase: true) }
                }
            } else if arguments[3].equalsOption("aclcat") {
                let category = "@" + String(decoding: filterValue).lowercased()
                all = all.filter { $0.row.categories.contains(category) }
            } else if arguments[3].equalsOption("module") {
                all = []
            } else {
                return out.writeError(RedisError.syntax)
            }
        }
        out.beginArray(all.count)
        for one in all { out.writeBulk(one.name) }
    }

    private func replyWithCommandKeys() {
        guard let row = CommandTable.row(named: arguments[2].lowercasedName)
        else { return out.writeError("ERR Invalid command specified") }
        let count = arguments.count - 2
        if count > 1, let sub = (row.command ?? .ping).subcommand(arguments[3]), sub.keys.first > 0
        {
            guard sub.acceptsArgumentCount(count) else {
                return out.writeError("ERR Invalid number of arguments specified for command")
            }
            out.beginArray(1)
            return out.writeBulk(arguments[2 + sub.keys.first])
        }
        guard row.keys.first > 0 || row.keys.countAt > 0 || row.keys == .afterStreams else {
            return out.writeError("ERR The command has no key arguments")
        }
        guard row.acceptsArgumentCount(count) else {
            return out.writeError("ERR Invalid number of arguments specified for command")
        }
        guard let metadata = scratch.lookup.find(arguments[2]) else { return }
        let command = arguments.dropFirst(2)
        let indices = metadata.keyIndices(in: command).sorted()
        guard !indices.isEmpty || metadata.command.runsScript else {
            return out.writeError("ERR Invalid arguments specified for command")
        }
        out.beginArray(indices.count)
        for index in indices { out.writeBulk(command[index]) }
    }
}

extension RESPWriter {
    /// `HELP`: for each subcommand a line with its syntax, and one that says what it does.
    public mutating func writeHelp(for command: RESPCommand) {
        let row = CommandTable.row(command)
        let name = row.name.uppercased()
        beginArray(1 + row.subcommands.count * 2)
        writeSimple("<subcommand> [<arg> [value] [opt] ...]. Subcommands are:", prefixedBy: name)
        for sub in row.subcommands {
            writeSimpleLine(sub.name.uppercased() + (sub.syntax.isEmpty ? "" : " " + sub.syntax))
            writeSimpleLine("    " + sub.summary)
        }
    }

    /// Writes a simple string: `+NAME text`.
    public mutating func writeSimple(_ text: StaticString, prefixedBy name: String) {
        writeRaw(byte: UInt8(ascii: "+"))
        writeRaw(name)
        writeRaw(" ")
        writeRaw(text)
        endLine()
    }

    public mutating func writeSimpleLine(_ text: String) {
        writeRaw(byte: UInt8(ascii: "+"))
        writeRaw(text)
        endLine()
    }
}

extension RESPCommand {
    public func subcommand(_ name: RawSpan) -> CommandRow? {
        let lowercased = name.lowercasedName
        return CommandTable.row(self).subcommands.first { $0.name == lowercased }
    }
}
