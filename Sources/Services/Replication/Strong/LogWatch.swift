import Cluster
import Engine
import Keyspace
import Machine

/// Watches the data of NATS for damage, by the members' positions in the strong log. `LogMonitor`
/// has the rules.
final class LogWatch: ClusterPart {
    static let stalledMsMax = Int64(EngineSupervisor.idleMs)

    let core: MemberCore
    private var monitor = LogMonitor(0, silenceMaxMs: 0)
    private var file: PositionFile?
    /// The furthest message that this node has applied, perhaps before its last crash.
    private var furthest = LogPosition.start
    /// The stamp of that message; nil: this node has applied none.
    private(set) var furthestStamp: Stamp?
    /// When this node last applied a message, or began to follow the log.
    private var progressMs: Int64 = 0
    /// See `LogMonitor.Conditions.hasFollowedLog`.
    private var hasFollowed = false

    init(_ core: MemberCore) { self.core = core }

    var fault: LogFault? { monitor.fault }
    var reports: [Origin: LogReport] { monitor.recentReports(of: others, at: nowMs) }
    var hasReportsFromMajority: Bool { monitor.hasRecentReportsFromMajority(of: others, at: nowMs) }
    /// For how long the strong log has brought this node nothing.
    var stalledMs: Int64 { nowMs - progressMs }
    var isStalled: Bool { stalledMs > Self.stalledMsMax }

    /// Returns the position from before a crash, if that is beyond the cluster file's.
    func restart() -> LogPosition? {
        close()
        monitor = LogMonitor(me, silenceMaxMs: settings.silenceMaxMs)
        furthest = local.file.committed
        furthestStamp = furthest == .start ? nil : local.file.committedStamp
        progressMs = nowMs
        hasFollowed = false
        let saved = PositionFile.read(in: settings.directory, clusterID: local.file.clusterID)
        do throws(SystemError) {
            file = try PositionFile(
                in: settings.directory, clusterID: local.file.clusterID, log: log)
        } catch {
            log.warn("position not saved", ("error", "\(error)"))
        }
        guard let saved, saved.position.sequence > furthest.sequence else { return nil }
        furthest = saved.position
        furthestStamp = saved.stamp ?? furthestStamp
        return furthest
    }

    func close() { file.take()?.close() }
    func didFollowLog() { hasFollowed = true }
    func didRegroup() { progressMs = nowMs }

    /// Call when the journal's position has advanced.
    func recordProgress() {
        progressMs = nowMs
        monitor.recordProgress(of: .strongLog)
        guard local.journal.sequence > furthest.sequence else { return }
        furthest = local.journal.position
        furthestStamp = local.file.committedStamp
        file?.write(furthest, stamp: local.file.committedStamp)
    }

    /// Records the reply to an append that has expected this sequence.
    func record(_ result: Appended, of subject: LogMonitor.Subject, expected: UInt64) {
        switch result {
        case .stored: monitor.recordProgress(of: subject)
        case .refused(let last):
            monitor.recordLastSequence(of: subject, last: last, known: expected, at: nowMs)
        case .unknown: break
        }
    }

    func receive(_ report: LogReport, from sender: Origin) {
        monitor.receive(report, from: sender, at: nowMs)
    }

    func makeReport(isUnhealthy: Bool, isEngineCurrent: Bool) -> LogReport {
        var report = LogReport(
            position: furthest, stamp: local.file.committedStamp,
            membershipNumber: local.membership.number)
        report.fault = fault
        report.wantsRecovery = monitor.wantsRecovery
        report.isUnhealthy = isUnhealthy
        report.isEngineCurrent = isEngineCurrent
        return report
    }

    func beginsRecovery(under conditions: LogMonitor.Conditions) -> Bool {
        var conditions = conditions
        conditions.hasFollowedLog = hasFollowed
        let before = fault
        monitor.updateFaultState(conditions, at: nowMs)
        if fault != before { clock.hurry(.healthReport) }
        return monitor.beginsRecovery
    }

    /// Why the strong log keeps this node from being ready; nil: it does not.
    var notReadyMessage: StaticString? {
        if fault != nil { return "The data of NATS is damaged" }
        if local.file.isRegrouping {
            return "The cluster is rebuilding the data of NATS, and waits for all of its nodes"
        }
        let isOvertaken = reports.values.contains { $0.position.sequence > local.journal.sequence }
        guard isStalled, isOvertaken, !shards.isClosed else { return nil }
        return "The node does not get the strong writes that other nodes have"
    }
}
