import Cluster
import Pools
import Testing

@testable import Monitoring

private func refusal(
    of user: String? = nil, from network: UInt64 = 1, status: Int = 403, reason: String = "no"
) -> ActivityEvent {
    var event = ActivityEvent(address: "192.0.2.1", network: .address(network))
    event.user = user
    event.status = status
    event.reason = reason
    return event
}

@Suite("Activity") struct ActivityTests {
    @Test func `many addresses push out no user, and many users only the oldest`() {
        var activity = Activity()
        func knows(_ user: String) -> Bool {
            !activity.events(matching: ClientSearch(names: [user]), limit: 1).isEmpty
        }
        activity.add(refusal(of: "alice"), atMs: 0)
        for number in 1...20_000 {
            activity.add(refusal(from: UInt64(number)), atMs: Int64(number))
        }
        #expect(knows("alice") && activity.byteCount < 2 << 20)
        for number in 1...20_000 { activity.add(refusal(of: "\(number)"), atMs: Int64(number)) }
        #expect(!knows("alice") && knows("15000") && activity.byteCount <= 5 << 20)
    }

    @Test func `a client is forgotten after a quiet week`() {
        let dayMs: Int64 = 24 * 3_600_000
        var (activity, expected) = (Activity(), Activity())
        activity.add(refusal(of: "gone"), atMs: 0)
        activity.add(refusal(from: 7), atMs: 0)
        for (user, day) in [("lately", 2), ("today", 8)] {
            activity.add(refusal(of: user), atMs: Int64(day) * dayMs)
            expected.add(refusal(of: user), atMs: Int64(day) * dayMs)
        }
        let events = activity.events(matching: ClientSearch(), limit: 100)
        #expect(events.map(\.user) == ["today", "lately"])
        #expect(activity.byteCount == expected.byteCount)
    }

    @Test func `ever new reasons leave a client's row with another status`() {
        var activity = Activity()
        activity.add(refusal(status: 401), atMs: 0)
        for number in 1...100 { activity.add(refusal(reason: "\(number)"), atMs: Int64(number)) }
        let events = activity.events(matching: ClientSearch(), limit: 100)
        #expect(events.count == 16 && events.first?.reason == "100" && events.last?.status == 401)
    }

    @Test(arguments: [
        ("t/a", "t/a", true), ("t/a", "t/ab", false), ("t/a*", "t/a", true),
        ("t/a*", "t/ab*", true),
        ("t/a*", "t/b*", false), ("*", "t/a", true), ("t/ab*", "t/a", false),
    ])
    func `topics overlap if they share a key`(_ one: String, _ other: String, _ expected: Bool) {
        #expect(TopicText.overlap(one, other) == expected)
        #expect(TopicText.overlap(other, one) == expected)
    }

    @Test func `a long key is shown as a prefix of whole characters`() {
        let key = "\r" + String(repeating: "я", count: 500)
        let text = TopicText.make(table: Array("t".utf8), key: Array(key.utf8), isKey: true)
        #expect(text == "t/?" + String(repeating: "я", count: 98) + "*")
    }
}

@Suite("History of metrics") struct MetricsHistoryTests {
    private func point(atS second: UInt64, events: UInt64 = 0) -> MetricsHistory.Point {
        var point = MetricsHistory.Point([], atMs: 1000 * second)
        point.events = events
        return point
    }

    @Test func `a busy node keeps a day, and the last minutes in seconds`() {
        var history = MetricsHistory(startMs: 0)
        for second: UInt64 in 0...100_000 { history.add(point(atS: second)) }
        let ages = history.points.map { 100_000 - $0.timeMs / 1000 }
        #expect((86_400...86_460).contains(ages[0]) && ages.count < 2400)
        #expect(ages.suffix(900).elementsEqual((0..<900).reversed()))
    }

    @Test func `a burst is not spread over the idle time before it`() {
        var history = MetricsHistory(startMs: 0)
        history.add(point(atS: 5000, events: 7))
        history.add(point(atS: 9000, events: 7))
        #expect(history.points[1...2] == [point(atS: 4999), point(atS: 5000, events: 7)])
    }

    @Test func `a clock that is set back leaves the points in order`() {
        var history = MetricsHistory(startMs: 0)
        for second: UInt64 in [2, 5000, 9000, 3] { history.add(point(atS: second)) }
        #expect(history.points.map(\.timeMs) == [0, 2000, 3000])
    }
}
