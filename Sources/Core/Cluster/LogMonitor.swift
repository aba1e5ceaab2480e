public import Keyspace

/// Why the members must rebuild the streams of NATS from their own records.
public enum LogFault: UInt8, Sendable {
    /// The strong log has not advanced for a long time, although a majority answers.
    case stalled = 1
    /// A stream ends before a message that NATS has acknowledged.
    case lostTail
    /// NATS has stored two different histories of the strong log.
    case forked
}

/// What a member reports about the strong log with each heartbeat.
public struct LogReport: Equatable, Sendable {
    /// The furthest message that the member has applied, in this run or an earlier one.
    public var position: LogPosition
    /// The stamp of the last message whose records it has.
    public var stamp: Stamp
    public var membershipNumber: UInt64
    public var fault: LogFault?
    public var wantsRecovery = false
    /// Its disk or its clock lets it write nothing. That explains a stall, and prevents a recovery.
    public var isUnhealthy = false
    /// Its own NATS server stores what the log gets.
    public var isEngineCurrent = false

    public init(position: LogPosition, stamp: Stamp, membershipNumber: UInt64) {
        self.position = position
        self.stamp = stamp
        self.membershipNumber = membershipNumber
    }
}

/// Decides whether NATS has lost data, and which member begins the recovery. `StrongGroup` keeps a
/// damaged log from doing harm meanwhile. See docs/internals/decisions/0053.
public struct LogMonitor: Sendable {
    /// The subjects to which a node appends.
    public enum Subject: Sendable { case strongLog, ownChain, membership }

    /// What the node knows of itself and of the other members.
    public struct Conditions: Sendable {
        public var others: [Origin]
        public var membershipNumber: UInt64
        /// See `StrongGroup.isForked`.
        public var isForked = false
        /// See `LogReport.isUnhealthy`.
        public var isUnhealthy = false
        /// The node's own NATS server stores nothing, even with new files.
        public var isEngineIncurable = false
        /// Nothing but NATS can be the reason if this node applies no message.
        public var expectsProgress = true
        /// The node has received a new message in this run, and not only read old ones.
        public var hasFollowedLog = true

        public init(others: [Origin], membershipNumber: UInt64) {
            self.others = others
            self.membershipNumber = membershipNumber
        }
    }

    /// A deposed leader may name an old end, until it learns of its successor.
    public static let lostTailMs: Int64 = 5000
    /// A node repeats its appends every second. Evidence that is not renewed no longer counts.
    static let evidenceMs: Int64 = 3000
    /// Two elections take less.
    public static let stalledMs: Int64 = 20_000
    /// How long a stall must last if it may well end by itself: other members go on, or this node
    /// has just started. After a power cut of all members, only NATS may have the last writes.
    static let longStallMs: Int64 = 300_000

    public private(set) var fault: LogFault?
    public private(set) var wantsRecovery = false
    /// This node is the one to begin the recovery now.
    public private(set) var beginsRecovery = false

    private let me: Origin
    private let silenceMaxMs: Int64
    private var reports: [Origin: (report: LogReport, atMs: Int64)] = [:]
    /// When the leader of NATS first and last named an end before an acknowledged message.
    private var shortEnds: [Subject: ClosedRange<Int64>] = [:]
    /// Since when no member has advanced, while a majority answered.
    private var stalledSinceMs: Int64?
    /// Since when this node has not advanced, while all members answered.
    private var waitingSinceMs: Int64?
    private var evaluatedMs: Int64?

    public init(_ me: Origin, silenceMaxMs: Int64) {
        self.me = me
        self.silenceMaxMs = silenceMaxMs
    }

    // MARK: Reports

    public mutating func receive(_ report: LogReport, from sender: Origin, at now: Int64) {
        let before = reports.updateValue((report, now), forKey: sender)?.report
        if let before, report.position.sequence > before.position.sequence { stalledSinceMs = nil }
    }

    /// The recent reports of these members.
    public func recentReports(of others: [Origin], at now: Int64) -> [Origin: LogReport] {
        reports.filter { others.contains($0.key) && isRecent($0.value.atMs, at: now) }
            .mapValues(\.report)
    }

    /// Whether this node knows how far a majority has come. Each acknowledged write has reached a
    /// member of that majority.
    public func hasRecentReportsFromMajority(of others: [Origin], at now: Int64) -> Bool {
        let reachableCount = others.count { isRecent(reports[$0]?.atMs, at: now) }
        return 2 * (reachableCount + 1) > others.count + 1
    }

    private func isRecent(_ timeMs: Int64?, at now: Int64) -> Bool {
        timeMs.map { now - $0 <= silenceMaxMs } ?? false
    }

    // MARK: Evidence

    /// Call when a subject has stored a message.
    public mutating func recordProgress(of subject: Subject) {
        shortEnds[subject] = nil
        if subject == .strongLog { (stalledSinceMs, waitingSinceMs) = (nil, nil) }
    }

    /// Call when the leader has named a subject's `last` sequence. `known` is the highest one that
    /// NATS had acknowledged when the node asked.
    public mutating func recordLastSequence(
        of subject: Subject, last: UInt64, known: UInt64, at now: Int64
    ) {
        guard last < known else {
            shortEnds[subject] = nil
            return
        }
        shortEnds[subject] = (shortEnds[subject]?.lowerBound ?? now)...now
    }

    /// Renews `fault`, `wantsRecovery` and `beginsRecovery`.
    public mutating func updateFaultState(_ conditions: Conditions, at now: Int64) {
        // NATS was probably frozen together with this node.
        if !isRecent(evaluatedMs, at: now) { (stalledSinceMs, waitingSinceMs) = (nil, nil) }
        evaluatedMs = now
        let recent = recentReports(of: conditions.others, at: now)
        let reachesMajority = hasRecentReportsFromMajority(of: conditions.others, at: now)
        // The NATS server of a node that is cut off may still take itself for the leader.
        if !reachesMajority { shortEnds = [:] }
        // A damaged NATS often loses its leader. What has been proved outlasts that.
        shortEnds = shortEnds.filter { _, time in
            now - time.upperBound
                <= (time.count > Self.lostTailMs ? Self.stalledMs : Self.evidenceMs)
        }
        let hasUnhealthyMember =
            conditions.isUnhealthy || recent.values.contains(where: \.isUnhealthy)
        let allReply = recent.count == conditions.others.count && !hasUnhealthyMember
        let isStalling = reachesMajority && conditions.expectsProgress && !hasUnhealthyMember
        stalledSinceMs = isStalling ? stalledSinceMs ?? now : nil
        waitingSinceMs = isStalling && allReply ? waitingSinceMs ?? now : nil

        // A fork never goes away, and any member may be on the wrong side of it.
        if fault == .forked || conditions.isForked || recent.values.contains(where: \.isForked) {
            fault = .forked
        } else if shortEnds.values.contains(where: { $0.count > Self.lostTailMs }) {
            fault = .lostTail
        } else {
            fault = now - (stalledSinceMs ?? now) >= Self.stalledMs ? .stalled : nil
        }

        // A member that returns may end a stall, so it gets the time for that.
        let isHopeless = fault == .stalled && conditions.hasFollowedLog
        let timeoutMs = isHopeless ? Self.stalledMs : Self.longStallMs
        wantsRecovery =
            fault == .forked || fault == .lostTail || conditions.isEngineIncurable
            || now - (waitingSinceMs ?? now) >= timeoutMs

        // The others take over the membership document of the member that begins.
        let isFirst = recent.allSatisfy { origin, report in
            (conditions.membershipNumber, origin) > (report.membershipNumber, me)
        }
        let isWanted = wantsRecovery || recent.values.contains(where: \.wantsRecovery)
        beginsRecovery = isWanted && allReply && isFirst
    }
}

extension LogReport {
    fileprivate var isForked: Bool { fault == .forked }

    func pack(into packer: inout Packer) {
        packer.put(position)
        packer.put(stamp)
        packer.put(membershipNumber)
        packer.put(fault?.rawValue ?? 0)
        packer.put(wantsRecovery)
        packer.put(isUnhealthy)
        packer.put(isEngineCurrent)
    }

    init(from: inout Unpacker) {
        position = from.readLogPosition()
        stamp = from.readStamp()
        membershipNumber = from.read(UInt64.self)
        fault = LogFault(rawValue: from.read(UInt8.self))
        wantsRecovery = from.readFlag()
        isUnhealthy = from.readFlag()
        isEngineCurrent = from.readFlag()
    }
}
