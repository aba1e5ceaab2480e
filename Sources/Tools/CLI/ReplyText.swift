import Wire

/// Formats a reply byte for byte as redis-cli does.
struct ReplyText {
    enum Format: Equatable, Sendable {
        /// For people: types are shown, strings are quoted, nested values are indented.
        case standard
        /// For programs: values and line ends, nothing else.
        case raw
        case csv
        case json
    }

    private var text: [UInt8] = []

    /// `isPlain` is for replies that are a page of text in themselves, such as INFO's.
    static func render(_ value: RESPValue, as format: Format, isPlain: Bool = false) -> [UInt8] {
        var out = ReplyText()
        switch format {
        case _ where isPlain && format != .json: out.appendRaw(value)
        case .standard: out.appendStandard(value, indent: 0)
        case .raw:
            out.appendRaw(value)
            out.add("\n")
        case .csv:
            out.appendCSV(value)
            out.add("\n")
        case .json:
            out.appendJSON(value)
            out.add("\n")
        }
        return out.text
    }

    private mutating func add(_ part: String) { text += Array(part.utf8) }
    private mutating func add(_ part: [UInt8]) { text += part }

    // MARK: For people

    private mutating func appendStandard(_ value: RESPValue, indent: Int) {
        switch value {
        case .error(let bytes):
            add("(error) ")
            add(bytes)
            add("\n")
        case .simple(let bytes):
            add(bytes)
            add("\n")
        case .integer(let number): add("(integer) \(number)\n")
        case .double(_, let digits):
            add("(double) ")
            add(digits)
            add("\n")
        case .bulk(let bytes):
            add(CommandTokenizer.quoted(bytes))
            add("\n")
        case .verbatim(_, let bytes):
            add(bytes)
            add("\n")
        case .null: add("(nil)\n")
        case .boolean(let isTrue): add(isTrue ? "(true)\n" : "(false)\n")
        case .bigNumber(let digits):
            add(digits)
            add("\n")
        case .array(let items):
            appendItems(items, mark: ")", empty: "(empty array)\n", indent: indent)
        case .set(let items): appendItems(items, mark: "~", empty: "(empty set)\n", indent: indent)
        case .push(let items):
            appendItems(items, mark: ")", empty: "(empty push)\n", indent: indent)
        case .map(let pairs): appendPairs(pairs, empty: "(empty hash)\n", indent: indent)
        case .attribute(let pairs, let of):
            add("|")
            appendPairs(pairs, empty: "(empty attribute)\n", indent: indent + 1)
            add(spaces(indent))
            appendStandard(of, indent: indent)
        }
    }

    private mutating func appendItems(
        _ items: [RESPValue], mark: String, empty: String, indent: Int
    ) {
        guard !items.isEmpty else { return add(empty) }
        let width = "\(items.count)".utf8.count
        for (at, item) in items.enumerated() {
            appendRowLabel(at: at, mark: mark, width: width, indent: indent)
            appendStandard(item, indent: indent + width + 2)
        }
    }

    private mutating func appendPairs(
        _ pairs: [(RESPValue, RESPValue)], empty: String, indent: Int
    ) {
        guard !pairs.isEmpty else { return add(empty) }
        let width = "\(pairs.count)".utf8.count
        for (at, pair) in pairs.enumerated() {
            appendRowLabel(at: at, mark: "#", width: width, indent: indent)
            appendStandard(pair.0, indent: indent + width + 2)
            if text.last == 0x0A { text.removeLast() }
            add(" => ")
            let start = text.count
            appendStandard(pair.1, indent: indent + width + 2)
            // A value with several rows begins on a new row.
            if pair.1.isAggregate, text[start...].dropLast().contains(0x0A) {
                text.insert(contentsOf: Array(("\n" + spaces(indent + width + 2)).utf8), at: start)
            }
        }
    }

    private mutating func appendRowLabel(at: Int, mark: String, width: Int, indent: Int) {
        let number = "\(at + 1)"
        add(spaces((at == 0 ? 0 : indent) + width - number.utf8.count))
        add(number + mark + " ")
    }

    private func spaces(_ count: Int) -> String { String(repeating: " ", count: count) }

    // MARK: For programs

    private mutating func appendRaw(_ value: RESPValue) {
        switch value {
        case .null: break
        case .error(let bytes):
            add(bytes)
            add("\n")
        case .simple(let bytes), .bulk(let bytes), .verbatim(_, let bytes), .bigNumber(let bytes),
            .double(_, let bytes):
            add(bytes)
        case .boolean(let isTrue): add(isTrue ? "(true)" : "(false)")
        case .integer(let number): add("\(number)")
        case .array(let items), .set(let items), .push(let items):
            for (at, item) in items.enumerated() {
                if at > 0 { add("\n") }
                appendRaw(item)
            }
        case .map(let pairs):
            for (at, pair) in pairs.enumerated() {
                if at > 0 { add("\n") }
                appendRaw(pair.0)
                add(" ")
                appendRaw(pair.1)
            }
        case .attribute(_, let of): appendRaw(of)
        }
    }

    private mutating func appendCSV(_ value: RESPValue) {
        switch value {
        case .error(let bytes):
            add("ERROR,")
            add(CommandTokenizer.quoted(bytes))
        case .simple(let bytes): add(CommandTokenizer.quoted(bytes))
        case .integer(let number): add("\(number)")
        case .double(_, let digits), .bigNumber(let digits): add(digits)
        case .bulk(let bytes), .verbatim(_, let bytes): add(CommandTokenizer.quoted(bytes))
        case .null: add("NULL")
        case .boolean(let isTrue): add(isTrue ? "true" : "false")
        case .array(let items), .set(let items), .push(let items):
            for (at, item) in items.enumerated() {
                if at > 0 { add(",") }
                appendCSV(item)
            }
        case .map(let pairs):
            for (at, pair) in pairs.enumerated() {
                if at > 0 { add(",") }
                appendCSV(pair.0)
                add(",")
                appendCSV(pair.1)
            }
        case .attribute(_, let of): appendCSV(of)
        }
    }

    // MARK: JSON

    private mutating func appendJSON(_ value: RESPValue) {
        switch value {
        case .null: add("null")
        case .error(let bytes):
            add("{\"error\":")
            appendJSONString(bytes)
            add("}")
        case .simple(let bytes), .bulk(let bytes), .verbatim(_, let bytes): appendJSONString(bytes)
        case .bigNumber(let digits): add(digits)
        case .double(let number, let digits):
            if number.isFinite { add(digits) } else { appendJSONString(digits) }
        case .boolean(let isTrue): add(isTrue ? "true" : "false")
        case .integer(let number): add("\(number)")
        case .array(let items), .set(let items), .push(let items):
            add("[")
            for (at, item) in items.enumerated() {
                if at > 0 { add(",") }
                appendJSON(item)
            }
            add("]")
        case .map(let pairs):
            add("{")
            for (at, pair) in pairs.enumerated() {
                if at > 0 { add(",") }
                switch pair.0 {
                case .simple(let bytes), .bulk(let bytes): appendJSONString(bytes)
                default: appendJSONString(Self.render(pair.0, as: .raw).dropLast().map(\.self))
                }
                add(":")
                appendJSON(pair.1)
            }
            add("}")
        case .attribute(_, let of): appendJSON(of)
        }
    }

    /// Invalid UTF-8 is escaped as in a quoted string, byte by byte.
    private mutating func appendJSONString(_ bytes: [UInt8]) {
        guard String(validating: bytes, as: UTF8.self) != nil else {
            return appendJSONString(Array(CommandTokenizer.quoted(bytes).dropFirst().dropLast()))
        }
        add("\"")
        for byte in bytes {
            switch byte {
            case UInt8(ascii: "\""), UInt8(ascii: "\\"): text += [UInt8(ascii: "\\"), byte]
            case 0x0A: add("\\n")
            case 0x0D: add("\\r")
            case 0x09: add("\\t")
            case ..<0x20:
                let digits = Array("0123456789abcdef".utf8)
                add("\\u00")
                text += [digits[Int(byte >> 4)], digits[Int(byte & 15)]]
            default: text.append(byte)
            }
        }
        add("\"")
    }
}

extension RESPValue {
    fileprivate var isAggregate: Bool {
        switch self {
        case .array, .set, .push, .map: true
        default: false
        }
    }
}
