public import Wire

/// The body of `POST /{t}/append`: `{"keys":["a","b"],"value":V}`.
public struct BatchBody {
    /// One request keeps a node busy for a fraction of a second at most.
    static var keysMax: Int { 10_000 }
    /// A short request must not fill the memory and the journal with copies of one value.
    static var storedBytesMax: Int { 16 << 20 }

    /// A parser of the keys, which are not checked yet.
    public let keys: ManyKeysParser
    /// The value's position in the body.
    public let value: Range<Int>

    public init(_ body: RawSpan) throws(RequestRefusal) {
        let example: StaticString = "{\"keys\":[\"a\",\"b\"],\"value\":1}"
        var members = JSONMembers(body)
        var keys: Range<Int>?
        var value: Range<Int>?
        while true {
            switch members.next() {
            case .member(let member) where member.isNamed("keys", in: body):
                guard keys == nil else {
                    throw .badRequest("The body has more than one field 'keys'")
                }
                keys = member.value
            case .member(let member) where member.isNamed("value", in: body):
                guard value == nil else {
                    throw .badRequest("The body has more than one field 'value'")
                }
                value = member.value
            case .member(let member):
                let name = ClientText(member: member.name, in: body)
                throw .badRequest("Unknown field \(name): the body should look like \(example)")
            case .invalid(_, .notAnObject):
                throw .badRequest("The body is not an object: it should look like \(example)")
            case .invalid(let offset, let reason):
                throw .badRequest(.notJSON(at: offset, reason: reason))
            case .end:
                guard let keys, let value, JSONKind(of: body.extracting(keys)) == .array else {
                    throw .badRequest("The body needs a list of keys and a value, as in \(example)")
                }
                self.keys = .forKeys(at: keys)
                self.value = value
                return
            }
        }
    }

    /// Refuses a batch of too many keys, or of too many for its value.
    public func checkSize(keyCount: Int) throws(RequestRefusal) {
        let fitting = min(Self.keysMax, Self.storedBytesMax / value.count)
        guard keyCount > fitting else { return }
        let message: ErrorText =
            keyCount > Self.keysMax
            ? "At most \(Self.keysMax) keys can be in one batch: send several"
            : "The keys times the value's size may be 16 MiB at most: send \(fitting) keys at a time"
        throw RequestRefusal(status: .contentTooLarge, message: message)
    }
}

/// The reply to it: `{"offsets":{"a":"…"},"errors":{"b":{"status":507,"error":"…"}}}`.
public struct BatchReply {
    private var offsets: [UInt8] = []
    private var errors: [UInt8] = []

    public init() {}

    /// The memory that the text takes so far.
    public var memoryBytes: Int { offsets.capacity + errors.capacity }

    public var text: [UInt8] {
        Array("{\"offsets\":{".utf8) + offsets + "},\"errors\":{".utf8 + errors + "}}".utf8
    }

    /// `singleReply` is the body of the reply to a single append: `{"offset":"…"}`.
    public mutating func add(_ key: [UInt8], singleReply: [UInt8]) {
        let offset = singleReply.dropFirst("{\"offset\":".utf8.count).prefix {
            $0 != UInt8(ascii: ",") && $0 != UInt8(ascii: "}")
        }
        Self.appendField(key, value: offset, to: &offsets)
    }

    public mutating func add(_ key: [UInt8], status: HTTPStatus, error: ErrorText) {
        let value = Array("{\"status\":\(status.rawValue),".utf8) + error.body.dropFirst()
        Self.appendField(key, value: value[...], to: &errors)
    }

    private static func appendField(
        _ key: [UInt8], value: ArraySlice<UInt8>, to text: inout [UInt8]
    ) {
        if !text.isEmpty { text.append(UInt8(ascii: ",")) }
        text += LossyJSONString.quoted(key)
        text.append(UInt8(ascii: ":"))
        text += value
    }
}
