public import Keyspace

/// Who sent a command, and which table it works on. Plain data that travels with the command to the
/// shard that owns its keys.
public struct RESPContext: BitwiseCopyable, Sendable {
    public var table: TableNumber
    public var caller = Caller.nobody
    /// The RESP version of the reply.
    public var version: UInt8 = 2
    /// The step that a coordinator asks of a participant. `whole` is the command itself.
    public var step = PartStep.whole
    /// The command's MULTI was admitted with all its work known, so it must run whole.
    public var isCostEstimated = false
    /// The command is a PUBLISH that has found capacity in its topic.
    public var hasWaited = false
    /// The transaction that the command belongs to, which has already locked the keys; 0: none.
    public var transaction: UInt64 = 0
    /// The id of the client's connection; 0: the node made the command itself.
    public var client: UInt64 = 0

    @inlinable public var ownsLocks: Bool { transaction != 0 }

    @inlinable public init(table: TableNumber, caller: Caller = .nobody) {
        self.table = table
        self.caller = caller
    }
}

/// The steps of a command that several shards execute together.
public enum PartStep: UInt8, BitwiseCopyable, Sendable {
    case whole
    /// Checks that the writes are permitted and, for MSETNX, that none of the keys exists. Reserves
    /// journal space for the writes.
    case check
    /// The same check for one part of a very long command, without reserving journal space.
    case allow
    /// Returns a record as a block of bytes; null if the key does not exist.
    case dump
    /// Like `dump`, for a record that is only read.
    case lend
    /// Runs the whole command, with the records that other shards have lent.
    case borrow
    /// For blocking commands: a client starts to wait, stops waiting, or is woken.
    case wait, leave, wake
    /// Writes a record from a block that `dump` returned.
    case restore
    /// Returns the `CommandCost` of a command, and does not run it.
    case estimateCost
    /// Returns the stamp of a key's record; 0 if the key does not exist.
    case stamp
    /// Returns the shard's metrics for each database, in the text form of `DatabaseMetrics`.
    case databases

    /// Shows a command to the connections that sent MONITOR.
    case monitor
    /// Delivers a keyspace notification to the subscribers that may read the record. The context
    /// holds the record's table, and the record's owner as `caller`.
    case keyEvent
}
