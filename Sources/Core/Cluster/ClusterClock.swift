import Keyspace

/// The time of day that a member uses for stamps and for expiry. The host passes in the readings
/// from the members' heartbeats, and gets the time from `tick`.
///
/// It follows the system clock, but ignores sudden jumps. A jump of one hour ahead would expire
/// keys early, and would stay in the stamps, which never go back. A jump is accepted only when the
/// system clocks of most reachable members agree with it.
public struct ClusterClock: Sendable {
    /// A member's clocks at one moment, in milliseconds since 1970.
    public struct Reading: Equatable, Sendable {
        public var systemMs: Int64
        public var usedMs: Int64
        /// The time in the member's stamps, which never goes back.
        public var stampMs: Int64

        public init(systemMs: Int64, usedMs: Int64, stampMs: Int64) {
            self.systemMs = systemMs
            self.usedMs = usedMs
            self.stampMs = stampMs
        }
    }

    public static let stepMsMin: Int64 = 1000

    /// The time in use minus the monotonic time.
    public private(set) var offsetMs: Int64
    /// This node's time differs by more than a minute from that of most members that it can reach.
    public private(set) var isFar = false
    /// A majority of all members has agreed with the time in use, to within a minute. This is false
    /// after a start and after a larger jump, until they agree again.
    public private(set) var isConfirmed = false
    private var readings: [Origin: (reading: Reading, atMs: Int64)] = [:]

    public init(systemMs: Int64, at now: Int64) { offsetMs = systemMs - now }

    /// Returns the system time, or the expected time if the system clock has jumped away from it.
    @inlinable public static func trustedTimeMs(systemMs: Int64, expectedMs: Int64) -> Int64 {
        abs(systemMs - expectedMs) <= stepMsMin ? systemMs : expectedMs
    }

    public mutating func record(_ reading: Reading, of origin: Origin, at now: Int64) {
        readings[origin] = (reading, now)
    }

    /// Returns the time to use. Readings older than `silenceMs` no longer count.
    public mutating func tick(
        systemMs: Int64, stampMs: Int64, memberCount: Int, at now: Int64, silenceMs: Int64
    ) -> Int64 {
        let fresh = readings.values.filter { now - $0.atMs <= silenceMs }
        func isMajority(_ predicate: (Reading, _ ageMs: Int64) -> Bool) -> Bool {
            2 * fresh.count { predicate($0.reading, now - $0.atMs) } > fresh.count
        }
        var usedMs = Self.trustedTimeMs(systemMs: systemMs, expectedMs: now + offsetMs)
        if isMajority({ abs($0.systemMs + $1 - systemMs) < abs($0.systemMs + $1 - usedMs) }) {
            usedMs = systemMs
        }
        let farMs = HybridClock.driftMaxMs
        if abs(usedMs - now - offsetMs) > farMs { isConfirmed = false }
        offsetMs = usedMs - now
        let agreeing = fresh.count { abs($0.reading.usedMs + now - $0.atMs - usedMs) <= farMs }
        if 2 * (agreeing + 1) > memberCount { isConfirmed = true }
        isFar = isMajority {
            abs($0.usedMs + $1 - systemMs) > farMs || stampMs - $0.stampMs - $1 > farMs
        }
        return usedMs
    }
}
