@testable import Cluster
import Keyspace
import Testing

@Suite("A strong log whose end NATS has lost") struct LostTailTests {
    private struct Records: GroupRecords {
        var position = LogPosition.start
        mutating func apply(_ proposal: Proposal, at position: LogPosition) {
            self.position = position
        }
        mutating func replace(with copy: GroupCopy) { position = copy.position }
    }

    private struct Node {
        var group = StrongGroup<Int, Int>(1, epoch: 1)
        var records = Records()

        init() { _ = group.update(reachesMajority: true, &records) }

        mutating func take(_ proposal: Proposal, as sequence: UInt64) {
            _ = group.receive(proposal, sequence: sequence, after: sequence - 1, &records)
        }

        mutating func receive(_ proposal: Proposal, at sequence: UInt64) {
            _ = group.recordPosition(
                LogPosition(sequence: sequence, hash: proposal.hash), of: 2, &records)
        }

        mutating func proposes() -> Bool {
            group.submit(7, ticket: 1)
            return group.tick(at: 0, records) { .init(entries: [], replies: $0) }
                .contains { if case .append = $0 { true } else { false } }
        }
    }

    private static func proposal(of origin: Origin, after predecessor: Proposal?) -> Proposal {
        Proposal(
            id: Proposal.ID(origin: origin, epoch: 1, number: 1),
            predecessorHash: predecessor?.hash ?? LogPosition.unknownHash, entries: [])
    }

    private static let first = proposal(of: 2, after: nil)
    private static let second = proposal(of: 3, after: first)
    private static let impostor = proposal(of: 4, after: nil)

    @Test func `a node proposes nothing until it has come as far as the members`() {
        var node = Node()
        node.receive(Self.second, at: 2)
        #expect(node.proposes() == false)
        node.take(Self.first, as: 1)
        node.take(Self.second, as: 2)
        #expect(node.proposes() == true)
    }

    @Test func `a message in the place of a lost one is never applied`() {
        var node = Node()
        node.receive(Self.second, at: 2)
        node.take(Self.impostor, as: 1)
        #expect(node.records.sequence == 0 && !node.group.isForked)
        node.take(Self.second, as: 2)
        #expect(node.records.sequence == 0 && node.group.isForked)
    }

    @Test func `the last message waits until a majority has said how far it is`() {
        var node = Node()
        _ = node.group.update(reachesMajority: false, &node.records)
        node.take(Self.first, as: 1)
        #expect(node.records.sequence == 0)
        _ = node.group.update(reachesMajority: true, &node.records)
        #expect(node.records.sequence == 1)
    }

    @Test func `two members with one sequence and two hashes stop`() {
        var node = Node()
        node.take(Self.first, as: 1)
        node.receive(Self.impostor, at: 1)
        #expect(node.group.isForked)
        #expect(node.proposes() == false)
    }

    // MARK: The monitor

    /// The monitor of member 2 of three, after it has received these members' reports for some
    /// seconds.
    private func monitor(
        receiving reports: [Origin: LogReport], seconds: Int64,
        each step: (inout LogMonitor, inout LogMonitor.Conditions, _ now: Int64) -> Void
    ) -> LogMonitor {
        var monitor = LogMonitor(2, silenceMaxMs: 1500)
        for now in stride(from: 0, through: seconds * 1000, by: 1000) {
            for (origin, report) in reports { monitor.receive(report, from: origin, at: now) }
            var conditions = LogMonitor.Conditions(others: [1, 3], membershipNumber: 5)
            step(&monitor, &conditions, now)
            monitor.updateFaultState(conditions, at: now)
        }
        return monitor
    }

    private func report(membership number: UInt64 = 5, _ fault: LogFault? = nil) -> LogReport {
        var report = LogReport(
            position: .start, stamp: Stamp(rawValue: 9), membershipNumber: number)
        report.fault = fault
        report.wantsRecovery = fault != nil
        return report
    }

    @Test func `a short end counts after five seconds, and only beside a majority`() {
        func fault(receiving reports: [Origin: LogReport], seconds: Int64) -> LogFault? {
            monitor(receiving: reports, seconds: seconds) { monitor, _, now in
                monitor.recordLastSequence(of: .ownChain, last: 3, known: 4, at: now)
            }.fault
        }
        #expect(fault(receiving: [3: report()], seconds: 4) == nil)
        #expect(fault(receiving: [3: report()], seconds: 5) == .lostTail)
        #expect(fault(receiving: [:], seconds: 60) == nil)
    }

    @Test func `a log stalls only while a majority answers and all can write`() {
        let all: [Origin: LogReport] = [1: report(), 3: report()]
        #expect(monitor(receiving: [3: report()], seconds: 20) { _, _, _ in }.fault == .stalled)
        #expect(monitor(receiving: [:], seconds: 60) { _, _, _ in }.fault == nil)
        let full = monitor(receiving: all, seconds: 30) { _, conditions, now in
            conditions.isUnhealthy = now == 15_000
        }
        #expect(full.fault == nil)
    }

    @Test func `a stall asks for a recovery only beside all, and late after a start of all`() {
        func wantsRecovery(receiving senders: [Origin], seconds: Int64, hasFollowed: Bool) -> Bool {
            let reports = Dictionary(uniqueKeysWithValues: senders.map { ($0, report()) })
            return monitor(receiving: reports, seconds: seconds) { _, conditions, _ in
                conditions.hasFollowedLog = hasFollowed
            }.wantsRecovery
        }
        #expect(wantsRecovery(receiving: [1, 3], seconds: 20, hasFollowed: true))
        #expect(!wantsRecovery(receiving: [3], seconds: 400, hasFollowed: true))
        #expect(!wantsRecovery(receiving: [1, 3], seconds: 299, hasFollowed: false))
        #expect(wantsRecovery(receiving: [1, 3], seconds: 300, hasFollowed: false))
    }

    @Test func `the time for which a node was frozen is no stall`() {
        let all: [Origin: LogReport] = [1: report(), 3: report()]
        var monitor = monitor(receiving: all, seconds: 0) { _, _, _ in }
        for (origin, report) in all { monitor.receive(report, from: origin, at: 60_000) }
        monitor.updateFaultState(
            LogMonitor.Conditions(others: [1, 3], membershipNumber: 5), at: 60_000)
        #expect(monitor.fault == nil && !monitor.wantsRecovery)
    }

    @Test func `a node that lags alone gets five minutes before it troubles the others`() {
        func lagging(seconds: Int64) -> LogMonitor {
            monitor(receiving: [1: report()], seconds: seconds) { monitor, _, now in
                var ahead = report()
                ahead.position.sequence = UInt64(now)
                monitor.receive(ahead, from: 3, at: now)
            }
        }
        #expect(lagging(seconds: 299).fault == nil && !lagging(seconds: 299).wantsRecovery)
        #expect(lagging(seconds: 300).wantsRecovery)
    }

    @Test func `the first member with the newest membership begins, once all answer`() {
        func begins(_ reports: [Origin: LogReport]) -> Bool {
            monitor(receiving: reports, seconds: 1) { _, _, _ in }.beginsRecovery
        }
        #expect(begins([1: report(membership: 4), 3: report(.lostTail)]))
        #expect(!begins([1: report(membership: 4), 3: report()]))
        #expect(!begins([1: report(), 3: report(.lostTail)]))
        #expect(!begins([3: report(.lostTail)]))
    }

    @Test func `no recovery begins beside a full disk`() {
        var full = report(.lostTail)
        full.isUnhealthy = true
        let monitor = monitor(receiving: [1: report(membership: 4), 3: full], seconds: 1) {
            _, _, _ in
        }
        #expect(!monitor.beginsRecovery)
    }

    @Test func `a fork stops each member that hears of it`() {
        #expect(
            monitor(receiving: [3: report(.forked)], seconds: 0) { _, _, _ in }.fault == .forked)
    }

    @Test func `a report arrives as it was sent`() {
        let message = PeerMessage.strongLog(report(.lostTail))
        #expect(PeerMessage.unpack(message.packed(from: 3))?.message == message)
    }
}
