import Buffers
import Cluster
package import HTTPAPI
package import Keyspace
import Pools
import Replication
package import Storage

/// A request that is answered once the cluster has agreed on its result. It waits on the shard of
/// its keys, and runs again whenever another node's proposal came first.
package final class StrongRequest {
    package enum Failure {
        /// The request has no effect.
        case noMajority
        /// The request may still take effect.
        case unconfirmed
        /// This node can't apply the cluster's changes, because of its disk or its locks.
        case stalled(mayTakeEffect: Bool)
        /// This node no longer holds the group of the request's keys. The request has no effect.
        case notHere
        /// This node waits for the present head of a log. The request has no effect.
        case missingHead
        /// Its table has not become ready for it; see `HeldRequests`. The request has no effect.
        case refused(RequestRefusal)
        /// Its credential was revoked while it waited. The request has no effect.
        case revoked
        case outOfMemory
        /// The request's records do not fit in one proposal.
        case tooLarge
        /// The request's scripts would block the shard for too long.
        case tooSlow
    }

    package typealias Reply = (inout Shard) -> Void

    /// How long a request waits for consensus. This is longer than a leader election in the engine.
    static let timeoutMs: UInt64 = 10_000

    /// All keys that the request reads or writes.
    let names: [RecordName]
    let writes: Bool
    /// The approximate memory that the request's records need.
    let growthBytes: Int
    /// Runs the request on `store.keyspace`. Only the returned step may reveal the result.
    let run: (inout Shard) -> Reply
    let fail: (inout Shard, Failure) -> Void
    /// Runs before `run`, on the shard's own records. The draft has the request's keys by then.
    var prepare: ((inout Shard, Draft) -> Void)?
    /// nil: the node has made the request by itself.
    package var author: Caller?
    /// The key at which it may make a log.
    package var newLog: RecordName?
    /// It may delete what that key holds before it makes the log.
    package var mayDeleteFirst = false
    /// It may wait for a round that other requests need, so that it delays none of them.
    var isPatient = false
    /// See `TableWork.isPartOfBatch`.
    var isPartOfBatch = false
    /// No draft takes it before the parked changes of its keys are merged.
    var awaitsMerge = false
    var tenant = Tenant.backend
    /// Counts the request as client memory.
    var held: HeldBytes?
    var deadlineMs: UInt64 = 0
    /// Until when it may wait for parked changes. A merge moves `deadlineMs`, but not this.
    var mergeDeadlineMs: UInt64 = 0
    /// The request's result in the shard's last draft; nil: the request was not in that draft.
    var reply: Reply?

    package init(
        _ names: [RecordName] = [], writes: Bool = false, growthBytes: Int = 0,
        run: @escaping (inout Shard) -> Reply, fail: @escaping (inout Shard, Failure) -> Void
    ) {
        self.names = names
        self.writes = writes
        self.growthBytes = growthBytes
        self.run = run
        self.fail = fail
    }

    /// A request that only waits for one round of consensus. `step` gets whether a majority has
    /// confirmed the round.
    convenience init(then step: @escaping (inout Shard, Bool) -> Void) {
        self.init(run: { _ in { step(&$0, true) } }, fail: { shard, _ in step(&shard, false) })
    }
}

/// The strong writes that a shard has tried out in this round.
package final class Draft {
    let records: DraftRecords
    /// The records that were written, and their size in a proposal.
    var entries: [Entry] = []
    var bytes = 0
    /// A script of the running request has called a command that needs memory.
    package var hasScriptAdded = false
    /// Why the last request must have no effect. The whole draft is dropped then.
    package var failure: StrongRequest.Failure?

    init(_ records: DraftRecords) { self.records = records }

    func add(_ entry: Entry) {
        entries.append(entry)
        bytes += StrongLog.bytes(of: [entry])
    }
}
