import Keyspace

/// The time of day that a member uses for stamps and for expiry.
///
/// It follows the system's clock, but not its steps: one wrong hour would expire keys and stay in
/// the stamps. A step is taken only when most other members' clocks agree with it.
public struct ClusterClock: Sendable {
    /// A member's clocks at one moment, in milliseconds since 1970.
    public struct Reading: Equatable, Sendable {
        public var systemMs: Int64
        public var usedMs: Int64
        /// The time in its stamps, which never goes back.
        public var stampMs: Int64

        public init(systemMs: Int64, usedMs: Int64, stampMs: Int64) {
            self.systemMs = systemMs
            self.usedMs = usedMs
            self.stampMs = stampMs
        }
    }

    public static let stepMsMin: Int64 = 1000

    /// The time in use, less the monotonic time.
    public private(set) var offsetMs: Int64
    /// Most members that this node can reach have another time, by more than a minute.
    public private(set) var isFar = false
    /// A majority of all members has had the time in use, since the start or the last step.
    public private(set) var isConfirmed = false
    private var readings: [Origin: (reading: Reading, atMs: Int64)] = [:]

    public init(systemMs: Int64, at now: Int64) { offsetMs = systemMs - now }

    /// The time to use: the system's, unless it has stepped away from the expected time.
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
