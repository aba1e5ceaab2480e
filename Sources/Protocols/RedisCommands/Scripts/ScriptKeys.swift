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

        static func mark(_ character: Unicode.Scalar) -> Token { .symbol(UInt8(ascii: character)) }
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

    static func areDeclared(in text: [UInt8]) -> Bool {
        guard let tokens = tokens(of: text), tokens.count <= tokensMax else { return false }
        var script = ScriptKeys(tokens: tokens)
        script.findAliases()
        return script.namesOnlyDeclaredKeys
    }

    private init(tokens: [Token]) { self.tokens = tokens }

    private subscript(_ place: Int) -> Token? {
        tokens.indices.contains(place) ? tokens[place] : nil
    }

    private func name(at place: Int) -> String? {
        if case .name(let name) = self[place] { return name }
        return nil
    }

    // MARK: Variables that hold a declared key

    private mutating func findAliases() {
        var defined: Set<Int> = []
        var others: Set<String> = []
        for place in tokens.indices {
            switch name(at: place) {
            case "local" where name(at: place + 1) != "function":
                let names = names(from: place + 1)
                var value = names.end + 1
                var isKey = self[names.end] == .mark("=") && self[names.end + 1] != .mark("=")
                for (count, variable) in names.places.enumerated() {
                    let end = isKey ? endOfKey(from: value) : nil
                    guard let end, ends(at: end) || self[end] == .mark(",") else {
                        isKey = false
                        others.insert(name(at: variable) ?? "")
                        continue
                    }
                    isKey = count + 1 < names.places.count && self[end] == .mark(",")
                    value = end + 1
                    defined.insert(variable)
                    aliases.insert(name(at: variable) ?? "")
                }
            case "for":
                let names = names(from: place + 1)
                let isOverKeys =
                    name(at: names.end) == "in" && name(at: names.end + 1) == "ipairs"
                    && isSpreadOfKeys(names.end + 2, end: names.end + 5)
                    && name(at: names.end + 5) == "do"
                for (count, variable) in names.places.enumerated() {
                    if isOverKeys, count == 1 {
                        defined.insert(variable)
                        aliases.insert(name(at: variable) ?? "")
                    } else {
                        others.insert(name(at: variable) ?? "")
                    }
                }
            case "function":
                var at = place + 1
                while let token = self[at], token != .mark("(") { at += 1 }
                while let token = self[at], token != .mark(")") {
                    if let name = name(at: at) { others.insert(name) }
                    at += 1
                }
            default: break
            }
        }
        for place in tokens.indices where !defined.contains(place) {
            if let name = name(at: place), aliases.contains(name), isAssigned(place) {
                others.insert(name)
            }
        }
        aliases.subtract(others)
    }

    /// The positions of comma-separated names, and the position after the list.
    private func names(from start: Int) -> (places: [Int], end: Int) {
        var places: [Int] = []
        var at = start
        while name(at: at) != nil {
            places.append(at)
            guard self[at + 1] == .mark(",") else { return (places, at + 1) }
            at += 2
        }
        return (places, at)
    }

    /// The position after `KEYS[index]`, if that expression begins at `start`.
    private func endOfKey(from start: Int) -> Int? {
        guard name(at: start) == "KEYS", self[start + 1] == .mark("["),
            self[start + 3] == .mark("]")
        else { return nil }
        return start + 4
    }

    /// Whether the expression must end here. A name begins the next statement.
    private func ends(at place: Int) -> Bool {
        switch self[place] {
        case nil, .symbol(UInt8(ascii: ";")): true
        case .name(let name): name != "and" && name != "or"
        default: false
        }
    }

    /// Whether the variable at `place` is assigned to, alone or in a multiple assignment.
    private func isAssigned(_ place: Int) -> Bool {
        var at = place + 1
        while let token = self[at] {
            switch token {
            case .symbol(UInt8(ascii: "=")): return self[at + 1] != .mark("=")
            case .symbol(UInt8(ascii: ",")), .symbol(UInt8(ascii: ".")),
                .symbol(UInt8(ascii: "[")), .symbol(UInt8(ascii: "]")), .number, .text:
                break
            case .name
            where self[at - 1] == .mark(",") || self[at - 1] == .mark(".")
                || self[at - 1] == .mark("["):
                break
            default: return false
            }
            at += 1
        }
        return false
    }

    // MARK: Commands

    private var namesOnlyDeclaredKeys: Bool {
        for place in tokens.indices {
            switch name(at: place) {
            case nil: continue
            case "redis":
                guard self[place + 1] == .mark("."), let function = name(at: place + 2) else {
                    return false
                }
                if function == "call" || function == "pcall" {
                    guard isDeclared(callAt: place + 3) else { return false }
                }
            case "KEYS": guard isPlainUse(place) else { return false }
            case .some(let name): if Self.hidden.contains(name) { return false }
            }
        }
        return true
    }

    /// Whether the use of KEYS at `place` only reads it.
    private func isPlainUse(_ place: Int) -> Bool {
        if self[place - 1] == .mark("#") { return true }
        if self[place + 1] == .mark("["), let end = endOfBracket(place + 1) {
            return !isAssigned(end - 1)
        }
        let function = name(at: place - 2)
        return (function == "unpack" || function == "ipairs")
            && isSpreadOfKeys(place - 1, end: place + 2)
    }

    /// Whether the tokens from `start` to `end` are exactly `(KEYS)`.
    private func isSpreadOfKeys(_ start: Int, end: Int) -> Bool {
        end == start + 3 && self[start] == .mark("(") && name(at: start + 1) == "KEYS"
            && self[start + 2] == .mark(")")
    }

    /// The position after the bracket that closes the one at `start`.
    private func endOfBracket(_ start: Int) -> Int? {
        var depth = 0
        for place in start..<tokens.count {
            switch tokens[place] {
            case .symbol(UInt8(ascii: "(")), .symbol(UInt8(ascii: "[")), .symbol(UInt8(ascii: "{")):
                depth += 1
            case .symbol(UInt8(ascii: ")")), .symbol(UInt8(ascii: "]")), .symbol(UInt8(ascii: "}")):
                depth -= 1
                if depth == 0 { return place + 1 }
            default: break
            }
        }
        return nil
    }

    private func isDeclared(callAt start: Int) -> Bool {
        guard self[start] == .mark("("), let end = endOfBracket(start) else { return false }
        var words: [Range<Int>] = []
        var from = start + 1
        var place = from
        while place < end {
            if place == end - 1 || tokens[place] == .mark(",") {
                words.append(from..<place)
                from = place + 1
            }
            let opens = [Token.mark("("), .mark("["), .mark("{")].contains(tokens[place])
            place = opens ? endOfBracket(place) ?? end : place + 1
        }
        guard let first = words.first, first.count == 1,
            case .text(let name) = tokens[first.lowerBound],
            let row = CommandTable.row(named: name), let command = row.command,
            row.subcommands.isEmpty, !Self.farReaching.contains(row.name), row.keys.countAt == 0
        else { return false }
        if row.keys.first == 0 { return Self.harmless.contains(command) }
        // The last argument may expand to several values.
        var count = words.count
        if row.keys.last < 0, let last = words.last,
            tokens[last].contains(.mark(")")) || tokens[last].contains(.mark("."))
        {
            let isKeys =
                last.count == 4 && self.name(at: last.lowerBound) == "unpack"
                && isSpreadOfKeys(last.lowerBound + 1, end: last.upperBound)
            guard isKeys, row.keys.step == 1, row.keys.last == -1 else { return false }
            count -= 1
        }
        let last = row.keys.last < 0 ? count - 1 + (row.keys.last + 1) : row.keys.last
        guard last < words.count else { return false }
        for place in stride(from: row.keys.first, through: last, by: max(1, row.keys.step)) {
            guard isDeclaredKey(words[place]) else { return false }
        }
        return true
    }

    private func isDeclaredKey(_ word: Range<Int>) -> Bool {
        if word.count == 1, let name = name(at: word.lowerBound) { return aliases.contains(name) }
        return name(at: word.lowerBound) == "KEYS" && self[word.lowerBound + 1] == .mark("[")
            && endOfBracket(word.lowerBound + 1) == word.upperBound
    }

    // MARK: Tokens

    /// nil: the text cannot be tokenized.
    private static func tokens(of text: [UInt8]) -> [Token]? {
        var tokens: [Token] = []
        var at = 0
        func byte(_ place: Int) -> UInt8 { place < text.count ? text[place] : 0 }
        /// The position after `[[…]]` or `[=[…]=]`; nil: none begins here.
        func endOfLongText(_ start: Int) -> Int?? {
            var level = 0
            while byte(start + 1 + level) == UInt8(ascii: "=") { level += 1 }
            guard byte(start) == UInt8(ascii: "["), byte(start + 1 + level) == UInt8(ascii: "[")
            else { return .some(nil) }
            let close: [UInt8] = [0x5D] + [UInt8](repeating: 0x3D, count: level) + [0x5D]
            var place = start + 2 + level
            while place + close.count <= text.count {
                if text[place..<place + close.count].elementsEqual(close) {
                    return place + close.count
                }
                place += 1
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
                while isWord(byte(at)) || byte(at) == UInt8(ascii: ".") { at += 1 }
                tokens.append(.number)
            case _ where isWord(first):
                let start = at
                while isWord(byte(at)) { at += 1 }
                tokens.append(.name(String(decoding: text[start..<at], as: UTF8.self)))
            default:
                tokens.append(.symbol(first))
                at += 1
            }
        }
        return tokens
    }

    private static func isWord(_ byte: UInt8) -> Bool {
        switch byte {
        case 0x30...0x39, 0x41...0x5A, 0x61...0x7A, 0x5F: true
        default: false
        }
    }
}
