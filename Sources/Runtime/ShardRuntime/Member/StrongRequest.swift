import Buffers
package import HTTPAPI
package import Keyspace
import Pools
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
        /// Its table has not become ready for it; see `DraftQueue`. The request has no effect.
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
    var tenant = Tenant.backend
    /// Counts the request as client memory.
    var held: HeldBytes?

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
