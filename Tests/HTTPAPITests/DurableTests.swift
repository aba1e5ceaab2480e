import Keyspace
import Testing
import Wire

@testable import HTTPAPI

@Suite("Durable Streams") struct DurableTests {
    @Test(
        arguments: [
            ("1970-01-01T00:00:00Z", 0), ("2024-10-09t00:00:00z", 1_728_432_000_000),
            ("2024-10-09T02:30:00.25+02:30", 1_728_432_000_250),
            ("2000-02-29T23:00:00.0019-01:00", 951_868_800_001), ("1900-02-29T00:00:00Z", nil),
            ("2024-10-09T00:00:00", nil), ("2024-10-09T00:00:00.Z", nil), ("2024-13-01", nil),
            ("2024-10-09T00:00:00Z ", nil), ("", nil),
        ] as [(String, Int64?)])
    func `an expiry is read as RFC 3339 has it`(_ text: String, _ ms: Int64?) {
        #expect(DurableRequest.epochMs(rfc3339: text) == ms)
    }

    @Test func `a producer may repeat a request only if its append was lost`() {
        func status(_ sequence: UInt64, isLost: Bool) -> HTTPStatus? {
            var rules = AppendRules(type: .bytes, end: .zero, isClosed: false)
            let last = LastAppend(
                end: .zero, closes: false, Producer(id: [1], epoch: 2, sequence: 5))
            rules.ofProducer = LastAppend(stored: last.stored)
            rules.ofProducer?.isLost = isLost
            return rules.earlyReply(to: Producer(id: [1], epoch: 2, sequence: sequence))?.status
        }
        #expect(
            (4...7).map { status($0, isLost: false) } == [.noContent, .noContent, nil, .conflict])
        #expect((4...7).map { status($0, isLost: true) } == [.noContent, nil, nil, .conflict])
    }

    @Test func `a log lists its newest forks, whatever their keys hold`() {
        var forks = ForkList(stored: [])
        let names = (0..<40).map { LogName(table: [0x74], key: [0x2F, 0, 0x20] + [$0]) }
        for name in names + [names[39]] { forks.add(name) }
        #expect(ForkList(stored: forks.stored).names == names.suffix(32).reversed())
    }

    @Test func `a batch of too many messages is refused`() {
        let body = Array(("[" + String(repeating: "0,", count: 65_536) + "0]").utf8)
        let refusal = #expect(throws: DurableReply.self) {
            try body.withUnsafeBytes {
                try AppendRules.entryRanges(in: $0.bytes, type: MediaType([]))
            }
        }
        #expect(refusal?.status == .contentTooLarge)
    }
}
