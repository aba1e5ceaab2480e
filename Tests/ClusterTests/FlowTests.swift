import Simulation
import Testing

@testable import Cluster

@Suite("Flows between nodes") struct FlowTests {
    private var one = FlowLinks(1, silenceMs: 600, firstNumber: 100)
    private var other = FlowLinks(2, silenceMs: 600, firstNumber: 200)

    private func packet(_ value: UInt32, bytes: Int = 3) -> FlowPacket {
        FlowPacket(
            .message, flow: 7, isFromOpener: true, shard: 5, value: value,
            bytes: Array(repeating: 9, count: bytes))
    }

    private static func batches(_ links: inout FlowLinks, at nowMs: Int64 = 0) -> [FlowBatch] {
        links.tick(at: nowMs) { _ in true }.compactMap {
            if case .send(let batch, _) = $0 { batch } else { nil }
        }
    }

    private mutating func send(_ packets: [FlowPacket], generation: UInt64 = 0) -> [FlowBatch] {
        one.send(packets, to: 2, generation: generation, at: 0)
        return Self.batches(&one)
    }

    @Test mutating func `a batch is read back, and none of its beginnings is`() {
        let batch = send([packet(1), packet(2)])[0]
        #expect(FlowBatch(packed: batch.packed) == batch)
        for count in 0..<batch.packed.count {
            #expect(FlowBatch(packed: Array(batch.packed[..<count])) == nil)
        }
    }

    @Test mutating func `a lost batch ends the flows of both nodes`() {
        let sent = [send([packet(1)])[0], send([packet(2)])[0], send([packet(3)])[0]]
        #expect(other.receive(sent[0], at: 0) == [.deliver([packet(1)], from: 1)])
        #expect(one.receive(Self.batches(&other)[0], at: 0).isEmpty)
        #expect(other.receive(sent[2], at: 0) == [.broke(1, generation: 203)])
        #expect(one.receive(Self.batches(&other)[0], at: 0) == [.broke(2, generation: 102)])
        #expect(send([packet(4)]).flatMap(\.packets).isEmpty)
        #expect(send([packet(5)], generation: 102).flatMap(\.packets) == [packet(5)])
    }

    @Test mutating func `a node sends no more than its window until the other one confirms`() {
        let first = send((0..<24).map { packet($0, bytes: 128 << 10) })
        #expect(first.flatMap(\.packets).count == FlowLinks.windowBytes / (128 << 10))
        for batch in first { _ = other.receive(batch, at: 0) }
        _ = one.receive(Self.batches(&other)[0], at: 0)
        #expect(Self.batches(&one).flatMap(\.packets).map(\.value) == Array(16..<24))
    }

    @Test func `a forwarded write runs at most once in any storm`() throws {
        var counts = ForwardTrial.Counts()
        for seed in 0..<UInt64(30) { counts.add(try ForwardTrial.run(seed: seed)) }
        #expect(counts.answered > 0 && counts.failed > 0 && counts.breaks > 0)
    }
}
