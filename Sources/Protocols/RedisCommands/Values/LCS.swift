import Keyspace
import Safety
import Wire

/// LCS: the longest text that two strings have in common, with gaps allowed.
extension Call {
    /// The most cells in the LCS table, which has one for each pair of bytes. This many block the
    /// shard for about 10 ms.
    private static var commonCellsMax: Int { 4 << 20 }

    func replyWithLongestCommonSubsequence() {
        var texts: [[UInt8]] = []
        for index in 1...2 {
            var exists = false
            let text = unsafe lookUpText(
                arguments[index], exists: &exists,
                wrongType: "ERR The specified keys must contain string values")
            guard let text = text else { return }
            texts.append(Array(text))
        }
        var onlyCount = false
        var withIndices = false
        var withCounts = false
        var countMin: Int64 = 0
        var index = 3
        while index < arguments.count {
            let option = arguments[index]
            if option.equalsOption("idx") {
                withIndices = true
            } else if option.equalsOption("len") {
                onlyCount = true
            } else if option.equalsOption("withmatchlen") {
                withCounts = true
            } else if index + 1 < arguments.count, option.equalsOption("minmatchlen") {
                guard let number = parseInteger(arguments[index + 1]) else { return }
                countMin = max(0, number)
                index += 1
            } else {
                return out.writeError(RedisError.syntax)
            }
            index += 1
        }
        if onlyCount, withIndices {
            return out.writeError(
                "ERR If you want both the length and indexes, please just use IDX.")
        }
        let one = texts[0]
        let other = texts[1]
        guard (one.count + 1) * (other.count + 1) <= Self.commonCellsMax else {
            return out.writeError(
                "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len")
        }
        let common = LCSTable(one, other)
        if onlyCount { return out.writeInteger(common.count) }
        let (text, matches) = common.textAndMatches()
        guard withIndices else { return out.writeBulk(text) }
        let shown = matches.filter { $0.count >= countMin }
        out.beginMap(2)
        out.writeBulk("matches")
        out.beginArray(shown.count)
        for match in shown {
            out.beginArray(withCounts ? 3 : 2)
            for start in [match.one, match.other] {
                out.beginArray(2)
                out.writeInteger(start)
                out.writeInteger(start + match.count - 1)
            }
            if withCounts { out.writeInteger(match.count) }
        }
        out.writeBulk("len")
        out.writeInteger(common.count)
    }
}

/// The longest common subsequence of two texts, by the usual table: for each pair of prefixes, the
/// length of their common subsequence.
private struct LCSTable {
    struct Match {
        var one: Int
        var other: Int
        var count: Int
    }

    let one: [UInt8]
    let other: [UInt8]
    private var table: [UInt32]
    private let width: Int

    init(_ one: [UInt8], _ other: [UInt8]) {
        self.one = one
        self.other = other
        width = other.count + 1
        table = Array(repeating: 0, count: (one.count + 1) * width)
        for i in 0..<one.count {
            for j in 0..<other.count {
                let at = (i + 1) * width + j + 1
                table[at] =
                    one[i] == other[j]
                    ? table[at - width - 1] + 1 : max(table[at - width], table[at - 1])
            }
        }
    }

    var count: Int { Int(table[table.count - 1]) }

    /// The common text and the positions of its contiguous matches, from the last to the first.
    func textAndMatches() -> ([UInt8], [Match]) {
        var text: [UInt8] = []
        var matches: [Match] = []
        var open: Match? = nil
        var i = one.count
        var j = other.count
        while i > 0, j > 0 {
            if one[i - 1] == other[j - 1] {
                i -= 1
                j -= 1
                text.append(one[i])
                if let before = open, before.one == i + 1, before.other == j + 1 {
                    open = Match(one: i, other: j, count: before.count + 1)
                } else {
                    if let before = open { matches.append(before) }
                    open = Match(one: i, other: j, count: 1)
                }
                continue
            }
            if let before = open { matches.append(before) }
            open = nil
            if table[(i - 1) * width + j] > table[i * width + j - 1] { i -= 1 } else { j -= 1 }
        }
        if let before = open { matches.append(before) }
        return (text.reversed(), matches)
    }
}
