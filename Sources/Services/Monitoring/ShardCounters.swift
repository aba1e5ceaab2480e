public import Wire

/// The counters of one shard. They are plain numbers that only this shard uses, so that counting
/// costs one addition. `ShardMetrics` publishes them once a turn.
///
/// Every member must be a `UInt64`, because the struct is published and read word by word.
public struct ShardCounters: BitwiseCopyable, Sendable {
    /// Replies begun, by class of status. Every request gets one reply, and so does input that is
    /// not a valid request.
    public var replies1xx: UInt64 = 0
    public var replies2xx: UInt64 = 0
    public var replies3xx: UInt64 = 0
    public var replies4xx: UInt64 = 0
    public var replies5xx: UInt64 = 0

    /// RESP commands carried out on this shard.
    public var commands: UInt64 = 0
    /// Commands in the second before `ratedS`, which is in seconds since 1970.
    public var commandsPerSecond: UInt64 = 0
    public var ratedS: UInt64 = 0
    /// Keys that RESP commands looked up: found, and not found.
    public var keyspaceHits: UInt64 = 0
    public var keyspaceMisses: UInt64 = 0

    public var receivedBytes: UInt64 = 0
    public var sentBytes: UInt64 = 0

    public var connectionsOpen: UInt64 = 0
    public var connectionsAccepted: UInt64 = 0
    public var tlsConnections: UInt64 = 0
    public var tlsFailures: UInt64 = 0
    /// Refused at `--max-connections` or while draining, with or without a reply.
    public var connectionsRefused: UInt64 = 0

    public var loginsAccepted: UInt64 = 0
    public var loginsRefused: UInt64 = 0
    public var loginsThrottled: UInt64 = 0
    /// Refused because too many logins were in progress, or because there was no capacity for
    /// another account.
    public var loginsTurnedAway: UInt64 = 0

    /// Messages taken from the mailboxes that other shards write to.
    public var messages: UInt64 = 0
    public var wakeUps: UInt64 = 0
    /// Steps of commands that are too long for one turn.
    public var longSteps: UInt64 = 0

    // `keyspaceWords` needs the counters from here to `tombstones` to stay together.

    /// Journaled changes since the start, and records that expired or were evicted.
    public var changes: UInt64 = 0
    public var expired: UInt64 = 0
    public var evicted: UInt64 = 0
    /// Entries that logs have lost although nobody asked for that.
    public var lostEntries: UInt64 = 0
    /// Writes refused at `--max-memory`, and 1 while the limit is reached.
    public var refusedForMemory: UInt64 = 0
    public var memoryLimitReached: UInt64 = 0

    /// All records but the node's own, and those of them that are in users' private spaces.
    public var keys: UInt64 = 0
    public var privateKeys: UInt64 = 0
    public var keyspaceBytes: UInt64 = 0
    /// What `MemoryCheck` allows for the heap beside the records, and for open TLS and HTTP/2 sessions.
    public var indexBytes: UInt64 = 0
    public var sessionBytes: UInt64 = 0
    public var tombstones: UInt64 = 0
    public var blocksInUse: UInt64 = 0

    /// Bytes that this run has written to the journal, and syncs of the journal.
    public var journalBytes: UInt64 = 0
    public var syncs: UInt64 = 0
    /// Why writes are refused: a `DiskProblem`, or 0.
    public var diskTrouble: UInt64 = 0
    /// The numbers of the sync in flight and of the lock that was taken first, or 0.
    public var pendingSync: UInt64 = 0
    public var oldestLock: UInt64 = 0

    /// Streams: open now, opened and ended so far, and those that had to begin again with the
    /// current state.
    public var streamsOpen: UInt64 = 0
    public var streamsOpened: UInt64 = 0
    public var streamsClosed: UInt64 = 0
    public var streamsReset: UInt64 = 0
    /// Events sent on streams, and events that were conflated into a later one of the same key.
    public var eventsPushed: UInt64 = 0
    public var eventsConflated: UInt64 = 0
    public var streamBytes: UInt64 = 0
    /// The time from a change to its delivery to the shard's last subscriber, summed over all
    /// events.
    public var pushNs: UInt64 = 0

    /// `turnNs` is the total time of all turns. `serviceNs` counts each turn once for every request
    /// that it answered.
    public var turnNs: UInt64 = 0
    public var serviceNs: UInt64 = 0
    public var slowTurns: UInt64 = 0
    /// The time that turns have spent on snapshots and dumps.
    public var sliceNs: UInt64 = 0

    public init() {}

    @inlinable static var wordCount: Int {
        MemoryLayout<ShardCounters>.size / MemoryLayout<UInt64>.size
    }

    @inlinable public static var allWords: Range<Int> { 0..<wordCount }

    /// The words that describe the records: from `changes` to `tombstones`.
    @inlinable public static var keyspaceWords: Range<Int> {
        let first = MemoryLayout<Self>.offset(of: \.changes)! / 8
        let last = MemoryLayout<Self>.offset(of: \.tombstones)! / 8
        return first..<last + 1
    }

    /// Requests over HTTP and RESP.
    @inlinable public var requests: UInt64 {
        replies1xx &+ replies2xx &+ replies3xx &+ replies4xx &+ replies5xx &+ commands
    }

    @inlinable
    public mutating func countReply(_ status: HTTPStatus) {
        switch status.rawValue {
        case ..<200: replies1xx &+= 1
        case ..<300: replies2xx &+= 1
        case ..<400: replies3xx &+= 1
        case ..<500: replies4xx &+= 1
        default: replies5xx &+= 1
        }
    }
}
