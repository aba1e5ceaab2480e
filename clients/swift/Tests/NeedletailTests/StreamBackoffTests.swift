import Foundation
import Testing

@testable import Needletail

struct StreamBackoffTests {
    @Test("keeps its place in a crowd after a goodbye or a crash, and while the node is down")
    func crowd() {
        let failure = URLError(.networkConnectionLost)
        var backoff = StreamBackoff()
        #expect(backoff.pauseMs(after: failure, advisedMs: 2000) <= 1000)
        #expect(backoff.pauseMs(after: Connection.End(), advisedMs: 300) == 300)
        #expect(backoff.pauseMs(after: Connection.End(), advisedMs: 9000) == 9000)
        #expect(backoff.pauseMs(after: failure, advisedMs: nil) == 9000)
        #expect(backoff.pauseMs(after: failure, advisedMs: 20_000) == 20_000)
        #expect(backoff.pauseMs(after: Connection.Overrun(), advisedMs: 20_000) <= 5000)
    }
}
