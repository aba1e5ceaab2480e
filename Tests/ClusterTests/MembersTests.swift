import Cluster
import Testing

@Suite("Members and homes") struct MembersTests {
    private static func members(_ me: Origin, of all: ClosedRange<Origin>) -> Members {
        var members = Members(me, silenceMaxMs: 5000)
        for origin in all { members.add(origin, at: 0) }
        return members
    }

    @Test func `all nodes agree on the home of each group, and share the work`() {
        var groups: [Origin: Int] = [:]
        for group in UInt8(0)..<128 {
            let homes = (Origin(1)...4).map {
                Self.members($0, of: 1...4).home(ofGroup: group, at: 1000)
            }
            #expect(Set(homes).count == 1)
            groups[homes[0], default: 0] += 1
        }
        #expect(groups.count == 4 && groups.values.allSatisfy { $0 >= 16 && $0 <= 52 })
    }

    @Test func `only the groups of a silent node move, and they come back with it`() {
        var members = Self.members(1, of: 1...4)
        let before = (UInt8(0)..<128).map { members.home(ofGroup: $0, at: 1000) }
        for origin in [Origin(2), 4] { members.noteAlive(origin, at: 6000) }
        #expect(!members.isAlive(3, at: 6000) && members.isAlive(1, at: 6000))
        let without = (UInt8(0)..<128).map { members.home(ofGroup: $0, at: 6000) }
        #expect(zip(before, without).allSatisfy { $0 == $1 || $0 == 3 && $1 != 3 })
        members.noteAlive(3, at: 6500)
        #expect((UInt8(0)..<128).map { members.home(ofGroup: $0, at: 6500) } == before)
    }

    @Test func `a member that was removed does not return by a late message`() {
        var members = Self.members(1, of: 1...2)
        members.remove(2)
        members.noteAlive(2, at: 10)
        #expect(!members.isAlive(2, at: 10))
    }
}
