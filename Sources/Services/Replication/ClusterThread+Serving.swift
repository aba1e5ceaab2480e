import Keyspace
import Cluster
import Engine
import Machine
import Synchronization

/// Whether the node is fit to serve, and whether its listeners get all published messages.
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

    // MARK: Fit to serve

    func judgeServing() {
        let heard = Set(others.filter { members.isAlive($0, at: nowMs) })
        var outlook = ServingRule.Outlook(heard: heard, memberCount: others.count + 1)
        outlook.takesMinorityWrites = takesMinorityWrites
        outlook.isDiskStalled = health.isDiskStalled
        outlook.hasWrongData = nowMs < serving.expectedUntilMs
        outlook.hearsLog = nowMs - strong.lastMessageMs < Self.logSilenceMsMax
        let unfitness = serving.rule.judge(outlook, at: nowMs)
        guard unfitness != exchange.unfitness else { return }
        exchange.announce(unfitness)
        health.sendDueMs = 0
        problems.scheduleCheck()
        guard let unfitness else { return log.info("fit to serve again") }
        let silent = others.filter { !heard.contains($0) }
        let addresses = silent.compactMap { journal.next.membership[$0]?.address }
        log.warn(
            "not fit to serve", ("why", "\(unfitness.message)"),
            ("unreachable", addresses.joined(separator: ",")),
            ("hint", "the node ends its streams and refuses publishes until this is over"))
    }

    func sendServing(to origin: Origin) {
        let report = serving.rule.report
        let relayed = report.chosen.compactMap { serving.gaps.tally(of: $0) }
        send(.serving(report, [serving.gaps.ownSenderCounts(at: nowMs)] + relayed), to: origin)
    }

    func receive(
        _ report: ServingRule.Report, _ tallies: [MessageGaps.SenderCounts], from sender: Origin
    ) {
        serving.rule.receive(report, from: sender, at: nowMs)
        for tally in tallies {
            if tally.origin == sender {
                reportGap(serving.gaps.receive(tally, at: nowMs), from: sender)
            } else if !members.isAlive(tally.origin, at: nowMs) {
                reportGap(serving.gaps.receive(relayed: tally, at: nowMs), from: tally.origin)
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
        packer.put(serving.gaps.publish(message, at: nowMs))
        link?.publish("c.\(journal.next.origin)", packer.bytes)
    }

    /// Passes a published message to the shards, or drops it if they are too far behind. The
    /// sender's next tally then shows the gap.
    func receivePublished(_ payload: [UInt8]) {
        var from = Unpacker(payload)
        if let message = TopicMessage(from: &from) {
            let waitingBytes = exchange.mergingBytes.load(ordering: .relaxed)
            guard waitingBytes < 2 * Self.mergingBytesMax else { return }
            noteArrival(of: MessageCounts(topics: 1), from.takeSenderCounts())
            return exchange.deliver(isCrowded ? message.lost : message)
        }
        from = Unpacker(payload)
        guard from.read(UInt8.self) == Batch.format else { return }
        let channel = from.readBytes()
        let message = from.readBytes()
        let isSharded = from.readFlag()
        guard from.isValid, !isCrowded else { return }
        noteArrival(of: MessageCounts(channels: 1), from.takeSenderCounts())
        exchange.deliver(channel, message, isSharded: isSharded)
    }

    private func noteArrival(of message: MessageCounts, _ tally: MessageGaps.SenderCounts?) {
        guard let tally else { return }
        reportGap(serving.gaps.receive(tally, with: message, at: nowMs), from: tally.origin)
    }

    private func reportGap(_ missed: MessageCounts, from origin: Origin) {
        guard missed != .zero else { return }
        exchange.sendAll(.missed(missed))
        // Every node that starts has missed what the others published meanwhile.
        guard catchUp == .done, nowMs >= serving.gapLogDueMs else { return }
        serving.gapLogDueMs = nowMs + Self.gapLogEveryMs
        log.warn(
            "published messages missed", ("addr", journal.next.membership[origin]?.address ?? ""),
            ("hint", "listeners are told; look for a crash, a broken link or an overload"))
    }
}
