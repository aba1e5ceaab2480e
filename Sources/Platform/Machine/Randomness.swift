/// Random bits that nobody can guess, from the kernel. The pure modules take them as arguments.
public enum Randomness {
    public static func word() -> UInt64 {
        var system = SystemRandomNumberGenerator()
        return system.next()
    }

    /// `count` random bytes. `count` must be a multiple of eight.
    public static func bytes(_ count: Int) -> [UInt8] {
        var bytes: [UInt8] = []
        bytes.reserveCapacity(count)
        for _ in 0..<count / 8 {
            var word = word()
            for _ in 0..<8 {
                bytes.append(UInt8(truncatingIfNeeded: word))
                word >>= 8
            }
        }
        return bytes
    }
}
