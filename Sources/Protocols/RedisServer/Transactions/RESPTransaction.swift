import Buffers
import Journal
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// A transaction over several shards, as its coordinator sees it: MULTI/EXEC, or one command with
/// many keys. See docs/reference/transactions.md.
final class RESPTransaction {
    enum Kind {
        /// One command.
        case single
        case exec
        /// WATCH: reads the stamps of the keys and locks nothing.
        case watch
    }

    let id: UInt64
    let kind: Kind
    /// Its slot in `RESPState.coordinated`, by which pending replies name it; `null` after its end.
    var slotID = SlotID<RESPTransaction>.null
    /// The slot of the client's pending reply.
    let ticket: UInt64
    var queue: CommandQueue
    /// The watched keys with their stamps, and the client for which the stamps are read again.
    var watched: [WatchedKey]
    var caller = Caller.nobody
    /// Whether any of its commands may write.
    let writes: Bool
    /// The position of the transaction's last record in the journal of each participant.
    var lastPositions: [TransactionEnd.Participant] = []
    /// Space reserved in the coordinator's journal for the end record.
    var reservedBytes = 0
    /// The position of the end record in the coordinator's journal, and the reply that is sent once
    /// that record is durable.
    var endPosition: CommitPosition = 0
    var reply: [UInt8]? = nil
    /// The client memory that the replies use until they are sent.
    let heldReplies: HeldBytes

    /// The participants in the order of their numbers, and the keys to lock on each.
    var lockSets: [(shard: Int, lockSet: KeyLocks.LockSet)] = []
    /// How many participants have granted their locks.
    var lockedCount = 0
    /// When the last participant granted its locks.
    var lockedSinceMs: UInt64 = 0
    /// Set from then until the transaction may run its commands.
    var costEstimate: CostEstimate? = nil
    /// A user has locked a record of another owner.
    var locksForeignKeys = false
    /// The transaction may take long, so a snapshot waits for it before it stops short ones.
    var isLong = false
    /// The transaction is counted in `OpenTransactions` as a writer.
    var isWriter = false
    /// A command that may write was sent. From then on, all commands are executed.
    var hasBegunWriting = false
    /// The client is gone, and the remaining commands were skipped.
    var isAbandoned = false

    /// The next command to send.
    var next = 0
    /// A reply for each command.
    var replies: [[UInt8]]
    /// Long replies to the commands of an EXEC. They go to the client unchanged, by reference.
    var longReplies: [Int: LongText] = [:]
    /// How many replies are pending.
    var pending = 0
    /// Commands are being sent. A reply that arrives meanwhile is only stored.
    var isSending = false
    /// The transaction found no free slot for a pending reply, or ran out of time. It continues
    /// next turn.
    var isStalled = false
    /// For a command in parts: its current step, and that step's parts with their replies.
    var step = 0
    var parts: [Part] = []
    /// A reply that a later step needs.
    var savedReply: [UInt8] = []
    /// The progress of a command with very many keys, which is executed part by part.
    var batches: KeyBatches? = nil
    var streams = CrossShardStreamRead()
    /// The script that runs as the current command.
    var script: ScriptRun? = nil
    /// The progress of collecting the keys to lock: the current command, and the current argument
    /// of it.
    var scanned = (command: 0, argument: 0)

    /// For a blocking command: its deadline (0: none), the shards that will wake its client, and
    /// whether it keeps waiting.
    var waitsUntilMs: UInt64? = nil
    var waitsOn: [Int] = []
    var isParked = false
    /// The client memory that the command takes while it is blocked.
    var heldForWaiting: HeldBytes? = nil
    /// Not 0: the lease stays on this node until the transaction ends. See `GroupWaiters.round`.
    var leaseRound: UInt32 = 0

    /// Whether a command's reply goes to the client unchanged, so that the coordinator need not
    /// read it.
    func relaysReplyUnchanged(slot: Int) -> Bool {
        guard kind == .exec, slot < Self.partSlot else { return false }
        return queue.entries[slot].metadata.hasOneKey
            || queue.entries[slot].metadata.flags.contains(.costly)
    }

    /// Records the position of a participant's last record.
    func recordLastPosition(_ last: CommitPosition, of shard: Int) {
        guard let index = lastPositions.firstIndex(where: { $0.shard == shard }) else {
            return lastPositions.append(TransactionEnd.Participant(shard: shard, last: last))
        }
        lastPositions[index].last = max(lastPositions[index].last, last)
    }

    struct Part {
        var shard: Int
        /// The positions of the command's arguments that this part contains.
        var argumentIndices: [Int]
        var reply: [UInt8] = []
    }

    /// CLIENT REPLY: the reply is discarded.
    var isMuted = false

    /// The memory that a reply needs in addition to its bytes.
    static let replyHeadBytes = 64
    /// Shared by all replies, because every command in the queue may get this error.
    static let outOfClientMemory = RESPText.error(RedisError.outOfClientMemory)

    /// Slots of the transaction's pending replies: a whole command has its number, parts count from
    /// `partSlot`, and a lock grant has `grantSlot`.
    static let partSlot = 1 << 24
    static let grantSlot = 1 << 30

    init(
        id: UInt64, kind: Kind, ticket: UInt64, queue: CommandQueue, watched: [WatchedKey],
        heldReplies: HeldBytes
    ) {
        self.heldReplies = heldReplies
        self.id = id
        self.kind = kind
        self.ticket = ticket
        self.queue = queue
        self.watched = watched
        writes = queue.writes
        replies = Array(repeating: [], count: queue.entries.count)
    }

    var hasEnded: Bool { slotID == .null }

    /// Hands over the replies, and frees the other memory. Callers may refer to the transaction for
    /// a little longer, but the client's reply needs that memory now.
    func takeReplies() -> TransactionReplies {
        let all = TransactionReplies(short: replies, long: longReplies, held: heldReplies)
        slotID = .null
        replies = []
        longReplies = [:]
        queue = CommandQueue()
        watched = []
        lockSets = []
        script = nil
        heldForWaiting = nil
        return all
    }
}
