import Safety
/// How the body of a reply is compressed (RFC 9110 8.4.1).
public enum ContentCoding: UInt8, Sendable, BitwiseCopyable, CaseIterable {
    /// No compression.
    case identity
    case gzip
    case zstd

    public var name: StaticString {
        switch self {
        case .identity: "identity"
        case .gzip: "gzip"
        case .zstd: "zstd"
        }
    }

    /// Chooses the coding for this `Accept-Encoding`. Unknown or malformed entries are ignored.
    ///
    /// zstd only if the client prefers it to gzip: a reply in pieces is several frames, and some
    /// clients that offer both read only the first (docs/internals/decisions/0023).
    public static func preferred(acceptEncoding field: RawSpan) -> ContentCoding {
        var weights = EncodingWeights()
        var at = 0
        while at < field.count {
            let end = field.firstIndex(of: UInt8(ascii: ","), from: at) ?? field.count
            weights.record(element: field.extracting(at..<end))
            at = end + 1
        }
        let gzip = weights.gzip ?? weights.others ?? 0
        let plain = weights.identity ?? 0
        if let zstd = weights.zstd, zstd > gzip, zstd >= plain { return .zstd }
        return gzip > 0 && gzip >= plain ? .gzip : .identity
    }
}

/// The quality values of `Accept-Encoding`, in thousandths.
private struct EncodingWeights {
    var identity: Int?
    var gzip: Int?
    var zstd: Int?
    var others: Int?

    mutating func record(element: RawSpan) {
        let start = element.firstIndex { $0 != 0x20 && $0 != 0x09 } ?? element.count
        let end = element.firstIndex(from: start) { $0 <= 0x20 || $0 == 0x3B } ?? element.count
        let name = element.extracting(start..<end)
        guard let weight = Self.parseWeight(element.extracting(droppingFirst: end)) else { return }
        if name.equalsIgnoringCase("gzip") || name.equalsIgnoringCase("x-gzip") {
            gzip = weight
        } else if name.equalsIgnoringCase("zstd") {
            zstd = weight
        } else if name.equalsIgnoringCase("identity") {
            identity = weight
        } else if name.equalsIgnoringCase("*") {
            others = weight
        }
    }

    /// Returns 500 for `;q=0.5`, 1000 for empty text, and nil for malformed text.
    private static func parseWeight(_ text: RawSpan) -> Int? {
        // Blanks are allowed around the semicolon only, but harmless anywhere.
        var bytes = [UInt8](text)
        bytes.removeAll { $0 == 0x20 || $0 == 0x09 }
        if bytes.isEmpty { return 1000 }
        guard bytes.count >= 4, bytes.count <= 8, bytes[0] == 0x3B, bytes[1] | 0x20 == 0x71,
            bytes[2] == 0x3D, bytes[3] == 0x30 || bytes[3] == 0x31
        else { return nil }
        var weight = Int(bytes[3] - 0x30) * 1000
        guard bytes.count > 4 else { return weight }
        guard bytes[4] == 0x2E else { return nil }
        var scale = 100
        for byte in bytes[5...] {
            guard byte &- 0x30 < 10 else { return nil }
            weight += Int(byte - 0x30) * scale
            scale /= 10
        }
        return min(weight, 1000)
    }
}
