import Live
import Testing

@Suite("The delays of a returning crowd") struct ReconnectDelayTests {
    private static let causes: [ReconnectDelay.Cause] = [.leaving, .broken]

    private func delaysMs(
        of clients: Int, after cause: ReconnectDelay.Cause, shards: Int = 1, quota: Int? = nil,
        isSecure: Bool = false
    ) -> [UInt64] {
        let rule = ReconnectDelay(shardCount: shards, quotaThousandths: quota, isSecure: isSecure)
        return (0..<clients).map { client in
            let random = (UInt64(client) &* 0x9E37_79B9_7F4A_7C15) >> 16
            return rule.ms(after: cause, rank: client / shards, random: random)
        }
    }

    /// The most clients that return within one second, from `startMs` on.
    private func peak(of delaysMs: [UInt64], from startMs: UInt64 = 0) -> Int {
        let seconds = delaysMs.filter { $0 >= startMs }.map { $0 / 1_000 }
        return Dictionary(grouping: seconds) { $0 }.values.map(\.count).max() ?? 0
    }

    @Test func `a small node spreads its clients over the usual delays`() {
        for cause in Self.causes + [.refused] {
            let delays = delaysMs(of: 2_000, after: cause, quota: 250)
            #expect(delays.allSatisfy(cause.usualMs.contains))
            #expect(Set(delays).count > 500)
        }
    }

    @Test func `a crowd with TLS needs half of the quota, or of the shards`() {
        for cause in Self.causes {
            for (shards, quota, perSecond) in [(1, 250, 125), (2, 500, 250), (2, nil, 1_000)] {
                let delays = delaysMs(
                    of: 25 * perSecond, after: cause, shards: shards, quota: quota, isSecure: true)
                #expect((perSecond...perSecond * 11 / 10).contains(peak(of: delays)))
            }
        }
    }

    @Test func `a quota that the shards can't use changes nothing`() {
        #expect(
            delaysMs(of: 5_000, after: .leaving, quota: 4_000, isSecure: true)
                == delaysMs(of: 5_000, after: .leaving, isSecure: true))
    }

    @Test(arguments: [1, 2])
    func `15,000 plain subscribers in a quarter of a CPU wait less than 5 s`(shards: Int) {
        // A quarter of a CPU takes 4,166 a second.
        for (cause, peakMax) in zip(Self.causes, [3_300, 4_400]) {
            let delays = delaysMs(of: 15_000, after: cause, shards: shards, quota: 250)
            #expect(delays.allSatisfy { $0 < 5_000 })
            #expect(peak(of: delays) <= peakMax)
        }
    }

    @Test func `plain subscribers beyond the promise need half of the quota`() {
        for cause in Self.causes {
            let delays = delaysMs(of: 50_000, after: cause, quota: 250)
            #expect((2_000...2_100).contains(peak(of: delays, from: 5_000)))
        }
    }

    @Test func `a crowd that is too large is spread evenly up to the limit`() {
        for cause in Self.causes {
            let delays = delaysMs(of: 60_000, after: cause, quota: 250, isSecure: true)
            #expect(delays.allSatisfy { $0 < ReconnectDelay.delayMsMax })
            #expect(peak(of: delays) < 2_300)
        }
    }
}
