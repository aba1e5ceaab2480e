import Wire

/// Splits a typed line into the arguments of a command.
///
/// The rules are redis-cli's: arguments stand between blanks; `"…"` may hold blanks and the escapes
/// `\n \r \t \b \a \\ \" \xFF`; `'…'` is literal except for `\'`. A closing quote has to be
/// followed by a blank or the end.
enum CommandTokenizer {
    enum Split: Equatable {
        case arguments([[UInt8]])
        /// A quote is open at the end.
        case openQuote
        /// Something other than a blank follows a closing quote.
        case invalid
    }

    static func split(_ line: [UInt8]) -> Split {
        var arguments: [[UInt8]] = []
        var at = 0
        while true {
            while at < line.count, isBlank(line[at]) { at += 1 }
            guard at < line.count else { return .arguments(arguments) }
            var argument: [UInt8] = []
            scanning: while at < line.count, !isBlank(line[at]) {
                let quote = line[at]
                guard quote == UInt8(ascii: "\"") || quote == UInt8(ascii: "'") else {
                    argument.append(quote)
                    at += 1
                    continue
                }
                at += 1
                while true {
                    guard at < line.count else { return .openQuote }
                    if line[at] == quote {
                        at += 1
                        guard at == line.count || isBlank(line[at]) else { return .invalid }
                        break scanning
                    }
                    at += appendCharacter(from: line, at: at, in: quote, to: &argument)
                }
            }
            arguments.append(argument)
        }
    }

    /// Appends the character at `at`, which may be an escape. Returns the number of bytes consumed.
    private static func appendCharacter(
        from line: [UInt8], at: Int, in quote: UInt8, to argument: inout [UInt8]
    ) -> Int {
        guard line[at] == UInt8(ascii: "\\"), at + 1 < line.count else {
            argument.append(line[at])
            return 1
        }
        let next = line[at + 1]
        if quote == UInt8(ascii: "'") {
            argument.append(next == quote ? quote : line[at])
            return next == quote ? 2 : 1
        }
        if next == UInt8(ascii: "x"), at + 3 < line.count, let high = line[at + 2].hexDigit,
            let low = line[at + 3].hexDigit
        {
            argument.append(high << 4 | low)
            return 4
        }
        switch next {
        case UInt8(ascii: "n"): argument.append(0x0A)
        case UInt8(ascii: "r"): argument.append(0x0D)
        case UInt8(ascii: "t"): argument.append(0x09)
        case UInt8(ascii: "b"): argument.append(0x08)
        case UInt8(ascii: "a"): argument.append(0x07)
        default: argument.append(next)
        }
        return 2
    }

    static func isBlank(_ byte: UInt8) -> Bool { byte == 0x20 || (byte >= 0x09 && byte <= 0x0D) }

    /// Quotes the bytes as redis-cli does, and escapes everything except printable ASCII.
    static func quoted(_ bytes: [UInt8]) -> [UInt8] {
        var text: [UInt8] = [UInt8(ascii: "\"")]
        for byte in bytes {
            switch byte {
            case UInt8(ascii: "\\"), UInt8(ascii: "\""): text += [UInt8(ascii: "\\"), byte]
            case 0x0A: text += Array("\\n".utf8)
            case 0x0D: text += Array("\\r".utf8)
            case 0x09: text += Array("\\t".utf8)
            case 0x07: text += Array("\\a".utf8)
            case 0x08: text += Array("\\b".utf8)
            case 0x20...0x7E: text.append(byte)
            default:
                let digits = Array("0123456789abcdef".utf8)
                text += Array("\\x".utf8) + [digits[Int(byte >> 4)], digits[Int(byte & 15)]]
            }
        }
        return text + [UInt8(ascii: "\"")]
    }

    /// Splits a text into one command per line. A line break within quotes is part of an argument.
    static func splitCommands(in text: [UInt8]) -> [[UInt8]] {
        var commands: [[UInt8]] = []
        var pending: [UInt8] = []
        for line in text.split(separator: 0x0A, omittingEmptySubsequences: false) {
            if !pending.isEmpty { pending.append(0x0A) }
            pending += line
            if split(pending) == .openQuote { continue }
            if !pending.allSatisfy(isBlank) { commands.append(pending) }
            pending = []
        }
        if !pending.isEmpty { commands.append(pending) }
        return commands
    }
}
