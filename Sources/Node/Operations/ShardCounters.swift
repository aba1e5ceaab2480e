import Accounts
import Wire

/// The counters of one shard. They are plain numbers that only this shard uses, so that counting
/// costs one addition. `ShardMetrics` publishes them once a turn.
///
/// Every member must be a `UInt64`, because the struct is published and read word by word.
struct ShardCounters: BitwiseCopyable {
    /// Replies begun, by class of status. Every request gets one reply, and so does input that is
    /// not a valid request.
    var answers1xx: UInt64 = 0
    var answers2xx: UInt64 = 0
    var answers3xx: UInt64 = 0
    var answers4xx: UInt64 = 0
    var answers5xx: UInt64 = 0

    /// RESP commands carried out on this shard.
    var commands: UInt64 = 0
    /// Commands in the second before `ratedS`, which is in seconds since 1970.
    var commandsPerSecond: UInt64 = 0
    var ratedS: UInt64 = 0
    /// Keys that RESP commands looked up: found, and not found.
    var keyspaceHits: UInt64 = 0
    var keyspaceMisses: UInt64 = 0

    var receivedBytes: UInt64 = 0
    var sentBytes: UInt64 = 0

    var connectionsOpen: UInt64 = 0
    var connectionsAccepted: UInt64 = 0
    var tlsConnections: UInt64 = 0
    var tlsFailures: UInt64 = 0
    /// Refused at `--max-connections` or while draining, with or without a reply.
    var connectionsRefused: UInt64 = 0

    var webSocketsOpen: UInt64 = 0
    var webSocketsOpened: UInt64 = 0

    var ftpSessionsOpen: UInt64 = 0
    var ftpTransfersCompleted: UInt64 = 0
    var ftpTransfersFailed: UInt64 = 0
    /// Data connections from or to another address than the client's.
    var ftpStrangers: UInt64 = 0

    var loginsAccepted: UInt64 = 0
    var loginsRefused: UInt64 = 0
    var loginsThrottled: UInt64 = 0
    /// Refused because too many logins were in progress, or because there was no room for another
    /// account.
    var loginsTurnedAway: UInt64 = 0

    /// Messages taken from the mailboxes that other shards write to.
    var messages: UInt64 = 0
    var wakeUps: UInt64 = 0
    /// Steps of commands that are too long for one turn.
    var longSteps: UInt64 = 0

    /// Logged changes since the start, and records that expired or were evicted.
    var changes: UInt64 = 0
    var expired: UInt64 = 0
    var evicted: UInt64 = 0
    /// Writes refused at `--max-memory`, and 1 while the limit is reached.
    var refusedForMemory: UInt64 = 0
    var memoryLimitReached: UInt64 = 0

    var keys: UInt64 = 0
    var keyspaceBytes: UInt64 = 0
    var tombstones: UInt64 = 0
    var blocksInUse: UInt64 = 0

    /// Bytes that this run has written to the log, and syncs of the log.
    var journalBytes: UInt64 = 0
    var syncs: UInt64 = 0
    var syncNs: UInt64 = 0
    /// Why writes are refused: a `DiskTrouble`, or 0.
    var diskTrouble: UInt64 = 0

    /// Streams: open now, opened and ended so far, and those that had to begin again with the
    /// current state.
    var streamsOpen: UInt64 = 0
    var streamsOpened: UInt64 = 0
    var streamsClosed: UInt64 = 0
    var streamsReset: UInt64 = 0
    /// Events sent on streams, and events that were conflated into a later one of the same key.
    var eventsPushed: UInt64 = 0
    var eventsConflated: UInt64 = 0
    var streamBytes: UInt64 = 0
    /// The time from a change to its delivery to the shard's last subscriber, summed over all
    /// events.
    var pushNs: UInt64 = 0

    /// `turnNs` is the total time of all turns. `serviceNs` counts each turn once for every request
    /// that it answered.
    var turnNs: UInt64 = 0
    var serviceNs: UInt64 = 0
    /// The time that turns have spent on snapshots and dumps.
    var sliceNs: UInt64 = 0

    static var words: Int { MemoryLayout<ShardCounters>.size / MemoryLayout<UInt64>.size }

    /// Requests over HTTP and RESP.
    var requests: UInt64 {
        answers1xx &+ answers2xx &+ answers3xx &+ answers4xx &+ answers5xx &+ commands
    }

    mutating func countAnswer(_ status: HTTPStatus) {
        switch status.rawValue {
        case ..<200: answers1xx &+= 1
        case ..<300: answers2xx &+= 1
        case ..<400: answers3xx &+= 1
        case ..<500: answers4xx &+= 1
        default: answers5xx &+= 1
        }
    }

    mutating func count(_ answer: LoginAnswer) {
        switch answer {
        case .created, .accepted, .signedUp, .opened: loginsAccepted &+= 1
        case .wrongSecret, .notAllowed, .badName, .badSecret, .notRenewed: loginsRefused &+= 1
        case .throttled: loginsThrottled &+= 1
        case .busy, .full, .tooManyLogins: loginsTurnedAway &+= 1
        case .changed, .loggedOut, .user, .users, .noSuchUser, .nameTaken, .emailTaken: break
        }
    }
}
