import Cluster
import Testing

@Suite struct JoinListTests {
    private let empty = JoinList.Verdict.empty(first: "a")
    private let silent = JoinList.Verdict.unknown(reason: "silent")

    private func step(_ replies: JoinList.Verdict..., hasData: Bool = false) -> JoinList.Step {
        JoinList(zip(["a", "b", "c"], replies).map { ($0, $1) }).nextStep(hasData: hasData)
    }

    private func awaited(_ step: JoinList.Step) -> [String] {
        if case .wait(let addresses, _) = step { addresses } else { [] }
    }

    @Test func `only the first node founds, and only if all others are empty`() {
        let all = [empty, silent, .single, .member, .empty(first: "b")]
        for one in all {
            for other in all {
                #expect((step(.me, one, other) == .found) == (one == empty && other == empty))
                #expect(step(one, .me, other) != .found)
                #expect(step(one, other) != .found)
            }
        }
    }

    @Test func `a node does not answer for another whose name leads to it`() {
        #expect(awaited(step(.me, .me, empty)) == ["a", "b"])
    }

    @Test func `a waiting node names those that it waits for`() {
        #expect(awaited(step(.me, silent, silent)) == ["b", "c"])
        #expect(awaited(step(empty, .me, empty)) == ["a"])
        #expect(awaited(step(.single, empty, .me)) == ["b"])
        #expect(awaited(step(.single, .single, .me)) == ["a", "b"])
    }

    @Test func `an empty node joins a member rather than a node that runs alone`() {
        #expect(step(.single, .me, .member) == .join(anyOf: ["c"]))
        #expect(step(.me, silent, .single) == .join(anyOf: ["c"]))
    }

    @Test func `a listed node with data starts unless another has data`() {
        #expect(step(empty, .me, silent, hasData: true) == .found)
        #expect(step(.me, .member, empty, hasData: true) == .refuse)
        #expect(step(.me, .single, empty, hasData: true) == .refuse)
        #expect(step(empty, empty, hasData: true) == .refuse)
    }
}
