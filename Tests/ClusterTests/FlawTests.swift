import Cluster
import Foundation
import Simulation
import Testing

@Suite("Rules of the cluster that are left out") struct FlawTests {
    /// The first seed that notices each. After a change of a storm this writes them anew:
    /// `cluster-soak 100000 0 flaws > Tests/ClusterTests/flaws.txt`
    private static let seeds: [Flaw: UInt64] = {
        let path = #filePath.replacing("FlawTests.swift", with: "flaws.txt")
        let text = (try? String(contentsOfFile: path, encoding: .utf8)) ?? ""
        var seeds: [Flaw: UInt64] = [:]
        for line in text.split(separator: "\n") {
            let parts = line.split(separator: ":")
            guard parts.count > 1, let flaw = Flaw(rawValue: String(parts[0])) else { continue }
            seeds[flaw] = UInt64(parts[1].dropFirst(" seed ".count))
        }
        return seeds
    }()

    @Test(arguments: Flaw.allCases)
    func `are noticed, and the same storm ends well with them`(_ flaw: Flaw) throws {
        let seed = try #require(Self.seeds[flaw])
        #expect(throws: Finding.self) { try flaw.runTrial(seed: seed) }
        try flaw.runTrial(seed: seed, isPlanted: false)
    }
}
