import Safety

/// The text of one JSON value, for paths that may allocate. Hot paths use `JSONScanner`.
///
/// It is also the writer for those paths: `JSONText(["name": name, "count": 2]).bytes`.
public struct JSONText: Equatable, Sendable, CustomStringConvertible {
    public let bytes: [UInt8]
    /// The decoded names and the values of an object, if `init(object:)` has read them.
    private var index: [(name: [UInt8], value: Range<Int>)]?

    public static let null = JSONText(unchecked: Array("null".utf8))
    public static let emptyObject = JSONText(unchecked: Array("{}".utf8))

    /// Does not check that the text is JSON.
    public init(unchecked text: [UInt8]) { bytes = text }

    public init(unchecked text: String) { bytes = Array(text.utf8) }

    /// Nil if the text is not an object or repeats a name, because parsers disagree on which
    /// duplicate counts (RFC 7519 section 4). The duplicate check is quadratic, so set `membersMax`
    /// for untrusted input.
    public init?(object text: [UInt8], membersMax: Int = .max) {
        var found: [(name: [UInt8], value: Range<Int>)] = []
        var members = JSONMembers(text.bytes)
        while case .member(let member) = members.next() {
            guard found.count < membersMax,
                let name = JSONString.decoded(text.bytes.extracting(member.name)),
                !found.contains(where: { $0.name == name })
            else { return nil }
            found.append((name, member.value))
        }
        guard members.next() == .end else { return nil }
        bytes = text
        index = found
    }

    /// Nil if the bytes are not JSON.
    public init?(parsing text: [UInt8]) {
        guard JSONValidator.validate(text.bytes) == .valid else {
            return nil
        }
        bytes = Array(text.drop { $0 <= 0x20 })
    }

    public init(string: some Sequence<UInt8>) { bytes = LossyJSONString.quoted(Array(string)) }

    /// Nil becomes `null`.
    public init(value: (any JSONWritable)?) {
        var text: [UInt8] = []
        (value ?? Self.null).appendJSON(to: &text)
        bytes = text
    }

    public init(fields: [(name: [UInt8], value: JSONText)]) {
        // `joined` would copy a long event byte by byte.
        var text: [UInt8] = [0x7B]
        for field in fields {
            if text.count > 1 { text.append(0x2C) }
            text += LossyJSONString.quoted(field.name)
            text.append(0x3A)
            text += field.value.bytes
        }
        bytes = text + [0x7D]
    }

    /// An object. Fields that are nil are left out. Names are literals that need no escapes.
    public init(_ fields: KeyValuePairs<StaticString, (any JSONWritable)?>) {
        var text: [UInt8] = []
        text.reserveCapacity(32 * fields.count)
        text.append(0x7B)
        for case (let name, let value?) in fields {
            if text.count > 1 { text.append(0x2C) }
            text.append(0x22)
            text.append(bytes: name.bytes)
            text.append(0x22)
            text.append(0x3A)
            value.appendJSON(to: &text)
        }
        text.append(0x7D)
        bytes = text
    }

    /// This object with the fields of another one behind its own. Neither may have blanks.
    public func addingFields(of object: JSONText?) -> JSONText {
        guard let object, object != .emptyObject else { return self }
        guard self != .emptyObject else { return object }
        var text = bytes
        text[text.count - 1] = 0x2C
        return JSONText(unchecked: text + object.bytes.dropFirst())
    }

    public var description: String { String(decoding: bytes, as: UTF8.self) }

    public static func == (one: JSONText, other: JSONText) -> Bool { one.bytes == other.bytes }

    /// The same value. If it is an object with few fields, looking them up no longer reads it again.
    public var indexed: JSONText { JSONText(object: bytes, membersMax: 16) ?? self }

    /// Nil unless this is an object that has the field exactly once.
    public subscript(name: String) -> JSONText? {
        let text = bytes
        if let index {
            let member = index.first { $0.name.elementsEqual(name.utf8) }
            return member.map { JSONText(unchecked: Array(text[$0.value])) }
        }
        let found = name.withBytes { name in
            JSONScanner.findMember(in: text.bytes) {
                JSONString.decodes(text.bytes.extracting($0.name), to: name)
            }
        }
        guard case .found(let range) = found else { return nil }
        return JSONText(unchecked: Array(text[range]))
    }

    /// The same for a text that may be nested more deeply than a value, or may not be JSON.
    public static func field(_ name: StaticString, of text: [UInt8]) -> JSONText? {
        let found = JSONScanner.findMember(name, in: text.bytes)
        guard case .found(let range) = found else { return nil }
        return JSONText(unchecked: Array(text[range]))
    }

    public func hasField(_ name: String) -> Bool { self[name] != nil }

    /// The characters of a field, if it is a string.
    public func string(forField name: String) -> [UInt8]? { self[name]?.string }

    /// The fields of an object in their order, as far as the text is valid.
    public var fields: [(name: JSONText, value: JSONText)] {
        let text = bytes
        var found: [(name: JSONText, value: JSONText)] = []
        var members = JSONMembers(text.bytes)
        while case .member(let member) = members.next() {
            let name = JSONText(unchecked: Array(text[member.name]))
            found.append((name, JSONText(unchecked: Array(text[member.value]))))
        }
        return found
    }

    public var names: [String] {
        let names = index?.map(\.name) ?? fields.map(\.name.text)
        return names.map { String(decoding: $0, as: UTF8.self) }
    }

    /// Nil unless this is an array.
    public var elements: [JSONText]? {
        let text = bytes
        var found: [JSONText] = []
        var elements = JSONElements(text.bytes)
        while case .element(let range) = elements.next() {
            found.append(JSONText(unchecked: Array(text[range])))
        }
        return elements.next() == .end ? found : nil
    }

    /// The characters, if this is a string.
    public var string: [UInt8]? {
        guard bytes.first == 0x22 else { return nil }
        let text = bytes
        let blanks = text.reversed().prefix { $0 <= 0x20 }.count
        return JSONString.decoded(text.bytes.extracting(droppingLast: blanks))
    }

    /// The characters of a string, or the text of any other value.
    public var text: [UInt8] { string ?? bytes }

    /// The value inside a string. The protocol encodes many objects twice.
    public var unwrapped: JSONText { string.flatMap(JSONText.init(parsing:)) ?? self }
}
