import Safety

/// Parses JSON integers exactly. Counters need this: a double loses precision above 2^53.
public enum JSONNumber {
    @frozen
    public enum Integer: Equatable, Sendable {
        case exact(Int64)
        /// An integer, but outside of 64 bits.
        case overflow
        /// Not a JSON number, or one with a fraction or an exponent, whatever its value.
        case notInteger
    }

    /// Reads the whole of `raw`, which may have no white space around it. `-0` is 0.
    public static func parseInteger(_ raw: RawSpan) -> Integer {
        var at = 0
        let isNegative = raw.first == 0x2D
        if isNegative { at = 1 }
        guard at < raw.count else { return .notInteger }
        if raw[at] == 0x30, at + 1 < raw.count { return .notInteger }
        // Accumulates a negative sum, because the negative range is larger by one.
        var sum: Int64 = 0
        var overflowed = false
        while at < raw.count {
            let digit = raw[at] &- 0x30
            guard digit < 10 else { return .notInteger }
            let (tens, lost) = sum.multipliedReportingOverflow(by: 10)
            let (next, lostToo) = tens.subtractingReportingOverflow(Int64(digit))
            overflowed = overflowed || lost || lostToo
            sum = next
            at += 1
        }
        if overflowed { return .overflow }
        if isNegative { return .exact(sum) }
        return sum == .min ? .overflow : .exact(-sum)
    }
}
