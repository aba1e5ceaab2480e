import Testing
import Wire

@testable import Identity

@Suite("How far a revocation of an application's tokens reaches") struct RevocationTests {
    private func request(beforeS: UInt64?) throws -> RevocationRequest {
        let body = JSONText(["sub": "ann", "before": beforeS])
        return try #require(RevocationRequest(body, keepS: 100))
    }

    @Test(
        arguments: [
            (nil, 0, noonS), (noonS - 20, 0, noonS), (noonS + 20, noonS + 5, noonS + 20),
            (noonS + 5, noonS + 20, noonS + 20), (noonS * 1000, 0, noonS + 60),
            (nil, noonS + 3600, noonS + 60),
        ] as [(UInt64?, UInt64, UInt64)])
    func `it reaches the latest of three times, and at most a minute ahead`(
        beforeS: UInt64?, seenS: UInt64, upToS: UInt64
    ) throws {
        let made = try request(beforeS: beforeS).makeRevocation(nowS: noonS, newestSeenS: seenS)
        #expect(made.issuedUpToS == upToS)
        #expect(made.untilS > upToS + 100)
    }

    @Test
    func `a token that is signed after the reply is later, from a second slow to a minute fast`()
        throws
    {
        for nowMs in stride(from: noonS * 1000, to: (noonS + 1) * 1000, by: 111) {
            for aheadMs in stride(from: -1000, through: 60_000, by: 250) {
                func signerS(atMs: UInt64) -> UInt64 { UInt64(Int(atMs) + aheadMs) / 1000 }
                let wanted = try request(beforeS: signerS(atMs: nowMs))
                let made = wanted.makeRevocation(nowS: noonS, newestSeenS: 0)
                let replyMs = wanted.replyTimeMs(for: made, nowMs: nowMs)
                #expect(signerS(atMs: nowMs) <= made.issuedUpToS)
                #expect(signerS(atMs: replyMs) > made.issuedUpToS)
                #expect(replyMs - nowMs <= RevocationRequest.replyDelayMsMax)
            }
        }
    }

    @Test func `a full table of issue times stays small, and answers no earlier time`() {
        var times = FutureIssueTimes()
        let users = 0..<UInt64(5 * FutureIssueTimes.usersMax)
        func issuedAtS(_ user: UInt64) -> UInt64 { noonS + user / 1000 + user % 7 }
        for user in users { times.record(issuedAtS(user), of: identifier(user)) }
        #expect(users.allSatisfy { times.newestS(of: identifier($0)) >= issuedAtS($0) })
        #expect(times.bytes < 400_000)
    }

    @Test func `one user's wrong time does not count for the others`() {
        var times = FutureIssueTimes()
        times.record(noonS + 86_400, of: identifier(0))
        for user in 1..<UInt64(5 * FutureIssueTimes.usersMax) {
            times.record(noonS + user / 1000, of: identifier(user))
        }
        #expect(times.newestS(of: identifier(0)) == noonS + 86_400)
        #expect(times.newestS(of: identifier(1)) < noonS + 60)
    }
}
