import Buffers
import HTTPAPI
public import Machine
package import Pools
import Safety
import Storage

/// What a shard needs to work with the others: messages that found a mailbox full, and replies that
/// are pending because another thread makes them.
///
/// It is safe because only code marked `unsafe` can follow its pointers.
@usableFromInline @safe package struct Mail: ~Copyable {
    /// Replies that are pending, or that wait for earlier ones.
    package var pending: PendingReplies
    /// Each has a slot in `pending`, which bounds them.
    var operations = Slab<PendingOperation>(countMax: Int(Int32.max))
    /// The buffer for a reply that must wait for earlier ones, or that finds no free block.
    package let deferBuffer: UnsafeMutablePointer<UInt8>
    /// The slot of the deferred reply that is being written; `none` means the connection's last
    /// slot.
    var deferringIndex = PendingReplies.none
    /// The text of the last `Outcome` whose error is not a literal.
    private var errorBuffer = ScratchBuffer()
    /// The entries of the last `Outcome` that has some.
    let entryPage = Immortal(EntryPage())
    /// This turn's replies to other shards that reveal a write: they leave after the commit point.
    @usableFromInline var revealingReplies: [UnsafeMutableRawPointer] = unsafe []
    /// Work that goes on in the next turn, because it has had its share of this one.
    var postponed = PostponedWork<Shard>()
    /// The work of `after(ms:)` and `scheduleRetry`.
    var waits = WaitList<PostponedWork<Shard>.Step>()
    /// What the shard had sent and written when it last looked for events.
    var seenProgress: UInt64 = 0
    /// The steps of `observeWakeUps`.
    var wakeUpObservers = WakeUpObservers<Shard>()
    /// The requests of this shard's clients that count or delete by prefix, and have no reply yet.
    /// The work may go on after its client has left, so the connection limit does not bound it.
    package var prefixRequests: Pool
    var gatherSlots = GatherSlots()
    /// Replies to each shard that found its mailbox full.
    @usableFromInline var backlogs: [[OwnedMessage]]
    /// It includes each shard that has a backlog.
    @usableFromInline var backloggedTargets = ShardMask()
    /// The other shards ring it when they have published messages for this one.
    let doorbell: Doorbell
    /// It includes each shard for which there is an unpublished message.
    @usableFromInline var unpublishedTargets = ShardMask()
    /// It includes each shard whose mailbox has no capacity for a request.
    @usableFromInline var maybeFullTargets = ShardMask()
    /// In this turn a request waits for a slot, or for space in the mailbox of its key's shard.
    var awaitsMailCapacity = false

    static func make(_ start: ShardStart) throws(SystemError) -> Mail {
        let capacities = start.settings.capacities
        let shards = start.state.value.shardCount
        let pending = try PendingReplies.make(
            SlotBudget(capacity: capacities.pendingReplies, shardCount: shards),
            countedIn: start.state.value.clientMemory)
        return Mail(
            pending: pending, doorbell: start.state.value.doorbells[start.shardIndex],
            shards: shards, capacities: capacities)
    }

    @inlinable @inline(always)
    package func hasBacklog(to target: Int) -> Bool {
        !backloggedTargets.isEmpty && !backlogs[target].isEmpty
    }

    mutating func addToBacklog(_ message: OwnedMessage, to target: Int) {
        backlogs[target].append(message)
        backloggedTargets.insert(target)
    }

    /// The body of an error, which is valid until the next call.
    mutating func makeErrorBody(_ error: ErrorText) -> Outcome.Body {
        let text = error.string.utf8
        let memory = unsafe errorBuffer.reserve(text.count)
        unsafe memory.copyBytes(from: text)
        return unsafe .message(.init(memory))
    }

    private init(
        pending: consuming PendingReplies, doorbell: Doorbell, shards: Int, capacities: Capacities
    ) {
        self.doorbell = doorbell
        self.pending = pending
        prefixRequests = Pool(.prefixRequests, capacity: capacities.prefixRequests)
        unsafe deferBuffer = .allocate(capacity: BlockPool.blockBytes)
        backlogs = Array(repeating: [], count: shards)
    }
}
