import Glibc
import Keyspace
import Machine
import Safety
import Storage

/// Prefetches records into the processor's cache before their requests are parsed; see
/// docs/internals/decisions/0011.
extension Shard {
    /// How many keys of one turn, or of one RESP pipeline, are prefetched. The others are fetched
    /// when they are needed.
    static var fetchedAheadMax: Int { 64 }

    /// Prefetches the records of all requests that have just arrived, before the first one is
    /// parsed. Many connections with one request each gain as much as one pipeline.
    mutating func fetchAhead(_ batch: Span<Completion>) {
        guard batch.count > 1, shardCount == 1 else { return }
        let hashes = aheadHashes
        var count = 0
        for place in 0..<batch.count where count < Self.fetchedAheadMax {
            let completion = batch[place]
            guard completion.kind == .received,
                let hash = unsafe hashOfFirstKey(
                    transport.connection(completion.index),
                    transport.driver.bytes(ofBuffer: completion.buffer),
                    Int(completion.result))
            else { continue }
            store.keyspace.prepare(hash)
            hashes[count] = hash
            count &+= 1
        }
        for place in 0..<count { store.keyspace.fetch(hashes[place]) }
    }

    /// The hash of the first request's key, if that request is plain and its path has arrived
    /// completely.
    @inline(__always)
    private mutating func hashOfFirstKey(
        _ connection: Connection, _ bytes: UnsafePointer<UInt8>, _ count: Int
    ) -> UInt64? {
        let input = unsafe UnsafeRawBufferPointer(start: bytes, count: count).bytes
        return connection.sendsCommands
            ? commandServer?.hashOfFirstKey(in: input, from: connection, on: &self)
            : requestServer.hashOfFirstKey(in: input, on: &self)
    }
}
