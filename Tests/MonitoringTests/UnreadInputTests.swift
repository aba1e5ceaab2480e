import Testing

@testable import Monitoring

@Suite struct `Unread input` {
    private var input = UnreadInput()

    private mutating func judge(
        mib: Int, at nowMs: UInt64, isInExcess: Bool = true, readsReplies: Bool = true
    ) -> UnreadInput.Verdict {
        input.judge(
            7, bytes: mib << 20, isInExcess: isInExcess, readsReplies: readsReplies, nowMs: nowMs)
    }

    @Test mutating func `a client that reads no replies is closed only when it holds too much`() {
        let verdicts = [false, true].map {
            judge(mib: 6, at: 0, isInExcess: $0, readsReplies: false)
        }
        #expect(verdicts == [.keep, .close])
    }

    @Test mutating func `an upload stays for as long as it drains`() {
        let verdicts = (0..<5).map { judge(mib: 30 - $0, at: UInt64($0) * 1000) }
        #expect(verdicts.allSatisfy { $0 == .limit })
    }

    @Test mutating func `a socket that does not drain is closed after a second`() {
        let verdicts = [0, 999, 1000].map { judge(mib: 6, at: $0) }
        #expect(verdicts == [.limit, .limit, .close])
    }

    @Test mutating func `a new excess gets a new second`() {
        let verdicts = [
            judge(mib: 6, at: 0), judge(mib: 6, at: 500, isInExcess: false),
            judge(mib: 6, at: 1200),
        ]
        #expect(verdicts == [.limit, .keep, .limit])
    }
}
