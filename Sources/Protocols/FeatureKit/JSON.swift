import Wire

/// A value that can be written as JSON: `String`, `Int`, `Double`, `Bool`, `JSON` and arrays of them.
public protocol JSONConvertible {
    /// The value as JSON.
    var json: JSON { get }
}

/// One JSON value. It is always valid, and its text is one line.
///
///     let note: JSON = ["title": call.header("Title"), "text": call.text]
public struct JSON: JSONConvertible, ExpressibleByDictionaryLiteral, Sendable {
    let value: JSONText

    init(_ value: JSONText) { self.value = value }

    /// A line break in valid JSON is only a blank.
    init(valid bytes: [UInt8]) {
        value = JSONText(unchecked: bytes.filter { $0 != 0x0A && $0 != 0x0D })
    }

    /// Throws a `Refusal` with 400 unless the text is JSON.
    public init(parsing text: some Sequence<UInt8>) throws {
        guard let parsed = JSONText(parsing: Array(text)) else {
            throw Refusal(.badRequest, "This is not valid JSON")
        }
        self.init(valid: parsed.bytes)
    }

    /// An object with these fields in this order. Those that are nil are left out.
    public init(dictionaryLiteral fields: (String, (any JSONConvertible)?)...) {
        let present = fields.compactMap { name, value in
            value.map { (name: Array(name.utf8), value: $0.json.value) }
        }
        value = JSONText(fields: present)
    }

    /// A field's value; nil unless this is an object that has the field.
    public subscript(field: String) -> JSON? { value[field].map(JSON.init) }

    /// The characters, if this is a string.
    public var string: String? { value.string.map { String(decoding: $0, as: UTF8.self) } }

    /// The number, if this is a whole one.
    public var int: Int? { Int(text.filter { !$0.isWhitespace }) }

    /// The elements, if this is an array.
    public var elements: [JSON]? { value.elements?.map(JSON.init) }

    /// The JSON text, without a line break.
    public var text: String { value.description }

    /// This value.
    public var json: JSON { self }
}

extension String: JSONConvertible {
    /// A string.
    public var json: JSON { JSON(JSONText(value: self)) }
}

extension Int: JSONConvertible {
    /// A number.
    public var json: JSON { JSON(JSONText(value: self)) }
}

extension Double: JSONConvertible {
    /// A number, or `null` for one that is not finite.
    public var json: JSON { JSON(isFinite ? JSONText(unchecked: description) : .null) }
}

extension Bool: JSONConvertible {
    /// `true` or `false`.
    public var json: JSON { JSON(JSONText(value: self)) }
}

extension Array: JSONConvertible where Element: JSONConvertible {
    /// An array.
    public var json: JSON { JSON(JSONText(value: map(\.json.value))) }
}
