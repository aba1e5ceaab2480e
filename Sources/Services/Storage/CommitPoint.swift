public import Buffers
public import Keyspace
import Safety

/// How far a shard's writes are safe, and the messages that wait for that.
///
/// No message that reveals a write leaves the shard before the write is safe. A write is usually
/// safe at the end of its turn, when it is in the journal's file. Then replies are written as they
/// come, and leave after the shard's commit. Where the disk has to confirm the write first, that takes
/// longer. Then a reply that reveals the write is *held*: it is kept as a message between shards,
/// and released when the write's position is safe. Messages are released in the order of their
/// positions.
public struct CommitPoint {
    /// A message that must not leave yet.
    @usableFromInline struct HeldMessage {
        let position: CommitPosition
        let target: Int
        /// nil once the message has left.
        var bytes: OwnedBytes?
    }

    /// Writes up to this position may be revealed: they have the durability that the node promises.
    public private(set) var safe: CommitPosition = 0
    /// The disk has confirmed writes up to this position, and every record up to this stamp.
    public private(set) var synced: CommitPosition = 0
    public private(set) var syncedStamp = Stamp(rawValue: 0)
    /// The journal's file has every record up to this stamp.
    private(set) var writtenStamp = Stamp(rawValue: 0)
    /// Whether a write may be revealed only after the disk has confirmed it.
    public private(set) var waitsForDisk = false
    /// `waitsForDisk` ends when this position is synced: never with `--fsync always`.
    private var awaited: CommitPosition = 0
    /// `--fsync always`: a sync is in flight and its result has not been collected.
    public private(set) var isSyncing = false
    /// The last write that the unsent Redis replies reveal; 0: none. It is state, because a pipeline's
    /// replies leave together, and a result would pass through every command. Only `reveal` and
    /// `takeRevealed` change it, and they are inlined into SET.
    @usableFromInline var revealedPosition: CommitPosition = 0

    @usableFromInline private(set) var held: [HeldMessage] = []
    /// The index of the first message that has not left.
    @usableFromInline private(set) var firstHeld = 0

    /// Whether a reply that reveals this position must wait beyond the end of this turn.
    @inlinable @inline(__always)
    public func mustDelayReply(revealing position: CommitPosition) -> Bool {
        waitsForDisk && position > synced
    }

    /// Whether a reply that shows this record's current value must wait beyond the end of this
    /// turn.
    @inlinable @inline(__always)
    public func mustDelayReply(revealing record: Record) -> Bool {
        unsafe waitsForDisk && record.stamp > syncedStamp
    }

    @inlinable public var revealed: CommitPosition { revealedPosition }

    /// The Redis reply that is being written reveals the writes up to this position.
    @inlinable public mutating func reveal(upTo position: CommitPosition) {
        revealedPosition = position
    }

    /// What the Redis replies so far reveal. The next reply begins with nothing.
    @inlinable @discardableResult
    public mutating func takeRevealed() -> CommitPosition { exchange(&revealedPosition, with: 0) }

    @usableFromInline mutating func syncDidBeginOrEnd() { isSyncing.toggle() }

    /// The journal's file has the writes up to this position, and every record up to the stamp.
    mutating func didWrite(upTo position: CommitPosition, stamp: Stamp) {
        writtenStamp = stamp
        if !waitsForDisk { safe = max(safe, position) }
    }

    /// The disk has confirmed the writes up to this position, and every record up to the stamp.
    mutating func didSync(upTo position: CommitPosition, stamp: Stamp) {
        synced = max(synced, position)
        safe = max(safe, position)
        syncedStamp = max(syncedStamp, stamp)
        waitsForDisk = awaited > synced
    }

    mutating func holdRepliesUntilSynced(upTo position: CommitPosition) {
        awaited = max(awaited, position)
        waitsForDisk = awaited > synced
    }

    @inlinable
    public var heldCount: Int { held.count - firstHeld }

    /// Keeps a message to a shard until the disk has confirmed the position.
    /// Messages must come in the order of their positions.
    public mutating func hold(
        _ message: OwnedBytes, until position: CommitPosition, for target: Int
    ) {
        held.append(HeldMessage(position: position, target: target, bytes: message))
    }

    /// The next message whose position the disk has confirmed.
    public mutating func popReleasedMessage() -> (target: Int, bytes: OwnedBytes)? {
        guard firstHeld < held.count, held[firstHeld].position <= synced else { return nil }
        return popHeldMessage()
    }

    /// The next message, whether the disk has confirmed its position or not.
    public mutating func popHeldMessage() -> (target: Int, bytes: OwnedBytes)? {
        guard firstHeld < held.count else { return nil }
        let target = held[firstHeld].target
        guard let bytes = held[firstHeld].bytes.take() else {
            invariantBroken("a held message leaves twice")
        }
        firstHeld += 1
        if firstHeld == held.count {
            held.removeAll(keepingCapacity: true)
            firstHeld = 0
        }
        return (target, bytes)
    }
}
