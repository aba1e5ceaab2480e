import Cluster
import Machine

/// Carries the packets of flows between the shards and the engine. `FlowLinks` has the rules.
final class Flows: ClusterPart {
    let core: MemberCore
    private var links = FlowLinks(0, silenceMs: 0, firstNumber: 0)

    init(_ core: MemberCore) { self.core = core }

    /// The links then last for as long as the membership, also when the nodes replace their
    /// engines. Only a link's numbers show that packets were lost with an engine. Without them, a
    /// shard would keep its flows open, and wait for ever for their replies.
    func beginMembership() {
        // A busy link is given longer than a member, whose death breaks the link anyway.
        links = FlowLinks(
            me, silenceMs: 2 * settings.silenceMaxMs, firstNumber: Clock.monotonicNs())
    }

    func send(_ packets: [FlowPacket], to peer: Origin, generation: UInt64) {
        links.send(packets, to: peer, generation: generation, at: nowMs)
    }

    func receive(_ batch: FlowBatch) { execute(links.receive(batch, at: nowMs)) }
    func poll() { execute(links.tick(at: nowMs) { roster.mayBeAlive($0) }) }

    private func execute(_ outputs: [FlowLinks.Output]) {
        for output in outputs {
            switch output {
            case .send(let batch, let peer): engine.publish("f.\(peer)", guarded: batch.packed)
            case .deliver(let packets, let peer): exchange.deliverToShards(packets, from: peer)
            case .broke(let peer, let generation):
                exchange.sendToAllShards(.flows(.broke(peer, generation: generation)))
            }
        }
    }
}
