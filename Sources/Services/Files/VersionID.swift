import COpenSSL
import Machine
import Safety

/// 128 bits that name the bytes of one version of a file. The node draws them at random.
public struct VersionID: Hashable, Sendable, CustomStringConvertible {
    private let bits: UInt128

    static func random() -> VersionID { VersionID(Randomness.bytes(16)) }

    private init(_ bytes: [UInt8]) { bits = bytes.prefix(16).reduce(0) { $0 << 8 | UInt128($1) } }

    /// nil for anything but 32 hexadecimal digits in lower case.
    public init?(_ text: some StringProtocol) {
        guard text.utf8.count == 32,
            text.utf8.allSatisfy({ (0x30...0x39).contains($0) || (0x61...0x66).contains($0) }),
            let bits = UInt128(text, radix: 16)
        else { return nil }
        self.bits = bits
    }

    /// A name of fixed size for any bytes.
    init(hashing bytes: [UInt8]) {
        var sum = Checksum()
        sum.add(bytes.bytes)
        self.init(sum.bytes)
    }

    /// Under a map, the replicas of this placement group keep the bytes.
    public var group: Int { Int(bits & 127) }

    public var description: String {
        let digits = String(bits, radix: 16)
        return String(repeating: "0", count: 32 - digits.utf8.count) + digits
    }
}

/// Stands for a key, a user's folder, or a user's upload to one path.
typealias Tag = VersionID

/// SHA-256 of bytes that arrive in pieces.
struct Checksum {
    private var state = SHA256_CTX()

    init() { unsafe SHA256_Init(&state) }

    mutating func add(_ bytes: RawSpan) {
        unsafe SHA256_Update(&state, bytes.unsafeBuffer.baseAddress, bytes.count)
    }

    var bytes: [UInt8] {
        var state = state
        var digest = [UInt8](repeating: 0, count: 32)
        unsafe SHA256_Final(&digest, &state)
        return digest
    }

    var text: String { bytes.map { ($0 < 16 ? "0" : "") + String($0, radix: 16) }.joined() }
}
