import Cluster
import Keyspace
import Testing

@Suite("Roll call") struct RollCallTests {
    private static func progress(_ epoch: UInt32, _ claim: UInt64) -> RollCall.Progress {
        RollCall.Progress(epoch: epoch, claim: Stamp(rawValue: claim))
    }

    private static func call(
        from origin: Origin = 2, id: String = "abc", number: UInt64 = 3,
        seen: RollCall.Progress? = nil
    ) -> RollCall {
        let sender = Membership.Member(
            origin: origin, nodeID: "n", address: "h:1", engineAddress: "h:2", engineName: "e")
        var call = RollCall(
            clusterID: id, number: number, sender: sender, progress: progress(5, 100), wallMs: 7)
        call.seen = seen
        return call
    }

    private func verdict(_ reply: RollCall, plansRegrouping: Bool = false) -> RollCall.Verdict {
        Self.call(from: 1).verdict(
            forReply: reply, members: [1, 2, 3], plansRegrouping: plansRegrouping)
    }

    @Test func `a member that restarts is confirmed`() {
        #expect(verdict(Self.call(seen: Self.progress(5, 100))) == .confirmed)
        #expect(verdict(Self.call(seen: Self.progress(4, 90))) == .confirmed)
    }

    @Test func `a restored backup learns that the member has run on`() {
        #expect(verdict(Self.call(seen: Self.progress(6, 100))) == .copy)
        #expect(verdict(Self.call(seen: Self.progress(5, 101))) == .copy)
    }

    @Test func `only a newer membership removes a member`() {
        #expect(verdict(Self.call(number: 4)) == .removed)
        #expect(verdict(Self.call(number: 2)) == .unrelated)
    }

    @Test func `a member removed by force learns it, and a survivor stays`() {
        #expect(verdict(Self.call(id: "abc_4_2")) == .removed)
        let reply = Self.call(id: "abc_4_1", seen: Self.progress(0, 0))
        #expect(verdict(reply, plansRegrouping: true) == .unrelated)
        let survivor = Self.call(from: 1, id: "abc_4_1")
        #expect(
            survivor.verdict(forReply: Self.call(), members: [1, 2], plansRegrouping: false)
                == .unrelated)
    }

    @Test func `a member that has missed a regrouping follows it`() {
        var reply = Self.call(id: "abc_4_1", seen: Self.progress(0, 0))
        reply.membership = Membership()
        #expect(RollCall(packed: reply.packed) == reply)
        #expect(verdict(reply) == .regrouped(Membership()))
    }

    @Test func `a stranger at a member's address cannot stop a node`() {
        #expect(verdict(Self.call(id: "xyz_9_2", number: 9)) == .unrelated)
        #expect(verdict(Self.call(from: 4, number: 9)) == .unrelated)
    }

    @Test func `a call arrives as it was sent, or not at all`() {
        for call in [Self.call(), Self.call(seen: Self.progress(1, 2))] {
            #expect(RollCall(packed: call.packed) == call)
            #expect(RollCall(packed: call.packed.dropLast()) == nil)
        }
    }
}
