import Keyspace
import Machine
import Synchronization

/// The topics that have their share of waiting messages on some shard. Their publishers wait.
final class FullTopics: Sendable {
    enum Name: Hashable {
        case key(hash: UInt64)
        case prefix(TableNumber, [UInt8])

        init(_ topic: Topic) {
            self =
                topic.isKey
                ? .key(hash: topic.hash) : .prefix(topic.table, unsafe Array(topic.bytes))
        }
    }

    private struct Names {
        /// With the number of shards on which the topic is full.
        var keys: [UInt64: Int] = [:]
        var prefixes: [Name] = []
    }

    private let count = Atomic(0)
    private let names = Guarded(Names())

    var isEmpty: Bool { count.load(ordering: .relaxed) == 0 }

    func set(_ name: Name, isFull: Bool) {
        let step = isFull ? 1 : -1
        names.withLock { names in
            if case .key(let hash) = name {
                let shards = names.keys[hash, default: 0] + step
                names.keys[hash] = shards > 0 ? shards : nil
            } else if isFull {
                names.prefixes.append(name)
            } else if let place = names.prefixes.firstIndex(of: name) {
                names.prefixes.remove(at: place)
            }
        }
        count.add(step, ordering: .relaxed)
    }

    func cover(_ table: TableNumber, _ hash: UInt64, _ key: UnsafeRawBufferPointer) -> Bool {
        guard !isEmpty else { return false }
        let (isFull, prefixes) = names.withLock { ($0.keys[hash] != nil, $0.prefixes) }
        for case .prefix(table, let bytes) in prefixes where unsafe key.starts(with: bytes) {
            return true
        }
        return isFull
    }
}
