/// Random bits that nobody can guess, from the kernel. The pure modules take them as arguments.
public enum Randomness {
    public static func uint64() -> UInt64 {
        var system = SystemRandomNumberGenerator()
        return system.next()
    }

    public static func bytes(_ count: Int) -> [UInt8] {
        var bytes: [UInt8] = []
        bytes.reserveCapacity(count)
        while bytes.count < count {
            var bits = uint64()
            for _ in 0..<min(8, count - bytes.count) {
                bytes.append(UInt8(truncatingIfNeeded: bits))
                bits >>= 8
            }
        }
        return bytes
    }
}
