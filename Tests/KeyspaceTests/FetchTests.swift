import Keyspace
import Testing

@Suite("Records fetched ahead") struct FetchTests {
    private static func get(_ key: String, near: PrefetchedRecord?, of shard: Shard) -> CopiedReply?
    {
        let bytes = Array(key.utf8)
        return bytes.withUnsafeBytes { bytes in
            let key = Key(0, bytes, hasher: shard.space.hasher)
            let record =
                if let near { shard.space.get(key, prefetched: near, at: shard.now) } else {
                    shard.space.get(key, at: shard.now)
                }
            return record.map { record in
                CopiedReply(status: .found, value: Array(record.value), version: record.version)
            }
        }
    }

    private static func fetched(_ key: String, of shard: Shard) -> PrefetchedRecord {
        let bytes = Array(key.utf8)
        return bytes.withUnsafeBytes { bytes in
            let hash = shard.space.hasher.hash(0, bytes.bytes)
            shard.space.prefetchBucket(hash)
            return shard.space.prefetchRecord(hash)
        }
    }

    @Test func `a get finds what it finds without, also what is gone or never was`() throws {
        let shard = try Shard()
        for key in 0..<20_000 {
            shard.put("k\(key)", "\(key)", expiry: key % 7 == 0 ? .at(shard.now + 10) : .never)
        }
        for key in stride(from: 0, to: 20_000, by: 5) { _ = shard.delete("k\(key)") }
        shard.now += 20
        var found = 0
        for key in 0..<21_000 {
            let near = Self.fetched("k\(key)", of: shard)
            let result = Self.get("k\(key)", near: near, of: shard)
            #expect(result == Self.get("k\(key)", near: nil, of: shard), "k\(key)")
            if result != nil { found += 1 }
        }
        #expect(found == (0..<20_000).count { $0 % 5 != 0 && $0 % 7 != 0 })
    }

    @Test func `one that was fetched for another key is no answer`() throws {
        let shard = try Shard()
        for key in 0..<1_000 { shard.put("k\(key)", "\(key)") }
        for key in 0..<1_000 {
            let other = Self.fetched("k\(999 - key)", of: shard)
            #expect(Self.get("k\(key)", near: other, of: shard)?.value == Array("\(key)".utf8))
            #expect(Self.get("no\(key)", near: other, of: shard) == nil)
            #expect(Self.get("k\(key)", near: PrefetchedRecord.none, of: shard) != nil)
        }
    }
}
