import Keyspace
import Safety
public import Wire

/// The body of a request about many keys: `{"k":V,…}` of `POST /{t}/store`, and `["a","b"]` or
/// `{"keys":["a","b"]}` of `POST /{t}/keys`.
///
/// The body is parsed in place, so an error appears only when the parser reaches it. A caller that
/// must not stop halfway runs a `ManyBodyCheck` first. The walk holds only positions, so it can go on in a
/// later turn. Each call must get the same body.
public struct ManyBody {
    /// One request must not keep a node busy with more keys than this. With 1,024 bytes each, they
    /// would not fit a body anyway.
    static let keysMax = 100_000

    /// A request does this much of `work` in one step of its shard, and then one more item at most.
    public static let stepWork = 256 * 1024

    /// Room for one decoded key.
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
        /// The body is an object, but its member `keys` is missing or wrong.
        case member(BodyMember.Fault)
        /// A key is empty or longer than 1024 bytes.
        case badKey
        /// An element of a list of keys is not a string.
        case notAKey
        /// More than `keysMax`.
        case tooMany

        /// The error for the client.
        public func message(in body: RawSpan) -> ErrorText {
            switch self {
            case .invalid(_, .notAnObject):
                "The body is not an object: it should look like {\"KEY\":1,\"OTHER\":2}"
            case .invalid(_, .notAnArray):
                "The body is not a list of keys: it should look like [\"a\",\"b\"]"
            case .invalid(let offset, let reason): .notJSON(at: offset, reason)
            case .member(let fault): BodyMember.keys.message(fault, in: body)
            case .badKey: "A key must be 1 to 1024 bytes"
            case .notAKey: "Keys must be strings, as in [\"a\",\"b\"]"
            case .tooMany: "At most 100000 keys can be in one request: send several"
            }
        }
    }

    private enum Walk {
        case members(JSONPosition)
        case elements(JSONPosition)
        case stopped(Refusal)
    }

    /// The object or the list within the body.
    private let part: Range<Int>
    private var walk: Walk
    /// How many items the walk has passed.
    public private(set) var count = 0
    /// The position of the last item's key in the body, quotes included.
    private var name = 0..<0
    private var isPlain = false
    /// What the walk has cost: the bytes of its keys and values as they were sent, and 256 for each
    /// item. So a step has at most 1,024 keys.
    public private(set) var work = 0

    /// `{"k":V,…}`
    public static func store(_ body: RawSpan) -> ManyBody {
        ManyBody(body.byteOffsets, .members(JSONPosition()))
    }

    /// `["a","b"]` or `{"keys":["a","b"]}`.
    public static func keys(_ body: RawSpan) -> ManyBody {
        guard JSONKind(of: body) == .object else {
            return ManyBody(body.byteOffsets, .elements(JSONPosition()))
        }
        switch BodyMember.keys.find(in: body) {
        case .found(let range):
            // `find` has checked that the whole body is JSON, so no error will name a position in
            // the list.
            return ManyBody(range, .elements(JSONPosition()))
        case .refused(let fault): return ManyBody(body.byteOffsets, .stopped(.member(fault)))
        }
    }

    /// A list of keys within a body that is known to be JSON.
    static func keys(at range: Range<Int>) -> ManyBody {
        ManyBody(range, .elements(JSONPosition()))
    }

    private init(_ part: Range<Int>, _ walk: Walk) {
        self.part = part
        self.walk = walk
    }

    /// After `.end` or `.refused`, every call returns the same.
    @_lifetime(copy body, copy scratch)
    public mutating func next(in body: RawSpan, scratch: ByteWriter) -> Step {
        let bytes = body.extracting(part)
        let value: Range<Int>
        switch walk {
        case .stopped(let refusal): return .refused(refusal)
        case .members(let position):
            var members = JSONMembers(bytes, from: position)
            let step = members.next()
            walk = .members(members.position)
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
            walk = .elements(elements.position)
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
        guard let key = key(bytes.extracting(name), scratch) else { return stop(.badKey) }
        return .item(key: key, value: bytes.extracting(value))
    }

    /// The position of the last item's key in the body, quotes included.
    var keyRange: Range<Int> {
        (part.lowerBound + name.lowerBound)..<(part.lowerBound + name.upperBound)
    }

    // MARK: Parts

    @_lifetime(immortal)
    private mutating func stop(_ refusal: Refusal) -> Step {
        walk = .stopped(refusal)
        return .refused(refusal)
    }

    /// The decoded JSON string; nil if it can't be a key.
    @_lifetime(copy raw, copy scratch)
    private func key(_ raw: RawSpan, _ scratch: ByteWriter) -> RawSpan? {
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
