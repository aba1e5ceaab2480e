import Cluster
import Simulation
import Testing

@Suite("The home") struct HomeTests {
    private static let start: [Origin: Mark] = [1: Mark(1, 0), 2: Mark(1, 0), 3: Mark(1, 0)]

    private static func outlook(_ living: Set<Origin>, _ marks: [Origin: Mark] = start)
        -> Home.Outlook
    {
        Home.Outlook(living: living, marks: marks, isCaughtUp: true)
    }

    /// Node 1, after it has asked at time 0 with ticket 1.
    private static func asking(_ living: Set<Origin>) -> Home {
        var home = Home(1)
        home.want(anew: true, at: 0)
        #expect(
            home.tick(at: 0, outlook(living))
                == living.sorted().map { .send(.ask(ticket: 1), to: $0) })
        return home
    }

    @Test func `one node decides at a time and has all earlier writes, however notes travel`()
        throws
    {
        for seed in UInt64(0)..<20 {
            var random = Random(seed: seed)
            var homes = (0...3).map { Home(Origin($0)) }
            var marks = Array(repeating: Self.start, count: 4)
            var written = Self.start
            var network: [(to: Int, bytes: [UInt8])] = []
            var decider: Origin?
            for now in stride(from: Int64(0), to: Home.patienceMs, by: 10) {
                let node = 1 + random.below(3)
                let me = Origin(node)
                if random.once(in: 5) { homes[node].want(anew: random.once(in: 4), at: now) }
                if random.once(in: 3) { marks[node] = written }
                if !network.isEmpty {
                    let place = random.below(network.count)
                    let (to, bytes) =
                        random.once(in: 8) ? network[place] : network.remove(at: place)
                    let (sender, note) = try #require(Note.unpack(bytes))
                    if case .ask(let ticket) = note { homes[to].asked(by: sender, ticket: ticket) }
                    if case .grant(let ticket, let marks) = note {
                        homes[to].granted(by: sender, ticket: ticket, marks: marks)
                    }
                }
                let living = Set(written.keys).subtracting([me])
                for output in homes[node].tick(at: now, Self.outlook(living, marks[node])) {
                    switch output {
                    case .send(let note, let to):
                        if !random.once(in: 8) { network.append((Int(to), note.packed(from: me))) }
                    case .arrive:
                        let isHere = homes[node].arrived()
                        try #require(
                            isHere && decider == nil && marks[node] == written, "seed \(seed)")
                        decider = me
                        written[me]?.position += 1
                        marks[node] = written
                    case .leave:
                        decider = nil
                        homes[node].left()
                    case .passedOver: Issue.record("seed \(seed)")
                    }
                }
            }
            #expect(written.values.allSatisfy { $0.position >= 10 }, "seed \(seed): \(written)")
        }
    }

    @Test func `a node that is cut off goes on without a majority, until a member returns`() {
        var home = Self.asking([2, 3])
        #expect(home.tick(at: 1, Self.outlook([])) == [.arrive(hasMajority: false)])
        #expect(home.arrived() == true)
        #expect(home.tick(at: 2, Self.outlook([])) == [])
        #expect(home.tick(at: 3, Self.outlook([2])) == [.leave])
    }

    @Test func `a node has no majority while it lacks the writes of a dead member`() {
        var home = Self.asking([2])
        home.granted(by: 2, ticket: 1, marks: [3: Mark(1, 7)])
        #expect(home.tick(at: 1, Self.outlook([2])) == [])
        #expect(home.tick(at: 5000, Self.outlook([2])) == [.arrive(hasMajority: false)])
    }

    @Test func `a member that never grants does not stop the others for ever`() {
        var home = Self.asking([2])
        let outputs = home.tick(at: Home.patienceMs, Self.outlook([2]))
        #expect(outputs.suffix(2) == [.passedOver(2), .arrive(hasMajority: false)])
    }

    @Test func `doubt restarts the timeout and lets others go first`() {
        var home = Self.asking([2])
        home.doubt(at: 5000)
        home.asked(by: 2, ticket: 9)
        var behind = Self.outlook([2])
        behind.isCaughtUp = false
        let granted = home.tick(at: 5000, behind)
        #expect(granted == [.send(.grant(ticket: 9, marks: Self.start), to: 2)])
        let early = home.tick(at: Home.patienceMs, behind)
        #expect(!early.contains(.passedOver(2)))
        let late = home.tick(at: 5000 + Home.patienceMs, behind)
        #expect(late.contains(.passedOver(2)))
    }

    @Test func `a member grants only once its chain has all its writes`() {
        var home = Home(1)
        home.asked(by: 2, ticket: 9)
        var outlook = Self.outlook([2])
        outlook.hasUnchainedWrites = true
        let early = home.tick(at: 0, outlook)
        #expect(early.isEmpty)
        let late = home.tick(at: 1, Self.outlook([2]))
        #expect(late == [.send(.grant(ticket: 9, marks: Self.start), to: 2)])
    }

    @Test func `a note that is cut short is no note`() {
        let mark = Mark(2, 3)
        let notes: [Note] = [
            .ask(ticket: 1), .grant(ticket: 1, marks: Self.start), .check(mark), .receipt(mark),
            .farewell, .resend(after: mark), .askEnd(id: 4), .end(id: 4, mark),
            .askSubscribers(id: 4, table: [1], key: [2]), .subscribers(id: 4, 5),
        ]
        for note in notes {
            let bytes = note.packed(from: 9)
            #expect(Note.unpack(bytes)?.note == note)
            #expect(bytes.indices.allSatisfy { Note.unpack(Array(bytes[..<$0])) == nil })
        }
    }
}
