import Keyspace
import Cluster
import Engine
import Machine
import Synchronization

/// Whether the node is ready to serve, and whether its subscribers get all published messages.
struct Serving {
    var rule: ServingRule
    var gaps: MessageGaps
    /// Until this time, a cluster misses a member at the address of this single node.
    var expectedUntilMs: Int64 = 0
    var gapLogDueMs: Int64 = 0

    init(_ me: Origin, at nowMs: Int64) {
        rule = ServingRule(me)
        gaps = MessageGaps(me, run: Randomness.uint64(), at: nowMs)
    }
}

/// Runs `ServingRule` and `MessageGaps`, and carries published messages between the nodes.
extension ClusterThread {
    /// The strong log gets a message every second.
    private static let logSilenceMsMax: Int64 = 3000
    private static let gapLogEveryMs: Int64 = 10_000

    // MARK: Ready to serve

    func updateServingState() {
        let reachable = Set(others.filter { members.isAlive($0, at: nowMs) })
        var conditions = ServingRule.Conditions(reachable: reachable, memberCount: others.count + 1)
        conditions.acceptsMinorityWrites = acceptsMinorityWrites
        conditions.isDiskStalled = health.isDiskStalled
        conditions.hasWrongData = nowMs < serving.expectedUntilMs
        conditions.receivesLog = nowMs - strong.lastMessageMs < Self.logSilenceMsMax
        let reason = serving.rule.updateReadiness(conditions, at: nowMs)
        guard reason != exchange.notReadyReason else { return }
        exchange.announce(notReady: reason)
        health.sendDueMs = 0
        problems.scheduleCheck()
        guard let reason else { return log.info("fit to serve again") }
        let silent = others.filter { !reachable.contains($0) }
        let addresses = silent.compactMap { journal.next.membership[$0]?.address }
        log.warn(
            "not fit to serve", ("why", "\(reason.message)"),
            ("unreachable", addresses.joined(separator: ",")),
            ("hint", "the node ends its streams and refuses publishes until this is over"))
    }

    func sendServingReport(to origin: Origin) {
        let report = serving.rule.report
        let relayed = report.chosen.compactMap { serving.gaps.senderCounts(of: $0) }
        send(.serving(report, [serving.gaps.ownSenderCounts(at: nowMs)] + relayed), to: origin)
    }

    func receive(
        _ report: ServingRule.Report, counts senderCounts: [MessageGaps.SenderCounts],
        from sender: Origin
    ) {
        serving.rule.receive(report, from: sender, at: nowMs)
        for senderCounts in senderCounts {
            if senderCounts.origin == sender {
                reportGap(serving.gaps.detectMissed(senderCounts, at: nowMs), from: sender)
            } else if !members.isAlive(senderCounts.origin, at: nowMs) {
                reportGap(
                    serving.gaps.detectMissed(relayed: senderCounts, at: nowMs),
                    from: senderCounts.origin)
            }
        }
    }

    // MARK: Published messages

    func publishToMembers(_ message: TopicMessage) {
        var packer = Packer()
        message.pack(into: &packer)
        publishToMembers(&packer, as: MessageCounts(topics: 1))
    }

    func publishToMembers(_ message: [UInt8], on channel: [UInt8], isSharded: Bool) {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(channel)
        packer.put(message)
        packer.put(isSharded)
        publishToMembers(&packer, as: MessageCounts(channels: 1))
    }

    private func publishToMembers(_ packer: inout Packer, as message: MessageCounts) {
        packer.put(serving.gaps.recordPublish(message, at: nowMs))
        link?.publish("c.\(journal.next.origin)", guarded(packer.bytes))
    }

    /// Delivers a published message to the shards, or drops it if they are too far behind. The
    /// sender's next counts then show the gap.
    func receivePublishedMessage(_ payload: [UInt8]) {
        let guarded = GuardedMessage(packed: payload)
        var from = Unpacker(guarded.bytes)
        if let message = TopicMessage(from: &from) {
            let waitingBytes = exchange.mergingBytes.load(ordering: .relaxed)
            guard waitingBytes < 2 * Self.mergingBytesMax else { return }
            return accept(guarded, as: MessageCounts(topics: 1), from: from.readSenderCounts()) {
                $0.exchange.deliverToShards($0.isMergeBacklogFull ? message.lost : message)
            }
        }
        from = Unpacker(guarded.bytes)
        guard from.read(UInt8.self) == Batch.format else { return }
        let channel = from.readBytes()
        let message = from.readBytes()
        let isSharded = from.readFlag()
        guard from.isValid, !isMergeBacklogFull else { return }
        accept(guarded, as: MessageCounts(channels: 1), from: from.readSenderCounts()) {
            $0.exchange.deliverToShards(channel: channel, message: message, isSharded: isSharded)
        }
    }

    /// A message counts as arrived while it waits for guards, or the sender's next counts would show
    /// a gap.
    private func accept(
        _ message: GuardedMessage, as counts: MessageCounts,
        from sender: MessageGaps.SenderCounts?, deliver: @escaping (ClusterThread) -> Void
    ) {
        guard let sender else { return }
        reportGap(serving.gaps.detectMissed(sender, with: counts, at: nowMs), from: sender.origin)
        afterGuards(
            of: sender.origin, upTo: message.guardStamp, bytes: message.bytes.count,
            published: counts, deliver)
    }

    private func reportGap(_ missed: MessageCounts, from origin: Origin) {
        guard missed != .zero else { return }
        exchange.sendToAllShards(.missed(missed))
        // Every node that starts has missed what the others published meanwhile.
        guard catchUp == .done, nowMs >= serving.gapLogDueMs else { return }
        serving.gapLogDueMs = nowMs + Self.gapLogEveryMs
        log.warn(
            "published messages missed", ("addr", journal.next.membership[origin]?.address ?? ""),
            ("hint", "listeners are told; look for a crash, a broken link or an overload"))
    }
}
