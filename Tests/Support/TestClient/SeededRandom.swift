/// The seed of all random input. It is fixed, unless `./dev soak` sets `NEEDLETAIL_SEED`.
public let testSeed: UInt64 = {
    guard let seed = environment("NEEDLETAIL_SEED").flatMap({ UInt64($0) }) else { return 1 }
    print("To get this run's random input again, set NEEDLETAIL_SEED=\(seed)")
    return seed
}()

/// Random numbers that a seed brings back (xorshift64*).
public struct SeededRandom: RandomNumberGenerator, Sendable {
    private var state: UInt64

    public init(seed: UInt64 = testSeed) { state = seed &* 0x9E37_79B9_7F4A_7C15 | 1 }

    public mutating func next() -> UInt64 {
        state ^= state << 13
        state ^= state >> 7
        state ^= state << 17
        return state &* 0x2545_F491_4F6C_DD1D
    }

    /// A number in `0..<sides`.
    public mutating func roll(_ sides: Int) -> Int { Int(next() >> 33) % sides }
}

public typealias Dice = SeededRandom
