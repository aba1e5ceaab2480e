/// Forty digits that tell whether two data sets are the same, whatever order their members are kept
/// in. DEBUG DIGEST returns them; they differ from the digests of Redis.
public struct ValueDigest: Equatable {
    private var words: [UInt64] = [0, 0, 0]

    public init() {}

    /// The digest of a byte sequence.
    public init(_ bytes: some Sequence<UInt8>) {
        words = [0xCBF2_9CE4_8422_2325, 0x9E37_79B9_7F4A_7C15, 0xD6E8_FEB8_6659_FD93]
        for byte in bytes { mix(UInt64(byte)) }
        finish()
    }

    private mutating func mix(_ value: UInt64) {
        for place in 0..<3 {
            words[place] = (words[place] ^ value) &* 0x0000_0100_0000_01B3
            words[place] ^= words[place] >> 29
        }
    }

    private mutating func finish() {
        for place in 0..<3 {
            words[place] ^= words[place] >> 32
            words[place] = words[place] &* 0xD6E8_FEB8_6659_FD93
            words[place] ^= words[place] >> 32
        }
    }

    /// Adds a part whose order does not matter.
    mutating func add(_ other: ValueDigest) {
        for place in 0..<3 { words[place] = words[place] &+ other.words[place] }
    }

    /// Adds a part that comes after the others.
    mutating func append(_ other: ValueDigest) {
        for place in 0..<3 { mix(other.words[place]) }
        finish()
    }

    public var text: String {
        let digits = words.map { word in
            let text = String(word, radix: 16)
            return String(repeating: "0", count: 16 - text.count) + text
        }
        return String(digits.joined().prefix(40))
    }

    /// The sum of the digests of several shards.
    public init?(sumOf texts: [String]) {
        self.init()
        for text in texts {
            let digits = text + String(repeating: "0", count: max(0, 48 - text.count))
            for place in 0..<3 {
                guard let word = UInt64(digits.dropFirst(place * 16).prefix(16), radix: 16) else {
                    return nil
                }
                words[place] = words[place] &+ word
            }
        }
    }
}
