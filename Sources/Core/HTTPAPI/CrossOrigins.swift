import Safety
public import Wire

/// The web origins of `--cors-origin`.
///
/// A page of a named origin may send credentials, as htmx always does. Browsers do not allow that
/// with `*`. The node reads no cookies, so credentials give such a page nothing.
public struct CrossOrigins: Sendable {
    public let allowsAny: Bool
    private let named: [[UInt8]]

    /// `list` has origins or `*`, separated by commas.
    public init(_ list: String) {
        let items = list.split(separator: ",")
        allowsAny = items.contains("*")
        named = items.filter { $0 != "*" }.map { Array($0.lowercased().utf8) }
    }

    /// The position of an origin in the list, from 1; 0 if it is not named.
    public func originID(of origin: RawSpan?) -> UInt8 {
        guard let origin,
            let index = named.firstIndex(where: { origin.equals($0.bytes) })
        else { return 0 }
        return UInt8(index + 1)
    }

    /// The same for a head that could not be parsed, so that its page can read the refusal.
    public func originID(inHead bytes: RawSpan) -> UInt8 {
        if named.isEmpty { return 0 }
        let lines = Array(bytes.extracting(first: 16 * 1024)).split(separator: 0x0A)
        for line in lines.prefix(while: { $0.count > 1 })
        where line.lazy.map({ $0 | 0x20 }).starts(with: "origin:".utf8) {
            let origin = line.dropFirst(7).filter { $0 > 0x20 }
            return originID(of: origin.bytes)
        }
        return 0
    }

    /// Lets a page that may read a reply also see its HTTP version.
    public func writeTimingAllowOrigin(_ id: UInt8, into writer: inout ByteWriter) {
        if id > 0 {
            HTTPReplyHead.writeFieldName("Timing-Allow-Origin", into: &writer)
            let origin = named[Int(id) - 1]
            writer.write(origin.bytes)
        } else if allowsAny {
            HTTPReplyHead.writeField("Timing-Allow-Origin", "*", into: &writer)
        }
    }

    /// Writes the header fields that let the origin with this id read a reply.
    public func writeAllowOrigin(_ id: UInt8, into writer: inout ByteWriter) {
        if id > 0 {
            HTTPReplyHead.writeFieldName("Access-Control-Allow-Origin", into: &writer)
            let origin = named[Int(id) - 1]
            writer.write(origin.bytes)
            HTTPReplyHead.writeField("Access-Control-Allow-Credentials", "true", into: &writer)
        } else if allowsAny {
            HTTPReplyHead.writeField("Access-Control-Allow-Origin", "*", into: &writer)
        }
        if !named.isEmpty { HTTPReplyHead.writeField("Vary", "Origin", into: &writer) }
    }
}
