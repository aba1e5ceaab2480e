import Buffers
public import Cluster
public import Keyspace

/// What one node says about a present key. It is stored in `_holds`, so it survives a restart and
/// reaches the other nodes as any record does. A node writes it when its first present client comes
/// and when its last present client goes, and never in between.
public struct PresenceMarker: Equatable, Sendable {
    /// The rights and the wish of a present client.
    public struct Terms: Equatable, Sendable {
        /// The presence changes only a record that this principal could change when the presence
        /// began.
        public var principal: Principal
        public var reach: OwnerSet
        public var lingerMs: Int64
        /// The JSON with which an absent record is created; empty: `true`.
        public var value: [UInt8]

        public init(principal: Principal, reach: OwnerSet, lingerMs: Int64, value: [UInt8] = []) {
            self.value = value
            self.principal = principal
            self.reach = reach
            self.lingerMs = lingerMs
        }
    }

    public var origin: Origin
    public var terms: Terms
    /// When the node's last present client left, in milliseconds since 1970; nil while it has one.
    public var leftMs: Int64?

    public init(origin: Origin, terms: Terms, leftMs: Int64? = nil) {
        self.origin = origin
        self.terms = terms
        self.leftMs = leftMs
    }
}

/// What a node knows of the cluster, as far as presences depend on it.
public struct PresenceClusterView: Equatable, Sendable {
    public var origin: Origin
    /// With this node.
    public var living: Set<Origin>
    /// False while the node may lack what others have done to markers, also to its own.
    public var isCurrent: Bool
    /// False unless it `isCurrent`, and also if the node is about to stop.
    public var mayEnd: Bool

    public init(origin: Origin, living: Set<Origin>, isCurrent: Bool, mayEnd: Bool) {
        self.origin = origin
        self.living = living
        self.isCurrent = isCurrent
        self.mayEnd = mayEnd
    }
}

/// A present key on its shard, and the rules of its life.
public struct Presence {
    public enum Step: Equatable {
        /// Nothing to do until this time, or until something changes.
        case wait(untilMs: Int64?)
        case write(PresenceMarker)
        /// Delete this node's marker.
        case deleteMarker
        /// Create the record, or remove its expiry.
        case keep(PresenceMarker.Terms)
        /// Expire the record, and delete all markers.
        case end
    }

    /// Any node may end a presence. Each waits this much longer than the one before it, so that
    /// usually only the first does.
    static let turnMs: Int64 = 2000
    /// The memory of a presence and of its entries in the index, besides the bytes of its key.
    static let ownBytes = 448

    public let name: RecordName
    /// The streams of this node that are present at the key, and their terms.
    public internal(set) var clientCount = 0
    var terms: PresenceMarker.Terms?
    public internal(set) var markers: [PresenceMarker] = []
    /// The record has expired or has got an expiry, although it has present clients.
    public var needsRecord = false
    /// When the record last expired or got an expiry. Clients on nodes that lack it can't see that.
    public var riskMs: Int64?
    /// Writes to the record that wait for consensus.
    public var pendingWrites = 0
    /// When a marker last arrived. Its node is alive then, although the cluster view may not show
    /// that yet.
    var lastMarkerMs: Int64 = 0
    var dueTick: Int64?
    /// Its client memory, in the share of its first present client.
    var held: HeldBytes?

    public init(_ name: RecordName) { self.name = name }

    mutating func addClient(terms wanted: PresenceMarker.Terms) {
        let longest = max(wanted.lingerMs, terms?.lingerMs ?? 0)
        terms = wanted
        terms?.lingerMs = longest
        clientCount += 1
    }

    mutating func removeClient() {
        clientCount -= 1
        if clientCount == 0 {
            terms = nil
            needsRecord = false
        }
    }

    public func has(_ marker: PresenceMarker) -> Bool { markers.contains(marker) }

    /// The marker that this node's present clients need, unless it is stored.
    func missingMarker(of origin: Origin) -> PresenceMarker? {
        terms.map { PresenceMarker(origin: origin, terms: $0) }.flatMap { has($0) ? nil : $0 }
    }

    func isPresent(in view: PresenceClusterView) -> Bool {
        clientCount > 0
            || markers.contains {
                $0.leftMs == nil && $0.origin != view.origin
                    && view.living.contains($0.origin)
            }
    }

    /// `sinceMs` is when the cluster view last changed. No linger begins before that, because
    /// present clients need time to come back after a restart or the death of their node.
    /// `replicas` are the living nodes that have the record, if not all do.
    func nextStep(
        in view: PresenceClusterView, sinceMs: Int64, hasRecord: Bool, replicas: [Origin]? = nil,
        at nowMs: Int64
    ) -> Step {
        let rank = (replicas ?? view.living.sorted()).firstIndex(of: view.origin)
        if pendingWrites > 0 { return .wait(untilMs: nil) }
        if let marker = missingMarker(of: view.origin) { return .write(marker) }
        if let terms { return needsRecord ? .keep(terms) : .wait(untilMs: nil) }
        if let own = markers.first(where: { $0.origin == view.origin }) {
            if !hasRecord, rank != nil, view.mayEnd { return .deleteMarker }
            if own.leftMs == nil {
                // The others may have ended the presence while this node was away. A write would
                // bring its marker back, which would then end whatever the key holds by now.
                guard view.isCurrent else { return .wait(untilMs: nil) }
                return .write(PresenceMarker(origin: own.origin, terms: own.terms, leftMs: nowMs))
            }
        }
        guard let rank else { return .wait(untilMs: nil) }
        let delayMs = Self.turnMs * Int64(rank)
        if let riskMs, let replicas,
            let marker = markers.first(where: {
                $0.leftMs == nil && view.living.contains($0.origin)
                    && !replicas.contains($0.origin)
            })
        {
            return riskMs + delayMs <= nowMs
                ? .keep(marker.terms) : .wait(untilMs: riskMs + delayMs)
        }
        let ends = markers.map {
            max($0.leftMs ?? lastMarkerMs + Self.turnMs, sinceMs) + $0.terms.lingerMs
        }
        guard view.mayEnd, !isPresent(in: view), let endMs = ends.max() else {
            return .wait(untilMs: nil)
        }
        let dueMs = endMs + delayMs
        return dueMs <= nowMs ? .end : .wait(untilMs: dueMs)
    }
}
