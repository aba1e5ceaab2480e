import Safety
import Wire

/// Determines from a script's text whether it touches only the keys that its caller declares.
///
/// Such a script locks only its keys. Any other script locks everything: after a write it might
/// need a key that another client has locked, and could then neither wait nor roll back. A text
/// that cannot be analysed counts as undeclared. It still runs, but alone. See docs/internals/decisions/0020.
struct ScriptKeys {
    private enum Token: Equatable {
        case name(String)
        case text(String)
        case number
        case symbol(UInt8)

        static func punctuation(_ character: Unicode.Scalar) -> Token {
            .symbol(UInt8(ascii: character))
        }
    }

    private let tokens: [Token]
    /// Local variables that only ever hold an element of KEYS.
    private var aliases: Set<String> = []

    /// The search takes quadratic time at worst, so a longer script counts as undeclared.
    private static let tokensMax = 2048
    /// Names through which a script could reach `redis` without this analysis noticing.
    private static let hidden: Set<String> = ["_G", "load", "loadstring"]
    /// Commands without keys that touch no record.
    private static let harmless: Set<RESPCommand> = [.publish, .ping, .echo, .time]
    /// Commands that touch more than the keys that they name first.
    private static let farReaching: Set<String> = [
        "copy", "sort", "sort_ro", "georadius", "georadiusbymember", "move", "migrate",
    ]

    static func usesOnlyDeclaredKeys(in text: [UInt8]) -> Bool {
        guard let tokens = tokenize(text), tokens.count <= tokensMax else { return false }
        var script = ScriptKeys(tokens: tokens)
        script.findKeyAliases()
        return script.namesOnlyDeclaredKeys
    }

    private init(tokens: [Token]) { self.tokens = tokens }

    private subscript(index: Int) -> Token? {
        tokens.indices.contains(index) ? tokens[index] : nil
    }

    private func name(at index: Int) -> String? {
        if case .name(let name) = self[index] { return name }
        return nil
    }

    // MARK: Variables that hold a declared key

    private mutating func findKeyAliases() {
        var defined: Set<Int> = []
        var others: Set<String> = []
        for index in tokens.indices {
            switch name(at: index) {
            case "local" where name(at: index + 1) != "function":
                let names = names(from: index + 1)
                var value = names.end + 1
                var isKey =
                    self[names.end] == .punctuation("=") && self[names.end + 1] != .punctuation("=")
                for (count, variable) in names.indices.enumerated() {
                    let end = isKey ? endOfKeysSubscript(from: value) : nil
                    guard let end, expressionEnds(at: end) || self[end] == .punctuation(",") else {
                        isKey = false
                        others.insert(name(at: variable) ?? "")
                        continue
                    }
                    isKey = count + 1 < names.indices.count && self[end] == .punctuation(",")
                    value = end + 1
                    defined.insert(variable)
                    aliases.insert(name(at: variable) ?? "")
                }
            case "for":
                let names = names(from: index + 1)
                let isOverKeys =
                    name(at: names.end) == "in" && name(at: names.end + 1) == "ipairs"
                    && isParenthesizedKeys(from: names.end + 2, to: names.end + 5)
                    && name(at: names.end + 5) == "do"
                for (count, variable) in names.indices.enumerated() {
                    if isOverKeys, count == 1 {
                        defined.insert(variable)
                        aliases.insert(name(at: variable) ?? "")
                    } else {
                        others.insert(name(at: variable) ?? "")
                    }
                }
            case "function":
                var at = index + 1
                while let token = self[at], token != .punctuation("(") { at += 1 }
                while let token = self[at], token != .punctuation(")") {
                    if let name = name(at: at) { others.insert(name) }
                    at += 1
                }
            default: break
            }
        }
        for index in tokens.indices where !defined.contains(index) {
            if let name = name(at: index), aliases.contains(name), isAssigned(at: index) {
                others.insert(name)
            }
        }
        aliases.subtract(others)
    }

    /// The positions of comma-separated names, and the position after the list.
    private func names(from start: Int) -> (indices: [Int], end: Int) {
        var indices: [Int] = []
        var at = start
        while name(at: at) != nil {
            indices.append(at)
            guard self[at + 1] == .punctuation(",") else { return (indices, at + 1) }
            at += 2
        }
        return (indices, at)
    }

    /// The position after `KEYS[index]`, if that expression begins at `start`.
    private func endOfKeysSubscript(from start: Int) -> Int? {
        guard name(at: start) == "KEYS", self[start + 1] == .punctuation("["),
            self[start + 3] == .punctuation("]")
        else { return nil }
        return start + 4
    }

    /// Whether the expression must end here. A name begins the next statement.
    private func expressionEnds(at index: Int) -> Bool {
        switch self[index] {
        case nil, .symbol(UInt8(ascii: ";")): true
        case .name(let name): name != "and" && name != "or"
        default: false
        }
    }

    /// Whether the variable at `index` is assigned to, alone or in a multiple assignment.
    private func isAssigned(at index: Int) -> Bool {
        var at = index + 1
        while let token = self[at] {
            switch token {
            case .symbol(UInt8(ascii: "=")): return self[at + 1] != .punctuation("=")
            case .symbol(UInt8(ascii: ",")), .symbol(UInt8(ascii: ".")),
                .symbol(UInt8(ascii: "[")), .symbol(UInt8(ascii: "]")), .number, .text:
                break
            case .name
            where self[at - 1] == .punctuation(",") || self[at - 1] == .punctuation(".")
                || self[at - 1] == .punctuation("["):
                break
            default: return false
            }
            at += 1
        }
        return false
    }

    // MARK: Commands

    private var namesOnlyDeclaredKeys: Bool {
        for index in tokens.indices {
            switch name(at: index) {
            case nil: continue
            case "redis":
                guard self[index + 1] == .punctuation("."), let function = name(at: index + 2)
                else {
                    return false
                }
                if function == "call" || function == "pcall" {
                    guard usesOnlyDeclaredKeys(callAt: index + 3) else { return false }
                }
            case "KEYS": guard isReadOnlyKeysUse(at: index) else { return false }
            case .some(let name): if Self.hidden.contains(name) { return false }
            }
        }
        return true
    }

    /// Whether the use of KEYS at `index` only reads it.
    private func isReadOnlyKeysUse(at index: Int) -> Bool {
        if self[index - 1] == .punctuation("#") { return true }
        if self[index + 1] == .punctuation("["), let end = endOfBracket(at: index + 1) {
            return !isAssigned(at: end - 1)
        }
        let function = name(at: index - 2)
        return (function == "unpack" || function == "ipairs")
            && isParenthesizedKeys(from: index - 1, to: index + 2)
    }

    /// Whether the tokens from `start` to `end` are exactly `(KEYS)`.
    private func isParenthesizedKeys(from start: Int, to end: Int) -> Bool {
        end == start + 3 && self[start] == .punctuation("(") && name(at: start + 1) == "KEYS"
            && self[start + 2] == .punctuation(")")
    }

    /// The position after the bracket that closes the one at `start`.
    private func endOfBracket(at start: Int) -> Int? {
        var depth = 0
        for index in start..<tokens.count {
            switch tokens[index] {
            case .symbol(UInt8(ascii: "(")), .symbol(UInt8(ascii: "[")), .symbol(UInt8(ascii: "{")):
                depth += 1
            case .symbol(UInt8(ascii: ")")), .symbol(UInt8(ascii: "]")), .symbol(UInt8(ascii: "}")):
                depth -= 1
                if depth == 0 { return index + 1 }
            default: break
            }
        }
        return nil
    }

    private func usesOnlyDeclaredKeys(callAt start: Int) -> Bool {
        guard self[start] == .punctuation("("), let end = endOfBracket(at: start) else {
            return false
        }
        var arguments: [Range<Int>] = []
        var from = start + 1
        var index = from
        while index < end {
            if index == end - 1 || tokens[index] == .punctuation(",") {
                arguments.append(from..<index)
                from = index + 1
            }
            let opens = [Token.punctuation("("), .punctuation("["), .punctuation("{")].contains(
                tokens[index])
            index = opens ? endOfBracket(at: index) ?? end : index + 1
        }
        guard let first = arguments.first, first.count == 1,
            case .text(let name) = tokens[first.lowerBound],
            let row = CommandTable.row(named: name), let command = row.command,
            row.subcommands.isEmpty, !Self.farReaching.contains(row.name), row.keys.countAt == 0
        else { return false }
        if row.keys.first == 0 { return Self.harmless.contains(command) }
        // The last argument may expand to several values.
        var count = arguments.count
        if row.keys.last < 0, let last = arguments.last,
            tokens[last].contains(.punctuation(")")) || tokens[last].contains(.punctuation("."))
        {
            let isKeys =
                last.count == 4 && self.name(at: last.lowerBound) == "unpack"
                && isParenthesizedKeys(from: last.lowerBound + 1, to: last.upperBound)
            guard isKeys, row.keys.step == 1, row.keys.last == -1 else { return false }
            count -= 1
        }
        let last = row.keys.last < 0 ? count - 1 + (row.keys.last + 1) : row.keys.last
        guard last < arguments.count else { return false }
        for index in stride(from: row.keys.first, through: last, by: max(1, row.keys.step)) {
            guard isDeclaredKey(arguments[index]) else { return false }
        }
        return true
    }

    private func isDeclaredKey(_ argument: Range<Int>) -> Bool {
        if argument.count == 1, let name = name(at: argument.lowerBound) {
            return aliases.contains(name)
        }
        return name(at: argument.lowerBound) == "KEYS"
            && self[argument.lowerBound + 1] == .punctuation("[")
            && endOfBracket(at: argument.lowerBound + 1) == argument.upperBound
    }

    // MARK: Tokens

    /// nil: the text cannot be tokenized.
    private static func tokenize(_ text: [UInt8]) -> [Token]? {
        var tokens: [Token] = []
        var at = 0
        func byte(_ offset: Int) -> UInt8 { offset < text.count ? text[offset] : 0 }
        /// The position after `[[…]]` or `[=[…]=]`; nil: none begins here.
        func endOfLongText(_ start: Int) -> Int?? {
            var level = 0
            while byte(start + 1 + level) == UInt8(ascii: "=") { level += 1 }
            guard byte(start) == UInt8(ascii: "["), byte(start + 1 + level) == UInt8(ascii: "[")
            else { return .some(nil) }
            let close: [UInt8] = [0x5D] + [UInt8](repeating: 0x3D, count: level) + [0x5D]
            var offset = start + 2 + level
            while offset + close.count <= text.count {
                if text[offset..<offset + close.count].elementsEqual(close) {
                    return offset + close.count
                }
                offset += 1
            }
            return nil
        }
        while at < text.count {
            let first = text[at]
            switch first {
            case 0x20, 0x09...0x0D: at += 1
            case UInt8(ascii: "-") where byte(at + 1) == first:
                guard let end = endOfLongText(at + 2) else { return nil }
                if let end {
                    at = end
                } else {
                    // Lua ends a comment at a carriage return, too.
                    while at < text.count, text[at] != 0x0A, text[at] != 0x0D { at += 1 }
                }
            case UInt8(ascii: "#") where at == 0 && byte(1) == UInt8(ascii: "!"):
                while at < text.count, text[at] != 0x0A { at += 1 }
            case UInt8(ascii: "["):
                guard let end = endOfLongText(at) else { return nil }
                tokens.append(end == nil ? .symbol(first) : .text(""))
                at = end ?? at + 1
            case UInt8(ascii: "'"), UInt8(ascii: "\""):
                let start = at + 1
                at = start
                var isPlain = true
                while at < text.count, text[at] != first {
                    if text[at] == UInt8(ascii: "\\") {
                        isPlain = false
                        at += 1
                    }
                    at += 1
                }
                guard at < text.count else { return nil }
                tokens.append(
                    .text(isPlain ? String(decoding: text[start..<at], as: UTF8.self) : ""))
                at += 1
            case 0x30...0x39:
                while byte(at).isAlphanumeric(or: "_.") { at += 1 }
                tokens.append(.number)
            case _ where first.isAlphanumeric(or: "_"):
                let start = at
                while byte(at).isAlphanumeric(or: "_") { at += 1 }
                tokens.append(.name(String(decoding: text[start..<at], as: UTF8.self)))
            default:
                tokens.append(.symbol(first))
                at += 1
            }
        }
        return tokens
    }
}
