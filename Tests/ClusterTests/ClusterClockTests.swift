import Cluster
import Testing

@Suite("A member's time of day") struct ClusterClockTests {
    private static let dayMs: Int64 = 86_400_000
    private static let hourMs: Int64 = 3_600_000

    /// A clock at its start, which then gets heartbeats from members whose clocks are ahead by
    /// these times.
    private static func clock(withPeersAheadMs aheadMs: [Int64]) -> ClusterClock {
        var clock = ClusterClock(systemMs: dayMs, at: 0)
        for (index, ms) in aheadMs.map({ dayMs + $0 }).enumerated() {
            clock.record(.init(systemMs: ms, usedMs: ms, stampMs: ms), of: Origin(index + 2), at: 0)
        }
        return clock
    }

    @Test(
        arguments: [
            (900, [], 900), (hourMs, [], 0), (-hourMs, [0, 0], 0), (hourMs, [hourMs, 0], 0),
            (hourMs, [hourMs, hourMs], hourMs),
        ] as [(Int64, [Int64], Int64)])
    func `takes a large step only when most other members agree`(
        stepMs: Int64, others: [Int64], takenMs: Int64
    ) {
        var clock = Self.clock(withPeersAheadMs: others)
        let usedMs = clock.tick(
            systemMs: Self.dayMs + 100 + stepMs, stampMs: Self.dayMs, memberCount: 3, at: 100,
            silenceMs: 1500)
        #expect(usedMs == Self.dayMs + 100 + takenMs)
    }

    @Test(
        arguments: [
            ([], 0, false), ([59_000, 59_000], 0, false), ([hourMs, 0], 0, false),
            ([61_000, -61_000], 0, true), ([0, 0], hourMs, true),
        ] as [([Int64], Int64, Bool)])
    func `is far when it or its stamps are over a minute from most that it hears`(
        others: [Int64], stampAheadMs: Int64, isFar: Bool
    ) {
        var clock = Self.clock(withPeersAheadMs: others)
        let stampMs = Self.dayMs + stampAheadMs
        _ = clock.tick(
            systemMs: Self.dayMs, stampMs: stampMs, memberCount: 3, at: 0, silenceMs: 1500)
        #expect(clock.isFar == isFar)
        _ = clock.tick(
            systemMs: Self.dayMs + 2000, stampMs: stampMs, memberCount: 3, at: 2000, silenceMs: 1500
        )
        #expect(!clock.isFar)
    }

    @Test(
        arguments: [
            ([], 2, false), ([0], 2, true), ([0], 3, true), ([0], 4, false), ([hourMs], 3, false),
            ([59_000, hourMs], 3, true), ([0, hourMs], 5, false), ([0, 0], 5, true),
        ] as [([Int64], Int, Bool)])
    func `is confirmed by a majority of all members, and stays so without them`(
        others: [Int64], memberCount: Int, isConfirmed: Bool
    ) {
        var clock = Self.clock(withPeersAheadMs: others)
        for now: Int64 in [0, 10_000] {
            _ = clock.tick(
                systemMs: Self.dayMs + now, stampMs: Self.dayMs, memberCount: memberCount, at: now,
                silenceMs: 1500)
            #expect(clock.isConfirmed == isConfirmed)
        }
    }

    @Test func `a step that only a minority has taken ends the confirmation`() {
        var clock = Self.clock(withPeersAheadMs: [0, 0])
        _ = clock.tick(systemMs: Self.dayMs, stampMs: 0, memberCount: 5, at: 0, silenceMs: 1500)
        let wrongMs = Self.dayMs + Self.hourMs
        clock.record(.init(systemMs: wrongMs, usedMs: wrongMs, stampMs: wrongMs), of: 2, at: 5000)
        _ = clock.tick(systemMs: wrongMs, stampMs: 0, memberCount: 5, at: 5000, silenceMs: 1500)
        #expect(!clock.isConfirmed)
    }
}
