import Cluster
import Testing

@Suite struct BackupCutTests {
    private typealias Leases = BackupCut.Leases

    @Test func `a lease that has arrived stays until the others are here`() {
        var cut = BackupCut(snapshot: 1, groups: .all, at: 0)
        let first = Leases(hasCommon: true, groups: [1])
        #expect(cut.findMissingLeases(held: first, writable: [1, 2]) == Leases(groups: [2]))
        #expect(cut.deferCommonLeaseRelease() == true)
        #expect(cut.deferLeaseRelease(of: [1, 2]) == [1])
        #expect(cut.findMissingLeases(held: Leases(groups: [2]), writable: [1, 2]) == Leases())
        #expect(cut.endAttempt(at: 1) == first)
    }

    @Test func `the next attempt is longer, and needs the released leases again`() {
        var cut = BackupCut(snapshot: 1, groups: [1, 2], at: 0)
        let firstMs = cut.attemptEndMs
        _ = cut.findMissingLeases(held: Leases(groups: [1]), writable: .all)
        _ = cut.deferLeaseRelease(of: [1])
        #expect(cut.endAttempt(at: firstMs) == Leases(groups: [1]))
        #expect(cut.attemptEndMs == 3 * firstMs)
        #expect(
            cut.findMissingLeases(held: Leases(groups: [2]), writable: .all) == Leases(groups: [1]))
    }

    @Test func `a part keeps no lease that another part needs`() {
        var cut = BackupCut(snapshot: 1, groups: [1], at: 0)
        _ = cut.findMissingLeases(held: Leases(hasCommon: true, groups: [2]), writable: .all)
        #expect(cut.deferCommonLeaseRelease() == false)
        #expect(cut.deferLeaseRelease(of: [2]) == [])
    }
}
