public import Cluster
public import Keyspace

/// What one node says about a held key. It is stored in `_holds`, so it survives a restart and
/// reaches the other nodes as any record does. A node writes it when its first holder comes and
/// when its last holder goes, and never in between.
public struct HoldMark: Equatable, Sendable {
    /// The rights and the wish of a holder.
    public struct Terms: Equatable, Sendable {
        /// The hold changes only a record that this principal could change when the hold began.
        public var principal: Principal
        public var reach: OwnerSet
        public var lingerMs: Int64

        public init(principal: Principal, reach: OwnerSet, lingerMs: Int64) {
            (self.principal, self.reach, self.lingerMs) = (principal, reach, lingerMs)
        }
    }

    public var origin: Origin
    public var terms: Terms
    /// When the node's last holder left, in milliseconds since 1970; nil while it has one.
    public var leftMs: Int64?

    public init(origin: Origin, terms: Terms, leftMs: Int64? = nil) {
        (self.origin, self.terms, self.leftMs) = (origin, terms, leftMs)
    }
}

/// What a node knows of the cluster, as far as holds depend on it.
public struct HoldOutlook: Equatable, Sendable {
    public var origin: Origin
    /// With this node.
    public var living: Set<Origin>
    /// False while the node may lack marks of others, or is about to stop.
    public var mayEnd: Bool

    public init(origin: Origin, living: Set<Origin>, mayEnd: Bool) {
        (self.origin, self.living, self.mayEnd) = (origin, living, mayEnd)
    }
}

/// A held key on its shard, and the rules of its life.
public struct Hold {
    public enum Step: Equatable {
        /// Nothing to do until this time, or until something changes.
        case wait(untilMs: Int64?)
        case write(HoldMark)
        /// Delete this node's mark.
        case unmark
        /// Create the record, or remove its expiry.
        case keep(HoldMark.Terms)
        /// Expire the record, and delete all marks.
        case end
    }

    /// Any node may end a hold. Each waits this much longer than the one before it, so that
    /// usually only the first does.
    static let turnMs: Int64 = 2000

    public let name: RecordName
    /// The streams of this node that hold the key, and their terms.
    public internal(set) var holders = 0
    var terms: HoldMark.Terms?
    public internal(set) var marks: [HoldMark] = []
    /// The record has expired or has got an expiry, although it has holders.
    public var needsRecord = false
    /// When the record last expired or got an expiry. Holders on nodes that lack it can't see that.
    public var riskMs: Int64?
    /// Writes to the record that wait for the cluster's agreement.
    public var pendingWrites = 0
    /// When a mark last arrived. Its node is alive then, although the outlook may not show that yet.
    var heardMs: Int64 = 0
    var dueTick: Int64?

    public init(_ name: RecordName) { self.name = name }

    mutating func join(_ wanted: HoldMark.Terms) {
        let longest = max(wanted.lingerMs, terms?.lingerMs ?? 0)
        terms = .init(principal: wanted.principal, reach: wanted.reach, lingerMs: longest)
        holders += 1
    }

    mutating func leave() {
        holders -= 1
        if holders == 0 { (terms, needsRecord) = (nil, false) }
    }

    public func has(_ mark: HoldMark) -> Bool { marks.contains(mark) }

    /// The mark that this node's holders need, unless it is stored.
    func missingMark(of origin: Origin) -> HoldMark? {
        terms.map { HoldMark(origin: origin, terms: $0) }.flatMap { has($0) ? nil : $0 }
    }

    func isHeld(_ outlook: HoldOutlook) -> Bool {
        holders > 0
            || marks.contains {
                $0.leftMs == nil && $0.origin != outlook.origin
                    && outlook.living.contains($0.origin)
            }
    }

    /// `sinceMs` is when the outlook last changed. No linger begins before that, because holders
    /// need time to come back after a restart or the death of their node.
    /// `keepers` are the living nodes that have the record, if not all do.
    func step(
        _ outlook: HoldOutlook, sinceMs: Int64, hasRecord: Bool, keepers: [Origin]? = nil,
        at nowMs: Int64
    ) -> Step {
        let rank = (keepers ?? outlook.living.sorted()).firstIndex(of: outlook.origin)
        if pendingWrites > 0 { return .wait(untilMs: nil) }
        if let mark = missingMark(of: outlook.origin) { return .write(mark) }
        if let terms { return needsRecord ? .keep(terms) : .wait(untilMs: nil) }
        if let own = marks.first(where: { $0.origin == outlook.origin }) {
            if !hasRecord, rank != nil, outlook.mayEnd { return .unmark }
            if own.leftMs == nil {
                return .write(HoldMark(origin: own.origin, terms: own.terms, leftMs: nowMs))
            }
        }
        guard let rank else { return .wait(untilMs: nil) }
        let delayMs = Self.turnMs * Int64(rank)
        if let riskMs, let keepers,
            let mark = marks.first(where: {
                $0.leftMs == nil && outlook.living.contains($0.origin)
                    && !keepers.contains($0.origin)
            })
        {
            return riskMs + delayMs <= nowMs ? .keep(mark.terms) : .wait(untilMs: riskMs + delayMs)
        }
        let ends = marks.map {
            max($0.leftMs ?? heardMs + Self.turnMs, sinceMs) + $0.terms.lingerMs
        }
        guard outlook.mayEnd, !isHeld(outlook), let endMs = ends.max() else {
            return .wait(untilMs: nil)
        }
        let dueMs = endMs + delayMs
        return dueMs <= nowMs ? .end : .wait(untilMs: dueMs)
    }
}
