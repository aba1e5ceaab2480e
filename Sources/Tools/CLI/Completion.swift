import Wire

/// Completion from the command table: names on Tab, and a grey hint with the remaining arguments.
enum Completion {
    /// Words that this program itself understands.
    static let ownWords = ["clear", "connect", "exit", "help", "quit", "watch"]

    // MARK: Tab

    /// The completed lines that may replace `text`.
    static func candidates(for text: String) -> [String] {
        let start = text.lastIndex { $0.isWhitespace }.map { text.index(after: $0) }
        let before = String(text[..<(start ?? text.startIndex)])
        let word = String(text[(start ?? text.startIndex)...])
        // Use only the line that the cursor is on.
        let line = before.split(separator: "\n", omittingEmptySubsequences: false).last ?? ""
        return words(after: line.split(separator: " ").map(String.init), beginningWith: word)
            .map { before + $0 }
    }

    private static func words(after words: [String], beginningWith word: String) -> [String] {
        if words.isEmpty {
            guard !word.isEmpty else { return [] }
            return matches(CommandTable.rows.map(\.name), word)
                + ownWords.filter { $0.hasPrefix(word) && CommandTable.row(named: $0) == nil }
        }
        if words[0].lowercased() == "help" {
            guard words.count == 1 else { return [] }
            let groups = CommandGroup.allCases.map { "@" + $0.rawValue }.sorted()
            return groups.filter { $0.hasPrefix(word) }
                + (word.hasPrefix("@") ? [] : matches(CommandTable.rows.map(\.name), word))
        }
        guard let row = CommandTable.row(named: words[0]) else { return [] }
        if words.count == 1, !row.subcommands.isEmpty {
            return matches(row.subcommands.map(\.name), word)
        }
        guard !word.isEmpty else { return [] }
        let sub = row.subcommands.first { $0.name == words[1].lowercased() }
        let rest = remaining(
            of: parts(of: (sub ?? row).syntax), after: Array(words.dropFirst(sub == nil ? 1 : 2)))
        return matches(tokens(of: rest.joined(separator: " ")).map { $0.lowercased() }, word)
    }

    /// The last word of the text, if it is the prefix of a key. The server supplies the
    /// completions.
    static func beginningOfKey(in text: String) -> String? {
        let line = text.split(separator: "\n", omittingEmptySubsequences: false).last ?? ""
        guard case .words(let split) = Words.split(Array(line.utf8)), split.count > 1,
            line.last.map(\.isWhitespace) == false, !line.contains("\""), !line.contains("'")
        else { return nil }
        let words = split.map { String(decoding: $0, as: UTF8.self) }
        guard let row = CommandTable.row(named: words[0]), row.subcommands.isEmpty else {
            return nil
        }
        let next = remaining(of: parts(of: row.syntax), after: Array(words[1..<(words.count - 1)]))
            .first
        guard let next, next.contains("key") || next == "source" || next == "destination" else {
            return nil
        }
        return words.last
    }

    /// The names that begin with `word`, in upper case unless `word` has lower-case letters.
    private static func matches(_ names: [String], _ word: String) -> [String] {
        let lower = word.lowercased()
        let found = Set(names.filter { $0.hasPrefix(lower) }).sorted()
        let isSmall = word.contains { $0.isLowercase }
        return isSmall ? found : found.map { $0.uppercased() }
    }

    /// The literal keywords in a syntax line.
    private static func tokens(of syntax: String) -> [String] {
        syntax.split { " []|".contains($0) }.map(String.init)
            .filter { $0.count > 1 && $0.allSatisfy { $0.isUppercase || $0.isNumber } }
    }

    // MARK: Hints

    /// The arguments that remain to be typed, with a leading space if one is needed.
    static func hint(for text: String) -> String {
        let line = text.split(separator: "\n", omittingEmptySubsequences: false).last ?? ""
        guard case .words(let split) = Words.split(Array(line.utf8)), !split.isEmpty else {
            return ""
        }
        var words = split.map { String(decoding: $0, as: UTF8.self) }
        let isWordOver = line.last.map(\.isWhitespace) ?? true
        guard let first = CommandTable.row(named: words[0]) else { return "" }
        var row = first
        var typed = 1
        if !first.subcommands.isEmpty, words.count > 1,
            let sub = first.subcommands.first(where: { $0.name == words[1].lowercased() })
        {
            row = sub
            typed = 2
        } else if !first.subcommands.isEmpty, words.count == 1 {
            return (isWordOver ? "" : " ")
                + first.subcommands.map { $0.name.uppercased() }
                .joined(separator: "|")
        }
        words.removeFirst(typed)
        let rest = remaining(of: parts(of: row.syntax), after: words)
        guard !rest.isEmpty else { return "" }
        return (isWordOver ? "" : " ") + rest.joined(separator: " ")
    }

    /// Splits a syntax line into names and bracketed groups.
    static func parts(of syntax: String) -> [String] {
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

    private static func remaining(of parts: [String], after words: [String]) -> [String] {
        var parts = parts
        /// The number of following words that are arguments of an option already typed.
        var owed = 0
        for word in words {
            if owed > 0 {
                owed -= 1
                continue
            }
            guard let first = parts.first else { return [] }
            if !first.hasPrefix("[") {
                parts.removeFirst()
                continue
            }
            let token = word.uppercased()
            guard let place = parts.firstIndex(where: { tokens(of: $0).contains(token) }) else {
                // A repeatable argument stays in the hint.
                if !first.contains("...") { parts.removeFirst() }
                continue
            }
            let option = parts.remove(at: place).dropFirst().dropLast()
            let choice = option.split(separator: "|").first {
                $0.split(separator: " ").first ?? "" == token
            }
            owed = max(0, (choice ?? option).split(separator: " ").count - 1)
        }
        return parts
    }
}
