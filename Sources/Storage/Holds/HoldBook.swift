public import Cluster
import Keyspace
import Machine

/// The keys that a stream holds now, on any living node, by their hash. Any thread may ask.
public final class HeldKeys: Sendable {
    private let hashes = Guarded(SplitMap<Bool>())

    public init() {}

    public func contains(_ hash: UInt64) -> Bool { hashes.withLock { $0[hash] != nil } }

    public func set(_ hash: UInt64, isHeld: Bool) {
        hashes.withLock { $0[hash] = isHeld ? true : nil }
    }
}

/// The held keys of one shard, by their hash, and when each must be looked at again. A key whose
/// holders stay costs no time.
public struct HoldBook {
    private static let tickMs: Int64 = 100

    private var holds = SplitMap<Hold>()
    private var due: [Int64: Set<UInt64>] = [:]
    private var firstTick: Int64?
    /// After a change of the outlook, all holds are looked at: these, then the parts from `nextPart`.
    private var sweep: [UInt64] = []
    private var nextPart = SplitMap<Hold>.partCount
    private var sinceMs: Int64 = 0
    private var outlook = HoldOutlook(origin: 0, living: [], mayEnd: false)
    /// When the outlook must be renewed; nil on a single node.
    public var lookDueMs: Int64?
    public private(set) var isEmpty = true

    public init() {}

    public subscript(hash: UInt64) -> Hold? { holds[hash] }

    public var dueMs: Int64? {
        if isEmpty { return nil }
        if !sweep.isEmpty || nextPart < SplitMap<Hold>.partCount { return 0 }
        return [firstTick.map { $0 * Self.tickMs }, lookDueMs].compactMap { $0 }.min()
    }

    /// `isAnew`: every linger begins again, even if the outlook is the same.
    public mutating func look(_ seen: HoldOutlook, isAnew: Bool = false, at nowMs: Int64) {
        guard seen != outlook || isAnew else { return }
        (outlook, sinceMs, sweep, nextPart) = (seen, nowMs, [], 0)
    }

    public mutating func join(_ name: RecordName, _ hash: UInt64, _ terms: HoldMark.Terms) {
        change(hash, adding: name) { $0.join(terms) }
    }

    public mutating func leave(_ hash: UInt64) { change(hash) { $0.leave() } }

    /// Notes that a node's mark was stored, or with nil that it was deleted.
    public mutating func note(
        _ mark: HoldMark?, of origin: Origin, _ name: RecordName, _ hash: UInt64, at nowMs: Int64
    ) {
        change(hash, adding: name) { hold in
            hold.marks.removeAll { $0.origin == origin }
            if let mark { hold.marks.append(mark) }
            hold.heardMs = nowMs
        }
    }

    /// Changes a hold, which is then due at once.
    public mutating func change(
        _ hash: UInt64, adding name: RecordName? = nil, _ body: (inout Hold) -> Void
    ) {
        guard var hold = holds[hash] ?? name.map(Hold.init) else { return }
        body(&hold)
        holds[hash] = hold
        isEmpty = false
        schedule(hash, atMs: 0)
    }

    public func isHeld(_ hash: UInt64) -> Bool { holds[hash]?.isHeld(outlook) ?? false }

    public func missingMark(_ hash: UInt64) -> HoldMark? {
        holds[hash]?.missingMark(of: outlook.origin)
    }

    public func step(of hold: Hold, hasRecord: Bool, keepers: [Origin]? = nil, at nowMs: Int64)
        -> Hold.Step
    {
        hold.step(outlook, sinceMs: sinceMs, hasRecord: hasRecord, keepers: keepers, at: nowMs)
    }

    /// The next hold to look at. The caller must `schedule` it again.
    public mutating func nextDue(at nowMs: Int64) -> UInt64? {
        if let tick = firstTick, tick * Self.tickMs <= nowMs { return due[tick]?.first }
        while sweep.isEmpty, nextPart < SplitMap<Hold>.partCount {
            sweep = holds.keys(ofPart: nextPart)
            nextPart += 1
        }
        return sweep.popLast()
    }

    /// Sets when a hold is due. With nil, a hold that has neither holders nor marks is forgotten.
    public mutating func schedule(_ hash: UInt64, atMs timeMs: Int64?) {
        guard var hold = holds[hash] else { return }
        if let tick = hold.dueTick {
            due[tick]?.remove(hash)
            if due[tick]?.isEmpty == true {
                due[tick] = nil
                if tick == firstTick { firstTick = due.keys.min() }
            }
        }
        hold.dueTick = timeMs.map { ($0 + Self.tickMs - 1) / Self.tickMs }
        if let tick = hold.dueTick {
            due[tick, default: []].insert(hash)
            firstTick = min(firstTick ?? tick, tick)
        }
        let isOver =
            timeMs == nil && hold.holders == 0 && hold.marks.isEmpty && hold.pendingWrites == 0
        holds[hash] = isOver ? nil : hold
        isEmpty = holds.count == 0
        if isEmpty { lookDueMs = nil }
    }
}
