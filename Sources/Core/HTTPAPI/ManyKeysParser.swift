import Keyspace
import Safety
public import Wire

/// The body of a request about many keys: `{"k":V,…}` of `POST /{t}/store`, and `["a","b"]` or
/// `{"keys":["a","b"]}` of `POST /{t}/keys`.
///
/// The body is parsed in place, so an error appears only when the parser reaches it. A caller that
/// must not stop halfway runs a `ManyKeysValidator` first. The parser holds only positions, so it
/// can resume in a later turn. Each call must get the same body.
public struct ManyKeysParser {
    /// One request must not keep a node busy with more keys than this. With 1,024 bytes each, they
    /// would not fit a body anyway.
    static let keysMax = 100_000

    /// A request does this much of `work` in one step of its shard, and then one more item at most.
    public static let stepWork = 256 * 1024

    /// Space for one decoded key.
    public static let scratchBytesMin = Key.bytesMax

    public enum Step: ~Escapable {
        /// The key points into the body, or into the scratch memory if it has escapes. It is valid
        /// until the next step. The value is as sent; in a list of keys it is empty.
        case item(key: RawSpan, value: RawSpan)
        case end
        case refused(Refusal)
    }

    public enum Refusal: Equatable, Sendable {
        /// With its position in the body.
        case invalid(offset: Int, JSONFault)
        /// The body is an object, but its field "keys" is missing or wrong.
        case field(BodyField.Fault)
        /// A key is empty or longer than 1024 bytes.
        case badKey
        /// An element of a list of keys is not a string.
        case notAKey
        /// More than `keysMax`.
        case tooMany

        /// The error for the client.
        public func errorText(in body: RawSpan) -> ErrorText {
            switch self {
            case .invalid(_, .notAnObject):
                "The body is not an object: it should look like {\"KEY\":1,\"OTHER\":2}"
            case .invalid(_, .notAnArray):
                "The body is not a list of keys: it should look like [\"a\",\"b\"]"
            case .invalid(let offset, let reason): .notJSON(at: offset, reason: reason)
            case .field(let fault): BodyField.keys.errorText(for: fault, in: body)
            case .badKey: "A key must be 1 to 1024 bytes"
            case .notAKey: "Keys must be strings, as in [\"a\",\"b\"]"
            case .tooMany: "At most 100000 keys can be in one request: send several"
            }
        }
    }

    private enum State {
        case members(JSONPosition)
        case elements(JSONPosition)
        case stopped(Refusal)
    }

    /// The object or the list within the body.
    private let part: Range<Int>
    private var state: State
    /// How many items the parser has read.
    public private(set) var count = 0
    /// The position of the last item's key in the body, quotes included.
    private var name = 0..<0
    private var isPlain = false
    /// What parsing has cost: the bytes of its keys and values as they were sent, and 256 for each
    /// item. So a step has at most 1,024 keys.
    public private(set) var work = 0

    /// `{"k":V,…}`
    public static func forRecords(_ body: RawSpan) -> ManyKeysParser {
        ManyKeysParser(body.byteOffsets, .members(JSONPosition()))
    }

    /// `["a","b"]` or `{"keys":["a","b"]}`.
    public static func forKeys(_ body: RawSpan) -> ManyKeysParser {
        guard JSONKind(of: body) == .object else {
            return ManyKeysParser(body.byteOffsets, .elements(JSONPosition()))
        }
        switch BodyField.keys.find(in: body) {
        case .found(let range):
            // `find` has checked that the whole body is JSON, so no error will name a position in
            // the list.
            return ManyKeysParser(range, .elements(JSONPosition()))
        case .refused(let fault): return ManyKeysParser(body.byteOffsets, .stopped(.field(fault)))
        }
    }

    private init(_ part: Range<Int>, _ state: State) {
        self.part = part
        self.state = state
    }

    /// After `.end` or `.refused`, every call returns the same.
    @_lifetime(copy body, copy scratch)
    public mutating func next(in body: RawSpan, scratch: ByteWriter) -> Step {
        let bytes = body.extracting(part)
        let value: Range<Int>
        switch state {
        case .stopped(let refusal): return .refused(refusal)
        case .members(let position):
            var members = JSONMembers(bytes, from: position)
            let step = members.next()
            state = .members(members.position)
            switch step {
            case .end: return .end
            case .invalid(let offset, let reason): return stop(.invalid(offset: offset, reason))
            case .member(let member):
                name = member.name
                value = member.value
                isPlain = !member.nameHasEscapes
            }
        case .elements(let position):
            var elements = JSONElements(bytes, from: position)
            let step = elements.next()
            state = .elements(elements.position)
            switch step {
            case .end: return .end
            case .invalid(let offset, let reason): return stop(.invalid(offset: offset, reason))
            case .element(let element):
                guard bytes[element.lowerBound] == 0x22 else { return stop(.notAKey) }
                name = element
                value = element.upperBound..<element.upperBound
                isPlain = false
            }
        }
        count += 1
        work += 256 + name.count + value.count
        if count > Self.keysMax { return stop(.tooMany) }
        guard let key = decodeKey(bytes.extracting(name), scratch: scratch) else {
            return stop(.badKey)
        }
        return .item(key: key, value: bytes.extracting(value))
    }

    /// The position of the last item's key in the body, quotes included.
    var keyRange: Range<Int> {
        (part.lowerBound + name.lowerBound)..<(part.lowerBound + name.upperBound)
    }

    // MARK: Parts

    @_lifetime(immortal)
    private mutating func stop(_ refusal: Refusal) -> Step {
        state = .stopped(refusal)
        return .refused(refusal)
    }

    /// The decoded JSON string; nil if it can't be a key.
    @_lifetime(copy raw, copy scratch)
    private func decodeKey(_ raw: RawSpan, scratch: ByteWriter) -> RawSpan? {
        if isPlain {
            guard raw.count > 2, raw.count <= Key.bytesMax + 2 else { return nil }
            return raw.extracting(1..<(raw.count - 1))
        }
        var writer = scratch
        guard JSONString.writeDecoded(raw, bytesMax: Key.bytesMax, into: &writer),
            writer.count > scratch.count
        else { return nil }
        return writer.bytes(from: scratch.count)
    }
}
