public import Keyspace
import Safety
public import Wire

/// The body of a request about many keys: `{"k":V,…}` of `POST /{t}/store`, and `["a","b"]` or
/// `{"keys":["a","b"]}` of `POST /{t}/keys`.
///
/// The body is parsed in place, so an error appears only when the parser reaches it. A caller that
/// must not stop halfway calls `check` first. The walk holds only positions, so it can go on in a
/// later turn. Each call must get the same body.
public struct ManyBody {
    /// One request must not keep a node busy with more keys than this. With 1,024 bytes each, they
    /// would not fit a body anyway.
    static let keysMax = 100_000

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
    private var count = 0
    /// The position of the last item's key in the body, quotes included.
    private var name = 0..<0
    private var isPlain = false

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
        if count > Self.keysMax { return stop(.tooMany) }
        guard let key = key(bytes.extracting(name), scratch) else { return stop(.badKey) }
        return .item(key: key, value: bytes.extracting(value))
    }

    /// Parses the body to its end. Returns how many keys there are, or what is wrong.
    public func check(_ body: RawSpan, scratch: ByteWriter) -> Result<Int, Refusal> {
        var walk = self
        while true {
            switch walk.next(in: body, scratch: scratch) {
            case .item: continue
            case .end: return .success(walk.count)
            case .refused(let refusal): return .failure(refusal)
            }
        }
    }

    // MARK: Repeated keys

    /// The positions, in order, of items whose key appears again later in the body. `count` is the
    /// result of `check`.
    ///
    /// If members have the same name, the last one counts, as in nearly every JSON parser (RFC 8259
    /// section 4 leaves it open). A caller that skips these items writes each key once.
    public func overridden(in body: RawSpan, count: Int, hashing: KeyHash, scratch: ByteWriter)
        -> [Int]
    {
        guard count > 1 else { return [] }
        var slotMask = 1
        while slotMask < 2 * count { slotMask *= 2 }
        slotMask -= 1
        // A slot is zero, or the position of a key's latest item plus one.
        var slots = [UInt32](repeating: 0, count: slotMask + 1)
        var items: [(hash: UInt64, name: Range<Int>)] = []
        items.reserveCapacity(count)
        var overridden: [Int] = []
        var walk = self
        while case .item(let key, _) = walk.next(in: body, scratch: scratch) {
            let hash = hashing.hash(0, key)
            var slot = Int(truncatingIfNeeded: hash) & slotMask
            while slots[slot] != 0 {
                let place = Int(slots[slot]) - 1
                let item = items[place]
                if item.hash == hash,
                    JSONString.decodes(body.extracting(part).extracting(item.name), to: key)
                {
                    overridden.append(place)
                    break
                }
                slot = (slot + 1) & slotMask
            }
            items.append((hash, walk.name))
            slots[slot] = UInt32(items.count)
        }
        overridden.sort()
        return overridden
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

extension ManyBody.Refusal: Error {}
