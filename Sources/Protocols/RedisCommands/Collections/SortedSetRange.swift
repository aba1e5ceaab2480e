import Keyspace
import Safety
import Wire

/// The part of a sorted set that a command selects: by rank, by score, or by name where all scores
/// are the same. Each kind becomes a range of ranks.
struct SortedSetRange {
    enum Kind { case rank, score, name }

    /// A score bound, and whether it is exclusive.
    struct ScoreEnd {
        var score: Double
        var isLeftOut: Bool

        /// `1.5`, `(1.5`, `-inf`.
        init?(_ word: RawSpan) {
            isLeftOut = word.first == UInt8(ascii: "(")
            let number = word.extracting(droppingFirst: isLeftOut ? 1 : 0)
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
    enum NameEnd {
        case first, last
        case name([UInt8], isLeftOut: Bool)

        /// `[a`, `(a`, `-`, `+`.
        init?(_ word: RawSpan) {
            guard word.count > 0 else { return nil }
            switch word[0] {
            case UInt8(ascii: "-") where word.count == 1: self = .first
            case UInt8(ascii: "+") where word.count == 1: self = .last
            case UInt8(ascii: "["):
                self = unsafe .name(Array(word.extracting(1...)), isLeftOut: false)
            case UInt8(ascii: "("):
                self = unsafe .name(Array(word.extracting(1...)), isLeftOut: true)
            default: return nil
            }
        }
    }

    enum Ends {
        case ranks(Int64, Int64)
        case scores(ScoreEnd, ScoreEnd)
        case names(NameEnd, NameEnd)
    }

    var ends: Ends
    var isReversed = false
    var offset: Int64 = 0
    /// The most members to select; negative: no limit.
    var limit: Int64 = -1

    /// nil: the words are not valid bounds of this kind.
    init?(_ kind: Kind, _ first: RawSpan, _ last: RawSpan) {
        switch kind {
        case .rank:
            guard let first = RESPNumber.parseInteger(first),
                let last = RESPNumber.parseInteger(last)
            else { return nil }
            ends = .ranks(first, last)
        case .score:
            guard let first = ScoreEnd(first), let last = ScoreEnd(last) else {
                return nil
            }
            ends = .scores(first, last)
        case .name:
            guard let first = NameEnd(first), let last = NameEnd(last) else {
                return nil
            }
            ends = .names(first, last)
        }
    }

    /// The ranks that the range covers, counted from the lowest score.
    @unsafe func ranks(in members: Members) -> Range<Int> {
        let count = members.count
        guard count > 0 else { return 0..<0 }
        var low: Int
        var high: Int
        switch ends {
        case .ranks(let first, let last):
            let start = max(0, first < 0 ? Int64(count) &+ first : first)
            let end = min(Int64(count) - 1, last < 0 ? Int64(count) &+ last : last)
            guard start <= end, start < count else { return 0..<0 }
            low = isReversed ? count - 1 - Int(end) : Int(start)
            high = low + Int(end - start) + 1
        case .scores(let min, let max):
            low = unsafe members.count(before: min.score, inclusive: min.isLeftOut)
            high = unsafe members.count(before: max.score, inclusive: !max.isLeftOut)
        case .names(let min, let max):
            low = unsafe Self.count(before: min, in: members, isUpper: false)
            high = unsafe Self.count(before: max, in: members, isUpper: true)
        }
        guard low < high else { return 0..<0 }
        if offset != 0 || limit >= 0 {
            // A negative offset skips all.
            let skipped = offset < 0 ? high - low : Int(min(offset, Int64(high - low)))
            let left = high - low - skipped
            let taken = limit < 0 ? left : Int(min(limit, Int64(left)))
            if isReversed {
                high -= skipped
                low = high - taken
            } else {
                low += skipped
                high = low + taken
            }
        }
        return low..<high
    }

    @unsafe private static func count(before end: NameEnd, in members: Members, isUpper: Bool)
        -> Int
    {
        switch end {
        case .first: return 0
        case .last: return members.count
        case .name(let name, let isLeftOut):
            return unsafe members.count(before: name.bytes, inclusive: isUpper != isLeftOut)
        }
    }
}
