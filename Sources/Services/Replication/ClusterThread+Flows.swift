import Cluster
import Engine
import Keyspace
import Machine

/// Carries the packets of flows between the shards and the engine. `FlowLinks` has the rules.
extension ClusterThread {
    func beginFlows() {
        // A busy link is given longer than a member, whose death breaks the link anyway.
        flows = FlowLinks(
            journal.next.origin, silenceMs: 2 * settings.silenceMaxMs,
            firstNumber: Clock.monotonicNs())
    }

    func receiveFlows(_ payload: [UInt8]) {
        guard let batch = FlowBatch(packed: payload), journal.next.membership[batch.origin] != nil
        else { return }
        markAlive(batch.origin)
        execute(flows: flows.receive(batch, at: nowMs))
    }

    func pollFlows() {
        let outputs = flows.tick(at: nowMs) {
            nowMs < doubtUntilMs || members.isAlive($0, at: nowMs)
        }
        execute(flows: outputs)
    }

    private func execute(flows outputs: [FlowLinks.Output]) {
        for output in outputs {
            switch output {
            case .send(let batch, let peer): link?.publish("f.\(peer)", batch.packed)
            case .deliver(let packets, let peer): exchange.deliverToShards(packets, from: peer)
            case .broke(let peer, let generation):
                exchange.sendToAllShards(.flows(.broke(peer, generation: generation)))
            }
        }
    }
}
