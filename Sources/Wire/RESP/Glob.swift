/// Redis' patterns: `*`, `?`, `[a-c]`, `[^x]`, and a backslash to escape a character.
public enum Glob {
    /// The maximum recursion depth for stars. Each level could double the work.
    private static let nestingMax = 1000
    /// The simple matcher is used while pattern length times text length is within this limit.
    private static let simpleWorkMax = 8192

    /// Whether all of `text` matches.
    public static func matches(
        _ pattern: UnsafeRawBufferPointer, _ text: UnsafeRawBufferPointer,
        ignoringCase: Bool = false
    ) -> Bool {
        if !ignoringCase, pattern.count * text.count > simpleWorkMax {
            return unsafe matchesAtOnce(pattern, text)
        }
        var skipsLonger = false
        return unsafe matches(pattern, 0, text, 0, ignoringCase, &skipsLonger, 0)
    }

    /// Whether a pattern has no special characters, so that it matches exactly one key.
    public static func isPlain(_ pattern: UnsafeRawBufferPointer) -> Bool {
        unsafe plainCount(pattern) == pattern.count
    }

    /// The length of the pattern's literal prefix. Every match begins with that prefix.
    public static func plainCount(_ pattern: UnsafeRawBufferPointer) -> Int {
        for place in 0..<pattern.count {
            switch unsafe pattern[place] {
            case UInt8(ascii: "*"), UInt8(ascii: "?"), UInt8(ascii: "["), UInt8(ascii: "\\"):
                return place
            default: break
            }
        }
        return pattern.count
    }

    /// `skipsLonger` is set when a later star has reached the end of the text. Extending an earlier
    /// star can't help then. This keeps `a*a*a*a*b` from taking exponential time.
    private static func matches(
        _ pattern: UnsafeRawBufferPointer, _ patternStart: Int, _ text: UnsafeRawBufferPointer,
        _ textStart: Int, _ ignoringCase: Bool, _ skipsLonger: inout Bool, _ depth: Int
    ) -> Bool {
        guard depth <= nestingMax else { return false }
        var p = patternStart
        var t = textStart
        let pEnd = pattern.count
        let tEnd = text.count
        while p < pEnd, t < tEnd {
            switch unsafe pattern[p] {
            case UInt8(ascii: "*"):
                while p + 1 < pEnd, unsafe pattern[p + 1] == UInt8(ascii: "*") { p += 1 }
                if p + 1 == pEnd { return true }
                while t < tEnd {
                    if unsafe matches(
                        pattern, p + 1, text, t, ignoringCase, &skipsLonger, depth + 1)
                    {
                        return true
                    }
                    if skipsLonger { return false }
                    t += 1
                }
                skipsLonger = true
                return false
            case UInt8(ascii: "?"): t += 1
            case UInt8(ascii: "["):
                p += 1
                let isNegated = p < pEnd && (unsafe pattern[p] == UInt8(ascii: "^"))
                if isNegated { p += 1 }
                let isInside = unsafe holds(pattern, &p, text[t], ignoringCase)
                if isInside == isNegated { return false }
                t += 1
            default:
                if unsafe pattern[p] == UInt8(ascii: "\\"), p + 1 < pEnd { p += 1 }
                guard unsafe isSame(pattern[p], text[t], ignoringCase) else { return false }
                t += 1
            }
            p += 1
            if t == tEnd {
                while p < pEnd, unsafe pattern[p] == UInt8(ascii: "*") { p += 1 }
                break
            }
        }
        return p == pEnd && t == tEnd
    }

    /// The matcher for long patterns and texts, where backtracking would take hours. It reads the
    /// pattern once and keeps a bit for each text position that may come next.
    private static func matchesAtOnce(
        _ pattern: UnsafeRawBufferPointer, _ text: UnsafeRawBufferPointer
    ) -> Bool {
        let width = text.count / 64 + 1
        // For each value from 0 to 256, a bit set of the positions that hold a smaller byte.
        var smaller = [UInt64](repeating: 0, count: 257 * width)
        for place in 0..<text.count {
            unsafe smaller[(Int(text[place]) + 1) * width + place / 64] |= 1 << UInt64(place % 64)
        }
        for at in width..<smaller.count { smaller[at] |= smaller[at - width] }
        var next = [UInt64](repeating: 0, count: width)
        next[0] = 1
        var fitting = next
        func add(_ low: UInt8, _ high: UInt8) {
            let (from, to) = (Int(low) * width, (Int(high) + 1) * width)
            for at in 0..<width { fitting[at] |= smaller[to + at] & ~smaller[from + at] }
        }
        let end = pattern.count
        var p = 0
        while p < end {
            if unsafe pattern[p] == UInt8(ascii: "*") {
                guard let first = next.firstIndex(where: { $0 != 0 }) else { return false }
                next[first] = 0 &- (next[first] & (0 &- next[first]))
                for at in first + 1..<max(first + 1, width) { next[at] = .max }
                p += 1
                continue
            }
            for at in 0..<width { fitting[at] = 0 }
            switch unsafe pattern[p] {
            case UInt8(ascii: "?"): add(0, 255)
            case UInt8(ascii: "["):
                p += 1
                let isNegated = p < end && (unsafe pattern[p] == UInt8(ascii: "^"))
                if isNegated { p += 1 }
                while p < end, unsafe pattern[p] != UInt8(ascii: "]") {
                    if unsafe pattern[p] == UInt8(ascii: "\\"), p + 1 < end {
                        p += 1
                        unsafe add(pattern[p], pattern[p])
                    } else if p + 2 < end, unsafe pattern[p + 1] == UInt8(ascii: "-") {
                        unsafe add(
                            min(pattern[p], pattern[p + 2]), max(pattern[p], pattern[p + 2]))
                        p += 2
                    } else {
                        unsafe add(pattern[p], pattern[p])
                    }
                    p += 1
                }
                if isNegated {
                    for at in 0..<width { fitting[at] = smaller[256 * width + at] & ~fitting[at] }
                }
            default:
                if unsafe pattern[p] == UInt8(ascii: "\\"), p + 1 < end { p += 1 }
                unsafe add(pattern[p], pattern[p])
            }
            p += 1
            var carried: UInt64 = 0
            for at in 0..<width {
                let met = next[at] & fitting[at]
                next[at] = met << 1 | carried
                carried = met >> 63
            }
        }
        return next[text.count / 64] >> UInt64(text.count % 64) & 1 == 1
    }

    /// Whether the class that begins at `p` holds the byte; `p` is left at its closing bracket,
    /// or at the last byte of a pattern that has none.
    private static func holds(
        _ pattern: UnsafeRawBufferPointer, _ p: inout Int, _ byte: UInt8, _ ignoringCase: Bool
    ) -> Bool {
        let end = pattern.count
        var isInside = false
        while true {
            if p + 1 < end, unsafe pattern[p] == UInt8(ascii: "\\") {
                p += 1
                if unsafe pattern[p] == byte { isInside = true }
            } else if p < end, unsafe pattern[p] == UInt8(ascii: "]") {
                return isInside
            } else if p >= end {
                p = end - 1
                return isInside
            } else if p + 2 < end, unsafe pattern[p + 1] == UInt8(ascii: "-") {
                var low = unsafe pattern[p]
                var high = unsafe pattern[p + 2]
                if low > high { swap(&low, &high) }
                var asked = byte
                if ignoringCase {
                    low = lower(low)
                    high = lower(high)
                    asked = lower(asked)
                }
                p += 2
                if asked >= low, asked <= high { isInside = true }
            } else if unsafe isSame(pattern[p], byte, ignoringCase) {
                isInside = true
            }
            p += 1
        }
    }

    @inline(__always)
    private static func isSame(_ one: UInt8, _ other: UInt8, _ ignoringCase: Bool) -> Bool {
        ignoringCase ? lower(one) == lower(other) : one == other
    }

    @inline(__always)
    private static func lower(_ byte: UInt8) -> UInt8 {
        byte &- 0x41 < 26 ? byte | 0x20 : byte
    }
}
