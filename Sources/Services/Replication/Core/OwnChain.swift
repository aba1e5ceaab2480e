import Cluster
import Machine

/// Sends this node's chain of changes, and its messages to other members, which may name a mark of
/// that chain. It also carries out what else the replica asks for.
final class OwnChain {
    private let local: LocalReplica
    private let engine: EngineConnection
    private let walks: Walks
    private let incomingCopy: IncomingCopy
    private(set) var sentCount: UInt64 = 0
    private(set) var sentBytes: UInt64 = 0
    private(set) var appends = AppendMetrics()

    init(local: LocalReplica, engine: EngineConnection, walks: Walks, incomingCopy: IncomingCopy) {
        self.local = local
        self.engine = engine
        self.walks = walks
        self.incomingCopy = incomingCopy
    }

    func append(newChanges entries: [Entry]) {
        sentCount += UInt64(entries.count)
        sentBytes += UInt64(entries.reduce(0) { $0 + $1.value.count })
        append(entries)
    }

    /// Appends records that the shards already have.
    func append(_ entries: [Entry]) {
        for entry in entries where engine.fitsInMessage(entry) { local.appendToChain(entry) }
    }

    /// Once a turn.
    func tick() { execute(local.tick()) }

    func didAppend(_ result: Appended) {
        if case .stored = result {
            appends.recordAcknowledgement(atNs: Clock.monotonicNs())
        } else {
            appends.recordFailure()
        }
        execute(local.handleAppendResult(result))
    }

    func resend(after mark: Mark, to origin: Origin) {
        execute(local.replica?.resendChanges(after: mark, to: origin) ?? [])
    }

    /// Asks the engine for the chain of a member that sends nothing.
    func poll(silent origin: Origin) { execute(local.ownReplica.pollChain(of: origin)) }

    func send(_ message: PeerMessage, to origin: Origin) {
        if message.namesOwnMark { execute(local.takeUnsentChanges(for: origin)) }
        engine.publish("h.\(origin)", message.packed(from: local.me))
    }

    func sendToOthers(_ message: PeerMessage) {
        for origin in local.others { send(message, to: origin) }
    }

    private func execute(_ outputs: [Output]) {
        for output in outputs {
            switch output {
            case .publish(let batch): engine.publish("l.\(batch.origin)", guarded: batch.packed)
            case .send(let batch, let member): engine.publish("m.\(member)", guarded: batch.packed)
            case .append(let batch, let expected):
                engine.append(batch, expecting: expected)
                if !batch.isEnd { appends.recordSend(atNs: Clock.monotonicNs()) }
            case .read(let origin, let sequence): engine.readChain(of: origin, after: sequence)
            case .requestCopy(let origin): incomingCopy.request(from: origin)
            case .relay(let stamp): walks.start(.relay, after: stamp, guardsFirst: true)
            }
        }
    }
}
