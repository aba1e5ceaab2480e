import Buffers
import Hooks
import Keyspace
import Machine
public import Storage

/// One shard's scan for the changes that the checkpoint does not cover.
public struct HookScan: Sendable {
    /// The scan waits while changes that are not dispatched take this part of client memory.
    private static let memoryPart = 128

    let number: Int
    /// False: it looks only for what the backlog of pushes has missed.
    let isWhole: Bool
    let filter: HookFilter
    let checkpoint: Checkpoint
    let checkpointsOfGroups: [Checkpoint]
    let sinceMs: Int64
    var cursor: UInt64 = 0
    public internal(set) var isAtEnd = false

    /// The size of the backlog that it fills. nil: a newer scan has ended this one.
    public func backlogBytes(in exchange: HookExchange, store: inout Store) -> Int? {
        let (scan, bytes) = exchange.backlogs.withLock { ($0.scan, $0[isPush: !isWhole].bytes) }
        return store.hooked.filter === filter && scan == number ? bytes : nil
    }

    /// Looks at a few more records. False: it must wait for memory.
    public mutating func scanMore(backlogBytes: Int, in store: inout Store) -> Bool {
        let bytesMax = store.replyMemory.client.bytesMax / Self.memoryPart
        guard backlogBytes + store.hooked.bytes < bytesMax else { return false }
        let checkpoint = checkpoint
        let checkpointsOfGroups = checkpointsOfGroups
        let sinceMs = sinceMs
        var found: [HookedChange] = []
        isAtEnd = !store.scanForHookedChanges(&cursor, into: &found) { stamp, expiry, group in
            (expiry ?? stamp).milliseconds >= sinceMs && !checkpoint.covers(stamp, expiry: expiry)
                && group.map { checkpointsOfGroups[$0].covers(stamp, expiry: expiry) } != true
        }
        for change in found { store.enqueueHookedChange(change) }
        return true
    }
}
