import Keyspace
import Safety
import Wire

/// The part of a sorted set that a command selects: by rank, by score, or by name where all scores
/// are the same. Each kind becomes a range of ranks.
struct SortedSetRange {
    enum Kind { case rank, score, name }

    /// A score bound, and whether it is exclusive.
    struct ScoreBound {
        var score: Double
        var isExclusive: Bool

        /// `1.5`, `(1.5`, `-inf`.
        init?(_ argument: RawSpan) {
            isExclusive = argument.first == UInt8(ascii: "(")
            let number = argument.extracting(droppingFirst: isExclusive ? 1 : 0)
            guard number.count > 0 else {
                // C parses an empty string as zero.
                score = 0
                return
            }
            guard let score = RESPNumber.parseDouble(number) else { return nil }
            self.score = score
        }
    }

    /// A lexical bound: a name, before all names, or after all names.
    enum LexBound {
        case first, last
        case name([UInt8], isExclusive: Bool)

        /// `[a`, `(a`, `-`, `+`.
        init?(_ argument: RawSpan) {
            guard argument.count > 0 else { return nil }
            switch argument[0] {
            case UInt8(ascii: "-") where argument.count == 1: self = .first
            case UInt8(ascii: "+") where argument.count == 1: self = .last
            case UInt8(ascii: "["):
                self = unsafe .name(Array(argument.extracting(1...)), isExclusive: false)
            case UInt8(ascii: "("):
                self = unsafe .name(Array(argument.extracting(1...)), isExclusive: true)
            default: return nil
            }
        }
    }

    enum Bounds {
        case ranks(Int64, Int64)
        case scores(ScoreBound, ScoreBound)
        case names(LexBound, LexBound)
    }

    var bounds: Bounds
    var isReversed = false
    var offset: Int64 = 0
    /// The most members to select; negative: no limit.
    var limit: Int64 = -1

    /// nil: the arguments are not valid bounds of this kind.
    init?(_ kind: Kind, from first: RawSpan, to last: RawSpan) {
        switch kind {
        case .rank:
            guard let first = RESPNumber.parseInteger(first),
                let last = RESPNumber.parseInteger(last)
            else { return nil }
            bounds = .ranks(first, last)
        case .score:
            guard let first = ScoreBound(first), let last = ScoreBound(last) else {
                return nil
            }
            bounds = .scores(first, last)
        case .name:
            guard let first = LexBound(first), let last = LexBound(last) else {
                return nil
            }
            bounds = .names(first, last)
        }
    }

    /// The ranks that the range covers, counted from the lowest score.
    @unsafe func ranks(in members: Members) -> Range<Int> {
        let count = members.count
        guard count > 0 else { return 0..<0 }
        var low: Int
        var high: Int
        switch bounds {
        case .ranks(let first, let last):
            let start = max(0, first < 0 ? Int64(count) &+ first : first)
            let end = min(Int64(count) - 1, last < 0 ? Int64(count) &+ last : last)
            guard start <= end, start < count else { return 0..<0 }
            low = isReversed ? count - 1 - Int(end) : Int(start)
            high = low + Int(end - start) + 1
        case .scores(let min, let max):
            low = unsafe members.count(before: min.score, inclusive: min.isExclusive)
            high = unsafe members.count(before: max.score, inclusive: !max.isExclusive)
        case .names(let min, let max):
            low = unsafe Self.count(before: min, in: members, isUpper: false)
            high = unsafe Self.count(before: max, in: members, isUpper: true)
        }
        guard low < high else { return 0..<0 }
        if offset != 0 || limit >= 0 {
            // A negative offset skips all.
            let skipped = offset < 0 ? high - low : Int(min(offset, Int64(high - low)))
            let left = high - low - skipped
            let selected = limit < 0 ? left : Int(min(limit, Int64(left)))
            if isReversed {
                high -= skipped
                low = high - selected
            } else {
                low += skipped
                high = low + selected
            }
        }
        return low..<high
    }

    @unsafe private static func count(before end: LexBound, in members: Members, isUpper: Bool)
        -> Int
    {
        switch end {
        case .first: return 0
        case .last: return members.count
        case .name(let name, let isExclusive):
            return unsafe members.count(before: name.bytes, inclusive: isUpper != isExclusive)
        }
    }
}
