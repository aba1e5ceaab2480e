import Keyspace
import Safety

struct CoordinatedTransactions: ~Copyable {
    /// The transactions that this shard coordinates, from their beginning to their end.
    var coordinated = Slab<RESPTransaction>(countMax: Int(Int32.max))
    /// The users, apart from the admin, whose long transaction is writing.
    var longUsers = Set<Principal>()
    /// Writing transactions that wait, without locks, for a snapshot or for their user's long one.
    var waitingWriters: [RESPTransaction] = []
    /// Transactions that found no free slot for a pending reply, or that ran out of time in a turn.
    var stalled: [RESPTransaction] = []
    /// Transactions that are complete, in the order of their end records in the journal. The client
    /// gets the reply once the end record is durable.
    var committing: [RESPTransaction] = []
}
