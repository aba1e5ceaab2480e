import Machine
import Storage

/// Counts the node's channels and patterns for INFO. A name with subscribers on several shards
/// counts once.
public final class SubscribedNames: Sendable {
    /// For the hash of each name, how many shards have it.
    private let channels = Guarded(SplitMap<Int16>())
    private let patterns = Guarded(SplitMap<Int16>())

    public init() {}

    public var counts: (channels: Int, patterns: Int) {
        (channels.withLock { $0.count }, patterns.withLock { $0.count })
    }

    /// `change` is 1 for a name's first subscriber on a shard, and -1 when its last one has left.
    func adjustShardCount(by change: Int16, forHash hash: UInt64, kind: Channels.Kind) {
        guard kind != .sharded else { return }
        let names = kind == .pattern ? patterns : channels
        names.withLock { shards in
            let count = (shards[hash] ?? 0) + change
            shards[hash] = count > 0 ? count : nil
        }
    }
}
