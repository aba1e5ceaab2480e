/// Finds out who has used the processor time of a shard's turn.
///
/// Reading a thread's processor time is a system call, which is too expensive for each request. So
/// requests are timed by the processor's cycle counter, and the processor time is read only after a
/// long one. Time in which the thread did not run is then in no request's cost.
public struct TimeCheck {
    #if DEBUG
    /// Unoptimised code is about ten times slower.
    public static var usualTurnNsMax: UInt64 { 1_000_000_000 }
    #else
    public static var usualTurnNsMax: UInt64 { 100_000_000 }
    #endif
    /// Shorter requests are not measured: between a tenth and half of a millisecond.
    @inlinable public static var longTicksMin: UInt64 { 1 << 19 }
    /// A turn begins with a new reading if the last one is older.
    @inlinable public static var readingAgeNsMax: UInt64 { 10_000_000 }

    /// Three clocks at one moment.
    public struct Reading {
        public let ticks: UInt64
        public let ns: UInt64
        public let processorNs: UInt64

        @inlinable
        public init(ticks: UInt64, ns: UInt64, processorNs: UInt64) {
            self.ticks = ticks
            self.ns = ns
            self.processorNs = processorNs
        }
    }

    /// The processor time of one client in this turn.
    public struct Cost {
        /// The number of the client that pays; nil: all anonymous clients whose address this shard
        /// does not know.
        public let tenant: UInt64?
        public let principal: String
        /// The command or route that took longest.
        public var request: String
        var longestNs: UInt64 = 0
        public var ns: UInt64 = 0
    }

    /// A turn that takes more processor time is slow.
    public var turnNsMax = Self.usualTurnNsMax
    public var last = Reading(ticks: 0, ns: 0, processorNs: 0)
    /// The thread's processor time at the start of the turn was at most this.
    @usableFromInline var turnBaseNs: UInt64 = 0
    /// The turn that the following belong to. They are reset when they are next needed.
    private var turn: UInt32 = 0
    private var costs: [Cost] = []
    private var adminNs: UInt64 = 0
    private var adminLongest: (request: String, ns: UInt64) = ("-", 0)

    public init() {}

    @inlinable @inline(__always)
    public mutating func beginTurn(startNs: UInt64) {
        turnBaseNs = last.processorNs &+ startNs &- last.ns
    }

    /// The least processor time that this turn has used, given the thread's time now.
    public func minimumUsedInTurnNs(processorNs: UInt64) -> UInt64 {
        processorNs - min(processorNs, turnBaseNs)
    }

    /// The least and the most processor time that was used since the tick `start`. What an earlier
    /// call has returned is not returned again.
    public mutating func takeProcessorTimeRange(since start: UInt64, now: Reading) -> ClosedRange<
        UInt64
    > {
        defer { last = now }
        // A thread may move to a processor whose counter is behind.
        guard now.ticks > last.ticks, now.ns > last.ns, now.processorNs > last.processorNs else {
            return 0...0
        }
        let begun = min(max(start, last.ticks), now.ticks)
        let wallNs = now.ns - last.ns
        let usedNs = now.processorNs - last.processorNs
        let part = Double(begun - last.ticks) / Double(now.ticks - last.ticks)
        let beforeNs = min(wallNs, UInt64(part * Double(wallNs)))
        let maximum = min(usedNs, wallNs - beforeNs)
        return min(maximum, usedNs - min(usedNs, beforeNs))...maximum
    }

    /// Adds the request of a user or an anonymous client.
    public mutating func charge(
        _ ns: UInt64, to tenant: UInt64?, principal: String, request: String, turn: UInt32
    ) {
        resetIfNewTurn(turn)
        let known = costs.firstIndex { $0.tenant == tenant }
        if known == nil {
            costs.append(Cost(tenant: tenant, principal: principal, request: request))
        }
        let index = known ?? costs.count - 1
        costs[index].ns += ns
        if ns > costs[index].longestNs {
            costs[index].longestNs = ns
            costs[index].request = request
        }
    }

    public mutating func chargeAdmin(_ ns: UInt64, request: String, turn: UInt32) {
        resetIfNewTurn(turn)
        adminNs += ns
        if ns > adminLongest.ns { adminLongest = (request, ns) }
    }

    public enum Verdict {
        case fast
        /// Without the admin's requests the turn would have been fast.
        case admin(ns: UInt64, request: String)
        /// `costliest` is nil if the node's own work, such as delivery, took the time.
        case slow(ns: UInt64, costliest: Cost?)
    }

    public mutating func endTurn(_ turn: UInt32, processorNs: UInt64) -> Verdict {
        resetIfNewTurn(turn)
        guard processorNs > turnBaseNs + turnNsMax else { return .fast }
        let ns = processorNs - turnBaseNs
        if ns <= adminNs + turnNsMax { return .admin(ns: ns, request: adminLongest.request) }
        let costliest = costs.filter { $0.ns > turnNsMax / 2 }.max { $0.ns < $1.ns }
        return .slow(ns: ns, costliest: costliest)
    }

    private mutating func resetIfNewTurn(_ turn: UInt32) {
        guard turn != self.turn else { return }
        self.turn = turn
        adminNs = 0
        adminLongest = ("-", 0)
        costs.removeAll(keepingCapacity: true)
    }
}
