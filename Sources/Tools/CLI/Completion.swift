import Wire

/// Completion from the command table: names on Tab, and a grey hint with the remaining arguments.
enum Completion {
    /// Commands that this program itself understands.
    static let builtInCommands = ["clear", "connect", "exit", "help", "quit", "watch"]

    // MARK: Tab

    /// The completed lines that may replace `text`.
    static func candidates(for text: String) -> [String] {
        let start = text.lastIndex { $0.isWhitespace }.map { text.index(after: $0) }
        let before = String(text[..<(start ?? text.startIndex)])
        let argument = String(text[(start ?? text.startIndex)...])
        // Use only the line that the cursor is on.
        let line = before.split(separator: "\n", omittingEmptySubsequences: false).last ?? ""
        return completions(
            after: line.split(separator: " ").map(String.init), beginningWith: argument
        )
        .map { before + $0 }
    }

    private static func completions(after arguments: [String], beginningWith argument: String)
        -> [String]
    {
        if arguments.isEmpty {
            guard !argument.isEmpty else { return [] }
            return filter(CommandTable.rows.map(\.name), withPrefix: argument)
                + builtInCommands.filter {
                    $0.hasPrefix(argument) && CommandTable.row(named: $0) == nil
                }
        }
        if arguments[0].lowercased() == "help" {
            guard arguments.count == 1 else { return [] }
            let groups = CommandGroup.allCases.map { "@" + $0.rawValue }.sorted()
            return groups.filter { $0.hasPrefix(argument) }
                + (argument.hasPrefix("@")
                    ? [] : filter(CommandTable.rows.map(\.name), withPrefix: argument))
        }
        guard let row = CommandTable.row(named: arguments[0]) else { return [] }
        if arguments.count == 1, !row.subcommands.isEmpty {
            return filter(row.subcommands.map(\.name), withPrefix: argument)
        }
        guard !argument.isEmpty else { return [] }
        let sub = row.subcommands.first { $0.name == arguments[1].lowercased() }
        let rest = remainingSyntax(
            of: splitSyntax((sub ?? row).syntax),
            after: Array(arguments.dropFirst(sub == nil ? 1 : 2)))
        return filter(
            keywords(of: rest.joined(separator: " ")).map { $0.lowercased() }, withPrefix: argument)
    }

    /// The last argument of the text, if it is the prefix of a key. The server supplies the
    /// completions.
    static func keyPrefix(in text: String) -> String? {
        let line = text.split(separator: "\n", omittingEmptySubsequences: false).last ?? ""
        guard case .arguments(let split) = CommandTokenizer.split(Array(line.utf8)),
            split.count > 1,
            line.last.map(\.isWhitespace) == false, !line.contains("\""), !line.contains("'")
        else { return nil }
        let arguments = split.map { String(decoding: $0, as: UTF8.self) }
        guard let row = CommandTable.row(named: arguments[0]), row.subcommands.isEmpty else {
            return nil
        }
        let next = remainingSyntax(
            of: splitSyntax(row.syntax), after: Array(arguments[1..<(arguments.count - 1)])
        )
        .first
        guard let next, next.contains("key") || next == "source" || next == "destination" else {
            return nil
        }
        return arguments.last
    }

    /// The names that begin with `argument`, in upper case unless `argument` has lower-case
    /// letters.
    private static func filter(_ names: [String], withPrefix argument: String) -> [String] {
        let lower = argument.lowercased()
        let found = Set(names.filter { $0.hasPrefix(lower) }).sorted()
        let isSmall = argument.contains { $0.isLowercase }
        return isSmall ? found : found.map { $0.uppercased() }
    }

    /// The literal keywords in a syntax line.
    private static func keywords(of syntax: String) -> [String] {
        syntax.split { " []|".contains($0) }.map(String.init)
            .filter { $0.count > 1 && $0.allSatisfy { $0.isUppercase || $0.isNumber } }
    }

    // MARK: Hints

    /// The arguments that remain to be typed, with a leading space if one is needed.
    static func hint(for text: String) -> String {
        let line = text.split(separator: "\n", omittingEmptySubsequences: false).last ?? ""
        guard case .arguments(let split) = CommandTokenizer.split(Array(line.utf8)), !split.isEmpty
        else {
            return ""
        }
        var arguments = split.map { String(decoding: $0, as: UTF8.self) }
        let isArgumentComplete = line.last.map(\.isWhitespace) ?? true
        guard let first = CommandTable.row(named: arguments[0]) else { return "" }
        var row = first
        var typed = 1
        if !first.subcommands.isEmpty, arguments.count > 1,
            let sub = first.subcommands.first(where: { $0.name == arguments[1].lowercased() })
        {
            row = sub
            typed = 2
        } else if !first.subcommands.isEmpty, arguments.count == 1 {
            return (isArgumentComplete ? "" : " ")
                + first.subcommands.map { $0.name.uppercased() }
                .joined(separator: "|")
        }
        arguments.removeFirst(typed)
        let rest = remainingSyntax(of: splitSyntax(row.syntax), after: arguments)
        guard !rest.isEmpty else { return "" }
        return (isArgumentComplete ? "" : " ") + rest.joined(separator: " ")
    }

    /// Splits a syntax line into names and bracketed groups.
    static func splitSyntax(_ syntax: String) -> [String] {
        var parts: [String] = []
        var part = ""
        var depth = 0
        for character in syntax {
            if character == "[" { depth += 1 }
            if character == "]" { depth -= 1 }
            if character == " ", depth == 0 {
                if !part.isEmpty { parts.append(part) }
                part = ""
            } else {
                part.append(character)
            }
        }
        return part.isEmpty ? parts : parts + [part]
    }

    private static func remainingSyntax(of parts: [String], after arguments: [String]) -> [String] {
        var parts = parts
        /// The number of following arguments that are values of an option already typed.
        var pendingValues = 0
        for argument in arguments {
            if pendingValues > 0 {
                pendingValues -= 1
                continue
            }
            guard let first = parts.first else { return [] }
            if !first.hasPrefix("[") {
                parts.removeFirst()
                continue
            }
            let token = argument.uppercased()
            guard let index = parts.firstIndex(where: { keywords(of: $0).contains(token) }) else {
                // A repeatable argument stays in the hint.
                if !first.contains("...") { parts.removeFirst() }
                continue
            }
            let option = parts.remove(at: index).dropFirst().dropLast()
            let choice = option.split(separator: "|").first {
                $0.split(separator: " ").first ?? "" == token
            }
            pendingValues = max(0, (choice ?? option).split(separator: " ").count - 1)
        }
        return parts
    }
}
