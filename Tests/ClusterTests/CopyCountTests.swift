import Cluster
import Testing

@Suite("The count of copies") struct CopyCountTests {
    /// Three members without a map. Member 1 is dead, and group 0 has five files.
    private func cluster(reporting files: FileCounts?) -> CopyCount {
        var count = CopyCount()
        count.members = [1, 2, 3]
        count.living = [2, 3]
        count.totals = [5] + [Int](repeating: 0, count: 127)
        var report = Report(number: 0, whole: .all)
        report.files = files
        count.reports = [2: report, 3: report]
        return count
    }

    @Test func `lets a member go once another one has counted all files`() {
        let files = FileCounts(reachable: [2, 3], whole: .all, old: [:], late: [:])
        let loss = cluster(reporting: files).loss(without: [1])
        #expect(loss.isCounted && loss.text == nil)
    }

    @Test func `does not trust members that have not counted their files`() {
        #expect(!cluster(reporting: nil).loss(without: [1]).isCounted)
    }

    @Test func `does not trust members that still get the records of files`() {
        let files = FileCounts(reachable: nil, whole: .all, old: [:], late: [:])
        #expect(!cluster(reporting: files).loss(without: [1]).isCounted)
    }

    @Test func `names the files whose other replicas are silent too`() {
        var count = cluster(reporting: nil)
        count.living = [3]
        count.reports[3]?.isNew = true
        let loss = count.loss(without: [1])
        #expect(loss.text == "5 files" && loss.isFinal)
    }

    @Test func `waits for files that are being fetched, but not for lost ones`() {
        var files = FileCounts(reachable: [2, 3], whole: [], old: [0: 1], late: [0: 1])
        #expect(!cluster(reporting: files).loss(without: [1]).isFinal)
        files.whole = .all
        let loss = cluster(reporting: files).loss(without: [1])
        #expect(loss.text == "1 file" && loss.isFinal)
    }

    @Test func `notices a living member that lacks its first copy`() {
        var count = cluster(reporting: nil)
        #expect(!count.awaitsFirstCopy)
        count.living = count.members
        #expect(!count.awaitsFirstCopy)
        count.reports[3]?.isNew = true
        #expect(count.awaitsFirstCopy)
    }
}
