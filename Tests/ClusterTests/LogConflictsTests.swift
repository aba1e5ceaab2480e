import Cluster
import Keyspace
import Testing

@Suite("An agreed log against an eventual write") struct LogConflictsTests {
    private var conflicts = LogConflicts<String>()

    private static func stamp(_ ms: Int64) -> Stamp {
        Stamp(milliseconds: ms, counter: 0, origin: 1)
    }

    private func log(_ ms: Int64, expiresAt: Int64 = 0) -> RecordVersion {
        RecordVersion(stamp: Self.stamp(ms), isLog: true, expiresAt: expiresAt)
    }

    private func plain(_ ms: Int64) -> RecordVersion {
        RecordVersion(stamp: Self.stamp(ms), isLog: false)
    }

    private func entry(_ ms: Int64, by route: Entry.Route, isSplice: Bool = false) -> Entry {
        var entry = Entry(key: [], value: [], stamp: Self.stamp(ms))
        entry.route = route
        entry.isSplice = isSplice
        return entry
    }

    @Test mutating func `a later write is kept out, and the head gets a later stamp`() {
        #expect(
            conflicts.admitForMerge(entry(9, by: .chain), version: plain(9), over: log(5), for: "k")
                == false)
        #expect(conflicts.resolution(for: "k", own: log(5)) == .ownHead(after: Self.stamp(9)))
        #expect(conflicts.resolution(for: "k", own: log(10)) == .nothing)
    }

    @Test mutating func `a write that has followed an agreed delete counts`() {
        let write = entry(9, by: .chain)
        #expect(conflicts.admitForMerge(write, version: plain(9), over: log(5), for: "k") == false)
        #expect(
            conflicts.admitForMerge(
                entry(7, by: .strongLog), version: plain(7), over: log(5), for: "k") == true)
        #expect(conflicts.resolution(for: "k", own: plain(7)) == .write(write))
        #expect(conflicts.resolution(for: "k", own: nil) == .write(write))
    }

    @Test mutating func `a write after the log's expiry is no conflict`() {
        let own = log(5, expiresAt: 8)
        #expect(
            conflicts.admitForMerge(entry(9, by: .chain), version: plain(9), over: own, for: "k")
                == true)
        #expect(conflicts.isEmpty)
    }

    @Test mutating func `a node that had the write first proposes the head, but never an old one`()
    {
        let head = entry(5, by: .strongLog)
        _ = conflicts.admitForMerge(head, version: log(5), over: plain(9), for: "k")
        #expect(conflicts.resolution(for: "k", own: plain(9)) == .head(head, after: Self.stamp(9)))
        let edit = entry(6, by: .strongLog, isSplice: true)
        _ = conflicts.admitForMerge(edit, version: log(6), over: plain(9), for: "k")
        _ = conflicts.admitForMerge(head, version: log(5), over: plain(9), for: "k")
        #expect(conflicts.resolution(for: "k", own: plain(9)) == .wait)
    }

    @Test mutating func `a deleted log does not come back when the strong log is read again`() {
        _ = conflicts.admitForMerge(
            entry(5, by: .strongLog), version: log(5), over: plain(7), for: "k")
        _ = conflicts.admitForMerge(
            entry(7, by: .strongLog), version: plain(7), over: plain(7), for: "k")
        #expect(conflicts.resolution(for: "k", own: plain(7)) == .nothing)
    }

    @Test func `only a member that was further can relay an agreed delete`() {
        var routes = RelayRoutes()
        func route(from member: Origin) -> Entry.Route? {
            routes.route(from: member, own: Self.stamp(5), others: [2, 3, 4])
        }
        routes.recordLastLogStamp(Self.stamp(5), of: 2)
        routes.recordLastLogStamp(Self.stamp(7), of: 3)
        #expect([2, 3, 4].map(route) == [.chain, .regrouping, nil])
        routes.recordLastLogStamp(Self.stamp(6), of: 4)
        routes.recordLastLogStamp(Self.stamp(9), of: 2)
        #expect([2, 3, 4].map(route) == [.chain, .strongLog, .regrouping])
    }

    @Test mutating func `the relays of a regrouping are merged by their stamps`() {
        #expect(
            conflicts.admitForMerge(
                entry(7, by: .regrouping), version: plain(7), over: log(5), for: "k") == true)
        _ = conflicts.admitForMerge(
            entry(5, by: .regrouping), version: log(5), over: plain(7), for: "k")
        #expect(conflicts.isEmpty)
    }
}
