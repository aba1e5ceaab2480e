import Cluster
import Keyspace
import Machine
import Synchronization

/// Whether the node is ready to serve (see `ServingRule`), and whether its subscribers get all
/// published messages (see `MessageGaps`). It carries those messages between the nodes.
final class Serving: ClusterPart {
    /// The strong log gets a message every second.
    private static let logSilenceMsMax: Int64 = 3000
    private static let gapLogEveryMs: Int64 = 10_000

    let core: MemberCore
    private let health: OwnHealth
    private let catchUp: CatchUp
    private let strong: StrongLog
    private(set) var rule = ServingRule(0)
    private var gaps = MessageGaps(0, run: Randomness.uint64(), at: 0)
    /// Until this time, a cluster misses a member at the address of this single node.
    private var expectedUntilMs: Int64 = 0
    private var gapLogDueMs: Int64 = 0

    init(_ core: MemberCore, health: OwnHealth, catchUp: CatchUp, strong: StrongLog) {
        self.core = core
        self.health = health
        self.catchUp = catchUp
        self.strong = strong
    }

    func beginMembership() {
        rule = ServingRule(me)
        gaps = MessageGaps(me, run: Randomness.uint64(), at: clock.startedMs)
        expectedUntilMs = 0
        gapLogDueMs = 0
    }

    func forget(_ origin: Origin) { gaps.forget(origin) }
    func didStopPublishing() { gaps.markOwnCountsFinal() }

    // MARK: Ready to serve

    func updateReadiness() {
        let reachable = Set(others.filter(roster.isAlive))
        var conditions = ServingRule.Conditions(reachable: reachable, memberCount: others.count + 1)
        conditions.acceptsMinorityWrites = roster.acceptsMinorityWrites
        conditions.isDiskStalled = health.isDiskStalled
        conditions.hasTooManyTables = exchange.backlog.hasTooManyTables.load(ordering: .relaxed)
        conditions.hasWrongData = nowMs < expectedUntilMs
        conditions.receivesLog = nowMs - strong.lastMessageMs < Self.logSilenceMsMax
        let reason = rule.updateReadiness(conditions, at: nowMs)
        guard reason != exchange.notReadyReason else { return }
        exchange.announce(notReady: reason)
        clock.hurry(.healthReport)
        problems.scheduleCheck()
        guard let reason else { return log.info("fit to serve again") }
        let silent = others.filter { !reachable.contains($0) }.map(local.address)
        log.warn(
            "not fit to serve", ("why", "\(reason.message)"),
            ("unreachable", silent.joined(separator: ",")),
            ("hint", "the node ends its streams and refuses publishes until this is over"))
    }

    /// A cluster misses a member at this address, but this node runs alone: it has probably lost
    /// its directory. It is not ready to serve while the calls go on.
    func markExpected(by member: Membership.Member, forMs: Int64) {
        let wasExpected = nowMs < expectedUntilMs
        expectedUntilMs = nowMs + forMs
        guard !wasExpected else { return }
        updateReadiness()
        let hint =
            "to join it: needletail \(settings.address) \(member.address) --dir EMPTY; "
            + "to keep a restored backup, stop the other nodes and empty their --dir instead"
        log.warn("a cluster expects a node here", ("hint", hint))
    }

    func sendReport(to origin: Origin) {
        let report = rule.report
        let relayed = report.chosen.compactMap { gaps.senderCounts(of: $0) }
        chain.send(.serving(report, [gaps.ownSenderCounts(at: nowMs)] + relayed), to: origin)
    }

    func receive(
        _ report: ServingRule.Report, _ all: [MessageGaps.SenderCounts], from sender: Origin
    ) {
        rule.receive(report, from: sender, at: nowMs)
        for counts in all {
            if counts.origin == sender {
                reportGap(gaps.detectMissed(counts, at: nowMs), from: sender)
            } else if !roster.isAlive(counts.origin) {
                reportGap(gaps.detectMissed(relayed: counts, at: nowMs), from: counts.origin)
            }
        }
    }

    // MARK: Published messages

    func publish(_ message: TopicMessage) {
        var packer = Packer()
        message.pack(into: &packer)
        publish(&packer, as: MessageCounts(topics: 1))
    }

    func publish(_ message: [UInt8], on channel: [UInt8], isSharded: Bool) {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(channel)
        packer.put(message)
        packer.put(isSharded)
        publish(&packer, as: MessageCounts(channels: 1))
    }

    private func publish(_ packer: inout Packer, as message: MessageCounts) {
        packer.put(gaps.recordPublish(message, at: nowMs))
        engine.publish("c.\(me)", guarded: packer.bytes)
    }

    /// Delivers a published message to the shards, or drops it if they are too far behind. The
    /// sender's next counts then show the gap.
    func receivePublished(_ payload: [UInt8]) {
        let exchange = exchange
        let guarded = GuardedMessage(packed: payload)
        var from = Unpacker(guarded.bytes)
        if let message = TopicMessage(from: &from) {
            let waitingBytes = exchange.backlog.mergingBytes.load(ordering: .relaxed)
            guard waitingBytes < 2 * MergeBacklog.bytesMax else { return }
            return accept(guarded, as: MessageCounts(topics: 1), from: from.readSenderCounts()) {
                exchange.deliverToShards(exchange.isMergeBacklogFull ? message.lost : message)
            }
        }
        from = Unpacker(guarded.bytes)
        guard from.read(UInt8.self) == Batch.format else { return }
        let channel = from.readBytes()
        let message = from.readBytes()
        let isSharded = from.readFlag()
        guard from.isValid, !exchange.isMergeBacklogFull else { return }
        accept(guarded, as: MessageCounts(channels: 1), from: from.readSenderCounts()) {
            exchange.deliverToShards(channel: channel, message: message, isSharded: isSharded)
        }
    }

    /// A message counts as arrived while it waits for guards, or the sender's next counts would show
    /// a gap.
    private func accept(
        _ message: GuardedMessage, as counts: MessageCounts,
        from sender: MessageGaps.SenderCounts?, deliver: @escaping () -> Void
    ) {
        guard let sender else { return }
        reportGap(gaps.detectMissed(sender, with: counts, at: nowMs), from: sender.origin)
        shards.afterGuards(
            of: sender.origin, upTo: message.guardStamp, bytes: message.bytes.count,
            published: counts, deliver)
    }

    private func reportGap(_ missed: MessageCounts, from origin: Origin) {
        guard missed != .zero else { return }
        exchange.sendToAllShards(.missed(missed))
        // Every node that starts has missed what the others published meanwhile.
        guard catchUp.isDone, nowMs >= gapLogDueMs else { return }
        gapLogDueMs = nowMs + Self.gapLogEveryMs
        log.warn(
            "published messages missed", ("addr", local.address(of: origin)),
            ("hint", "subscribers are told; look for a crash, a broken link or an overload"))
    }
}
