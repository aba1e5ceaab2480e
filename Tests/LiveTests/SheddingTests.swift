import Cluster
import Live
import Testing

@Suite("Drains and lost messages") struct SheddingTests {
    @Test func `a drain ends streams at an even pace`() {
        var shedding = Shedding()
        var streams: Set<UInt32> = [1, 3, 4, 6]
        func steps(at nowMs: UInt64) -> [Shedding.Step] {
            guard shedding.advance(streams: streams.count, among: 0..<8, until: 400, at: nowMs)
            else { return [] }
            var steps: [Shedding.Step] = []
            while case let step = shedding.next(hasStream: streams.contains), step != .wait {
                if case .end(let number) = step { streams.remove(number) }
                steps.append(step)
            }
            return steps
        }
        #expect(steps(at: 0) == [])
        #expect(steps(at: 100) == [.end(connection: 1)])
        #expect(steps(at: 110) == [])
        #expect(
            steps(at: 400) == [
                .end(connection: 3), .end(connection: 4), .end(connection: 6), .done,
            ])
        #expect(steps(at: 500) == [])
    }

    @Test func `losses during a report add up to the next one`() {
        var reports = LossReports()
        let begins = [1, 2, 3].map { reports.add(MessageCounts(topics: $0)) }
        #expect(begins == [true, false, false])
        #expect(reports.finish() == MessageCounts(topics: 5))
        #expect(reports.finish() == nil)
        #expect(reports.add(MessageCounts(topics: 1)) == true)
    }
}
