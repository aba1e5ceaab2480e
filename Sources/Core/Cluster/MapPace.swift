/// Limits how often the map changes. Each new map makes every node sync, ends all leases, and may
/// reset subscribers. The host records each change, and asks `allowsNewMap` before it plans.
///
/// It works like a token bucket whose tokens are milliseconds. It allows a burst of about 200 steps
/// of moves, and then two a second. A change of only primaries or weights costs ten times as much:
/// a burst of 20, and then one in 5 s.
public struct MapPace: Sendable {
    private static let stepMs: Int64 = 500
    private static let changeMs: Int64 = 5000
    private static let burstMs: Int64 = 100_000

    private var spentUntilMs = Int64.min / 2

    public init() {}

    public mutating func recordChange(to map: Placement, from old: Placement, at now: Int64) {
        let isStep = zip(map.groups, old.groups).contains { $0.roles != $1.roles }
        let costMs = isStep ? Self.stepMs : Self.changeMs
        spentUntilMs = min(max(spentUntilMs, now) + costMs, now + Self.burstMs)
    }

    public func allowsNewMap(at now: Int64) -> Bool {
        spentUntilMs + Self.changeMs <= now + Self.burstMs
    }

    /// Whether the limit has recently held maps back, so that more may follow. Unlike
    /// `!allowsNewMap`, it stays true from one such map to the next.
    public func isMapStillChanging(at now: Int64) -> Bool { !allowsNewMap(at: now - Self.changeMs) }
}
