public import Safety

/// Fast path for lengths of one to three digits, which nearly all commands have.
@usableFromInline enum RESPLength {
    /// Returns the number at `start` and the offset after its line. Returns nil if the number is
    /// too long, invalid or incomplete; the general parser then handles it.
    @inlinable @inline(always)
    static func parseShort(_ bytes: RawSpan, at start: Int) -> (value: Int, next: Int)? {
        guard start &+ 4 < bytes.count else { return nil }
        let first = bytes[start] &- 0x30
        guard first < 10 else { return nil }
        if bytes[start &+ 1] == 0x0D { return (Int(first), start &+ 3) }
        let second = bytes[start &+ 1] &- 0x30
        guard first > 0, second < 10 else { return nil }
        let two = Int(first) &* 10 &+ Int(second)
        if bytes[start &+ 2] == 0x0D { return (two, start &+ 4) }
        let third = bytes[start &+ 2] &- 0x30
        guard third < 10, bytes[start &+ 3] == 0x0D else { return nil }
        return (two &* 10 &+ Int(third), start &+ 5)
    }
}

/// Peeks at the commands of a pipeline before they run.
public enum RESPLookahead {
    /// Returns the first argument of the command at `start`, and the offset of the next command.
    /// Returns nil if the command has no argument, is incomplete or has an unusual form.
    @inlinable @inline(always)
    public static func peekKey(_ bytes: RawSpan, at start: Int) -> (key: Range<Int>, next: Int)? {
        guard let (key, following) = peekFirstArgument(bytes, at: start) else { return nil }
        var at = key.upperBound &+ 2
        var left = following
        while left > 0 {
            guard let argument = peekBulk(bytes, at: at) else { return nil }
            at = argument.upperBound &+ 2
            left = left &- 1
        }
        return (key, at)
    }

    /// Returns the first argument, and how many follow it. Those need not have arrived.
    @inlinable @inline(always)
    public static func peekFirstArgument(
        _ bytes: RawSpan, at start: Int
    ) -> (key: Range<Int>, following: Int)? {
        guard start < bytes.count, bytes[start] == UInt8(ascii: "*"),
            let (count, first) = RESPLength.parseShort(bytes, at: start &+ 1), count > 1,
            let name = peekBulk(bytes, at: first),
            let key = peekBulk(bytes, at: name.upperBound &+ 2)
        else { return nil }
        return (key, count &- 2)
    }

    @inlinable @inline(always)
    static func peekBulk(_ bytes: RawSpan, at: Int) -> Range<Int>? {
        guard at < bytes.count, bytes[at] == UInt8(ascii: "$"),
            let (length, next) = RESPLength.parseShort(bytes, at: at &+ 1),
            next &+ length &+ 2 <= bytes.count
        else { return nil }
        return unsafe Range(uncheckedBounds: (next, next &+ length))
    }
}
