import Cluster
package import Keyspace
import Pools
import Storage

/// What a shard keeps about the requests that it forwards to other nodes.
package final class Forwarding {
    struct Request {
        let bytes: [UInt8]
        /// Where `bytes` name the caller, and the guard up to which its credential was valid.
        let authorRange: Range<Int>
        let ticket: UInt64
        let caller: Caller
        let isWrite: Bool

        var tenant: Tenant { Tenant(caller) }
        /// The owner whose quota the reply may show.
        var quotaOwner: UInt32 { caller.principal.rawValue }
    }

    final class Key {
        var queue = ForwardQueue<Request>()
        /// nil during the pause before another attempt.
        var flow: Flow?
    }

    /// How long a node is asked last, after it has announced that it stops.
    private static var avoidedMs: UInt64 { 15_000 }

    /// The keys that have requests under way.
    private(set) var keys: [KeyName: Key] = [:]
    /// For each group, the newest write that each of its replicas has made for this shard's
    /// clients.
    private(set) var lastWrites: [Int: [Origin: Stamp]] = [:]
    /// This node is known to have each origin's writes up to this stamp.
    private var confirmed: [Origin: Stamp] = [:]
    /// The `X-Needletail-Token` of the present request of each connection that sent one.
    private(set) var tokens: [UInt32: Stamp] = [:]
    /// The token for the reply that is being written, if it is not this node's.
    package private(set) var replyToken: Stamp?
    /// For the same reply: what its client uses of the quota on the replica.
    package private(set) var replyUsage: Quota.Amount?
    /// The nodes that have announced that they stop, and until when they are avoided.
    private var stopping: [Origin: UInt64] = [:]

    func begin(_ key: Key, named name: KeyName) { keys[name] = key }
    func endKey(named name: KeyName) { keys[name] = nil }

    // MARK: The clients' own writes

    func replicaDidWrite(_ stamp: Stamp, inGroup group: Int) {
        guard lastWrites[group]?[stamp.origin] ?? stamp <= stamp else { return }
        lastWrites[group, default: [:]][stamp.origin] = stamp
    }

    func didReceiveWrites(upTo stamp: Stamp) { confirmed[stamp.origin] = stamp }

    func hasReceivedWrites(upTo stamp: Stamp) -> Bool {
        confirmed[stamp.origin].map { $0 >= stamp } == true
    }

    package func requestDidArrive(onConnection number: UInt32, token: Stamp?) {
        tokens[number] = token
    }

    // MARK: The reply that is being written

    func beginRelayedReply(token: Stamp, usage: Quota.Amount?) {
        replyToken = token
        replyUsage = usage
    }

    func endRelayedReply() {
        replyToken = nil
        replyUsage = nil
    }

    /// No token covers the writes of several replicas, so such a reply gets the token 0.
    package func beginReplyOfManyReplicas() { replyToken = Stamp(rawValue: 0) }
    package func endReplyOfManyReplicas() { replyToken = nil }

    // MARK: Nodes that stop

    func nodeWillStop(_ node: Origin, atMs nowMs: UInt64) {
        stopping[node] = nowMs + Self.avoidedMs
    }

    func avoids(_ node: Origin, atMs nowMs: UInt64) -> Bool { stopping[node] ?? 0 > nowMs }
}
