import NodeAccess
import Options

/// Parses option values. Parsing is strict: invalid text is refused, not guessed at.
enum OptionValues {
    /// `10` and `10s`, `1.5s`, `500ms`, `2m`, `1h`. Unlike the server, it takes `.5` and rounds.
    static func parseMilliseconds(_ text: String) -> Int? {
        let scales = [("ms", 1.0), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("", 1000)]
        for (unit, scale) in scales where text.hasSuffix(unit) {
            let digits = text.dropLast(unit.count)
            guard digits.allSatisfy({ $0.isASCII && ($0.isNumber || $0 == ".") }),
                let value = Double(digits), value * scale < 1e12
            else { return nil }
            return Int((value * scale).rounded())
        }
        return nil
    }

    /// `100`, `4KiB`, `1MiB`, and the same with a bare letter.
    static func parseBytes(_ text: String) -> Int? {
        let unit = text.drop(while: \.isNumber).lowercased()
        return ["", "b", "k", "kib", "m", "mib"].contains(unit)
            ? ValueText.parseByteSize(text) : nil
    }

    /// Whether the text is valid in a request line or a header: printable, one line, not empty.
    static func isPrintableLine(_ text: String) -> Bool {
        !text.isEmpty && text.utf8.allSatisfy { $0 >= 0x20 && $0 != 0x7F }
    }

    /// The name of a header line, in lower case.
    static func headerName(_ line: String) -> String { line.prefix { $0 != ":" }.lowercased() }

    static func parsePort(_ text: some StringProtocol) -> UInt16? {
        guard let number = ValueText.parseWholeNumber(text), number > 0 else { return nil }
        return UInt16(exactly: number)
    }

    /// `host:port` with an optional scheme and path.
    static func parseTarget(_ text: String, into settings: inout Settings) -> Bool {
        var rest = text[...]
        if rest.hasPrefix("http://") {
            rest = rest.dropFirst(7)
            settings.port = 80
            settings.hasPort = true
        } else if rest.hasPrefix("https://") {
            rest = rest.dropFirst(8)
            settings.port = 443
            settings.hasPort = true
            settings.usesTLS = true
            settings.tlsOptions.check = .always
        }
        if let slash = rest.firstIndex(of: "/") {
            let path = String(rest[slash...])
            guard isPrintableLine(path), !path.contains(" ") else { return false }
            settings.path = path == "/" && settings.command != .get ? nil : path
            rest = rest[..<slash]
        }
        if rest.hasPrefix("[") {
            guard let close = rest.firstIndex(of: "]") else { return false }
            settings.host = String(rest[rest.index(after: rest.startIndex)..<close])
            rest = rest[rest.index(after: close)...]
        } else {
            let host = rest.prefix { $0 != ":" }
            if !host.isEmpty { settings.host = String(host) }
            rest = rest[host.endIndex...]
        }
        // Errors and reports show the host.
        guard !settings.host.contains("@"), Redaction.argument(settings.host) == settings.host
        else { return false }
        if rest.isEmpty { return !settings.host.isEmpty }
        guard rest.hasPrefix(":"), let port = parsePort(rest.dropFirst()) else { return false }
        settings.port = port
        settings.hasPort = true
        return isPrintableLine(settings.host) && !settings.host.contains(" ")
    }

    static func quoted(_ text: String) -> String {
        "\"\(printable(Redaction.argument(text), lengthMax: 80))\""
    }

    /// Text from the outside, without the control characters that a terminal would obey.
    static func printable(_ text: String, lengthMax: Int) -> String {
        let safe = text.unicodeScalars.prefix(lengthMax).map {
            $0.value < 0x20 || (0x7F...0x9F).contains($0.value) ? "?" : String($0)
        }
        return safe.joined() + (text.unicodeScalars.count > lengthMax ? "…" : "")
    }
}
