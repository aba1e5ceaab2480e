import Safety
internal import Wire

/// Looks up members by name in a small external JSON object, such as a token's claims.
///
/// This is not on the hot path: a token is parsed once and the result is cached.
public struct JSONObject {
    private let bytes: [UInt8]
    private var members: [(name: [UInt8], value: Range<Int>)] = []

    /// nil if the text is not an object or repeats a name, because parsers disagree on which
    /// duplicate counts (RFC 7519 section 4). The duplicate check is quadratic, so set `membersMax`
    /// for untrusted input.
    public init?(_ bytes: [UInt8], membersMax: Int = .max) {
        self.bytes = bytes
        var found: [(name: [UInt8], value: Range<Int>)] = []
        let isWhole = unsafe bytes.withUnsafeBytes { raw in
            var reader = unsafe JSONMembers(raw)
            while true {
                switch reader.next() {
                case .end: return true
                case .invalid: return false
                case .member(let member):
                    guard found.count < membersMax,
                        let name = unsafe Self.decoded(raw, member.name),
                        !found.contains(where: { $0.name == name })
                    else { return false }
                    found.append((name, member.value))
                }
            }
        }
        guard isWhole else { return nil }
        members = found
    }

    /// The member names, in source order.
    public var names: [String] { members.map { String(decoding: $0.name, as: UTF8.self) } }

    /// A member's value as it was written.
    public subscript(_ name: String) -> [UInt8]? {
        let name = Array(name.utf8)
        return members.first { $0.name == name }.map { Array(bytes[$0.value]) }
    }

    func has(_ name: String) -> Bool { self[name] != nil }

    /// The decoded value of a string member.
    public func text(_ name: String) -> [UInt8]? { self[name].flatMap(Self.string) }

    /// A member that names somebody: a string that is not empty, or the digits of a whole number.
    func name(_ name: String) -> [UInt8]? {
        let digits = self[name].flatMap { raw in raw.allSatisfy { $0 &- 0x30 < 10 } ? raw : nil }
        return (text(name) ?? digits).flatMap { $0.isEmpty ? nil : $0 }
    }

    /// Decodes a member from URL-safe base64, which key sets use for numbers.
    func number(_ name: String) -> [UInt8]? {
        guard let text = text(name) else { return nil }
        var output = [UInt8](repeating: 0, count: text.count)
        var span = output.mutableSpan
        var raw = unsafe span.mutableBytes
        guard
            let count = unsafe Base64.decode(text.bytes, 0..<text.count, .urlSafe, into: &raw)
        else { return nil }
        return Array(output.prefix(count))
    }

    /// Seconds since 1970, without the fraction that RFC 7519 section 2 allows. nil if the member
    /// is not such a number.
    func seconds(_ name: String) -> UInt64? {
        guard let value = self[name] else { return nil }
        let whole = value.prefix { $0 != UInt8(ascii: ".") }
        let fraction = value.dropFirst(whole.count + 1)
        guard !whole.isEmpty, whole.count <= FlatObject.digitsMax,
            whole.allSatisfy({ $0 &- UInt8(ascii: "0") < 10 }),
            fraction.allSatisfy({ $0 &- UInt8(ascii: "0") < 10 })
        else { return nil }
        return whole.reduce(0) { $0 * 10 + UInt64($1 - UInt8(ascii: "0")) }
    }

    /// The elements of an array as they were written.
    public static func array(_ value: [UInt8]) -> [[UInt8]]? {
        unsafe value.withUnsafeBytes { raw in
            var reader = unsafe JSONElements(raw)
            var found: [[UInt8]] = []
            while true {
                switch reader.next() {
                case .end: return found
                case .invalid: return nil
                case .element(let range): found.append(Array(value[range]))
                }
            }
        }
    }

    /// Decodes a JSON string.
    public static func string(_ value: [UInt8]) -> [UInt8]? {
        unsafe value.withUnsafeBytes { unsafe decoded($0, 0..<value.count) }
    }

    /// Writes texts as a JSON array. `member` is what precedes them, up to the opening bracket.
    static func append(_ texts: [[UInt8]], as member: StaticString, to output: inout [UInt8]) {
        output.append(ascii: member)
        for (place, text) in texts.enumerated() {
            if place > 0 { output.append(ascii: ",") }
            append(text, to: &output)
        }
        output.append(ascii: "]")
    }

    /// Writes a text as a JSON string.
    public static func append(_ text: [UInt8], to output: inout [UInt8]) {
        output += unsafe text.withUnsafeBytes { text in
            unsafe [UInt8](
                unsafeUninitializedCapacity: JSONString.encodedCount(text) + 1
            ) { room, count in
                count =
                    unsafe JSONString.encode(text, into: UnsafeMutableRawBufferPointer(room)) ?? 0
            }
        }
    }

    private static func decoded(_ raw: UnsafeRawBufferPointer, _ range: Range<Int>) -> [UInt8]? {
        let text = unsafe UnsafeRawBufferPointer(rebasing: raw[range])
        var output = [UInt8](repeating: 0, count: unsafe JSONString.decodedCountMax(text))
        let count = unsafe output.withUnsafeMutableBytes {
            unsafe JSONString.decode(text, into: $0)
        }
        return count.map { Array(output.prefix($0)) }
    }
}
