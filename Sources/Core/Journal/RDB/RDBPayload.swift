import Safety

/// One value as DUMP gives it and RESTORE takes it: its RDB encoding without the key, then the
/// format's version (u16) and a CRC-64 of all before.
public enum RDBPayload {
    private static let footerCount = 10

    public static func encode(_ value: RDBValue, dialect: RDBDialect = .redis) -> [UInt8] {
        var writer = RDBWriter(at: 0, dialect: dialect)
        _ = writer.takeOutput()
        writer.write(RDBEntry(database: 0, key: [], value: value))
        var payload = writer.takeOutput()
        // Remove the empty key, which is the byte after the type.
        payload.remove(at: 1)
        let version =
            switch payload[0] {
            case RDBFormat.Kind.expiringHash: RDBFormat.versionReadMax
            case RDBFormat.Kind.expiringHashOfValkey: RDBFormat.valkeyVersions.lowerBound
            default: RDBFormat.versionWritten
            }
        return appendingFooter(to: payload, version: version)
    }

    /// Libraries of functions, as FUNCTION DUMP gives them.
    public static func encode(libraries: [[UInt8]]) -> [UInt8] {
        var writer = RDBWriter(at: 0, compresses: false)
        _ = writer.takeOutput()
        for text in libraries { writer.writeLibrary(text) }
        return appendingFooter(to: writer.takeOutput(), version: RDBFormat.versionWritten)
    }

    private static func appendingFooter(to body: consuming [UInt8], version: Int) -> [UInt8] {
        var payload = body
        payload.append(UInt8(version))
        payload.append(0)
        var sum = CRC64()
        sum.update(payload.bytes)
        for index in 0..<8 {
            payload.append(UInt8(truncatingIfNeeded: sum.value >> UInt64(8 * index)))
        }
        return payload
    }

    /// Whether the payload's type is one of those of a stream.
    public static func isStream(_ payload: RawSpan) -> Bool {
        payload.first == 15 || payload.first == 19 || payload.first == 21
    }

    public enum Refusal: Error {
        /// The payload is corrupt, or comes from a newer server.
        case footer
        case content
    }

    public static func decode(_ payload: RawSpan, limits: RDBLimits) throws(Refusal) -> RDBValue {
        guard payload.count > footerCount else { throw .footer }
        // The caller has judged the cost of a payload by its first value, so no other is unpacked.
        var reader = try makeReader(of: payload, key: [1, 0x6B], limits, itemsMax: 1)
        guard case .entry(let entry) = reader.next(), case .end = reader.next()
        else { throw .content }
        return entry.value
    }

    /// How long the compressed strings that begin in these first bytes of a payload are when
    /// unpacked. That can be 88 times their size. Nothing is unpacked or verified.
    public static func unpackedBytes(in start: RawSpan) -> Int {
        guard let type = start.first else { return 0 }
        // The reader skips a record whose key is empty.
        var file = RDBFormat.header(RDBFormat.versionReadMax) + [type, 0]
        file.append(bytes: start.extracting(droppingFirst: 1))
        var reader = RDBReader(limits: RDBLimits(valueBytesMax: 0, keyBytesMax: 0), itemsMax: 1)
        reader.feed(file)
        _ = reader.next()
        return reader.skippedUnpackedBytes
    }

    public static func decodeLibraries(_ payload: RawSpan) throws(Refusal) -> [[UInt8]] {
        guard payload.count >= footerCount else { throw .footer }
        var reader = try makeReader(
            of: payload, key: [], RDBLimits(valueBytesMax: 0, keyBytesMax: 0))
        guard case .end = reader.next(), reader.totals.skippedCount == 0 else { throw .content }
        return reader.libraries
    }

    /// Wraps the payload as an RDB file and returns a reader for it. `key` is inserted after the
    /// payload's first byte.
    private static func makeReader(
        of payload: RawSpan, key: [UInt8], _ limits: RDBLimits, itemsMax: Int = .max
    ) throws(Refusal) -> RDBReader {
        let end = payload.count - footerCount
        let version = Int(payload[end]) | Int(payload[end + 1]) << 8
        var sum = CRC64()
        sum.update(payload.extracting(first: end + 2))
        let stored = payload.integer(at: end + 2, as: UInt64.self)
        guard version <= RDBFormat.versionReadMax || RDBFormat.valkeyVersions.contains(version),
            stored == sum.value || stored == 0
        else { throw .footer }
        var file = RDBFormat.header(version)
        file.append(bytes: payload.extracting(first: min(1, end)))
        file += key
        file.append(bytes: payload.extracting(min(1, end)..<end))
        file.append(RDBFormat.Opcode.end)
        file += [UInt8](repeating: 0, count: RDBFormat.checksumCount)
        var reader = RDBReader(limits: limits, itemsMax: itemsMax)
        reader.feed(file)
        return reader
    }
}
