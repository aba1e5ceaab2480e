import Cluster
import Foundation
import Testing

@testable import Replication

@Suite("The cluster's thread") struct ClusterThreadTests {
    @Test(arguments: [(90, 90, false), (120, 110, true), (400, 20, false), (600, 1, true)])
    func `a turn is slow if it computes or waits for long`(
        tookMs: Int, computedMs: Int, isSlow: Bool
    ) {
        let ms: UInt64 = 1_000_000
        var check = TurnCheck(turnNsMax: 100 * ms)
        check.beginTurn(atNs: 9000 * ms, processorNs: 500 * ms)
        let slowMs = check.durationMsIfSlow(
            atNs: UInt64(9000 + tookMs) * ms, processorNs: UInt64(500 + computedMs) * ms)
        #expect(slowMs == (isSlow ? UInt64(tookMs) : nil))
    }

    @Test func `the newest version of the cluster file is the one that stays`() throws {
        let folder = NSTemporaryDirectory() + "/cluster-file-\(UUID().uuidString)"
        let writer = ClusterFileWriter()
        var file = ClusterFile(
            joining: "c", as: 1, signingKey: [], membership: Membership(), sequence: 0)
        writer.beginWriting(file, in: folder) {}
        writer.waitUntilIdle()
        #expect(writer.takeOutcomes().map { $0.failure != nil } == [true])

        try FileManager.default.createDirectory(atPath: folder, withIntermediateDirectories: true)
        defer { try? FileManager.default.removeItem(atPath: folder) }
        for version: UInt64 in 2...200 {
            file = file.ending(at: Mark(1, version))
            writer.beginWriting(file, in: folder) {}
        }
        writer.waitUntilIdle()
        let outcomes = writer.takeOutcomes()
        #expect(outcomes.allSatisfy { $0.failure == nil && $0.number == $0.file.last.position })
        #expect(
            outcomes.last?.number == 200 && writer.hasFinishedWriting(version: 200)
                && writer.writingNumber == 0)
        #expect(try ClusterFile.read(in: folder) == file)
    }

    @Test func `a sync that began before a member's new epoch does not forget that epoch`() {
        var journal = ReplicaJournal(ClusterFile(), shards: 1)
        var cursor = Cursor()
        cursor.mark = Mark(1, 7)
        journal.persist(cursor, of: 2)
        let syncing = journal.next
        cursor.mark = Mark(2, 3)
        journal.persist(cursor, of: 2)
        let saved = journal.addingNewEpochs(to: syncing).cursors[2]
        #expect(saved?.mark == Mark(1, 7) && saved?.begun == Mark(2, .max))
    }
}
