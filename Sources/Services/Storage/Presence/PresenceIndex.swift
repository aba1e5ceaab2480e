import Buffers
public import Cluster
import Keyspace
import Machine

/// The keys at which a client is present now, on any living node, by their hash. Any thread may
/// ask.
public final class PresentKeys: Sendable {
    private let hashes = Guarded(SplitMap<Bool>())

    public init() {}

    public func contains(_ hash: UInt64) -> Bool { hashes.withLock { $0[hash] != nil } }

    public func set(_ hash: UInt64, isPresent: Bool) {
        hashes.withLock { $0[hash] = isPresent ? true : nil }
    }
}

/// The present keys of one shard, by their hash, and when each must be checked again. A key whose
/// present clients stay costs no time.
public struct PresenceIndex {
    private static let tickMs: Int64 = 100

    private var presences = SplitMap<Presence>()
    private var due: [Int64: Set<UInt64>] = [:]
    private var firstTick: Int64?
    /// After a change of the cluster view, all presences are checked: these, then the parts from
    /// `nextPart`.
    private var sweep: [UInt64] = []
    private var nextPart = SplitMap<Presence>.partCount
    private var sinceMs: Int64 = 0
    private var view = PresenceClusterView(origin: 0, living: [], isCurrent: false, mayEnd: false)
    /// When the cluster view must be refreshed; nil on a single node.
    public var viewDueMs: Int64?
    public private(set) var isEmpty = true
    /// What the presences count in client memory, also while they linger.
    public private(set) var bytes = 0

    public init() {}

    public subscript(hash: UInt64) -> Presence? { presences[hash] }

    public var dueMs: Int64? {
        if isEmpty { return nil }
        if !sweep.isEmpty || nextPart < SplitMap<Presence>.partCount { return 0 }
        return [firstTick.map { $0 * Self.tickMs }, viewDueMs].compactMap { $0 }.min()
    }

    /// Whether the view has been out of date only a moment ago. After a pause of the process, the
    /// cluster thread needs time to notice what this node has missed.
    public func isViewSettling(at nowMs: Int64) -> Bool {
        !view.isCurrent && nowMs < sinceMs + Presence.turnMs
    }

    /// `restartsLingers`: every linger begins again, even if the view is the same.
    public mutating func updateView(
        _ current: PresenceClusterView, restartingLingers restartsLingers: Bool = false,
        at nowMs: Int64
    ) {
        guard current != view || restartsLingers else { return }
        view = current
        sinceMs = nowMs
        sweep = []
        nextPart = 0
    }

    public mutating func addClient(to name: RecordName, hash: UInt64, terms: PresenceMarker.Terms) {
        updatePresence(hash, adding: name) { $0.addClient(terms: terms) }
    }

    mutating func attachMemory(_ held: HeldBytes, to name: RecordName, hash: UInt64) {
        updatePresence(hash, adding: name) { $0.held = held }
        bytes += held.count
    }

    public mutating func removeClient(from hash: UInt64) {
        updatePresence(hash) { $0.removeClient() }
    }

    /// Records that a node's marker was stored, or with nil that it was deleted.
    public mutating func recordMarker(
        _ marker: PresenceMarker?, of origin: Origin, for name: RecordName, hash: UInt64,
        at nowMs: Int64
    ) {
        updatePresence(hash, adding: name) { presence in
            presence.markers.removeAll { $0.origin == origin }
            if let marker { presence.markers.append(marker) }
            presence.lastMarkerMs = nowMs
        }
    }

    /// Changes a presence, which is then due at once.
    public mutating func updatePresence(
        _ hash: UInt64, adding name: RecordName? = nil, _ body: (inout Presence) -> Void
    ) {
        guard var presence = presences[hash] ?? name.map(Presence.init) else { return }
        body(&presence)
        presences[hash] = presence
        isEmpty = false
        schedule(hash, atMs: 0)
    }

    public func isPresent(_ hash: UInt64) -> Bool { presences[hash]?.isPresent(in: view) ?? false }

    public func missingMarker(_ hash: UInt64) -> PresenceMarker? {
        presences[hash]?.missingMarker(of: view.origin)
    }

    public func nextStep(
        of presence: Presence, hasRecord: Bool, replicas: [Origin]? = nil, at nowMs: Int64
    )
        -> Presence.Step
    {
        presence.nextStep(
            in: view, sinceMs: sinceMs, hasRecord: hasRecord, replicas: replicas, at: nowMs)
    }

    /// The next presence to check. The caller must `schedule` it again.
    public mutating func nextDuePresenceHash(at nowMs: Int64) -> UInt64? {
        if let tick = firstTick, tick * Self.tickMs <= nowMs { return due[tick]?.first }
        while sweep.isEmpty, nextPart < SplitMap<Presence>.partCount {
            sweep = presences.keys(ofPart: nextPart)
            nextPart += 1
        }
        return sweep.popLast()
    }

    /// Sets when a presence is due. With nil, a presence that has neither clients nor markers is
    /// forgotten.
    public mutating func schedule(_ hash: UInt64, atMs timeMs: Int64?) {
        guard var presence = presences[hash] else { return }
        if let tick = presence.dueTick {
            due[tick]?.remove(hash)
            if due[tick]?.isEmpty == true {
                due[tick] = nil
                if tick == firstTick { firstTick = due.keys.min() }
            }
        }
        presence.dueTick = timeMs.map { ($0 + Self.tickMs - 1) / Self.tickMs }
        if let tick = presence.dueTick {
            due[tick, default: []].insert(hash)
            firstTick = min(firstTick ?? tick, tick)
        }
        let isOver =
            timeMs == nil && presence.clientCount == 0 && presence.markers.isEmpty
            && presence.pendingWrites == 0
        if isOver { bytes -= presence.held?.count ?? 0 }
        presences[hash] = isOver ? nil : presence
        isEmpty = presences.count == 0
        if isEmpty { viewDueMs = nil }
    }
}
