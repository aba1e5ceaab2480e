package import Accounts
package import Cluster
package import Keyspace
package import Pools
package import Storage

/// What the runtime asks of the server of commands, which is `RedisServer`. A node may lack one.
package protocol CommandServer: ConnectionServer, KeyFinder {
    // MARK: Connections

    /// Gives a connection its session. False: it has got a refusal, and ends.
    static func beginSession(of connection: Connection, allowsInline: Bool, on shard: inout Shard)
        -> Bool
    /// nil: the connection has another protocol.
    static func session(of connection: Connection, in states: borrowing ModuleStates)
        -> CommandSession?
    /// Called after each revocation. False: it has ended the login of the connection's session.
    static func recheckLogin(of connection: Connection, on shard: inout Shard) -> Bool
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
    static func hasLongCommands(in states: borrowing ModuleStates) -> Bool
    /// Another thread has woken the shard.
    static func didWake(on shard: inout Shard)

    // MARK: Keys and locks

    static func keyDidChange(_ changed: ChangedKey, on shard: inout Shard)
    /// Serves the blocked clients whose keys may have elements now.
    static func serveBlockedClients(on shard: inout Shard)
    /// Completes `Shard.requestLocks`.
    static func locksWereGranted(
        _ locks: KeyLocks.LockSet, to caller: Int, ticket: UInt64, on shard: inout Shard)

    // MARK: Messages

    /// Handles a message of the kind `command`, `commandReply`, `invalidated` or `abandoned`.
    static func handleMessage(_ message: MessageView, from sender: Int, on shard: inout Shard)
    /// The line in which a message of the kind `command` waits on a busy shard; nil: it never waits.
    static func waitingLine(of message: MessageView) -> WaitingMail.Line?
    /// Makes an error of a `commandReply` whose write did not reach the journal.
    static func replaceReplyWithDiskError(at message: UnsafeMutableRawPointer)
    /// Whether a client subscribes to a channel.
    static func hasSubscribers(in states: borrowing ModuleStates) -> Bool
    /// Delivers a message of a topic to the channel of that topic.
    static func deliverTopicMessage(
        _ message: TopicMessage, in table: TableNumber, by owner: RecordOwner, on shard: inout Shard
    )

    // MARK: The node and its cluster

    static func handle(_ notice: CommandNotice, on shard: inout Shard)
    /// Whether a command that began before this time is still writing.
    static func hasLongWrite(since sinceMs: UInt64, in states: borrowing ModuleStates) -> Bool

    // MARK: Memory

    /// Who holds too many subscriptions of patterns.
    static func patternSubscriptionExcess(in states: borrowing ModuleStates) -> Pool.Excess?
    /// Frees the slots of sessions if it can, and returns the memory of the free ones that stay.
    static func shrinkSessions(on shard: inout Shard) -> Int
    /// Drops its caches, and counts the work that is left. Called at the end of a drain.
    static func countLeakedResources(on shard: inout Shard) -> [(kind: String, count: Int)]
}

/// What happens now and then to a shard, and concerns its commands.
package enum CommandNotice {
    /// The shard has its first turn in this second. It was last awake `elapsedS` seconds before.
    case secondBegan(Int64, elapsedS: Int64)
    case rulesChanged(afterGeneration: Int)
    /// A snapshot keeps transactions from writing no longer.
    case writersUnblocked
    /// `Store.isInCluster` has changed.
    case membershipChanged
    case mapChanged(from: MapView?)
    /// The blocked commands of these tickets may ask for their leases again.
    case leasesChanged(tickets: [UInt64])
    /// Another node has taken the leases of these groups, or with nil the common one. So their recent
    /// writes may be lost.
    case leasesOvertaken(GroupSet?)
    /// A client of another node has published this.
    case remoteMessage([UInt8], channel: [UInt8], isSharded: Bool)
    /// Another node has changed the libraries of functions.
    case librariesChanged(texts: [[UInt8]])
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
