/// JSON, as far as results need it: written by `--json`, read back by `--compare`.
indirect enum JSONValue: Equatable {
    case null
    case bool(Bool)
    case number(Double)
    case string(String)
    case array([JSONValue])
    /// In the order of writing, so that a result reads the same each time.
    case object([(String, JSONValue)])

    static func == (a: JSONValue, b: JSONValue) -> Bool { a.text == b.text }

    static func count(_ value: UInt64) -> JSONValue { .number(Double(value)) }

    static func optional(_ value: Double?) -> JSONValue { value.map { .number($0) } ?? .null }

    static func optional(_ text: String?) -> JSONValue { text.map { .string($0) } ?? .null }

    static func milliseconds(ns: Double?) -> JSONValue { optional(ns.map { $0.rounded() / 1e6 }) }

    subscript(name: String) -> JSONValue? {
        guard case .object(let fields) = self else { return nil }
        return fields.first { $0.0 == name }?.1
    }

    var fields: [(String, JSONValue)] {
        guard case .object(let fields) = self else { return [] }
        return fields
    }

    var elements: [JSONValue] {
        guard case .array(let elements) = self else { return [] }
        return elements
    }

    var number: Double? {
        guard case .number(let value) = self else { return nil }
        return value
    }

    var string: String? {
        guard case .string(let value) = self else { return nil }
        return value
    }

    // MARK: Writing

    var text: String {
        switch self {
        case .null: return "null"
        case .bool(let value): return value ? "true" : "false"
        case .number(let value):
            guard value.isFinite else { return "null" }
            return value == value.rounded() && abs(value) < 0x1p53
                ? String(Int64(value)) : String(value)
        case .string(let value): return Self.quoted(value)
        case .array(let values): return "[" + values.map(\.text).joined(separator: ",") + "]"
        case .object(let fields):
            return "{"
                + fields.map { Self.quoted($0.0) + ":" + $0.1.text }.joined(separator: ",") + "}"
        }
    }

    private static func quoted(_ text: String) -> String {
        var quoted = "\""
        for scalar in text.unicodeScalars {
            switch scalar {
            case "\"", "\\": quoted += "\\" + String(scalar)
            case _ where scalar.value < 0x20:
                let digits = String(scalar.value, radix: 16)
                quoted += "\\u" + String(repeating: "0", count: 4 - digits.count) + digits
            default: quoted.unicodeScalars.append(scalar)
            }
        }
        return quoted + "\""
    }

    // MARK: Reading

    /// Results nest a few levels deep; a file that nests deeper is not a result file.
    private static let depthMax = 32

    /// The value, or nil when the text is not JSON from end to end.
    static func parse(_ bytes: [UInt8]) -> JSONValue? {
        var rest = bytes[...]
        guard let value = parseValue(&rest, depth: 0) else { return nil }
        skipSpace(&rest)
        return rest.isEmpty ? value : nil
    }

    private static func parseValue(_ rest: inout ArraySlice<UInt8>, depth: Int) -> JSONValue? {
        guard depth < depthMax else { return nil }
        skipSpace(&rest)
        switch rest.first {
        case UInt8(ascii: "{"): return parseObject(&rest, depth: depth)
        case UInt8(ascii: "["): return parseArray(&rest, depth: depth)
        case UInt8(ascii: "\""): return parseString(&rest).map { .string($0) }
        default: break
        }
        for (keyword, value) in [
            ("null", JSONValue.null), ("true", .bool(true)), ("false", .bool(false)),
        ]
        where rest.starts(with: keyword.utf8) {
            rest = rest.dropFirst(keyword.utf8.count)
            return value
        }
        let digits = rest.prefix { "+-.eE0123456789".utf8.contains($0) }
        guard let number = Double(String(decoding: digits, as: UTF8.self)) else { return nil }
        rest = rest.dropFirst(digits.count)
        return number.isFinite ? .number(number) : .null
    }

    private static func parseObject(_ rest: inout ArraySlice<UInt8>, depth: Int) -> JSONValue? {
        var fields: [(String, JSONValue)] = []
        rest.removeFirst()
        if consume(UInt8(ascii: "}"), from: &rest) { return .object([]) }
        while true {
            skipSpace(&rest)
            guard rest.first == UInt8(ascii: "\""), let name = parseString(&rest),
                consume(UInt8(ascii: ":"), from: &rest),
                let value = parseValue(&rest, depth: depth + 1)
            else { return nil }
            fields.append((name, value))
            if consume(UInt8(ascii: "}"), from: &rest) { return .object(fields) }
            guard consume(UInt8(ascii: ","), from: &rest) else { return nil }
        }
    }

    private static func parseArray(_ rest: inout ArraySlice<UInt8>, depth: Int) -> JSONValue? {
        var values: [JSONValue] = []
        rest.removeFirst()
        if consume(UInt8(ascii: "]"), from: &rest) { return .array([]) }
        while true {
            guard let value = parseValue(&rest, depth: depth + 1) else { return nil }
            values.append(value)
            if consume(UInt8(ascii: "]"), from: &rest) { return .array(values) }
            guard consume(UInt8(ascii: ","), from: &rest) else { return nil }
        }
    }

    private static func parseString(_ rest: inout ArraySlice<UInt8>) -> String? {
        var bytes: [UInt8] = []
        rest.removeFirst()
        while let byte = rest.popFirst() {
            if byte == UInt8(ascii: "\"") { return String(decoding: bytes, as: UTF8.self) }
            guard byte == UInt8(ascii: "\\") else {
                bytes.append(byte)
                continue
            }
            switch rest.popFirst() {
            case UInt8(ascii: "n"): bytes.append(0x0A)
            case UInt8(ascii: "t"): bytes.append(0x09)
            case UInt8(ascii: "r"): bytes.append(0x0D)
            case UInt8(ascii: "u"):
                let digits = String(decoding: rest.prefix(4), as: UTF8.self)
                guard digits.count == 4, let code = UInt32(digits, radix: 16),
                    let scalar = Unicode.Scalar(code)
                else { return nil }
                bytes += Array(String(scalar).utf8)
                rest = rest.dropFirst(4)
            case let other?: bytes.append(other)
            case nil: return nil
            }
        }
        return nil
    }

    private static func skipSpace(_ rest: inout ArraySlice<UInt8>) {
        rest = rest.drop { $0 == 0x20 || $0 == 0x0A || $0 == 0x0D || $0 == 0x09 }
    }

    private static func consume(_ byte: UInt8, from rest: inout ArraySlice<UInt8>) -> Bool {
        skipSpace(&rest)
        guard rest.first == byte else { return false }
        rest.removeFirst()
        return true
    }
}
