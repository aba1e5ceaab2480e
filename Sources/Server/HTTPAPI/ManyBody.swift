public import Keyspace
public import Wire

/// The body of a request about many keys: `{"k":V,…}` of `POST /{t}/store`, and `["a","b"]` or
/// `{"keys":["a","b"]}` of `POST /{t}/keys`.
///
/// The body is parsed in place, so an error appears only when the parser reaches it. A caller that
/// must not stop halfway calls `check` first.
@safe
public struct ManyBody {
    /// One request must not keep a node busy with more keys than this. With 1,024 bytes each, they
    /// would not fit a body anyway.
    static let keysMax = 100_000

    /// Room for one decoded key.
    public static let scratchBytesMin = Key.bytesMax

    @safe
    public enum Step {
        /// The key points into the body, or into the scratch memory if it has escapes. It is valid
        /// until the next step. The value is as sent; in a list of keys it is empty.
        case item(key: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer)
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
        public func sentence(in body: UnsafeRawBufferPointer) -> ErrorText {
            switch self {
            case .invalid(_, .notAnObject):
                "The body is not an object: it should look like {\"KEY\":1,\"OTHER\":2}"
            case .invalid(_, .notAnArray):
                "The body is not a list of keys: it should look like [\"a\",\"b\"]"
            case .invalid(let offset, let reason): .notJSON(at: offset, reason)
            case .member(let fault): unsafe BodyMember.keys.sentence(fault, in: body)
            case .badKey: "A key must be 1 to 1024 bytes"
            case .notAKey: "Keys must be strings, as in [\"a\",\"b\"]"
            case .tooMany: "At most 100000 keys can be in one request: send several"
            }
        }
    }

    private enum Walk {
        case members(JSONMembers)
        case elements(JSONElements)
        case stopped(Refusal)
    }

    private let bytes: UnsafeRawBufferPointer
    private let scratch: UnsafeMutableRawBufferPointer
    private var walk: Walk
    private var count = 0
    /// The position of the last item's key in the body, quotes included.
    private var name = 0..<0
    private var isPlain = false

    /// `{"k":V,…}`
    public static func store(
        _ body: UnsafeRawBufferPointer, scratch: UnsafeMutablePointer<UInt8>, scratchBytes: Int
    ) -> ManyBody {
        unsafe ManyBody(body, .members(JSONMembers(body)), scratch, scratchBytes)
    }

    /// `["a","b"]` or `{"keys":["a","b"]}`.
    public static func keys(
        _ body: UnsafeRawBufferPointer, scratch: UnsafeMutablePointer<UInt8>, scratchBytes: Int
    ) -> ManyBody {
        guard unsafe JSONKind(of: body) == .object else {
            return unsafe ManyBody(body, .elements(JSONElements(body)), scratch, scratchBytes)
        }
        switch unsafe BodyMember.keys.find(in: body) {
        case .found(let range):
            // `find` has checked that the whole body is JSON, so no error will name a position in
            // the list.
            let list = unsafe UnsafeRawBufferPointer(rebasing: body[range])
            return unsafe ManyBody(list, .elements(JSONElements(list)), scratch, scratchBytes)
        case .refused(let fault):
            return unsafe ManyBody(body, .stopped(.member(fault)), scratch, scratchBytes)
        }
    }

    private init(
        _ bytes: UnsafeRawBufferPointer, _ walk: Walk, _ scratch: UnsafeMutablePointer<UInt8>,
        _ scratchBytes: Int
    ) {
        unsafe self.bytes = unsafe bytes
        self.walk = walk
        unsafe self.scratch = unsafe UnsafeMutableRawBufferPointer(
            start: scratch, count: scratchBytes)
    }

    /// After `.end` or `.refused`, every call returns the same.
    public mutating func next() -> Step {
        let value: Range<Int>
        switch walk {
        case .stopped(let refusal): return .refused(refusal)
        case .members(var members):
            let step = members.next()
            walk = .members(members)
            switch step {
            case .end: return .end
            case .invalid(let offset, let reason): return stop(.invalid(offset: offset, reason))
            case .member(let member):
                name = member.name
                value = member.value
                isPlain = !member.nameHasEscapes
            }
        case .elements(var elements):
            let step = elements.next()
            walk = .elements(elements)
            switch step {
            case .end: return .end
            case .invalid(let offset, let reason): return stop(.invalid(offset: offset, reason))
            case .element(let element):
                guard unsafe bytes[element.lowerBound] == 0x22 else { return stop(.notAKey) }
                name = element
                value = element.upperBound..<element.upperBound
                isPlain = false
            }
        }
        count += 1
        if count > Self.keysMax { return stop(.tooMany) }
        guard let key = unsafe key(name, isPlain: isPlain) else { return stop(.badKey) }
        return unsafe .item(key: key, value: UnsafeRawBufferPointer(rebasing: bytes[value]))
    }

    /// Parses the body to its end. Returns how many keys there are, or what is wrong.
    public func check() -> Result<Int, Refusal> {
        var walk = self
        while true {
            switch walk.next() {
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
    public func overridden(count: Int, hashing: KeyHash) -> [Int] {
        guard count > 1 else { return [] }
        var slotMask = 1
        while slotMask < 2 * count { slotMask *= 2 }
        slotMask -= 1
        // A slot is zero, or the position of a key's latest item plus one.
        var slots = [UInt32](repeating: 0, count: slotMask + 1)
        var items: [(hash: UInt64, name: Range<Int>, isPlain: Bool)] = []
        items.reserveCapacity(count)
        var overridden: [Int] = []
        var walk = self
        while case .item(let key, _) = walk.next() {
            let hash = unsafe hashing.hash(0, key.bytes)
            var slot = Int(truncatingIfNeeded: hash) & slotMask
            while slots[slot] != 0 {
                let place = Int(slots[slot]) - 1
                let item = items[place]
                if item.hash == hash, unsafe isKey(key, item.name, isPlain: item.isPlain) {
                    overridden.append(place)
                    break
                }
                slot = (slot + 1) & slotMask
            }
            items.append((hash, walk.name, walk.isPlain))
            slots[slot] = UInt32(items.count)
        }
        overridden.sort()
        return overridden
    }

    /// Whether a name in the body equals a key, which may be in the scratch memory.
    private func isKey(
        _ key: UnsafeRawBufferPointer, _ name: Range<Int>, isPlain: Bool
    ) -> Bool {
        let raw = unsafe UnsafeRawBufferPointer(rebasing: bytes[name])
        if isPlain {
            return unsafe UnsafeRawBufferPointer(rebasing: raw[1..<(raw.count - 1)])
                .elementsEqual(key)
        }
        return unsafe withUnsafeTemporaryAllocation(byteCount: Key.bytesMax, alignment: 8) { room in
            guard let count = unsafe JSONString.decode(raw, into: room) else { return false }
            return unsafe UnsafeRawBufferPointer(rebasing: room[..<count]).elementsEqual(key)
        }
    }

    // MARK: Parts

    private mutating func stop(_ refusal: Refusal) -> Step {
        walk = .stopped(refusal)
        return .refused(refusal)
    }

    /// The decoded JSON string; nil if it can't be a key.
    private func key(_ quoted: Range<Int>, isPlain: Bool) -> UnsafeRawBufferPointer? {
        let raw = unsafe UnsafeRawBufferPointer(rebasing: bytes[quoted])
        if isPlain {
            guard raw.count > 2, raw.count <= Key.bytesMax + 2 else { return nil }
            return unsafe UnsafeRawBufferPointer(rebasing: raw[1..<(raw.count - 1)])
        }
        let room = unsafe UnsafeMutableRawBufferPointer(rebasing: scratch[..<Key.bytesMax])
        guard let count = unsafe JSONString.decode(raw, into: room), count > 0 else { return nil }
        return unsafe UnsafeRawBufferPointer(rebasing: room[..<count])
    }
}

extension ManyBody.Refusal: Error {}
