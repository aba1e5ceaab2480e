/// A command's syntax line, parsed into the tree of arguments that COMMAND DOCS returns.
///
/// The readable line (`key value [NX|XX] [EX seconds|KEEPTTL]`) is the only source. Brackets mark
/// optional parts and bars separate alternatives. Words in capitals are keywords, and other words
/// are placeholders. `name [name ...]` means one or more.
public struct CommandArgument: Equatable, Sendable {
    public enum Kind: String, Sendable {
        case string, integer, double, key, pattern
        case unixTime = "unix-time"
        case pureToken = "pure-token"
        case oneOf = "oneof"
        case block
    }

    public var name: String
    public var kind: Kind
    /// The keyword before the argument, or the argument itself if it is only a keyword.
    public var token: String? = nil
    public var isOptional = false
    public var isMultiple = false
    public var parts: [CommandArgument] = []

    public static func parse(syntax: String) -> [CommandArgument] {
        var reader = Reader(Array(syntax.utf8))
        return reader.parseSequence(isInside: false)
    }

    private struct Reader {
        let text: [UInt8]
        var at = 0

        init(_ text: [UInt8]) { self.text = text }

        /// Parses arguments and their alternatives, up to the closing bracket or the end of the
        /// text.
        mutating func parseSequence(isInside: Bool) -> [CommandArgument] {
            var arguments: [CommandArgument] = []
            while at < text.count, text[at] != UInt8(ascii: "]") {
                if text[at] == 0x20 {
                    at += 1
                    continue
                }
                if text[at] == UInt8(ascii: "[") {
                    at += 1
                    let inner = parseSequence(isInside: true)
                    at += 1
                    add(optional: inner, to: &arguments)
                    continue
                }
                if rest.starts(with: Array("...".utf8)) {
                    at += 3
                    // The parser of the enclosing bracket marks the repetition.
                    arguments.append(CommandArgument(name: "...", kind: .pureToken))
                    continue
                }
                var choices = [parseChoice()]
                while at < text.count, text[at] == UInt8(ascii: "|") {
                    at += 1
                    choices.append(parseChoice())
                }
                arguments.append(
                    choices.count == 1
                        ? choices[0]
                        : CommandArgument(
                            name: CommandArgument.name(ofChoice: choices), kind: .oneOf,
                            parts: choices))
            }
            return arguments
        }

        private var rest: ArraySlice<UInt8> { text[at...] }

        private mutating func readToken() -> String {
            let start = at
            while at < text.count, ![0x20, 0x5B, 0x5D, 0x7C].contains(text[at]) { at += 1 }
            return String(decoding: text[start..<at], as: UTF8.self)
        }

        /// Parses a keyword, a placeholder, or a keyword with its placeholders.
        private mutating func parseChoice() -> CommandArgument {
            let token = readToken()
            guard CommandArgument.isKeyword(token) else {
                return CommandArgument(name: token, kind: CommandArgument.kind(of: token))
            }
            var names: [String] = []
            while at + 1 < text.count, text[at] == 0x20, text[at + 1] != UInt8(ascii: "[") {
                let before = at
                at += 1
                let next = self.readToken()
                if next.isEmpty || CommandArgument.isKeyword(next) || next == "..." {
                    at = before
                    break
                }
                names.append(next)
            }
            if names.isEmpty {
                return CommandArgument(name: token.lowercased(), kind: .pureToken, token: token)
            }
            if names.count == 1 {
                return CommandArgument(
                    name: names[0], kind: CommandArgument.kind(of: names[0]), token: token)
            }
            return CommandArgument(
                name: token.lowercased(), kind: .block, token: token,
                parts: names.map { CommandArgument(name: $0, kind: CommandArgument.kind(of: $0)) })
        }

        private func add(
            optional inner: [CommandArgument], to arguments: inout [CommandArgument]
        ) {
            guard inner.last?.name == "..." else {
                if inner.count == 1 {
                    var only = inner[0]
                    only.isOptional = true
                    arguments.append(only)
                } else if !inner.isEmpty {
                    var block = CommandArgument(name: inner[0].name, kind: .block, parts: inner)
                    block.isOptional = true
                    arguments.append(block)
                }
                return
            }
            // `a b [a b ...]`: the arguments before the bracket occur once or more.
            let repeated = inner.count - 1
            guard repeated > 0, arguments.count >= repeated else { return }
            if repeated == 1 {
                arguments[arguments.count - 1].isMultiple = true
                return
            }
            let parts = Array(arguments.suffix(repeated))
            arguments.removeLast(repeated)
            var block = CommandArgument(name: "data", kind: .block, parts: parts)
            block.isMultiple = true
            arguments.append(block)
        }
    }

    private static func isKeyword(_ text: String) -> Bool {
        !text.isEmpty && text.utf8.allSatisfy { (0x41...0x5A).contains($0) || $0 == 0x2D }
    }

    private static func name(ofChoice choices: [CommandArgument]) -> String {
        let names = choices.map(\.name)
        if names.contains("seconds") || names.contains("milliseconds") { return "expiration" }
        if names == ["nx", "xx"] || names.contains("gt") { return "condition" }
        if names == ["left", "right"] { return "where" }
        return names.joined(separator: "-or-")
    }

    private static func kind(of name: String) -> Kind {
        switch name {
        case "key", "newkey", "source", "destination": .key
        case "pattern": .pattern
        case "unix-time-seconds", "unix-time-milliseconds": .unixTime
        case "seconds", "milliseconds", "index", "count", "start", "stop", "end", "offset",
            "increment", "decrement", "destination-db", "cursor", "rank", "num-matches", "len",
            "numreplicas", "timeout", "protover", "client-id", "slot", "port", "numkeys",
            "numfields":
            .integer
        default: .string
        }
    }
}
