import Keyspace
import Machine
import Pools
import Safety
import ShardRuntime
import Synchronization

/// Who has to wait for which topic, because its `MessageShares` are full on some shard.
final class FullTopics: Sendable {
    /// With the number of shards on which the topic is full.
    private struct Scopes {
        var prefixes: [TopicScope: Int] = [:]
        var others: [TopicScope: Int] = [:]

        mutating func adjustShardCount(by step: Int, of name: TopicScope) {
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
    private let names = Guarded([Principal?: Scopes]())
    private let waitingShards = Guarded(Set<Int>())

    /// The shard is notified when any topic stops being full.
    func addWaitingShard(_ shard: Int) { _ = waitingShards.withLock { $0.insert(shard) } }

    func takeWaitingShards() -> Set<Int> { waitingShards.withLock { exchange(&$0, with: []) } }

    func apply(_ change: MessageShares.Change, to name: TopicScope) {
        let step = change.isFull ? 1 : -1
        names.withLock { names in
            var own = names.removeValue(forKey: change.publisher) ?? Scopes()
            own.adjustShardCount(by: step, of: name)
            if !own.prefixes.isEmpty || !own.others.isEmpty { names[change.publisher] = own }
        }
        count.add(step, ordering: .relaxed)
    }

    func isFull(channel: RawSpan, for publisher: Principal) -> Bool {
        guard count.load(ordering: .relaxed) > 0, let own = names.withLock({ $0[publisher] })
        else { return false }
        return own.others[.channel(nil)] != nil || own.others[.channel(Array(channel))] != nil
    }

    /// Whether the message of `work` has to wait for a publisher's share, or for that of all users.
    func isFull(topicOf work: TableWork, for publisher: Principal?) -> Bool {
        guard count.load(ordering: .relaxed) > 0, let own = names.withLock({ $0[publisher] })
        else { return false }
        if own.others[.key(hash: work.hash)] != nil { return true }
        if own.others[.all] != nil, work.caller.publishingTenant != .backend {
            return true
        }
        for case .prefix(work.table, let bytes) in own.prefixes.keys
        where unsafe work.key.starts(with: bytes) {
            return true
        }
        return false
    }
}

extension MessageShares.Change {
    /// Makes a topic full for a publisher, or ends that and wakes the messages that wait.
    func announce(in name: TopicScope, on shard: inout Shard) {
        shard[.live].shared.fullTopics.apply(self, to: name)
        guard !isFull else { return }
        for index in shard[.live].shared.fullTopics.takeWaitingShards() {
            shard.run(onShard: index) { shard in
                Messages.scheduleWaitingMessages(on: &shard)
                // Publishers of Redis wait in the wait list.
                shard.signalRetryEvent()
            }
        }
    }
}
