/// Fast path for lengths of one to three digits, which nearly all commands have.
enum RESPLength {
    /// Returns the number at `start` and the offset after its line. Returns nil if the number is
    /// too long, invalid or incomplete; the general parser then handles it.
    @inline(__always)
    static func short(
        _ bytes: UnsafeRawBufferPointer, at start: Int
    ) -> (value: Int, next: Int)? {
        guard start &+ 4 < bytes.count else { return nil }
        let first = unsafe bytes[start] &- 0x30
        guard first < 10 else { return nil }
        if unsafe bytes[start &+ 1] == 0x0D { return (Int(first), start &+ 3) }
        let second = unsafe bytes[start &+ 1] &- 0x30
        guard first > 0, second < 10 else { return nil }
        let two = Int(first) &* 10 &+ Int(second)
        if unsafe bytes[start &+ 2] == 0x0D { return (two, start &+ 4) }
        let third = unsafe bytes[start &+ 2] &- 0x30
        guard third < 10, unsafe bytes[start &+ 3] == 0x0D else { return nil }
        return (two &* 10 &+ Int(third), start &+ 5)
    }
}

/// Peeks at the commands of a pipeline before they run.
public enum RESPLookahead {
    /// Returns the first argument of the command at `start`, and the offset of the next command.
    /// Returns nil if the command has no argument, is incomplete or has an unusual form.
    @inline(__always)
    public static func key(
        _ bytes: UnsafeRawBufferPointer, at start: Int
    ) -> (key: Range<Int>, next: Int)? {
        guard start < bytes.count, unsafe bytes[start] == UInt8(ascii: "*"),
            let (count, first) = unsafe RESPLength.short(bytes, at: start &+ 1), count > 1
        else { return nil }
        var at = first
        var key = 0..<0
        for word in 0..<count {
            guard at < bytes.count, unsafe bytes[at] == UInt8(ascii: "$"),
                let (length, next) = unsafe RESPLength.short(bytes, at: at &+ 1),
                next &+ length &+ 2 <= bytes.count
            else { return nil }
            if word == 1 { key = next..<(next &+ length) }
            at = next &+ length &+ 2
        }
        return (key, at)
    }
}
