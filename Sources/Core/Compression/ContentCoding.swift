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
    public static func preferred(by field: UnsafeRawBufferPointer) -> ContentCoding {
        var weights = Weights()
        var at = 0
        while at < field.count {
            var end = at
            while end < field.count, unsafe field[end] != UInt8(ascii: ",") { end += 1 }
            unsafe weights.take(UnsafeRawBufferPointer(rebasing: field[at..<end]))
            at = end + 1
        }
        let gzip = weights.gzip ?? weights.others ?? 0
        let plain = weights.identity ?? 0
        if let zstd = weights.zstd, zstd > gzip, zstd >= plain { return .zstd }
        return gzip > 0 && gzip >= plain ? .gzip : .identity
    }
}

/// The quality values of `Accept-Encoding`, in thousandths.
private struct Weights {
    var identity: Int?
    var gzip: Int?
    var zstd: Int?
    var others: Int?

    mutating func take(_ element: UnsafeRawBufferPointer) {
        var at = 0
        func skipBlanks() {
            while at < element.count, unsafe element[at] == 0x20 || element[at] == 0x09 {
                at += 1
            }
        }
        skipBlanks()
        let start = at
        while at < element.count, unsafe element[at] > 0x20, unsafe element[at] != 0x3B {
            at += 1
        }
        let name = unsafe UnsafeRawBufferPointer(rebasing: element[start..<at])
        skipBlanks()
        guard
            let weight = unsafe Self.weight(UnsafeRawBufferPointer(rebasing: element[at...]))
        else { return }
        if unsafe Self.isNamed(name, "gzip") || Self.isNamed(name, "x-gzip") {
            gzip = weight
        } else if unsafe Self.isNamed(name, "zstd") {
            zstd = weight
        } else if unsafe Self.isNamed(name, "identity") {
            identity = weight
        } else if unsafe Self.isNamed(name, "*") {
            others = weight
        }
    }

    private static func isNamed(_ text: UnsafeRawBufferPointer, _ name: StaticString) -> Bool {
        guard text.count == name.utf8CodeUnitCount else { return false }
        for index in 0..<text.count {
            let byte = unsafe text[index]
            let isCapital = byte >= 0x41 && byte <= 0x5A
            if unsafe (isCapital ? byte | 0x20 : byte) != name.utf8Start[index] { return false }
        }
        return true
    }

    /// Returns 500 for `;q=0.5`, 1000 for empty text, and nil for malformed text.
    private static func weight(_ text: UnsafeRawBufferPointer) -> Int? {
        // Blanks are allowed around the semicolon only, but harmless anywhere.
        let bytes = unsafe text.filter { $0 != 0x20 && $0 != 0x09 }
        if bytes.isEmpty { return 1000 }
        guard bytes.count >= 4, bytes.count <= 8, bytes[0] == 0x3B, bytes[1] | 0x20 == 0x71,
            bytes[2] == 0x3D, bytes[3] == 0x30 || bytes[3] == 0x31
        else { return nil }
        var weight = Int(bytes[3] - 0x30) * 1000
        guard bytes.count > 4 else { return weight }
        guard bytes[4] == 0x2E else { return nil }
        var place = 100
        for byte in bytes[5...] {
            guard byte &- 0x30 < 10 else { return nil }
            weight += Int(byte - 0x30) * place
            place /= 10
        }
        return min(weight, 1000)
    }
}
