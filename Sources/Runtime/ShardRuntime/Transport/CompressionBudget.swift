/// Limits how many bytes of replies a shard compresses in one turn.
struct CompressionBudget {
    private var turn: UInt32 = 0
    private var spentBytes = 0

    /// The first question in a turn renews the budget.
    mutating func isSpent(inTurn number: UInt32) -> Bool {
        if turn != number {
            turn = number
            spentBytes = 0
        }
        return spentBytes >= ShardSettings.compressedBytesPerTurn
    }

    mutating func didCompress(bytes: Int) { spentBytes += bytes }
}
