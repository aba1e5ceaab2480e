import Wire

/// How far the streams with topics on several shards have come: each has a row with the last change
/// that it has received from each shard.
struct StreamPositions {
    /// The node and its epoch, as event ids contain them.
    let origin: UInt64
    let shardCount: Int
    private var seqs: [UInt64] = []
    private var freeRows: [Int] = []

    init(origin: UInt64, shardCount: Int) {
        self.origin = origin
        self.shardCount = shardCount
    }

    mutating func addRow() -> Int {
        if let row = freeRows.popLast() { return row }
        seqs += repeatElement(0, count: shardCount)
        return seqs.count - shardCount
    }

    mutating func removeRow(_ row: Int) {
        for shard in 0..<shardCount { seqs[row + shard] = 0 }
        freeRows.append(row)
    }

    /// False: the row has come so far already.
    @inline(__always)
    mutating func advance(row: Int, to seq: UInt64, on shard: Int) -> Bool {
        guard seq > seqs[row + shard] else { return false }
        seqs[row + shard] = seq
        return true
    }

    /// Writes the part of an event's id that says how far a stream has come on each of its shards.
    /// `shard` and `seq` are the subscriber's.
    @inline(__always)
    func write(shard: UInt16, seq: UInt64, into writer: inout ByteWriter) {
        EventID.write(origin: origin, into: &writer)
        guard shard == Subscriber.spansShards else {
            return EventID.writePosition(shard: Int(shard), seq: seq, isFirst: true, into: &writer)
        }
        for index in 0..<shardCount {
            EventID.writePosition(
                shard: index, seq: seqs[Int(seq) + index], isFirst: index == 0, into: &writer)
        }
    }
}
