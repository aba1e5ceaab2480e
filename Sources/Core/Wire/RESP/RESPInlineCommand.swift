import Safety

/// A line of arguments with Redis' quoting, as people type it: `SET "a key" 'it\'s'`.
///
/// In double quotes, `\n \r \t \b \a \xHH` mean the same as in C, and a backslash makes any other
/// character literal. In single quotes only `\'` is special. A closing quote must be followed by a
/// space or the end of the line.
public enum RESPInlineCommand {
    /// Splits a line and copies its parts into `arguments`. Returns false for an unclosed quote.
    public static func split(_ line: RawSpan, into arguments: inout RESPArgumentRanges) -> Bool {
        arguments.removeAll()
        arguments.reserveInlineBytes(line.count)
        var written = 0
        var at = 0
        while true {
            while at < line.count, isSpace(line[at]) { at += 1 }
            guard at < line.count, line[at] != 0 else { return true }
            let start = written
            var isOpen = true
            while isOpen, at < line.count {
                let byte = line[at]
                switch byte {
                case UInt8(ascii: "\""), UInt8(ascii: "'"):
                    guard
                        let end = readQuoted(
                            line, from: at + 1, quote: byte, into: &arguments, written: &written)
                    else { return false }
                    at = end
                    isOpen = false
                    if at < line.count, !isSpace(line[at]) { return false }
                case 0x20, 0x0A, 0x0D, 0x09, 0x00: isOpen = false
                default:
                    arguments.setInlineByte(byte, at: written)
                    written += 1
                    at += 1
                }
            }
            arguments.append(start: start, length: written - start)
        }
    }

    /// Reads a quoted argument and returns the offset after the closing quote.
    private static func readQuoted(
        _ line: RawSpan, from start: Int, quote: UInt8,
        into arguments: inout RESPArgumentRanges, written: inout Int
    ) -> Int? {
        var at = start
        func put(_ byte: UInt8) {
            arguments.setInlineByte(byte, at: written)
            written += 1
        }
        while at < line.count {
            let byte = line[at]
            if byte == 0 { return nil }
            if byte == quote { return at + 1 }
            guard byte == UInt8(ascii: "\\"), at + 1 < line.count else {
                put(byte)
                at += 1
                continue
            }
            let next = line[at + 1]
            if quote == UInt8(ascii: "'") {
                if next == quote {
                    put(quote)
                    at += 2
                } else {
                    put(byte)
                    at += 1
                }
                continue
            }
            if next == UInt8(ascii: "x"), at + 3 < line.count,
                case let high = ByteScan.hexValue(line[at + 2]), high < 16,
                case let low = ByteScan.hexValue(line[at + 3]), low < 16
            {
                put(high << 4 | low)
                at += 4
                continue
            }
            switch next {
            case UInt8(ascii: "n"): put(0x0A)
            case UInt8(ascii: "r"): put(0x0D)
            case UInt8(ascii: "t"): put(0x09)
            case UInt8(ascii: "b"): put(0x08)
            case UInt8(ascii: "a"): put(0x07)
            default: put(next)
            }
            at += 2
        }
        return nil
    }

    /// C's `isspace`.
    @inline(__always)
    private static func isSpace(_ byte: UInt8) -> Bool {
        byte == 0x20 || (byte >= 0x09 && byte <= 0x0D)
    }
}
