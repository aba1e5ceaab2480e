/// Forty digits that tell whether two data sets are the same, whatever order their members are kept
/// in. DEBUG DIGEST returns them; they differ from the digests of Redis.
public struct ValueDigest: Equatable {
    private var lanes: [UInt64] = [0, 0, 0]

    public init() {}

    /// The digest of a byte sequence.
    public init(_ bytes: some Sequence<UInt8>) {
        lanes = [0xCBF2_9CE4_8422_2325, 0x9E37_79B9_7F4A_7C15, 0xD6E8_FEB8_6659_FD93]
        for byte in bytes { mix(UInt64(byte)) }
        finish()
    }

    private mutating func mix(_ value: UInt64) {
        for index in 0..<3 {
            lanes[index] = (lanes[index] ^ value) &* 0x0000_0100_0000_01B3
            lanes[index] ^= lanes[index] >> 29
        }
    }

    private mutating func finish() {
        for index in 0..<3 {
            lanes[index] ^= lanes[index] >> 32
            lanes[index] = lanes[index] &* 0xD6E8_FEB8_6659_FD93
            lanes[index] ^= lanes[index] >> 32
        }
    }

    /// Adds a part whose order does not matter.
    mutating func addUnordered(_ other: ValueDigest) {
        for index in 0..<3 { lanes[index] = lanes[index] &+ other.lanes[index] }
    }

    /// Adds a part that comes after the others.
    mutating func append(_ other: ValueDigest) {
        for index in 0..<3 { mix(other.lanes[index]) }
        finish()
    }

    public var text: String {
        let digits = lanes.map { lane in
            let text = String(lane, radix: 16)
            return String(repeating: "0", count: 16 - text.count) + text
        }
        return String(digits.joined().prefix(40))
    }

    /// The sum of the digests of several shards.
    public init?(sumOf texts: [String]) {
        self.init()
        for text in texts {
            let digits = text + String(repeating: "0", count: max(0, 48 - text.count))
            for index in 0..<3 {
                guard let lane = UInt64(digits.dropFirst(index * 16).prefix(16), radix: 16) else {
                    return nil
                }
                lanes[index] = lanes[index] &+ lane
            }
        }
    }
}
