import Cluster
import Journal
import Keyspace
import Testing

@testable import Replication

private func stamp(_ ms: Int64) -> Stamp { Stamp(milliseconds: ms, counter: 0, origin: 1) }

/// A version of the one key of these tests; nil is its tombstone.
private func version(_ value: String?, atMs: Int64 = 10, expiresAt: Int64 = 0) -> Entry {
    Array("tk\(value ?? "")".utf8).withUnsafeBytes { bytes in
        var record = JournalRecord()
        record.kind = value == nil ? .deleted : .updated
        record.stamp = stamp(atMs)
        record.expiresAt = expiresAt
        record.table = UnsafeRawBufferPointer(rebasing: bytes[..<1])
        record.key = UnsafeRawBufferPointer(rebasing: bytes[1..<2])
        record.value = UnsafeRawBufferPointer(rebasing: bytes[2...])
        return Entry(key: [], value: record.encoded, stamp: record.stamp, isTombstone: value == nil)
    }
}

private let scope = AuditMessage.Scope(map: 0, horizon: stamp(100), expiryMs: 5000)

@Suite("What an audit compares") struct AuditScanTests {
    private func scan(_ query: Audit.Query) -> AuditScan {
        AuditScan(query, from: 1, id: 1, scope: scope, map: nil, complete: scope.horizon)
    }

    /// Audits members with these copies, the first of which is member 1's.
    private func repairs(_ copies: Entry?...) throws -> [Audit.Repair] {
        let members = copies.indices.map { Origin($0 + 1) }
        var audit = Audit(members: members, map: nil, horizon: scope.horizon)
        var step: Audit.Step? = .query(.sums)
        while case .query(let query) = step {
            for (member, copy) in zip(members, copies) {
                let scan = scan(query)
                if let copy { _ = scan.add(copy) }
                step = audit.receive(try #require(scan.reply), from: member)
            }
        }
        guard case .done(let repairs, _) = step else {
            Issue.record("the audit does not end")
            return []
        }
        return repairs
    }

    @Test(arguments: [
        version("one more wOrd"), version("One more word"), version("one more word", atMs: 9),
        version("one more word", expiresAt: 9000), version(nil), nil,
    ])
    func `a copy that differs in its value, its stamp or its expiry is found`(odd: Entry?) throws {
        let right = version("one more word")
        #expect(try repairs(right, odd, right).map(\.outlier) == [2])
    }

    @Test func `a tombstone, a record that soon expires and no record are the same`() throws {
        #expect(try repairs(version(nil), version("a", expiresAt: 5000), nil) == [])
    }

    @Test func `a write that may still be on its way is not undone`() throws {
        #expect(try repairs(version("a"), version("b", atMs: 101), version("a")) == [])
    }

    @Test func `a record is sent as a repair only if nobody has changed it since`() throws {
        let wanted = try repairs(version("a"), version("b"), version("a"))
        let scan = scan(.repair(wanted))
        #expect(scan.add(version("a")).map(\.outlier) == [2])
        #expect(scan.add(version("c", atMs: 101)) == [] && scan.add(version(nil)) == [])
    }
}

@Suite("Audits") struct AuditsTests {
    private let node: TestMember
    private let audits: Audits

    init() throws {
        node = try TestMember(as: 2)
        try node.connect()
        node.hear(from: 1, 3)
        audits = Audits(node.core, catchUp: node.catchUp)
    }

    private func takeSent() throws -> [(to: String, message: AuditMessage)] {
        try node.takePublished().compactMap { subject, payload in
            AuditMessage.unpack(payload).map { (subject, $0.message) }
        }
    }

    /// Both shards answer the running scans, and have no records.
    private func runScans() {
        for shard in 0..<2 {
            node.walks.advance(unstoredBytes: 0)
            for case .walk(let walk) in node.exchange.drainMessages(for: shard) {
                let slice = node.walks.didReceiveSlice(of: walk.number, isEnd: true)
                guard case (.audit(let scan), let isDone)? = slice else { continue }
                audits.didScan([], for: scan, isDone: isDone)
            }
        }
    }

    /// The ids of the replies that member 1 gets to these queries.
    private func replies(to ids: UInt64..., under scope: AuditMessage.Scope = scope) throws
        -> [UInt64]
    {
        for id in ids { audits.receive(AuditMessage.query(id: id, scope, .sums).packed(from: 1)) }
        runScans()
        var replied: [UInt64] = []
        for case ("a.1", .reply(let id, _)) in try takeSent() { replied.append(id) }
        return replied
    }

    @Test func `once an hour the living member with the lowest number audits`() throws {
        func asked(afterMs ms: Int64, hearing origins: Origin...) throws -> [String] {
            node.wait(ms: ms)
            node.hear(from: origins)
            audits.beginIfDue()
            return try takeSent().map(\.to)
        }
        node.catchUp.endStartIfComplete()
        #expect(try asked(afterMs: 3_600_000, hearing: 1, 3) == [])
        #expect(try asked(afterMs: 3_599_999, hearing: 3) == [])
        #expect(try asked(afterMs: 1, hearing: 3) == ["a.3"])
    }

    @Test func `an audit ends with the replies of all members to its own query`() throws {
        node.catchUp.endStartIfComplete()
        audits.begin()
        guard case .query(let id, _, .sums) = try takeSent().first?.message else {
            Issue.record("no member is asked")
            return
        }
        runScans()
        let sums = Audit.Reply.sums(Array(repeating: 0, count: Audit.buckets))
        audits.receive(AuditMessage.reply(id: id, sums).packed(from: 1))
        audits.receive(AuditMessage.reply(id: id &+ 1, sums).packed(from: 3))
        #expect(audits.counts.finished == 0)
        audits.receive(AuditMessage.reply(id: id, sums).packed(from: 3))
        #expect(audits.counts.finished == 1 && audits.counts.differing == 0)
    }

    @Test func `a node that has not caught up neither audits nor answers`() throws {
        audits.begin()
        #expect(try takeSent().isEmpty)
        #expect(try replies(to: 1) == [])
    }

    @Test func `a member's new query replaces its last one`() throws {
        node.catchUp.endStartIfComplete()
        #expect(try replies(to: 1, 2) == [2])
    }

    @Test func `a query under another map gets no reply`() throws {
        node.catchUp.endStartIfComplete()
        var other = scope
        other.map = 1
        #expect(try replies(to: 1, under: other) == [])
    }

    @Test
    func `a repair is taken only from a member that knows all deletions that this node forgot`()
        throws
    {
        node.local.journal.dropTombstones(upTo: stamp(100))
        try #require(node.syncs.saveAndBeginEpoch())
        func isTaken(from sender: Origin = 1, completeMs: Int64 = 100, map: UInt64 = 0) -> Bool {
            let message = AuditMessage.record(
                version("a"), seen: stamp(10), complete: stamp(completeMs), map: map)
            audits.receive(message.packed(from: sender))
            return node.shardMessages().contains("repair")
        }
        #expect(isTaken())
        #expect(!isTaken(completeMs: 99) && !isTaken(from: 9) && !isTaken(map: 1))
    }
}
