import Wire

/// The text of one valid JSON value.
public struct JSONText: Equatable, Sendable {
    public let bytes: [UInt8]

    public static let null = JSONText(valid: Array("null".utf8))
    public static let emptyObject = JSONText(valid: Array("{}".utf8))

    init(valid: [UInt8]) { bytes = valid }

    /// Nil if the bytes are not JSON.
    public init?(parsing text: [UInt8]) {
        guard unsafe text.withUnsafeBytes({ unsafe JSONValidator.validate($0) }) == .valid else {
            return nil
        }
        bytes = Array(text.drop { $0 <= 0x20 })
    }

    public init(string: some Sequence<UInt8>) { bytes = LooseText.quoted(Array(string)) }

    public init(_ number: Int) { bytes = Array("\(number)".utf8) }

    public init(array: [JSONText]) {
        bytes = [0x5B] + array.map(\.bytes).joined(separator: [0x2C]) + [0x5D]
    }

    public init(fields: [(name: [UInt8], value: JSONText)]) {
        // `joined` would copy a long event byte by byte.
        var text: [UInt8] = [0x7B]
        for field in fields {
            if text.count > 1 { text.append(0x2C) }
            text += LooseText.quoted(field.name)
            text.append(0x3A)
            text += field.value.bytes
        }
        bytes = text + [0x7D]
    }

    /// An object. Fields that are nil are left out.
    public init(_ fields: KeyValuePairs<String, JSONText?>) {
        self.init(fields: fields.compactMap { name, value in value.map { (Array(name.utf8), $0) } })
    }

    /// Nil unless this is an object that has the field exactly once.
    public subscript(name: StaticString) -> JSONText? { Self.field(name, of: bytes) }

    /// The same for a text that may be nested more deeply than a value, or may not be JSON.
    public static func field(_ name: StaticString, of text: [UInt8]) -> JSONText? {
        let found = unsafe text.withUnsafeBytes { unsafe JSONScanner.find(name, in: $0) }
        guard case .found(let range) = found else { return nil }
        return JSONText(valid: Array(text[range]))
    }

    /// The characters, if this is a string.
    public var string: [UInt8]? {
        guard bytes.first == 0x22 else { return nil }
        let quoted = Array(bytes.dropLast(bytes.reversed().prefix { $0 <= 0x20 }.count))
        var decoded = quoted
        let count = unsafe quoted.withUnsafeBytes { raw in
            unsafe decoded.withUnsafeMutableBytes { unsafe JSONString.decode(raw, into: $0) }
        }
        return count.map { Array(decoded[..<$0]) }
    }

    /// The characters of a string, or the text of any other value.
    public var text: [UInt8] { string ?? bytes }

    /// The value inside a string. The protocol encodes many objects twice.
    public var unwrapped: JSONText { string.flatMap(JSONText.init(parsing:)) ?? self }
}
