import Glibc
public import Keyspace
public import Machine
public import Safety
public import Storage

/// Prefetches records into the processor's cache before their requests are parsed; see
/// docs/internals/decisions/0011.
extension Shard {
    /// How many keys of one turn, or of one RESP pipeline, are prefetched. The others are fetched
    /// when they are needed.
    @inlinable static var fetchedAheadMax: Int { 64 }

    /// Prefetches the records of all requests that have just arrived, before the first one is
    /// parsed. Many connections with one request each gain as much as one pipeline.
    mutating func fetchAhead(_ batch: Span<Completion>) {
        guard batch.count > 1, shardCount == 1 else { return }
        var count = 0
        requestServer.findKeys(in: batch, count: &count, on: &self)
        commandServer?.findKeys(in: batch, count: &count, on: &self)
        for index in 0..<count { store.keyspace.fetch(aheadHashes[index]) }
    }

    /// Adds the first key of each buffer to the `count` of `aheadHashes`. `hash` returns nil for another
    /// protocol's connection, and for a key that is not cheap to find.
    @inlinable @inline(always)
    package mutating func addKeys(
        in batch: Span<Completion>, count: inout Int,
        hash: (Connection, RawSpan, borrowing Shard) -> UInt64?
    ) {
        for index in 0..<batch.count where count < Self.fetchedAheadMax {
            let completion = batch[index]
            guard completion.kind == .received else { continue }
            let start = unsafe transport.driver.bytes(ofBuffer: completion.buffer)
            let bytes = unsafe UnsafeRawBufferPointer(start: start, count: Int(completion.result))
            guard let key = unsafe hash(transport.connection(completion.index), bytes.bytes, self)
            else { continue }
            store.keyspace.prepare(key)
            aheadHashes[count] = key
            count &+= 1
        }
    }
}
