import Cluster
import Keyspace
import Testing

@testable import Storage

/// Node 2 of three looks at one key, whose linger is 10 seconds.
@Suite("Present keys") struct PresenceTests {
    let name = RecordName(table: 20, key: [1])
    let terms = PresenceMarker.Terms(principal: .system, reach: .all, lingerMs: 10_000)
    var index = PresenceIndex()

    init() {
        index.updateView(Self.view(living: [1, 2, 3]), at: 0)
    }

    static func view(living: Set<Origin>, isCurrent: Bool = true) -> PresenceClusterView {
        PresenceClusterView(origin: 2, living: living, isCurrent: isCurrent, mayEnd: isCurrent)
    }

    func step(at nowMs: Int64, hasRecord: Bool = true) -> Presence.Step? {
        index[7].map { index.nextStep(of: $0, hasRecord: hasRecord, at: nowMs) }
    }

    mutating func marker(_ origin: UInt8, leftMs: Int64? = nil, at nowMs: Int64 = 0) {
        index.recordMarker(
            PresenceMarker(origin: origin, terms: terms, leftMs: leftMs), of: origin, for: name,
            hash: 7, at: nowMs)
    }

    @Test mutating func `only the first present client and the last one cause a write`() {
        index.addClient(to: name, hash: 7, terms: terms)
        #expect(step(at: 0) == .write(PresenceMarker(origin: 2, terms: terms)))
        marker(2)
        index.addClient(to: name, hash: 7, terms: terms)
        index.removeClient(from: 7)
        #expect(step(at: 500) == .wait(untilMs: nil))
        index.removeClient(from: 7)
        #expect(step(at: 900) == .write(PresenceMarker(origin: 2, terms: terms, leftMs: 900)))
        #expect(step(at: 900, hasRecord: false) == .deleteMarker)
    }

    @Test mutating func `the linger is no presence, and the second node ends it later`() {
        marker(3)
        #expect(index.isPresent(7))
        marker(3, leftMs: 1000)
        #expect(!index.isPresent(7))
        #expect(step(at: 12_999) == .wait(untilMs: 13_000))
        #expect(step(at: 13_000) == .end)
    }

    @Test mutating func `the linger of a dead node begins at its death, and again if it writes`() {
        marker(1)
        index.updateView(Self.view(living: [2, 3]), at: 50_000)
        #expect(!index.isPresent(7))
        #expect(step(at: 50_000) == .wait(untilMs: 60_000))
        marker(1, at: 70_000)
        #expect(step(at: 70_000) == .wait(untilMs: 82_000))
    }

    @Test mutating func `a node without a majority ends nothing`() {
        marker(1)
        index.updateView(Self.view(living: [2], isCurrent: false), at: 0)
        #expect(step(at: 1_000_000) == .wait(untilMs: nil))
    }

    @Test mutating func `a node that returns writes its old marker only once it has caught up`() {
        marker(2)
        index.updateView(Self.view(living: [1, 2, 3], isCurrent: false), at: 0)
        #expect(step(at: 100) == .wait(untilMs: nil))
        index.updateView(Self.view(living: [1, 2, 3]), at: 500)
        #expect(step(at: 500) == .write(PresenceMarker(origin: 2, terms: terms, leftMs: 500)))
    }

    @Test mutating func `only a node that has the record ends its presence`() throws {
        marker(1, leftMs: 1000)
        let presence = try #require(index[7])
        #expect(
            index.nextStep(of: presence, hasRecord: true, replicas: [2, 3], at: 11_000) == .end)
        #expect(
            index.nextStep(of: presence, hasRecord: false, replicas: [1, 3], at: 99_000)
                == .wait(untilMs: nil))
    }

    @Test mutating func `a record that expires is kept for clients on a node that lacks it`() throws
    {
        marker(1)
        index.updatePresence(7) { $0.riskMs = 500 }
        let presence = try #require(index[7])
        #expect(
            index.nextStep(of: presence, hasRecord: false, replicas: [2, 3], at: 500)
                == .keep(terms))
        #expect(
            index.nextStep(of: presence, hasRecord: false, replicas: [3, 2], at: 500)
                == .wait(untilMs: 2500))
    }

    @Test mutating func `keys whose present clients stay are never due`() {
        for hash in UInt64(0)..<1000 { index.addClient(to: name, hash: hash, terms: terms) }
        var seen: Set<UInt64> = []
        while let hash = index.nextDuePresenceHash(at: 0) {
            seen.insert(hash)
            index.schedule(hash, atMs: nil)
        }
        #expect(seen.count == 1000)
        #expect(index.dueMs == nil)
    }
}
