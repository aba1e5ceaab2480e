import Wire

/// A few metrics over the last day, for the console's charts.
///
/// Points are added only while the node works, so an idle node needs no timer for them.
public struct MetricsHistory: Sendable {
    public struct Point: Equatable, Sendable {
        var timeMs: UInt64
        var subscribers: UInt64 = 0
        var keys: UInt64 = 0
        /// These two are totals since the start.
        var requests: UInt64 = 0
        var events: UInt64 = 0

        public init(_ shards: [ShardCounters], atMs timeMs: UInt64) {
            self.timeMs = timeMs
            for counters in shards {
                subscribers &+= counters.streamsOpen
                keys &+= counters.keys
                requests &+= counters.requests
                events &+= counters.eventsPushed
            }
        }
    }

    private static let keptMs: UInt64 = 24 * 3_600_000
    /// Recent points are a second apart, and older ones a minute.
    private static let recentMs: UInt64 = 15 * 60_000
    private static let recentStepMs: UInt64 = 1000
    private static let oldStepMs: UInt64 = 60_000

    private var old: [Point] = []
    private var recent: [Point]

    public init(startMs: UInt64) { recent = [Point([], atMs: startMs)] }

    var points: [Point] { old + recent }

    public mutating func add(_ point: Point) {
        // The clock may have been set back.
        while let last = recent.last, last.timeMs >= point.timeMs { recent.removeLast() }
        while let last = old.last, last.timeMs >= point.timeMs { old.removeLast() }
        // The node was idle, and what has changed has done so in the last second.
        if var idle = recent.last, point.timeMs - idle.timeMs > 3 * Self.recentStepMs {
            idle.timeMs = point.timeMs - Self.recentStepMs
            recent.append(idle)
        }
        Self.append(point, to: &recent, stepMs: Self.recentStepMs)
        while recent[0].timeMs + Self.recentMs < point.timeMs {
            Self.append(recent.removeFirst(), to: &old, stepMs: Self.oldStepMs)
        }
        // One point stays that is a day old or older, because the chart begins with it.
        while old.count > 1, old[1].timeMs + Self.keptMs <= point.timeMs { old.removeFirst() }
    }

    /// Replaces the last point if that leaves no gap longer than the step.
    private static func append(_ point: Point, to points: inout [Point], stepMs: UInt64) {
        if points.count > 1, point.timeMs - points[points.count - 2].timeMs <= stepMs {
            points.removeLast()
        }
        points.append(point)
    }

    public var json: String {
        let rows = points.map {
            JSONText([
                "time": $0.timeMs, "subscribers": $0.subscribers, "keys": $0.keys,
                "requests": $0.requests, "events": $0.events,
            ])
        }
        return JSONText(["points": rows]).description
    }
}
