import Safety

/// Redis' patterns: `*`, `?`, `[a-c]`, `[^x]`, and a backslash to escape a character.
///
/// A pattern is a row of stars and elements. An element matches exactly one byte.
public enum Glob {
    /// Sliding takes up to pattern length times text length steps. It is used within this limit.
    private static let slidingWorkMax = 8192
    private static var star: UInt8 { UInt8(ascii: "*") }

    /// Whether all of `text` matches. `ignoringCase` is for short names: it always slides.
    public static func matches(
        _ pattern: RawSpan, _ text: RawSpan, ignoringCase: Bool = false
    ) -> Bool {
        // Clients of Redis see the same: not even a star matches the empty name.
        if text.count == 0 { return pattern.count == 0 }
        if !ignoringCase, pattern.count * text.count > slidingWorkMax {
            return matchesByBitSet(pattern, text)
        }
        return matchesBySliding(pattern, text, ignoringCase: ignoringCase)
    }

    /// The length of the pattern's literal prefix. Every match begins with that prefix.
    public static func literalPrefixLength(_ pattern: RawSpan) -> Int {
        for index in 0..<pattern.count {
            switch pattern[index] {
            case UInt8(ascii: "*"), UInt8(ascii: "?"), UInt8(ascii: "["), UInt8(ascii: "\\"):
                return index
            default: break
            }
        }
        return pattern.count
    }

    /// Reads the element at `index` and moves past it. Calls `range` with the ends of each range of
    /// bytes that it names. Returns whether the element matches all other bytes instead.
    @inline(__always)
    private static func readElement(
        _ pattern: RawSpan, at index: inout Int, range: (UInt8, UInt8) -> Void
    ) -> Bool {
        var first = pattern[index]
        index += 1
        if first == UInt8(ascii: "?") { return true }
        if first != UInt8(ascii: "[") {
            if first == UInt8(ascii: "\\"), index < pattern.count {
                first = pattern[index]
                index += 1
            }
            range(first, first)
            return false
        }
        let isNegated = index < pattern.count && pattern[index] == UInt8(ascii: "^")
        if isNegated { index += 1 }
        // The end of the pattern closes a bracket too.
        while index < pattern.count {
            var one = pattern[index]
            var other = one
            index += 1
            if one == UInt8(ascii: "]") { break }
            if one == UInt8(ascii: "\\"), index < pattern.count {
                one = pattern[index]
                other = one
                index += 1
            } else if index + 1 < pattern.count, pattern[index] == UInt8(ascii: "-") {
                other = pattern[index + 1]
                index += 2
            }
            range(min(one, other), max(one, other))
        }
        return isNegated
    }

    /// The matcher for short patterns and texts. It needs no memory.
    ///
    /// Stars cut a pattern into runs of elements. A run after a star slides along the text until it
    /// fits. The earliest fit leaves the most text for later runs, so no run is ever tried again.
    private static func matchesBySliding(
        _ pattern: RawSpan, _ text: RawSpan, ignoringCase: Bool
    ) -> Bool {
        var run = 0
        var start = 0
        while true {
            var index = run
            var at = start
            var fits = true
            while fits, index < pattern.count, pattern[index] != star {
                // Further to the right, the run would have even less text.
                if at == text.count { return false }
                let byte = text[at]
                let otherCase = ignoringCase && (byte | 0x20) &- 0x61 < 26 ? byte ^ 0x20 : byte
                var isNamed = false
                let isNegated = readElement(pattern, at: &index) { low, high in
                    if low <= byte && byte <= high || low <= otherCase && otherCase <= high {
                        isNamed = true
                    }
                }
                fits = isNamed != isNegated
                at += 1
            }
            if fits, index < pattern.count {
                run = index + 1
                start = at
                if run == pattern.count { return true }
            } else if fits, at == text.count {
                return true
            } else if run == 0 {
                return false
            } else {
                // A last run that fits too early has to fit at the very end.
                start += fits ? text.count - at : 1
            }
        }
    }

    /// The matcher for long patterns and texts. It reads the pattern once and keeps a bit for each
    /// text position that may come next.
    private static func matchesByBitSet(_ pattern: RawSpan, _ text: RawSpan) -> Bool {
        let width = text.count / 64 + 1
        // For each value from 0 to 256, a bit set of the positions that hold a smaller byte.
        var smaller = [UInt64](repeating: 0, count: 257 * width)
        for index in 0..<text.count {
            smaller[(Int(text[index]) + 1) * width + index / 64] |= 1 << UInt64(index % 64)
        }
        for at in width..<smaller.count { smaller[at] |= smaller[at - width] }
        var next = [UInt64](repeating: 0, count: width)
        next[0] = 1
        var fitting = next
        let end = pattern.count
        var p = 0
        while p < end {
            if pattern[p] == star {
                guard let first = next.firstIndex(where: { $0 != 0 }) else { return false }
                next[first] = 0 &- (next[first] & (0 &- next[first]))
                for at in first + 1..<max(first + 1, width) { next[at] = .max }
                p += 1
                continue
            }
            for at in 0..<width { fitting[at] = 0 }
            let isNegated = readElement(pattern, at: &p) { low, high in
                let from = Int(low) * width
                let to = (Int(high) + 1) * width
                for at in 0..<width { fitting[at] |= smaller[to + at] & ~smaller[from + at] }
            }
            if isNegated {
                for at in 0..<width { fitting[at] = smaller[256 * width + at] & ~fitting[at] }
            }
            var carried: UInt64 = 0
            for at in 0..<width {
                let met = next[at] & fitting[at]
                next[at] = met << 1 | carried
                carried = met >> 63
            }
        }
        return next[text.count / 64] >> UInt64(text.count % 64) & 1 == 1
    }
}
