public import Compression
public import Keyspace
import Safety
public import Wire

/// A record's entity tag, `"version-stamp"` in quotes, and the header fields that contain tags (RFC
/// 9110 8.8.3, 13.1).
///
/// Clients treat a tag as opaque. The version comes first, so that people can read it. The stamp
/// makes the tag unique: after an eviction, versions start again at 1.
///
/// A compressed form of a record has a tag of its own, `"version-stamp-gzip"`: caches tell the forms
/// apart by it. In a condition it names the same record.
///
/// A version alone in quotes, `"3"`, is accepted too. Every record shows its version, so a client
/// that did not keep the tag can still send a condition.
public enum EntityTag {
    /// Two quotes, 20 digits, a dash, 16 hexadecimal digits.
    @inlinable public static var bytesMax: Int { 2 + 20 + 1 + 16 }

    @inlinable
    public static func write(
        version: UInt64, stamp: Stamp, _ coding: ContentCoding = .identity,
        into writer: inout ByteWriter
    ) {
        writer.write(byte: 0x22)
        writer.write(decimal: version)
        writer.write(byte: 0x2D)
        writer.writeHex16(stamp.rawValue)
        if coding != .identity {
            writer.write(byte: 0x2D)
            writer.write(coding.name)
        }
        writer.write(byte: 0x22)
    }

    /// Writes the field as the last one of a head, with the end of the head. It takes `fieldBytes`
    /// and the digits of the version, and overwrites a few bytes beyond them. Returns the position
    /// after the field.
    @inlinable @unsafe @inline(__always)
    public static func writeField(
        version: UInt64, stamp: Stamp, to start: UnsafeMutableRawPointer
    ) -> UnsafeMutableRawPointer {
        // CR LF `ETag: ` and the quote.
        unsafe start.storeBytes(of: 0x203A_6761_5445_0A0D, as: UInt64.self)
        unsafe start.storeBytes(of: 0x22, toByteOffset: 8, as: UInt8.self)
        var writer = unsafe ByteWriter(
            (start + 9).assumingMemoryBound(to: UInt8.self), capacity: 32)
        writer.write(decimal: version)
        let pointer = unsafe start + 9 + writer.count
        unsafe pointer.storeBytes(of: 0x2D, as: UInt8.self)
        unsafe pointer.storeBytes(
            of: DigitText.packEightHexDigits(UInt32(truncatingIfNeeded: stamp.rawValue >> 32)),
            toByteOffset: 1, as: UInt64.self)
        unsafe pointer.storeBytes(
            of: DigitText.packEightHexDigits(UInt32(truncatingIfNeeded: stamp.rawValue)),
            toByteOffset: 9, as: UInt64.self)
        // The quote, and two line ends.
        unsafe pointer.storeBytes(of: 0x0A_0D0A_0D22, toByteOffset: 17, as: UInt64.self)
        return unsafe pointer + 22
    }

    @inlinable public static var fieldBytes: Int { 31 }

    /// The parsed meaning of a tag.
    enum Value: Equatable, Sendable, BitwiseCopyable {
        /// A complete tag of this node.
        case exactly(UInt64, Stamp)
        /// A bare version.
        case version(UInt64)
        /// A tag that no record of this node can have.
        case foreign
    }

    /// Whether one of the tags in a field is the record's, or the field is `*`. Nil if any part of
    /// the field is malformed. For `If-None-Match`, a weak tag is compared by the text in its
    /// quotes. For `If-Match` (`allowsWeak` false), a weak tag never matches.
    public static func matches(
        _ field: RawSpan, version: UInt64, stamp: Stamp, allowsWeak: Bool = true
    ) -> Bool? {
        var tags = EntityTagParser(field)
        var isMatch = false
        while true {
            switch tags.next() {
            case .tag(let tag):
                if tag.isWeak && !allowsWeak { continue }
                switch tag.value {
                case .exactly(version, stamp), .version(version): isMatch = true
                default: break
                }
            case .any: return true
            case .malformed: return nil
            case .end: return isMatch
            }
        }
    }
}

extension EntityTag {
    /// The content coding of the client's cached copy, taken from the first tag in the field that
    /// matches the record.
    public static func cachedCoding(_ field: RawSpan, version: UInt64, stamp: Stamp)
        -> ContentCoding
    {
        var tags = EntityTagParser(field)
        while case .tag(let tag) = tags.next() {
            if tag.value == .exactly(version, stamp) { return tag.coding }
        }
        return .identity
    }
}

/// The entity tags of a field value, one after the other. Empty elements are skipped (RFC 9110
/// 5.6.1.2), but there must be at least one tag.
private struct EntityTagParser: ~Escapable {
    enum Step {
        case tag(Tag)
        /// The whole field is `*`.
        case any
        case malformed
        case end
    }

    struct Tag {
        var isWeak: Bool
        var value: EntityTag.Value
        var coding = ContentCoding.identity
    }

    private let field: RawSpan
    private var offset = 0
    private var count = 0

    @_lifetime(copy field)
    init(_ field: RawSpan) { self.field = field }

    mutating func next() -> Step {
        while offset < field.count, isBlank(field[offset]) || field[offset] == 0x2C { offset += 1 }
        guard offset < field.count else { return count > 0 ? .end : .malformed }
        if field[offset] == 0x2A { return isLoneWildcard() ? .any : .malformed }
        let isWeak = offset + 1 < field.count && field[offset] == 0x57 && field[offset + 1] == 0x2F
        if isWeak { offset += 2 }
        guard offset < field.count, field[offset] == 0x22 else { return .malformed }
        let start = offset + 1
        offset = start
        while offset < field.count, isTagCharacter(field[offset]) { offset += 1 }
        guard offset < field.count, field[offset] == 0x22 else { return .malformed }
        var opaque = field.extracting(start..<offset)
        offset += 1
        while offset < field.count, isBlank(field[offset]) { offset += 1 }
        guard offset == field.count || field[offset] == 0x2C else { return .malformed }
        count += 1
        var coding = ContentCoding.identity
        if Self.hasCodingSuffix(opaque, named: ContentCoding.gzip.name) { coding = .gzip }
        if Self.hasCodingSuffix(opaque, named: ContentCoding.zstd.name) { coding = .zstd }
        if coding != .identity {
            opaque = opaque.extracting(droppingLast: 1 + coding.name.utf8CodeUnitCount)
        }
        return .tag(Tag(isWeak: isWeak, value: parseValue(opaque), coding: coding))
    }

    /// Whether a tag ends with a dash and this name. A bare version does not.
    private static func hasCodingSuffix(_ tag: RawSpan, named name: StaticString) -> Bool {
        let count = name.utf8CodeUnitCount
        guard tag.count > count + 17, tag[tag.count - count - 1] == 0x2D else {
            return false
        }
        return tag.extracting(last: count).equals(name)
    }

    private func isLoneWildcard() -> Bool {
        for index in 0..<field.count where index != offset && !isBlank(field[index]) {
            return false
        }
        return true
    }

    private func isBlank(_ byte: UInt8) -> Bool { byte == 0x20 || byte == 0x09 }

    /// RFC 9110 8.8.3 `etagc`.
    private func isTagCharacter(_ byte: UInt8) -> Bool {
        byte >= 0x21 && byte != 0x22 && byte != 0x7F
    }

    /// Accepts only the spelling that `write` uses. A tag in another spelling is not from this
    /// node, so it matches nothing.
    private func parseValue(_ opaque: RawSpan) -> EntityTag.Value {
        var version: UInt64 = 0
        var index = 0
        // 19 digits fit 64 bits; a version has 12 at most.
        while index < opaque.count, index < 19, opaque[index] &- 0x30 < 10 {
            version = version * 10 + UInt64(opaque[index] &- 0x30)
            index += 1
        }
        guard index > 0, opaque[0] != 0x30 else { return .foreign }
        if index == opaque.count { return .version(version) }
        guard opaque.count == index + 17, opaque[index] == 0x2D else { return .foreign }
        var stamp: UInt64 = 0
        for index in (index + 1)..<opaque.count {
            let byte = opaque[index]
            let digit: UInt8
            switch byte {
            case 0x30...0x39: digit = byte - 0x30
            case 0x61...0x66: digit = byte - 0x57
            default: return .foreign
            }
            stamp = stamp << 4 | UInt64(digit)
        }
        return .exactly(version, Stamp(rawValue: stamp))
    }
}
