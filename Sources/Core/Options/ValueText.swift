/// Values as people write them: `8MiB`, `1.5s`, `500`.
///
/// Reading is strict. A number that overflows, a unit nobody defined or a stray space is a bad
/// value, never a guess: a timeout read as zero or a size read a thousand times too small would
/// be found in production.
public enum ValueText {
    /// All units are binary, however they are spelled: 1GB is 1GiB, as in Redis. A user who meant
    /// powers of 1000 gets a little more.
    private static let sizeUnits: [(names: [String], shift: Int)] = [
        (["tib", "tb", "t"], 40), (["gib", "gb", "g"], 30), (["mib", "mb", "m"], 20),
        (["kib", "kb", "k"], 10),
        (["b", ""], 0),
    ]

    private static let timeUnits: [(name: String, ms: Int)] = [
        ("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000), ("", 1000),
    ]

    /// Links are sold in powers of 1000.
    private static let bitUnits = ["kbit": 1000, "mbit": 1_000_000, "gbit": 1_000_000_000]

    /// Further decimals would add less than a millisecond or a bit in every unit above.
    private static let fractionDigitsMax = 9

    public static func parseWholeNumber(_ text: some StringProtocol) -> Int? {
        guard !text.isEmpty, text.utf8.allSatisfy({ (0x30...0x39).contains($0) }) else {
            return nil
        }
        return Int(text)
    }

    public static func parseByteSize(_ text: String) -> Int? {
        let (digits, unit) = splitNumberAndUnit(text)
        guard let number = parseWholeNumber(digits),
            let shift = sizeUnits.first(where: { $0.names.contains(unit.lowercased()) })?.shift
        else { return nil }
        let (product, overflow) = number.multipliedReportingOverflow(by: 1 << shift)
        return overflow ? nil : product
    }

    static func parseDurationMs(_ text: String) -> Int? {
        let (number, unit) = splitNumberAndUnit(text)
        guard let scale = timeUnits.first(where: { $0.name == unit })?.ms else { return nil }
        return parseDecimal(number, times: scale)
    }

    /// Bits a second: `100Mbit`, `100Mbit/s` or `100Mbps`. `MBps` would be bytes.
    static func parseBitRate(_ text: String) -> Int? {
        let (number, unit) = splitNumberAndUnit(text)
        var name = unit.hasSuffix("/s") ? unit.dropLast(2) : unit
        if unit.hasSuffix("bps") { name = unit.dropLast(3) + "bit" }
        return bitUnits[name.lowercased()].flatMap { parseDecimal(number, times: $0) }
    }

    private static func parseDecimal(_ number: Substring, times scale: Int) -> Int? {
        let pieces = number.split(separator: ".", omittingEmptySubsequences: false)
        guard pieces.count <= 2, let first = pieces.first, let units = parseWholeNumber(first)
        else {
            return nil
        }
        var fraction = 0
        if pieces.count == 2 {
            guard pieces[1].utf8.count <= fractionDigitsMax,
                let digits = parseWholeNumber(pieces[1])
            else {
                return nil
            }
            var divisor = 1
            for _ in pieces[1].utf8 { divisor *= 10 }
            fraction = digits * scale / divisor
        }
        let (product, overflow) = units.multipliedReportingOverflow(by: scale)
        let (sum, carried) = product.addingReportingOverflow(fraction)
        return overflow || carried ? nil : sum
    }

    /// The shortest exact spelling, for ranges and the start-up report.
    static func formatSize(_ bytes: Int) -> String {
        for (names, shift) in [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)]
        where bytes != 0 && bytes % (1 << shift) == 0 { return "\(bytes >> shift)\(names)" }
        return "\(bytes)"
    }

    static func formatDuration(_ ms: Int) -> String {
        for (name, scale) in [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000)]
        where ms != 0 && ms % scale == 0 { return "\(ms / scale)\(name)" }
        return ms == 0 ? "0s" : "\(ms)ms"
    }

    static func formatAlternatives(_ choices: [String]) -> String {
        guard let last = choices.last, choices.count > 1 else { return choices.joined() }
        return choices.dropLast().joined(separator: ", ") + " or " + last
    }

    /// Quotes text for a message: one short line of printable characters, without secrets.
    static func quoted(_ text: String) -> String {
        let shownMax = 80
        var shown = ""
        for (count, scalar) in Redaction.argument(text).unicodeScalars.enumerated() {
            if count == shownMax {
                shown += "…"
                break
            }
            switch scalar.properties.generalCategory {
            case .control, .format, .lineSeparator, .paragraphSeparator, .surrogate:
                shown += "\\u{\(String(scalar.value, radix: 16))}"
            default:
                shown.unicodeScalars.append(scalar)
            }
        }
        return "\"\(shown)\""
    }

    /// Splits the text into its leading number (digits and dots) and the unit.
    private static func splitNumberAndUnit(_ text: String) -> (number: Substring, unit: Substring) {
        let end =
            text.firstIndex { !($0 == "." || ($0.isASCII && $0.isNumber)) } ?? text.endIndex
        return (text[..<end], text[end...])
    }
}
