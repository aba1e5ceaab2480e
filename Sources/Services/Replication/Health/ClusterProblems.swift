import Cluster
import Machine
import Synchronization

/// The cluster's entries in the node's list of problems.
///
/// The members tell each other their problems unasked. Anybody may ask for the status, and such a
/// request must neither wait for other nodes nor make them work.
final class ClusterProblems: ClusterPart {
    /// A member confirms changes within three seconds. deploy/alerts.yaml has the same bound.
    private static let lagMsMax: Int64 = 30_000
    /// A node that starts has no engine and reaches nobody at first. It is not ready meanwhile.
    private static let startingMs: Int64 = 10_000
    /// A message may be lost.
    private static let repeatMs: Int64 = 1000
    private static let lostEveryMs: Int64 = 10_000

    let core: MemberCore
    private let logWatch: LogWatch
    private let monitor: EngineMonitor
    private let moves: Moves
    private var sentRows = ""
    private var repeatDueMs: Int64 = 0
    private(set) var rowsOfOthers: [Origin: String] = [:]
    /// What the list was last made from. `progress` is nil unless this node watches a move.
    private var counted: (copies: CopyCount?, progress: [UInt64]?)
    private var loggedLosses: (count: UInt64, nextMs: Int64) = (0, 0)

    init(_ core: MemberCore, logWatch: LogWatch, monitor: EngineMonitor, moves: Moves) {
        self.core = core
        self.logWatch = logWatch
        self.monitor = monitor
        self.moves = moves
    }

    /// `newest` is nil once the node runs alone.
    func report(_ newest: ClusterView?) {
        if let newest, newest.notReadyMessage != nil || !newest.isCaughtUp {
            problems.scheduleCheck()
        }
        let isStarting = newest?.isCaughtUp == false && clock.runningMs < Self.startingMs
        let view = isStarting ? nil : newest
        problems.raiseOrClear(
            .engineAway, view?.hasEngine == false ? "The node cannot reach NATS." : nil)
        let isMember = view != nil && local.isMember
        problems.raiseOrClear(.engineDamaged, isMember ? logWatch.fault?.message : nil)
        problems.raiseOrClear(.engineStalled, isMember ? stallMessage : nil)
        let lost = view?.mapView?.orphans.count ?? 0
        problems.raiseOrClear(
            .groupsUnreachable,
            lost == 0 ? nil : "No live node holds \(lost) of 128 groups. Their keys get 503.")
        let keepsChanging = view != nil && moves.pace.isMapStillChanging(at: nowMs)
        problems.raiseOrClear(
            .mapKeepsChanging, keepsChanging ? "The cluster map keeps changing." : nil)
        let nodes = view?.nodes ?? []
        let dead = nodes.filter { !$0.isAlive && !$0.isMe }
        report(.memberDead, nodes: dead, state: "unreachable")
        let lacksThird = nodes.count == 2 && local.membership.expectsThree
        problems.raiseOrClear(
            .twoMembers,
            lacksThird ? "Only two nodes are left, so appends stop if one of them fails." : nil)
        // A member that restarts claims nothing new while another one is dead, so it seems to lag.
        let behind = nodes.filter { dead.isEmpty && $0.lagMs > Self.lagMsMax }
        let full = nodes.filter { roster.health[$0.origin] == .diskFull }
        if full.isEmpty {
            report(.memberBehind, nodes: behind, state: "over 30 s behind")
        } else {
            report(.memberBehind, nodes: full, state: "unable to write to disk")
        }
        reportCopyProblems(view?.copies)
    }

    private var stallMessage: String? {
        // The other problem has the remedy.
        if logWatch.fault != nil { return nil }
        if monitor.isStalled { return "The node's NATS server has stored nothing for over 5 s." }
        // A new member reads the log only after its first copy.
        return logWatch.isStalled && !shards.isClosed
            ? "The node has applied no strong write for over 5 s." : nil
    }

    private func reportCopyProblems(_ copies: CopyCount?) {
        var isWatching = counted.progress != nil
        if copies != counted.copies {
            let groups = copies?.shortGroups.count ?? 0
            let files = copies?.shortFiles ?? 0
            let refusing = copies?.refusingGroups.count ?? 0
            if copies?.awaitsFirstCopy != true {
                let message =
                    "\(groups) of 128 groups have too few copies, and \(refusing) refuse read-modify-writes."
                // Without a map no command makes a copy, and the silent member is the problem.
                problems.raiseOrClear(
                    .copiesMissing, groups == 0 || copies?.map == nil ? nil : message)
            } else if counted.copies?.awaitsFirstCopy != true {
                // Every join begins so.
                let message = "A new node has not finished its first copy of the records."
                problems.raise(.copiesMissing, message, afterMs: Problem.stallMs)
            }
            problems.raiseOrClear(
                .filesMissing,
                groups > 0 || files == 0 ? nil : "Files with too few copies: \(files).")
            isWatching = copies?.mustWatchForStalledMove(as: me) ?? false
        }
        let pieces = exchange.files.withLock { $0?.fetchedPieces ?? 0 }
        let progress: [UInt64]? =
            isWatching ? [copies?.map?.number ?? 0, incomingCopy.gainedBytes, pieces] : nil
        if progress != counted.progress {
            let message = "A move of groups has made no progress for 30 s."
            problems.raiseOrClear(
                .moveStalled, isWatching ? message : nil, afterMs: Problem.stallMs)
        }
        counted = (copies, progress)
    }

    private func report(_ problem: Problem, nodes: [ClusterView.Node], state: String) {
        guard !nodes.isEmpty else { return problems.clear(problem) }
        let names = nodes.map(\.address).joined(separator: ", ")
        problems.raise(problem, "\(names) \(nodes.count == 1 ? "is" : "are") \(state).")
    }

    func reportIfSlow(_ turn: TurnCheck) {
        guard
            let ms = turn.durationMsIfSlow(
                atNs: Clock.kernelMonotonicNs(), processorNs: Clock.threadCPUTimeNs())
        else { return }
        exchange.send(.slowTurn, to: 0)
        log.warn("slow turn", ("ms", ms), ("thread", "cluster"))
        problems.raise(
            .slowTurn, "The cluster thread sent no heartbeats for \(ms) ms.",
            forMs: Problem.recentMs)
    }

    func warnOfLostWrites() {
        let lost = exchange.lostWrites.load(ordering: .relaxed)
        guard lost > loggedLosses.count, nowMs >= loggedLosses.nextMs else { return }
        log.warn(
            "writes lost to later writes", ("count", Int(lost - loggedLosses.count)),
            ("hint", "another node changed the same keys while it was unreachable"))
        loggedLosses = (lost, nowMs + Self.lostEveryMs)
    }

    // MARK: The other members

    func sendToMembers() {
        let rows = String(Problems.jsonRows(problems.all, node: settings.address).dropLast())
        guard rows != sentRows || nowMs >= repeatDueMs else { return }
        sentRows = rows
        repeatDueMs = nowMs + Self.repeatMs
        rowsOfOthers = rowsOfOthers.filter { roster.alive.contains($0.key) }
        chain.sendToOthers(.problems(rows))
    }

    func receive(rows: String, from sender: Origin) { rowsOfOthers[sender] = rows }

    func reply(id: UInt64, to caller: Origin) {
        let all = problems.all
        let text = Array(Problems.jsonRows(all, node: settings.address, forAdmin: true).utf8)
        chain.send(.connections(id: id, ConnectionRows(count: all.count, text: text)), to: caller)
    }
}

extension LogFault {
    fileprivate var message: String {
        let files = "the files in engine/streams of a node's --dir"
        return switch self {
        case .stalled: "NATS stores no writes, although most nodes run: \(files) may be damaged."
        case .lostTail: "NATS has lost writes that it had acknowledged: \(files) are damaged."
        case .forked: "NATS has stored two different histories: \(files) are damaged."
        }
    }
}
