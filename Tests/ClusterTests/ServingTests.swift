import Cluster
import Testing

/// Members that exchange their reports every 100 ms, through the wire's encoding.
private struct Mesh {
    var cut: Set<Set<Origin>> = []
    var dead: Set<Origin> = []
    var adjust: (Origin, inout ServingRule.Conditions) -> Void = { _, _ in }
    private(set) var notReady: [Origin: NotReadyReason] = [:]
    private(set) var changeCount = 0
    private var nodes: [(members: Members, rule: ServingRule)]
    private var nowMs: Int64 = 0

    init(_ count: Origin, silenceMs: (Origin) -> Int64 = { _ in 1500 }) {
        nodes = (1...count).map { me in
            var members = Members(me, silenceMaxMs: silenceMs(me))
            for other in 1...count { members.add(other, at: nil) }
            return (members, ServingRule(me))
        }
        run(seconds: 1)
    }

    mutating func run(seconds: Int) {
        for _ in 0..<seconds * 10 {
            nowMs += 100
            for index in nodes.indices where !dead.contains(nodes[index].members.me) { step(index) }
        }
    }

    private mutating func step(_ index: Int) {
        let me = nodes[index].members.me
        let others = nodes.map(\.members.me).filter { $0 != me }
        for other in others where !dead.contains(other) && !cut.contains([me, other]) {
            let sent = PeerMessage.serving(nodes[Int(other) - 1].rule.report, [])
            guard
                case .serving(let report, _) = PeerMessage.unpack(sent.packed(from: other))?.message
            else { continue }
            nodes[index].members.markAlive(other, at: nowMs)
            nodes[index].rule.receive(report, from: other, at: nowMs)
        }
        let reachable = others.filter { nodes[index].members.isAlive($0, at: nowMs) }
        var conditions = ServingRule.Conditions(reachable: Set(reachable), memberCount: nodes.count)
        adjust(me, &conditions)
        let verdict = nodes[index].rule.updateReadiness(conditions, at: nowMs)
        if verdict != notReady[me] { changeCount += 1 }
        notReady[me] = verdict
    }
}

@Suite("Fit to serve") struct ServingTests {
    @Test func `a node that is cut off is not ready after five seconds, until it is back`() {
        var mesh = Mesh(3)
        mesh.cut = [[1, 2], [1, 3]]
        mesh.run(seconds: 6)
        #expect(mesh.notReady == [:])
        mesh.run(seconds: 1)
        #expect(mesh.notReady == [1: .cutOff])
        mesh.cut = []
        mesh.run(seconds: 10)
        #expect(mesh.notReady == [:] && mesh.changeCount == 2)
    }

    @Test func `exactly half stays ready, and so does a minority that takes writes`() {
        var mesh = Mesh(4)
        mesh.dead = [3, 4]
        mesh.run(seconds: 20)
        mesh.adjust = { $1.acceptsMinorityWrites = true }
        mesh.dead = [2, 3, 4]
        mesh.run(seconds: 20)
        #expect(mesh.changeCount == 0)
    }

    @Test func `a death leaves all others ready, however late a witness notices it`() {
        var mesh = Mesh(3) { $0 == 2 ? 20_000 : 1500 }
        mesh.dead = [1]
        mesh.run(seconds: 30)
        #expect(mesh.changeCount == 0)
    }

    @Test(arguments: [1, 2] as [Origin])
    func `the end of a broken link that lacks the log is chosen, for good`(_ deaf: Origin) {
        var mesh = Mesh(5)
        mesh.cut = [[1, 2]]
        mesh.adjust = { $1.receivesLog = $0 != deaf }
        mesh.run(seconds: 6)
        mesh.adjust = { $1.receivesLog = $0 == deaf }
        mesh.dead = [3]
        mesh.run(seconds: 20)
        #expect(mesh.notReady == [deaf: .brokenLink] && mesh.changeCount == 1)
        mesh.dead.insert(3 - deaf)
        mesh.run(seconds: 4)
        #expect(mesh.notReady == [:])
    }

    @Test func `a node with two broken links is the only one that is chosen`() {
        var mesh = Mesh(5)
        mesh.cut = [[1, 2], [1, 3]]
        mesh.run(seconds: 20)
        #expect(mesh.notReady == [1: .brokenLink] && mesh.changeCount == 1)
    }

    @Test func `a node that returns with a broken link does not displace one that has stayed`() {
        var mesh = Mesh(3)
        mesh.cut = [[1, 2], [1, 3]]
        mesh.run(seconds: 10)
        mesh.cut = [[1, 3]]
        mesh.run(seconds: 30)
        #expect(mesh.notReady == [1: .brokenLink])
    }

    @Test func `the chosen end serves again when the other one's disk stalls`() {
        var mesh = Mesh(3)
        mesh.cut = [[1, 2]]
        mesh.run(seconds: 6)
        #expect(mesh.notReady == [2: .brokenLink])
        mesh.adjust = { $1.isDiskStalled = $0 == 1 }
        mesh.run(seconds: 2)
        #expect(mesh.notReady == [1: .diskStalled])
    }
}
