internal import Wire

/// One user's use of `/v1` during a period.
public struct UsageCounts: Equatable, Sendable, BitwiseCopyable {
    /// Reads and lists, writes, and deletions that were executed.
    public var reads: UInt64
    public var writes: UInt64
    public var deletes: UInt64
    /// Requests that were answered with an error, or with nothing found.
    public var failures: UInt64
    /// Bytes of values written and read.
    public var bytesIn: UInt64
    public var bytesOut: UInt64

    public init(
        reads: UInt64 = 0, writes: UInt64 = 0, deletes: UInt64 = 0, failures: UInt64 = 0,
        bytesIn: UInt64 = 0, bytesOut: UInt64 = 0
    ) {
        self.reads = reads
        self.writes = writes
        self.deletes = deletes
        self.failures = failures
        self.bytesIn = bytesIn
        self.bytesOut = bytesOut
    }

    public var requests: UInt64 { reads &+ writes &+ deletes &+ failures }

    public static func += (sum: inout UsageCounts, more: UsageCounts) {
        sum.reads &+= more.reads
        sum.writes &+= more.writes
        sum.deletes &+= more.deletes
        sum.failures &+= more.failures
        sum.bytesIn &+= more.bytesIn
        sum.bytesOut &+= more.bytesOut
    }

    /// `[reads,writes,deletes,failures,bytes in,bytes out]`
    var numbers: [UInt64] { [reads, writes, deletes, failures, bytesIn, bytesOut] }

    init?(_ numbers: ArraySlice<UInt64>) {
        guard numbers.count == 6, let first = numbers.indices.first else { return nil }
        self.init(
            reads: numbers[first], writes: numbers[first + 1], deletes: numbers[first + 2],
            failures: numbers[first + 3], bytesIn: numbers[first + 4],
            bytesOut: numbers[first + 5])
    }

    public init?(encoded: [UInt8]) {
        guard let numbers = UsageHistory.parseNumbers(encoded) else { return nil }
        self.init(numbers[...])
    }

    public var encoded: [UInt8] { JSONText(value: numbers).bytes }

    /// The fields that all `/usage` replies have.
    var publicJSON: JSONText {
        JSONText([
            "requests": requests, "reads": reads, "writes": writes, "deletes": deletes,
            "failures": failures, "bytes_in": bytesIn, "bytes_out": bytesOut,
        ])
    }
}

/// One user's counts: hourly for two days and daily for three months. Older counts remain only in
/// the total, so the size of a history is bounded.
///
///     {"total":[4,2,0,1,200,400],"hours":[[499307,4,2,0,1,200,400]],"days":[[20804,4,2,0,1,200,400]]}
public struct UsageHistory: Equatable, Sendable {
    public static let hoursMax = 48
    public static let daysMax = 92

    public struct Period: Equatable, Sendable, BitwiseCopyable {
        /// The period's number: hours or days since 1970.
        let number: UInt64
        var counts: UsageCounts
    }

    public private(set) var total = UsageCounts()
    private(set) var hours: [Period] = []
    private(set) var days: [Period] = []

    private static let hourMs: UInt64 = 3_600_000
    private static let dayMs: UInt64 = 86_400_000

    public init() {}

    public mutating func add(_ counts: UsageCounts, atMs nowMs: UInt64) {
        total += counts
        Self.add(counts, period: nowMs / Self.hourMs, to: &hours, limit: Self.hoursMax)
        Self.add(counts, period: nowMs / Self.dayMs, to: &days, limit: Self.daysMax)
    }

    private static func add(
        _ counts: UsageCounts, period number: UInt64, to periods: inout [Period], limit: Int
    ) {
        // If the clock went back, add to the latest period, so that no counts are lost.
        if let last = periods.indices.last, periods[last].number >= number {
            periods[last].counts += counts
        } else {
            periods.append(Period(number: number, counts: counts))
        }
        let newest = periods.last?.number ?? 0
        periods.removeAll { $0.number + UInt64(limit) <= newest }
    }

    // MARK: As text

    public var encoded: [UInt8] {
        func rows(_ periods: [Period]) -> [[UInt64]] {
            periods.map { [$0.number] + $0.counts.numbers }
        }
        return JSONText(["total": total.numbers, "hours": rows(hours), "days": rows(days)]).bytes
    }

    public init?(encoded: [UInt8]) {
        guard let object = JSONText(object: encoded, membersMax: 8),
            let total = object["total"].flatMap({ UsageCounts(encoded: $0.bytes) }),
            let hours = object["hours"].flatMap(Self.parsePeriods),
            let days = object["days"].flatMap(Self.parsePeriods)
        else { return nil }
        self.total = total
        self.hours = hours
        self.days = days
    }

    private static func parsePeriods(_ text: JSONText) -> [Period]? {
        guard let rows = text.elements?.map(\.bytes) else { return nil }
        var periods: [Period] = []
        for row in rows {
            guard let numbers = parseNumbers(row), let number = numbers.first,
                let counts = UsageCounts(numbers.dropFirst())
            else { return nil }
            periods.append(Period(number: number, counts: counts))
        }
        return periods
    }

    static func parseNumbers(_ text: [UInt8]) -> [UInt64]? {
        guard let elements = JSONText(unchecked: text).elements?.map(\.bytes) else { return nil }
        var numbers: [UInt64] = []
        for element in elements {
            guard (1...19).contains(element.count),
                element.allSatisfy({ $0 &- UInt8(ascii: "0") < 10 })
            else { return nil }
            numbers.append(element.reduce(0) { $0 &* 10 &+ UInt64($1 - UInt8(ascii: "0")) })
        }
        return numbers
    }

    // MARK: For its user

    public enum View: Sendable { case hours, days, totals }

    /// The reply of `/usage` and `/usage/stats`.
    public func publicJSON(_ view: View, atMs nowMs: UInt64) -> [UInt8] {
        switch view {
        case .totals:
            let today = days.last.flatMap { $0.number == nowMs / Self.dayMs ? $0.counts : nil }
            return JSONText([
                "total": total.publicJSON, "today": (today ?? UsageCounts()).publicJSON,
            ]).bytes
        case .hours, .days:
            let isByHour = view == .hours
            let lengthMs = isByHour ? Self.hourMs : Self.dayMs
            let usage = (isByHour ? hours : days).map { period in
                let time = HTTPDate.rfc3339(epochMs: period.number * lengthMs)
                return JSONText(["time": time]).addingFields(of: period.counts.publicJSON)
            }
            return JSONText(["period": isByHour ? "hour" : "day", "usage": usage]).bytes
        }
    }
}
