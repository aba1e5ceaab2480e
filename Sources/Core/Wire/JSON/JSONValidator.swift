/// Checks that bytes are one JSON document, strictly by RFC 8259. Stored JSON is returned to other
/// clients byte for byte, so every parser must be able to read it.
///
/// It is stricter than the grammar where the RFC allows that: text must be UTF-8 (§8.1), a `\u`
/// surrogate must have its other half (§8.2), a byte order mark is refused, and nesting is bounded.
public enum JSONValidator {
    /// The maximum nesting depth of one value. Parsers in many languages recurse, and some fail not
    /// far above this depth. Real documents stay below 20. With this limit the stack of open
    /// containers fits one 128-bit integer.
    public static let depthMax = 128

    /// White space around the value is allowed, anything else is not. Allocates nothing.
    public static func validate(_ bytes: RawSpan) -> JSONVerdict {
        var cursor = JSONCursor(bytes)
        guard cursor.skipValue(depthMax: depthMax) else {
            return .invalid(offset: cursor.at, reason: cursor.fault)
        }
        cursor.skipWhitespace()
        if cursor.at < cursor.end { return .invalid(offset: cursor.at, reason: .trailingBytes) }
        return .valid
    }
}

@frozen
public enum JSONVerdict: Equatable, Sendable {
    case valid
    /// `offset` is the first invalid byte, or the length of the text if it ends too early.
    case invalid(offset: Int, reason: JSONFault)
}

/// What is wrong with JSON text, each with its error message.
@frozen
public enum JSONFault: UInt8, Equatable, Sendable {
    case unexpectedEnd
    case unexpectedByte
    case badLiteral
    case badNumber
    case badEscape
    case loneSurrogate
    case controlCharacter
    case badUTF8
    case missingName
    case missingColon
    case missingComma
    case tooDeep
    case trailingBytes
    case notAnObject
    case notAnArray

    public var text: StaticString {
        switch self {
        case .unexpectedEnd: "it ends too early"
        case .unexpectedByte: "a JSON value cannot start with this character"
        case .badLiteral: "only true, false and null may stand without quotes"
        case .badNumber: "this is not a JSON number"
        case .badEscape: "this is not a valid JSON escape"
        case .loneSurrogate: "a \\u surrogate lacks its other half"
        case .controlCharacter: "a control character in a string must be escaped"
        case .badUTF8: "a string is not UTF-8"
        case .missingName: "a field must start with its name in double quotes"
        case .missingColon: "a field name must be followed by a colon"
        case .missingComma: "a comma or the closing bracket is missing"
        case .tooDeep: "arrays and objects are nested too deep"
        case .trailingBytes: "there is extra data after the JSON value"
        case .notAnObject: "a JSON object is expected here"
        case .notAnArray: "a JSON array is expected here"
        }
    }
}

/// What a value is, by its first byte.
@frozen
public enum JSONKind: UInt8, Equatable, Sendable {
    case object, array, string, number, boolean, null

    /// Nil if the text is only white space or its first byte starts no value. Later bytes are not
    /// checked.
    public init?(of bytes: RawSpan) {
        var cursor = JSONCursor(bytes)
        cursor.skipWhitespace()
        switch cursor.byte {
        case 0x7B: self = .object
        case 0x5B: self = .array
        case 0x22: self = .string
        case 0x2D, 0x30, 0x31, 0x32, 0x33, 0x34, 0x35, 0x36, 0x37, 0x38, 0x39: self = .number
        case 0x74, 0x66: self = .boolean
        case 0x6E: self = .null
        default: return nil
        }
    }
}
