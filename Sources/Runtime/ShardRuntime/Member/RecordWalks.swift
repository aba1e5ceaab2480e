import Storage

/// The scans of this shard's records that are under way for the cluster. Each takes many turns.
struct RecordWalks {
    /// How far a scan has come. The shard advances a copy of it by one slice.
    struct Position {
        var cursor: UInt64 = 0
        var isAtEnd = false
        /// Records that the last step of the scan found, and that are left for later slices.
        var leftOver: [RecordName] = []
    }

    /// By the number of the cluster thread's request.
    private var positions: [UInt64: Position] = [:]
    /// Set while a copy arrives that may replace agreed records.
    private var comparison: CopyComparison?

    func isUnderWay(_ number: UInt64) -> Bool { positions[number] != nil }

    /// Where the next slice begins.
    func position(of number: UInt64) -> Position { positions[number] ?? Position() }

    /// Returns whether that slice was the walk's last.
    mutating func didFinishSlice(of number: UInt64, at position: Position) -> Bool {
        let isEnd = position.isAtEnd && position.leftOver.isEmpty
        positions[number] = isEnd ? nil : position
        return isEnd
    }

    mutating func cancel(_ number: UInt64) { positions[number] = nil }

    /// The comparison with the copy that is arriving. The first call for a copy begins it.
    mutating func comparisonWithCopy() -> CopyComparison {
        let current = comparison ?? CopyComparison()
        comparison = current
        return current
    }

    mutating func copyDidEnd() { comparison = nil }

    mutating func didLeaveCluster() { self = RecordWalks() }
}
