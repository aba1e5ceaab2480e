import Keyspace
import Testing

@Suite("Records of strong tables") struct DraftTests {
    private let owner = Principal(rawValue: 100)

    private func withKey<T>(_ name: String, _ table: TableNumber = 0, _ body: (Key) -> T) -> T {
        unsafe Array(name.utf8).withUnsafeBytes {
            body(unsafe Key(table, $0, hasher: KeyHash(seed: 1)))
        }
    }

    private func put(_ key: Key, bytes: Int, into keyspace: inout Keyspace) -> Reply.Status {
        unsafe [UInt8](repeating: 7, count: bytes).withUnsafeBytes {
            let command = unsafe Command(
                .put, key, by: owner, writableOwners: .all, value: Value(.bytes, $0))
            return keyspace.execute(command, at: 1).status
        }
    }

    @Test func `a draft keeps to the quota, and leaves record and quota as they were`() throws {
        let quota = Quota(Quota.Amount(keys: 1, bytes: 100 + 64))
        defer { quota.destroy() }
        var settings = Keyspace.Settings(seed: 1)
        settings.quota = quota
        var real = try Keyspace.make(settings)
        var draft = try real.makeDraft()
        withKey("k") { key in
            _ = put(key, bytes: 60, into: &real)
            _ = draft.copyIntoDraft(key, from: &real, at: 1)
            let found = [put(key, bytes: 90, into: &draft), put(key, bytes: 110, into: &draft)]
            #expect(found == [.updated, .overQuota])
            draft.removeFromDraft(key, source: &real)
            draft.releaseDraftMemory()
            let sizes = [real.get(key, at: 1)?.valueCount, draft.liveBytes]
            #expect(sizes == [60, 0])
        }
        #expect(quota.usage(of: owner) == Quota.Amount(keys: 1, bytes: 61 + 64))
    }

    @Test func `they are not evicted`() throws {
        var settings = Keyspace.Settings(seed: 1)
        settings.eviction = .lru
        settings.memoryBytesMax = 4 << 20
        var keyspace = try Keyspace.make(settings)
        keyspace.setEvictionExempt(1, to: true)
        for number in 0..<2000 {
            _ = withKey("\(number)", number < 50 ? 1 : 0) { put($0, bytes: 4000, into: &keyspace) }
        }
        let (kept, others) = (keyspace.recordCount(of: 1), keyspace.recordCount(of: 0))
        #expect(kept == 50 && others < 1000)
    }
}
