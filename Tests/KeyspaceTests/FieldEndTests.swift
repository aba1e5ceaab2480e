import Keyspace
import Safety
import Testing

@Suite("Fields that expire") struct FieldEndTests {
    /// Gives fields these ends; nil removes a field.
    @discardableResult
    private func edit(
        _ shard: Shard, _ key: String, _ ends: [(String, Int64?)], valueBytes: Int = 1
    ) -> Reply.Status {
        var buffer = [UInt8](repeating: 0, count: ends.count * (valueBytes + 40))
        let value = [UInt8](repeating: 242, count: valueBytes)
        return buffer.withUnsafeMutableBytes { buffer in
            var edits = MemberEdits(in: buffer)
            for (name, endMs) in ends {
                Array(name.utf8).withUnsafeBytes { name in
                    guard let endMs else { return edits.remove(name.bytes) }
                    value.withUnsafeBytes {
                        edits.put(name.bytes, value: $0.bytes, expiresAtMs: endMs)
                    }
                }
            }
            return Array(key.utf8).withUnsafeBytes { key in
                var command = Command(.splice, Key(0, key, hasher: shard.space.hasher))
                command.value.kind = .hash
                command.splice.inserted = edits.bytes
                return shard.space.execute(command, at: shard.now).status
            }
        }
    }

    /// Removes what is due as a shard does, and answers the names.
    private func expire(_ shard: Shard) -> Set<String> {
        var names = Set<String>()
        var buffer = [UInt8](repeating: 0, count: 4000)
        while let hash = shard.space.nextKeyHashWithExpiredFields(at: shard.now) {
            defer { shard.space.scheduleFieldExpiry(hash, notBeforeMs: 0, at: shard.now) }
            guard let record = shard.space.hashWithExpiringFields(hash, at: shard.now) else {
                continue
            }
            buffer.withUnsafeMutableBytes { buffer in
                var removals = MemberEdits(in: buffer)
                Members(record.value).forEachExpired(at: shard.now) {
                    names.insert(String(decoding: $0.name))
                    removals.remove($0.name)
                    return removals.count < 100
                }
                guard removals.count > 0 else { return }
                Array(record.key).withUnsafeBytes {
                    _ = shard.space.expireFields(
                        of: Key(0, $0, hash: hash), removals: removals, at: shard.now)
                }
            }
        }
        return names
    }

    @Test(arguments: [(1, 20), (1, 3000), (200, 1000)])
    func `each field goes at its time, while hashes grow and shrink`(_ keys: Int, _ fields: Int)
        throws
    {
        let shard = try Shard()
        var dice = Dice(UInt64(fields))
        var truth: [String: Int64] = [:]
        for step in 0..<60 {
            for _ in 0..<(step < 20 ? 200 : 3) {
                let number = dice.roll(fields)
                let choice = dice.roll(40)
                let endMs =
                    choice < 4 ? nil : choice == 4 ? 0 : shard.now + Int64(1 + dice.roll(300))
                truth["\(number)"] = endMs
                // Few of these fill a page, so the tree has three levels. Some have pages of their own.
                edit(shard, "k\(number % keys)", [("\(number)", endMs)], valueBytes: dice.roll(520))
            }
            shard.now += 10
            let due = truth.filter { $0.value != 0 && $0.value <= shard.now }.keys
            let position = shard.space.position
            try #require(expire(shard) == Set(due))
            let logged = shard.space.position - position
            #expect(logged == 0)
            for name in due { truth[name] = nil }
            shard.space.audit()
        }
    }

    @Test func `hashes that are deleted before their fields expire leave nothing that grows`()
        throws
    {
        let shard = try Shard()
        for number in 0..<2000 {
            edit(shard, "k\(number)", [("a", shard.now + 1000)])
            edit(shard, "k\(number)", [("a", nil)])
        }
        var left = 0
        while let hash = shard.space.nextKeyHashWithExpiredFields(at: shard.now + 1000) {
            shard.space.scheduleFieldExpiry(hash, notBeforeMs: 0, at: shard.now)
            left += 1
        }
        #expect(left < 10)
    }

    @Test func `fields of a large hash can be deleted at the memory limit`() throws {
        let shard = try Shard({ $0.memoryBytesMax = 3 << 20 })
        edit(shard, "large", (0..<1000).map { ("\($0)", 0) })
        var number = 0
        while edit(shard, "k\(number)", [("a", 0)], valueBytes: 500) == .created { number += 1 }
        #expect(edit(shard, "large", (0..<500).map { ("\($0)", nil) }) == .updated)
    }
}
