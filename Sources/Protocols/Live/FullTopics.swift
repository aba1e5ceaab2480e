import Keyspace
import Machine
import Pools
import Safety
import ShardRuntime
import Synchronization

/// Who has to wait for which topic, because its `MessageShares` are full on some shard.
final class FullTopics: Sendable {

    /// With the number of shards on which the topic is full.
    private struct Names {
        var prefixes: [TopicScope: Int] = [:]
        var others: [TopicScope: Int] = [:]

        mutating func add(_ step: Int, to name: TopicScope) {
            let shards = (prefixes[name] ?? others[name] ?? 0) + step
            if case .prefix = name {
                prefixes[name] = shards > 0 ? shards : nil
            } else {
                others[name] = shards > 0 ? shards : nil
            }
        }
    }

    private let count = Atomic(0)
    /// By publisher; nil stands for all users.
    private let names = Guarded([Principal?: Names]())
    private let waitingShards = Guarded(Set<Int>())

    /// The shard wants to hear when any topic gets room.
    func addWaitingShard(_ shard: Int) { _ = waitingShards.withLock { $0.insert(shard) } }

    func takeWaitingShards() -> Set<Int> { waitingShards.withLock { exchange(&$0, with: []) } }

    func apply(_ change: MessageShares.Change, to name: TopicScope) {
        let step = change.isFull ? 1 : -1
        names.withLock { names in
            var own = names.removeValue(forKey: change.publisher) ?? Names()
            own.add(step, to: name)
            if !own.prefixes.isEmpty || !own.others.isEmpty { names[change.publisher] = own }
        }
        count.add(step, ordering: .relaxed)
    }

    func cover(channel: RawSpan, of publisher: Principal) -> Bool {
        guard count.load(ordering: .relaxed) > 0, let own = names.withLock({ $0[publisher] })
        else { return false }
        return own.others[.channel(nil)] != nil || own.others[.channel(Array(channel))] != nil
    }

    /// Whether the message of `work` has to wait for a publisher's share, or for that of all users.
    func cover(_ work: TableWork, of publisher: Principal?) -> Bool {
        guard count.load(ordering: .relaxed) > 0, let own = names.withLock({ $0[publisher] })
        else { return false }
        if own.others[.key(hash: work.hash)] != nil { return true }
        if own.others[.all] != nil, WaitingMessages.payer(work.caller) != .backend { return true }
        for case .prefix(work.table, let bytes) in own.prefixes.keys
        where unsafe work.key.starts(with: bytes) {
            return true
        }
        return false
    }
}
