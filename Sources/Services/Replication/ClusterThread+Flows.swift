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
        let message = GuardedMessage(packed: payload)
        guard let batch = FlowBatch(packed: message.bytes),
            journal.next.membership[batch.origin] != nil
        else { return }
        markAlive(batch.origin)
        afterGuards(of: batch.origin, upTo: message.guardStamp, bytes: payload.count) {
            $0.execute(flows: $0.flows.receive(batch, at: $0.nowMs))
        }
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
            case .send(let batch, let peer): link?.publish("f.\(peer)", guarded(batch.packed))
            case .deliver(let packets, let peer): exchange.deliverToShards(packets, from: peer)
            case .broke(let peer, let generation):
                exchange.sendToAllShards(.flows(.broke(peer, generation: generation)))
            }
        }
    }
}
