public import Keyspace
import Machine
import Safety

/// Samples this shard's records for `LargestTables`, and decides who sees its advice.
extension Store {

    /// What the operator of a full node can do. nil: the caller is a user, and must not see it.
    @inline(never)
    public mutating func memoryAdvice(for caller: Caller) -> String? {
        // With this right the node works for a user, who gets its errors. The outbox is a backend.
        let isForUser = caller.rights.contains(.sparesReserve) && caller.principal != .postgres
        guard caller.hasNoUserLimits, !isForUser else { return nil }
        let evicts = limits.evicts
        return shared.largestTables.withLock { $0.advice(evicts: evicts) }
    }

    /// `bytes` is the keyspace's memory. A shard that is less than half full does nothing.
    @inline(__always)
    public mutating func sampleTableSizesIfNeeded(memoryBytes bytes: Int) {
        let isHalfFull = 2 &* bytes &* shardCount > limits.memoryBytesMax
        if isHalfFull || memoryLimit.hasSample { renewSample(memoryBytes: bytes) }
    }

    @inline(never)
    mutating func renewSample(memoryBytes bytes: Int) {
        let limitBytes = limits.memoryBytesMax / shardCount
        guard !isDrafting,
            let isNeeded = memoryLimit.renewSample(
                memoryBytes: bytes, limitBytes: limitBytes, nowMs: nowMs)
        else { return }
        let sample = isNeeded ? sampleTableSizes() : [:]
        let shard = self.shard
        shared.largestTables.withLock { $0.replaceSample(ofShard: shard, with: sample) }
    }

    private mutating func sampleTableSizes() -> [String: LargestTables.Size] {
        var sizes: [TableNumber: LargestTables.Size] = [:]
        let sample = unsafe keyspace.sampleRecordsBySize()
        for index in unsafe sample.indices {
            let (record, bytes) = unsafe sample[index]
            var (table, isLog) = unsafe (record.table, record.kind == .log)
            if table == ReservedTable.logs, let head = unsafe tableOfLog(owning: record.key.bytes) {
                (table, isLog) = (head, true)
            }
            let isDatabase = space(of: table) == .shared && tables[table].isDatabase
            let isCache = isDatabase && !isLog && consistency(of: table) == .eventual
            let isEvictable = keyspace.mayEvict(from: table, log: isLog)
            sizes[table, default: LargestTables.Size()].add(
                LargestTables.Size(
                    bytes: bytes, cacheBytes: isCache ? bytes : 0,
                    evictableBytes: isEvictable ? bytes : 0))
        }
        var named: [String: LargestTables.Size] = [:]
        for (table, size) in sizes {
            let shown =
                space(of: table) == .shared
                ? String(decoding: name(of: table), as: UTF8.self) : LargestTables.privateName
            named[shown, default: LargestTables.Size()].add(size)
        }
        return named
    }

    /// The table of the log that a part belongs to. nil: the log is gone.
    private mutating func tableOfLog(owning key: RawSpan) -> TableNumber? {
        let head = spaceAndTableOfLog(owningPart: key)
        guard head.count > 8 else { return nil }
        let space = Space(rawValue: head.bytes.integer(at: 0))
        return tables.number(of: head.bytes.extracting(8...), in: space)
    }
}
