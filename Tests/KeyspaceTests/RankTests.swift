import Keyspace
import Testing

/// The keyspace is that of a member which has not heard that its table is ordered. Its clock is ahead.
@Suite("Agreed records against plain writes") struct RankTests {
    private let shard: Shard
    private let agreed: Stamp

    init() throws {
        shard = try Shard()
        shard.space.enableClusterMode(origin: 2, after: Stamp(rawValue: 0))
        agreed = Stamp(milliseconds: shard.now - 1000, counter: 0, origin: Stamp.agreedOrigin)
    }

    @discardableResult
    private func merge(_ text: String?, at stamp: Stamp) -> Keyspace.ApplyResult {
        withKey { key in
            Array((text ?? "").utf8).withUnsafeBytes { value in
                let record = IncomingRecord(
                    key, Value(.json, value), version: 1, stamp: stamp, created: stamp,
                    owner: Principal(rawValue: 2), isTombstone: text == nil)
                return shard.space.mergeRemote(record, at: shard.now)
            }
        }
    }

    private func withKey<Result>(_ body: (Key) -> Result) -> Result {
        Array("k".utf8).withUnsafeBytes { body(Key(0, $0, hasher: shard.space.hasher)) }
    }

    @Test(arguments: ["1", nil])
    func `an agreed write wins in either order`(_ value: String?) {
        shard.put("k", "2")
        let plain = shard.lastStamp
        #expect(merge(value, at: agreed) == .applied)
        #expect(merge("2", at: plain) == .stale)
        #expect(merge(nil, at: plain) == .stale)
        #expect(shard.get("k").text == value)
    }

    @Test func `neither a flush nor an eviction covers it`() {
        shard.put("other", "2")
        shard.clearAtOnce(0)
        merge("1", at: agreed)
        let plain = shard.lastStamp
        withKey { shard.space.applyRemoteEviction($0, upTo: plain) }
        withKey { shard.space.dropEvicted($0, upTo: plain) }
        shard.takeOutCleared(100)
        shard.space.resumeClearing(0, upTo: plain) { _ in true }
        #expect(shard.names() == ["k"])
        #expect(shard.get("k").text == "1")
    }

    @Test func `its tombstone outlasts the horizon`() {
        merge(nil, at: agreed)
        let plain = Stamp(milliseconds: shard.now, counter: 0, origin: 3)
        _ = shard.space.dropTombstones(upTo: agreed, agreedUpTo: Stamp(rawValue: 0), budget: 10)
        #expect(merge("2", at: plain) == .stale)
    }

    @Test func `a node that is left alone replaces it, also in a replay`() {
        merge("1", at: agreed)
        shard.space.disableClusterMode()
        shard.put("k", "2")
        #expect(merge("1", at: agreed) == .stale)
        #expect(shard.get("k").text == "2")
    }
}
