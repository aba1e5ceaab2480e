import Cluster
import Testing

@Suite("Members") struct MembersTests {
    private static func members(_ me: Origin, of all: ClosedRange<Origin>) -> Members {
        var members = Members(me, silenceMaxMs: 5000)
        for origin in all { members.add(origin, at: 0) }
        return members
    }

    @Test func `a silent node counts as dead until it is heard again`() {
        var members = Self.members(1, of: 1...4)
        for origin in [Origin(2), 4] { members.markAlive(origin, at: 6000) }
        #expect(!members.isAlive(3, at: 6000) && members.isAlive(1, at: 6000))
        members.markAlive(3, at: 6500)
        #expect(members.isAlive(3, at: 6500))
    }

    @Test func `a member that was removed does not return by a late message`() {
        var members = Self.members(1, of: 1...2)
        members.remove(2)
        members.markAlive(2, at: 10)
        #expect(!members.isAlive(2, at: 10))
    }
}
