public import Keyspace
public import Machine
public import Safety
public import Storage

/// Prefetches records into the processor's cache before their requests are parsed; see
/// docs/internals/decisions/0011.
extension Shard {
    /// How many keys of one turn, or of one RESP pipeline, are prefetched. The others are fetched
    /// when they are needed.
    @inlinable static var prefetchedKeysMax: Int { 64 }

    /// Prefetches the records of all requests that have just arrived, before the first one is
    /// parsed. Many connections with one request each gain as much as one pipeline.
    mutating func prefetchRecords(for batch: Span<Completion>) {
        guard batch.count > 1, shardCount == 1 else { return }
        var count = 0
        commandServer?.collectKeyHashes(in: batch, count: &count, on: &self)
        if count < batch.count {
            requestServer.collectKeyHashes(in: batch, count: &count, on: &self)
        }
        for index in 0..<count { store.keyspace.prefetchRecord(prefetchHashes[index]) }
    }

}

/// Finds the keys to prefetch. A type implements `hashOfFirstKey`, as an `InputReader` does
/// `consumeNextRequest`.
@usableFromInline package protocol KeyFinder {
    /// False spares the loop over a batch.
    static func hasClients(in states: borrowing ModuleStates) -> Bool

    /// nil: the connection has another protocol, or the key is not cheap to find.
    static func hashOfFirstKey(
        from connection: Connection, in bytes: RawSpan, on shard: borrowing Shard
    ) -> UInt64?

    /// Adds the first key of each buffer to the `count` of `Shard.prefetchHashes`.
    static func collectKeyHashes(
        in batch: Span<Completion>, count: inout Int, on shard: inout Shard)
}

extension KeyFinder {
    @inlinable package static func hasClients(in states: borrowing ModuleStates) -> Bool { true }

    @inlinable @inline(always)
    package static func collectKeyHashes(
        in batch: Span<Completion>, count: inout Int, on shard: inout Shard
    ) {
        guard hasClients(in: shard.states) else { return }
        for index in 0..<batch.count where count < Shard.prefetchedKeysMax {
            let completion = batch[index]
            guard completion.kind == .received else { continue }
            let connection = shard.transport.connection(completion.index)
            let start = unsafe shard.transport.driver.address(ofBuffer: completion.buffer)
            let bytes = unsafe UnsafeRawBufferPointer(start: start, count: Int(completion.result))
            guard let hash = unsafe hashOfFirstKey(from: connection, in: bytes.bytes, on: shard)
            else { continue }
            shard.store.keyspace.prefetchBucket(hash)
            shard.prefetchHashes[count] = hash
            count &+= 1
        }
    }
}
