import Cluster
import Keyspace
import Testing

@testable import Storage

/// Node 2 of three looks at one key, whose linger is 10 seconds.
@Suite("Held keys") struct HoldTests {
    let name = RecordName(table: 20, key: [1])
    let terms = HoldMark.Terms(principal: .system, reach: .all, lingerMs: 10_000)
    var book = HoldBook()

    init() { book.look(HoldOutlook(origin: 2, living: [1, 2, 3], mayEnd: true), at: 0) }

    func step(at nowMs: Int64, hasRecord: Bool = true) -> Hold.Step? {
        book[7].map { book.step(of: $0, hasRecord: hasRecord, at: nowMs) }
    }

    mutating func mark(_ origin: UInt8, leftMs: Int64? = nil, at nowMs: Int64 = 0) {
        book.note(
            HoldMark(origin: origin, terms: terms, leftMs: leftMs), of: origin, name, 7, at: nowMs)
    }

    @Test mutating func `only the first holder and the last one cause a write`() {
        book.join(name, 7, terms)
        #expect(step(at: 0) == .write(HoldMark(origin: 2, terms: terms)))
        mark(2)
        book.join(name, 7, terms)
        book.leave(7)
        #expect(step(at: 500) == .wait(untilMs: nil))
        book.leave(7)
        #expect(step(at: 900) == .write(HoldMark(origin: 2, terms: terms, leftMs: 900)))
        #expect(step(at: 900, hasRecord: false) == .unmark)
    }

    @Test mutating func `the linger does not count as held, and the second node ends it later`() {
        mark(3)
        #expect(book.isHeld(7))
        mark(3, leftMs: 1000)
        #expect(!book.isHeld(7))
        #expect(step(at: 12_999) == .wait(untilMs: 13_000))
        #expect(step(at: 13_000) == .end)
    }

    @Test mutating func `the linger of a dead node begins at its death, and again if it writes`() {
        mark(1)
        book.look(HoldOutlook(origin: 2, living: [2, 3], mayEnd: true), at: 50_000)
        #expect(!book.isHeld(7))
        #expect(step(at: 50_000) == .wait(untilMs: 60_000))
        mark(1, at: 70_000)
        #expect(step(at: 70_000) == .wait(untilMs: 82_000))
    }

    @Test mutating func `a node without a majority ends nothing`() {
        mark(1)
        book.look(HoldOutlook(origin: 2, living: [2], mayEnd: false), at: 0)
        #expect(step(at: 1_000_000) == .wait(untilMs: nil))
    }

    @Test mutating func `only a node that has the record ends its hold`() throws {
        mark(1, leftMs: 1000)
        let hold = try #require(book[7])
        #expect(book.step(of: hold, hasRecord: true, keepers: [2, 3], at: 11_000) == .end)
        #expect(
            book.step(of: hold, hasRecord: false, keepers: [1, 3], at: 99_000)
                == .wait(untilMs: nil))
    }

    @Test mutating func `a record that expires is kept for holders on a node that lacks it`() throws
    {
        mark(1)
        book.change(7) { $0.riskMs = 500 }
        let hold = try #require(book[7])
        #expect(book.step(of: hold, hasRecord: false, keepers: [2, 3], at: 500) == .keep(terms))
        #expect(
            book.step(of: hold, hasRecord: false, keepers: [3, 2], at: 500) == .wait(untilMs: 2500))
    }

    @Test mutating func `keys whose holders stay are never due`() {
        for hash in UInt64(0)..<1000 { book.join(name, hash, terms) }
        var seen: Set<UInt64> = []
        while let hash = book.nextDue(at: 0) {
            seen.insert(hash)
            book.schedule(hash, atMs: nil)
        }
        #expect(seen.count == 1000)
        #expect(book.dueMs == nil)
    }
}
