public import Cluster
public import Keyspace

/// A scan, in slices, of all records newer than a stamp, optionally limited to one origin. The scan
/// for a copy also returns the older records, without their values.
public struct ClusterWalk: Sendable {
    public let number: UInt64
    public let after: Stamp
    public let origin: Origin?
    public let scope: Scope
    /// The first pass of a scan whose records go to a node that may lack the guards.
    public fileprivate(set) var isOnlyForGuards = false
    /// The records go to other nodes, which must know the agreed ones. See `Entry.isAgreed`.
    public fileprivate(set) var marksAgreedRecords = false

    public enum Scope: Sendable {
        case all
        /// The records of spread tables in these groups, and perhaps those of the other tables.
        case copy(GroupSet, withUnspread: Bool, Placement)
        /// The records of spread tables in these groups are removed, unless they are newer.
        case sweep(GroupSet, upTo: Stamp)
    }
}

/// The scans of the records of all shards. Each asks for one slice at a time.
final class Walks: Hosted {
    enum Purpose {
        /// Writes all records that other members may lack into this node's chain.
        case relay
        /// Writes local changes from earlier runs into the chain again.
        case repeating
        case audit(AuditScan)
        /// Removes the records of groups that this node does not keep.
        case sweep(isClean: Bool)
        /// Sends a full copy to a member. It outlasts its last slice, which may be asked for again.
        case copy(OutgoingCopy)
    }

    private struct Walk {
        var purpose: Purpose
        var request: ClusterWalk
        var shard = 0
        /// A slice has been requested and has not arrived yet.
        var isSliceRequested = false

        var copy: OutgoingCopy? { if case .copy(let copy) = purpose { copy } else { nil } }
    }

    /// A scan pauses while the queue of unstored changes exceeds this size.
    private static let unstoredBytesMax = 8 << 20

    let host: ClusterHost
    private var walks: [UInt64: Walk] = [:]

    init(_ host: ClusterHost) { self.host = host }

    @discardableResult
    func start(
        _ purpose: Purpose, after stamp: Stamp = Stamp(rawValue: 0), origin: Origin? = nil,
        scope: ClusterWalk.Scope = .all, guardsFirst: Bool = false
    ) -> UInt64 {
        var request = ClusterWalk(
            number: host.makeNumber(), after: stamp, origin: origin, scope: scope,
            isOnlyForGuards: guardsFirst)
        switch purpose {
        case .relay, .repeating, .copy: request.marksAgreedRecords = true
        case .audit, .sweep: break
        }
        walks[request.number] = Walk(purpose: purpose, request: request)
        return request.number
    }

    /// Once a turn. A copy goes on only when its receiver asks.
    func advance(unstoredBytes: Int) {
        for (number, walk) in walks {
            if let copy = walk.copy {
                if copy.isAbandoned(at: nowMs) { end(number) }
            } else if unstoredBytes < Self.unstoredBytesMax {
                requestSlice(of: number)
            }
        }
    }

    func requestSlice(of number: UInt64) {
        guard let walk = walks[number], !walk.isSliceRequested, walk.shard < exchange.shardCount
        else { return }
        walks[number]?.isSliceRequested = true
        exchange.send(.walk(walk.request), to: walk.shard)
    }

    /// Returns what the slice is for; nil: the scan has ended. `isEnd`: the shard has no more.
    func didReceiveSlice(of number: UInt64, isEnd: Bool) -> (purpose: Purpose, isDone: Bool)? {
        guard var walk = walks[number] else { return nil }
        walk.isSliceRequested = false
        if isEnd { walk.shard += 1 }
        if walk.shard == exchange.shardCount, walk.request.isOnlyForGuards {
            walk.request.isOnlyForGuards = false
            walk.shard = 0
            walk.copy?.didScanAllGuards()
        }
        let isDone = walk.shard == exchange.shardCount
        walks[number] = isDone && walk.copy == nil ? nil : walk
        return (walk.purpose, isDone)
    }

    func didLeaveRecords(inSweep number: UInt64) { walks[number]?.purpose = .sweep(isClean: false) }
    func copy(numbered number: UInt64) -> OutgoingCopy? { walks[number]?.copy }

    func addToRunningCopies(_ guards: [Entry]) {
        for walk in walks.values where walk.shard < exchange.shardCount { walk.copy?.add(guards) }
    }

    func end(_ number: UInt64) {
        exchange.sendToAllShards(.endWalk(number: number))
        walks[number] = nil
    }

    func endAll() { for number in walks.keys { end(number) } }

    func endAudit(for caller: Origin) {
        for (number, walk) in walks {
            if case .audit(let scan) = walk.purpose, scan.caller == caller { end(number) }
        }
    }

    func endAllButCopies() {
        for (number, walk) in walks where walk.copy == nil {
            exchange.send(.endWalk(number: number), to: min(walk.shard, exchange.shardCount - 1))
            walks[number] = nil
        }
    }
}
