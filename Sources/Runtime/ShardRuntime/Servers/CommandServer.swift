package import Accounts
package import Cluster
package import Keyspace
import Machine
package import Pools
package import Storage

/// What the runtime asks of the server of commands, which is `RedisServer`. A node may lack one.
package protocol CommandServer: ConnectionServer, KeyFinder {
    // MARK: Connections

    /// Gives a connection its session. False: it has got a refusal, and ends.
    static func beginSession(of connection: Connection, allowsInline: Bool, on shard: inout Shard)
        -> Bool
    /// nil: the connection has another protocol.
    static func session(of connection: Connection, on shard: inout Shard) -> CommandSession?
    static func loginDidComplete(
        _ reply: LoginReply, for connection: Connection, on shard: inout Shard)
    /// A blocked client has sent more than the shard keeps for it.
    static func inputDidOverflow(of connection: Connection, on shard: inout Shard)
    /// A blocked client has left. `index` is the slot of its reply.
    static func cancelBlockedCommand(
        of connection: Connection, at index: UInt32, on shard: inout Shard)

    // MARK: A turn

    /// Continues the commands that earlier turns have begun. Called before the commit point.
    static func continueCommands(on shard: inout Shard)
    /// Sends what had to wait for the commit point.
    static func didCommit(on shard: inout Shard)
    /// Called when the turn's output has left.
    static func endTurn(on shard: inout Shard)
    /// When the server needs a turn, even without input; `.max` if it needs none.
    static func nextWorkDueMs(on shard: inout Shard) -> UInt64
    /// Whether commands run that take many turns.
    static func hasLongCommands(on shard: inout Shard) -> Bool
    /// The shard has its first turn in `second`. It was last awake `elapsedS` seconds before.
    static func secondDidBegin(_ second: Int64, afterS elapsedS: Int64, on shard: inout Shard)
    /// Another thread has woken the shard.
    static func didWake(on shard: inout Shard)

    // MARK: Keys and locks

    static func keyDidChange(_ changed: ChangedKey, on shard: inout Shard)
    static func rulesDidChange(after generation: Int, on shard: inout Shard)
    /// Serves the blocked clients whose keys may have elements now.
    static func serveBlockedClients(on shard: inout Shard)
    /// Completes `Shard.requestLocks`.
    static func locksWereGranted(
        _ locks: KeyLocks.LockSet, to caller: Int, ticket: UInt64, on shard: inout Shard)
    /// A snapshot keeps transactions from writing no longer.
    static func unblockWriters(on shard: inout Shard)

    // MARK: Messages

    /// Handles a message of the kind `command`, `commandReply`, `invalidated` or `abandoned`.
    static func handleMessage(_ message: MessageView, from sender: Int, on shard: inout Shard)
    /// The line in which a message of the kind `command` waits on a busy shard; nil: it never waits.
    static func waitingLine(of message: MessageView) -> WaitingMail.Line?
    /// Makes an error of a `commandReply` whose write did not reach the journal.
    static func replaceReplyWithDiskError(at message: UnsafeMutableRawPointer)
    /// Whether a client subscribes to a channel.
    static func hasSubscribers(on shard: inout Shard) -> Bool
    /// Delivers a message of a topic to the channel of that topic.
    static func deliverTopicMessage(
        _ message: TopicMessage, in table: TableNumber, by owner: RecordOwner, on shard: inout Shard
    )

    // MARK: The cluster

    /// `Store.isInCluster` has changed.
    static func membershipDidChange(on shard: inout Shard)
    static func mapDidChange(from former: MapView?, on shard: inout Shard)
    /// Lets the blocked commands of these tickets ask for their leases again.
    static func retryBlockedCommands(_ tickets: [UInt64], on shard: inout Shard)
    /// Whether a command that began before this time is still writing.
    static func hasLongWrite(since sinceMs: UInt64, on shard: inout Shard) -> Bool
    /// Another node has taken the leases of these groups, or with nil the common one. So their recent writes may be lost.
    static func leasesWereOvertaken(of groups: GroupSet?, on shard: inout Shard)
    /// Delivers a message that a client of another node has published.
    static func deliverRemoteMessage(
        _ message: RawSpan, to channel: RawSpan, isSharded: Bool, on shard: inout Shard)
    /// Another node has changed the libraries of functions.
    static func loadFunctionLibraries(_ texts: [[UInt8]], on shard: inout Shard)

    // MARK: Memory

    /// Who holds too many subscriptions of patterns.
    static func patternSubscriptionExcess(on shard: inout Shard) -> Pool.Excess?
    /// Frees the slots of sessions if it can, and returns the memory of the free ones that stay.
    static func shrinkSessions(on shard: inout Shard) -> Int
    /// Drops its caches, and counts the work that is left. Called at the end of a drain.
    static func countLeakedResources(on shard: inout Shard) -> [(kind: String, count: Int)]
}

/// What the runtime knows of a connection that sends commands.
package struct CommandSession {
    package let credential: Credential
    package let subscriptionCount: Int
    /// The memory of a long command that is arriving.
    package let bodyBytes: Int
    /// A command waits in the connection's input until its topic has capacity.
    package let waitsToPublish: Bool
    /// Who pays for the subscriptions, and who for the watched keys. The client may have had another user then.
    package let tenants: (subscriptions: Tenant?, watchedKeys: Tenant?)

    package init(
        credential: Credential, subscriptionCount: Int, bodyBytes: Int, waitsToPublish: Bool,
        tenants: (subscriptions: Tenant?, watchedKeys: Tenant?)
    ) {
        self.credential = credential
        self.subscriptionCount = subscriptionCount
        self.bodyBytes = bodyBytes
        self.waitsToPublish = waitsToPublish
        self.tenants = tenants
    }
}
