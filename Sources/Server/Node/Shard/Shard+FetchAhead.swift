import Glibc
import HTTPAPI
import Keyspace
import Machine
import RedisCommands
import Safety
import Storage
import Wire

/// Prefetches records into the processor's cache before their requests are parsed; see
/// docs/internals/decisions/0011.
extension Shard {
    /// How many keys of one turn, or of one RESP pipeline, are prefetched. The others are fetched
    /// when they are needed.
    static var fetchedAheadMax: Int { 64 }
    /// Longer keys are not prefetched. They are served correctly, only without the head start.
    private static var prefetchedKeyBytesMax: Int { 64 }

    /// Prefetches the records of all requests that have just arrived, before the first one is
    /// parsed. Many connections with one request each gain as much as one pipeline.
    mutating func fetchAhead(_ batch: Span<Completion>) {
        guard batch.count > 1, nodeState.shardCount == 1 else { return }
        let hashes = http.aheadHashes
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
        if let session = connection.resp {
            let all = unsafe UnsafeRawBufferPointer(start: bytes, count: count)
            guard let (key, _) = unsafe RESPLookahead.firstArgument(all.bytes, at: 0) else {
                return nil
            }
            let name = unsafe UnsafeRawBufferPointer(rebasing: all[key])
            return unsafe store.keyspace.hashing.hash(sessions[session].context.table, name.bytes)
        }
        let start = unsafe http.plainTable.anyKeyPlace(in: bytes, count: count)
        guard start > 0 else { return nil }
        let key = unsafe bytes + start
        let most = min(count &- start, Self.prefetchedKeyBytesMax)
        guard let end = unsafe memchr(key, 0x20, most) else { return nil }
        let name = unsafe UnsafeRawBufferPointer(
            start: key, count: UnsafeRawPointer(end) - UnsafeRawPointer(key))
        return unsafe store.keyspace.hashing.hash(http.plainTable.number, name.bytes)
    }
}
