public import Keyspace

/// Why the members must rebuild the streams of NATS from their own records.
public enum LogFault: UInt8, Sendable {
    /// The strong log has not advanced for a long time, although a majority answers.
    case stalled = 1
    /// A stream ends before a message that NATS has acknowledged, so NATS has lost that message.
    case lostTail
    /// NATS has stored two different histories of the strong log.
    case forked
}

/// What a member reports about the strong log with each heartbeat.
public struct LogReport: Equatable, Sendable {
    /// The furthest message that the member has applied, in this run or an earlier one.
    public var position: LogPosition
    /// The stamp of the last message whose records the member has.
    public var stamp: Stamp
    public var membershipNumber: UInt64
    public var fault: LogFault?
    public var wantsRecovery = false
    /// The member cannot write, because of its disk or its clock. A stall is then not blamed on
    /// NATS, and no recovery begins.
    public var isUnhealthy = false
    /// The member's own NATS server keeps up with the strong log.
    public var isEngineCurrent = false

    public init(position: LogPosition, stamp: Stamp, membershipNumber: UInt64) {
        self.position = position
        self.stamp = stamp
        self.membershipNumber = membershipNumber
    }
}

/// Detects that NATS has lost data, and decides which member begins the recovery. In a recovery,
/// all members start empty NATS servers and send each other their records. Until then,
/// `StrongGroup` keeps a damaged log from doing harm. See docs/internals/decisions/0053.
///
/// The host passes in the members' `LogReport`s and what it sees of NATS. It then calls
/// `updateFaultState`, and reads `fault` and `beginsRecovery`.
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
        /// The node should be applying messages now, so only NATS can be to blame if none come.
        public var expectsProgress = true
        /// Since its start, the node has received a new message, and not only read old ones.
        public var hasFollowedLog = true

        public init(others: [Origin], membershipNumber: UInt64) {
            self.others = others
            self.membershipNumber = membershipNumber
        }
    }

    /// How long NATS must keep reporting a last sequence that is too low before that counts as
    /// `lostTail`. A deposed leader may report an old one until it learns of its successor.
    public static let lostTailMs: Int64 = 5000
    /// A sign of a lost tail is forgotten if it is not seen again within this time. A node repeats
    /// its appends every second, so real damage keeps showing.
    static let evidenceMs: Int64 = 3000
    /// How long the log must stand still to count as `stalled`. This is longer than two elections.
    public static let stalledMs: Int64 = 20_000
    /// How long to wait before a recovery if the stall may end by itself: other members still
    /// advance, or this node has just started. A hasty recovery could lose data, because after a
    /// power cut of all members only NATS may have the last writes.
    static let longStallMs: Int64 = 300_000

    public private(set) var fault: LogFault?
    public private(set) var wantsRecovery = false
    /// This node is the one to begin the recovery now.
    public private(set) var beginsRecovery = false

    private let me: Origin
    private let silenceMaxMs: Int64
    private var reports: [Origin: (report: LogReport, atMs: Int64)] = [:]
    /// For each subject, when the leader of NATS first and last reported a last sequence below one
    /// that it had acknowledged.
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

    /// Whether a majority, counting this node, has recently reported its position. Each
    /// acknowledged write has reached at least one member of that majority.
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

    /// Call when the leader of NATS has reported a subject's `last` sequence. `known` is the
    /// highest sequence that NATS had acknowledged when this node asked.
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
        // After a long pause of this node, restart the stall timers. NATS was probably frozen too.
        if !isRecent(evaluatedMs, at: now) { (stalledSinceMs, waitingSinceMs) = (nil, nil) }
        evaluatedMs = now
        let recent = recentReports(of: conditions.others, at: now)
        let reachesMajority = hasRecentReportsFromMajority(of: conditions.others, at: now)
        // Without a majority, a low sequence proves nothing. The NATS server of a cut-off node may
        // still believe that it is the leader.
        if !reachesMajority { shortEnds = [:] }
        // Forget old evidence. Keep it longer once it has proved a lost tail, because a damaged
        // NATS often loses its leader, and then reports nothing for a while.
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

        // A fork never heals by itself. Any member may be on the wrong side of it, so one member's
        // report is enough.
        if fault == .forked || conditions.isForked || recent.values.contains(where: \.isForked) {
            fault = .forked
        } else if shortEnds.values.contains(where: { $0.count > Self.lostTailMs }) {
            fault = .lostTail
        } else {
            fault = now - (stalledSinceMs ?? now) >= Self.stalledMs ? .stalled : nil
        }

        // A returning member may end a stall. So the wait for a recovery counts from
        // `waitingSinceMs`, which starts only when all members answer.
        let isHopeless = fault == .stalled && conditions.hasFollowedLog
        let timeoutMs = isHopeless ? Self.stalledMs : Self.longStallMs
        wantsRecovery =
            fault == .forked || fault == .lostTail || conditions.isEngineIncurable
            || now - (waitingSinceMs ?? now) >= timeoutMs

        // The member with the newest `Membership` begins, because the others take over its
        // document. Among equals, the lowest origin begins.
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
