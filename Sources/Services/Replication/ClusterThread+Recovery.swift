import Cluster
import Engine
import Keyspace
import Machine

/// The thread's part in watching the data of NATS.
struct LogWatch {
    var monitor: LogMonitor
    var file: PositionFile?
    /// The furthest message that this node has applied, perhaps before its last crash.
    var furthest = LogPosition.start
    /// When this node last applied a message, or began to follow the log.
    var progressMs: Int64
    /// See `LogMonitor.Conditions.hasFollowedLog`.
    var hasFollowed = false
}

/// Runs `LogMonitor`: exchanges positions, asks NATS where its log ends, and begins a recovery.
extension ClusterThread {
    static let stalledMs = Int64(EngineSupervisor.idleMs)
    private static let probeAfterMs: Int64 = 2000

    func beginLogWatch() {
        let file = journal.next
        logWatch.file?.close()
        logWatch = LogWatch(
            monitor: LogMonitor(file.origin, silenceMaxMs: settings.silenceMaxMs),
            furthest: file.committed, progressMs: nowMs)
        let saved = PositionFile.read(in: settings.directory, clusterID: file.clusterID)
        if let saved, saved.sequence > file.committed.sequence {
            logWatch.furthest = saved
            execute(strong: strong.group.recordPosition(saved, of: file.origin, &journal))
        }
        do throws(SystemError) {
            logWatch.file = try PositionFile(
                in: settings.directory, clusterID: file.clusterID, log: log)
        } catch {
            log.warn("position not saved", ("error", "\(error)"))
        }
    }

    // MARK: Positions

    /// Call when the journal's position has advanced.
    func recordStrongProgress() {
        logWatch.progressMs = nowMs
        logWatch.monitor.recordProgress(of: .strongLog)
        guard journal.sequence > logWatch.furthest.sequence else { return }
        logWatch.furthest = journal.position
        logWatch.file?.write(journal.position)
    }

    var logReport: LogReport {
        var report = LogReport(
            position: logWatch.furthest, stamp: journal.next.committedStamp,
            membershipNumber: journal.next.membership.number)
        report.fault = logWatch.monitor.fault
        report.wantsRecovery = logWatch.monitor.wantsRecovery
        report.isUnhealthy = isTooUnhealthyToRecover
        report.isEngineCurrent = isEngineCurrent
        return report
    }

    /// The journals have reserved their space, so NATS may be the first to find the disk full.
    private var isTooUnhealthyToRecover: Bool {
        health.cannotWrite || !watch.hasDiskSpace || clock.isFar
    }

    var logReports: [Origin: LogReport] { logWatch.monitor.recentReports(of: others, at: nowMs) }

    func receive(_ report: LogReport, from sender: Origin) {
        logWatch.monitor.receive(report, from: sender, at: nowMs)
        execute(strong: strong.group.recordPosition(report.position, of: sender, &journal))
        updateStrongLogMajority()
    }

    /// Call before a turn handles any message: the reports may have become old meanwhile.
    func updateStrongLogMajority() {
        guard replica != nil else { return }
        // The survivors of a majority must still apply the last write that it has acknowledged.
        let reachesMajority =
            logWatch.monitor.hasRecentReportsFromMajority(of: others, at: nowMs)
            || regroupPlan != nil
        execute(strong: strong.group.update(reachesMajority: reachesMajority, &journal))
    }

    // MARK: Faults

    /// Called once a second. A node that is behind appends nothing, so no refusal would tell it that
    /// the log is too short. And any server may answer a read, however far behind it is.
    func probeStrongLog() {
        guard nowMs - logWatch.progressMs >= Self.probeAfterMs else { return }
        let known = max(strong.group.known, journal.sequence)
        link?.requestLastSequence(
            of: StrongLog.subject, ticket: makeTicket(for: .probe(known: known)))
    }

    /// Records the reply to an append that has expected this sequence.
    func recordAppendResult(_ result: Appended, of subject: LogMonitor.Subject, expected: UInt64) {
        switch result {
        case .stored: logWatch.monitor.recordProgress(of: subject)
        case .refused(let last):
            logWatch.monitor.recordLastSequence(of: subject, last: last, known: expected, at: nowMs)
        case .unknown: break
        }
    }

    func checkStrongLogHealth() {
        guard replica != nil else { return }
        var conditions = LogMonitor.Conditions(
            others: others, membershipNumber: journal.next.membership.number)
        conditions.isForked = strong.group.isForked
        conditions.isUnhealthy = isTooUnhealthyToRecover
        conditions.isEngineIncurable = watch.isIncurable && !watch.hasCausedRecovery
        // In a large cluster, the silent members may be most of those that have the streams.
        let mayLackReplicas = 2 * (others.count - logReports.count) > EngineLink.replicasMax
        // New streams would not help while shared engines are down.
        conditions.expectsProgress =
            supervisor != nil && acceptsProposals && copying == nil && !mayLackReplicas
        conditions.hasFollowedLog = logWatch.hasFollowed
        let before = logWatch.monitor.fault
        logWatch.monitor.updateFaultState(conditions, at: nowMs)
        if logWatch.monitor.fault != before { health.sendDueMs = 0 }
        guard logWatch.monitor.beginsRecovery, regroupPlan == nil else { return }
        var membership = journal.next.membership
        // The new cluster id is made from this number.
        membership.number += 1
        planRegrouping(as: membership)
    }

    /// Whether the strong log has brought this node nothing for some seconds.
    var isLogStalled: Bool { nowMs - logWatch.progressMs > Self.stalledMs }

    /// Why the strong log keeps this node from being ready; nil: it does not.
    var logNotReadyMessage: StaticString? {
        if logWatch.monitor.fault != nil { return "The data of NATS is damaged" }
        if journal.next.isRegrouping {
            return "The cluster is rebuilding the data of NATS, and waits for all of its nodes"
        }
        let isOvertaken = logReports.values.contains { $0.position.sequence > journal.sequence }
        guard isLogStalled, isOvertaken, !isClosed else { return nil }
        return "The node does not get the strong writes that other nodes have"
    }
}
